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

/// Returns the credentials of the entry of `config` that the kubelet would try first. A host without a wildcard comes
/// before one with it, and then a longer path before a shorter one.
///
/// # Errors
/// The end of a sentence about the Secret. It never quotes the Secret's content.
pub fn find(config: &[u8], registry: &str, repository: &str) -> Result<Credentials, String> {
    // The JSON parser rejects a byte order mark.
    let config = config.strip_prefix("\u{feff}".as_bytes()).unwrap_or(config);
    let config: Config = serde_json::from_slice(config).map_err(|_| "does not hold a valid Docker config")?;
    let host = canonical(registry);
    let path = format!("{repository}/");
    let scoped = config.auths.iter().map(|(key, entry)| (Scope::parse(key), entry));
    let covering = scoped.filter(|(scope, _)| scope.covers(&host, &path));
    let found = covering.max_by(|(one, _), (other, _)| one.cmp(other));
    let (_, entry) = found.ok_or_else(|| format!("has no entry for {registry}"))?;
    entry.credentials().ok_or_else(|| format!("has no user name and password for {registry}"))
}

impl Entry {
    fn credentials(&self) -> Option<Credentials> {
        let (username, password) = match self.auth.as_ref().filter(|auth| !auth.0.is_empty()) {
            Some(auth) => {
                let text = str::from_utf8(&auth.0).ok()?;
                text.trim_end_matches(['\r', '\n']).split_once(':')?
            }
            None => (self.username.as_deref()?, self.password.as_deref()?),
        };
        Some(Credentials { username: username.to_owned(), password: password.to_owned() })
    }
}

/// The repositories that a key covers. `*` sorts before all other characters of a host.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Scope {
    host: String,
    /// Empty, or a prefix that ends with a slash.
    path: String,
}

impl Scope {
    /// A key may be a URL with the API's version, such as `https://index.docker.io/v1/`.
    fn parse(key: &str) -> Self {
        let without_scheme = key.split_once("://").map_or(key, |(_, rest)| rest);
        let key = format!("{}/", without_scheme.trim_end_matches('/'));
        let (host, path) = key.split_once('/').unwrap_or_default();
        let path = ["v1/", "v2/"].iter().find_map(|version| path.strip_prefix(version)).unwrap_or(path);
        Scope { host: canonical(host), path: path.to_owned() }
    }

    fn covers(&self, host: &str, path: &str) -> bool {
        fn split(host: &str) -> (Vec<&str>, &str) {
            let (name, port) = host.split_once(':').unwrap_or((host, ""));
            (name.split('.').collect(), port)
        }
        let (patterns, own_port) = split(&self.host);
        let (labels, port) = split(host);
        own_port == port
            && patterns.len() == labels.len()
            && patterns.iter().zip(labels).all(|(pattern, label)| matches(pattern, label))
            && path.starts_with(&self.path)
    }
}

/// Compares a label of a host name with a pattern in which `*` stands for any characters.
fn matches(pattern: &str, label: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == label };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(after_first) = label.strip_prefix(first) else { return false };
    let Some(mut unmatched) = after_first.strip_suffix(last) else { return false };

    // The parts between the wildcards must occur in their order.
    for part in middle.split('*') {
        let Some((_, after_part)) = unmatched.split_once(part) else { return false };
        unmatched = after_part;
    }
    true
}

/// Returns a host in lower case, with one name for all of Docker Hub's hosts.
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
    fn wildcard_stands_for_part_of_one_label() {
        let user = |registry: &str, repository: &str| {
            let keys = ["*.example.com", "a.example.com", "*.example.com/team", "https://eu-*-1.*.test:5000/v2/team"];
            let auths: BTreeMap<_, _> = keys.map(|key| (key, json!({"username": key, "password": "p"}))).into();
            find(json!({"auths": auths}).to_string().as_bytes(), registry, repository).ok().map(|it| it.username)
        };
        assert_eq!(user("B.example.com", "bank").as_deref(), Some("*.example.com"));
        assert_eq!(user("b.example.com", "team/bank").as_deref(), Some("*.example.com/team"));
        assert_eq!(user("a.example.com", "team/bank").as_deref(), Some("a.example.com"));
        assert!(user("eu-west-1.a.test:5000", "team/bank").is_some());
        for registry in [
            "example.com",
            "a.b.example.com",
            "b.example.com:5000",
            "b.example.com.test",
            "eu-west-1.a.test",
            "eu-1.a.test:5000",
            "eu-west-12.a.test:5000",
        ] {
            assert_eq!(user(registry, "team/bank"), None, "{registry}");
        }
    }

    #[test]
    fn malformed_config_is_not_quoted() {
        let error = find(br#"{"auths": "hunter2"}"#, "example.com", "a").err();
        assert_eq!(error.as_deref(), Some("does not hold a valid Docker config"));
    }
}
