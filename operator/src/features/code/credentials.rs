//! Finds the credentials for a registry in a pull secret, which has the format of Docker's `config.json`.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use serde::{Deserialize, Serialize};

/// A user name and a password. The type has no `Debug`, so that it cannot reach a log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    /// The user name.
    pub username: String,
    /// The password or token.
    pub password: String,
}

#[derive(Deserialize)]
struct Config {
    auths: BTreeMap<String, Entry>,
}

#[derive(Deserialize)]
struct Entry {
    /// `username:password` in base64. It takes precedence, as in the kubelet.
    auth: Option<ByteString>,
    username: Option<String>,
    password: Option<String>,
}

/// Returns the credentials of the most specific entry of `config` that covers the repository.
///
/// # Errors
/// The end of a sentence about the Secret. It never quotes the Secret's content.
pub fn find(config: &[u8], registry: &str, repository: &str) -> Result<Credentials, String> {
    let config = config.strip_prefix("\u{feff}".as_bytes()).unwrap_or(config);
    let config: Config = serde_json::from_slice(config).map_err(|_| "does not hold a valid Docker config")?;
    let path = format!("{}/{repository}/", canonical(registry));
    let scoped = config.auths.iter().map(|(key, entry)| (scope(key), entry));
    let found = scoped.filter(|(scope, _)| path.starts_with(scope)).max_by_key(|(scope, _)| scope.len());
    let (_, entry) = found.ok_or_else(|| format!("has no entry for {registry}"))?;
    entry.credentials().ok_or_else(|| format!("has no user name and password for {registry}"))
}

impl Entry {
    fn credentials(&self) -> Option<Credentials> {
        let (username, password) = match self.auth.as_ref().filter(|auth| !auth.0.is_empty()) {
            Some(auth) => str::from_utf8(&auth.0).ok()?.trim_end_matches(['\r', '\n']).split_once(':')?,
            None => (self.username.as_deref()?, self.password.as_deref()?),
        };
        Some(Credentials { username: username.to_owned(), password: password.to_owned() })
    }
}

/// Returns the prefix of the repositories that a key covers. A key may be a URL, such as `https://index.docker.io/v1/`.
fn scope(key: &str) -> String {
    let key = key.split_once("://").map_or(key, |(_, rest)| rest).trim_end_matches('/');
    match key.split_once('/').unwrap_or((key, "")) {
        (host, "" | "v1" | "v2") => format!("{}/", canonical(host)),
        (host, path) => format!("{}/{path}/", canonical(host)),
    }
}

fn canonical(host: &str) -> String {
    match host {
        "index.docker.io" | "registry-1.docker.io" => "docker.io".to_owned(),
        _ => host.to_ascii_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn user(registry: &str, repository: &str) -> Result<String, String> {
        let config = json!({"auths": {
            "https://index.docker.io/v1/": {"auth": ByteString(b"hub:pass:word".to_vec())},
            "example.com": {"username": "all", "password": "p"},
            "example.com/team": {"username": "team", "password": "p", "auth": ""},
            "example.com:5000": {},
        }});
        find(config.to_string().as_bytes(), registry, repository).map(|it| format!("{} {}", it.username, it.password))
    }

    #[test]
    fn most_specific_entry_is_used() {
        assert_eq!(user("docker.io", "a/b").as_deref(), Ok("hub pass:word"));
        assert_eq!(user("example.com", "team/bank").as_deref(), Ok("team p"));
        assert_eq!(user("example.com", "teammate/bank").as_deref(), Ok("all p"));
    }

    #[test]
    fn credentials_never_go_to_another_registry() {
        assert_eq!(user("example.com.test", "a"), Err("has no entry for example.com.test".into()));
        assert_eq!(user("example.com:5000", "a"), Err("has no user name and password for example.com:5000".into()));
    }

    #[test]
    fn malformed_config_is_not_quoted() {
        let error = find(br#"{"auths": "hunter2"}"#, "example.com", "a").err();
        assert_eq!(error.as_deref(), Some("does not hold a valid Docker config"));
    }
}
