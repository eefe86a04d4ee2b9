//! Tests of how the plugin reaches the API server: proxies, timeouts and OIDC tokens.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use rustls::ServerConfig;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::network::{self, REMOTE, Server, connect_proxy, http, response, socks_proxy};

const YEAR_2100: u64 = 4_102_444_800;

/// A home directory with a kubeconfig and a certificate authority.
struct Home {
    dir: TempDir,
    tls: Arc<ServerConfig>,
}

impl Home {
    fn new() -> Home {
        let dir = TempDir::new().unwrap();
        fs::create_dir(dir.path().join(".kube")).unwrap();
        Home { tls: network::tls(dir.path()), dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn api_server(&self) -> Server {
        http(Some(&self.tls), |_| no_services())
    }

    /// Writes `~/.kube/config` and returns its content.
    fn configure(&self, mut cluster: Value, user: Value) -> Value {
        cluster["certificate-authority"] = json!("../ca.crt");
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "ann"}}],
            "users": [{"name": "yes", "user": {"token": "0123"}}, {"name": "ann", "user": user}],
        });
        fs::write(self.path(".kube/config"), config.to_string()).unwrap();
        config
    }

    fn kubeconfig(&self) -> Value {
        serde_saphyr::from_str(&fs::read_to_string(self.path(".kube/config")).unwrap()).unwrap()
    }

    /// Runs `list` with only these variables. Returns its standard error, as `Err` if it failed.
    fn list(&self, variables: &[(&str, &str)], options: &[&str]) -> Result<String, String> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kubectl-lockstep"));
        command.env_clear().env("HOME", self.dir.path()).envs(variables.iter().copied());
        let output = command.arg("list").args(options).output().unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        if output.status.success() { Ok(errors) } else { Err(errors) }
    }
}

fn no_services() -> String {
    response(200, &json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": []}))
}

fn local(server: &Server) -> String {
    format!("https://127.0.0.1:{}", server.port)
}

#[test]
fn proxy_variables_apply_to_remote_servers() {
    let home = Home::new();
    for (tls, scheme, variable, port) in
        [(Some(&home.tls), "https", "HTTPS_PROXY", 443), (None, "http", "http_proxy", 80)]
    {
        let proxy = connect_proxy(http(tls, |_| no_services()).port);
        home.configure(json!({"server": format!("{scheme}://{REMOTE}")}), json!({}));
        let url = format!("ann:p%40ss@127.0.0.1:{}", proxy.port);
        // NO_PROXY applies to the server, not to the proxy.
        home.list(&[(variable, &url), ("NO_PROXY", "127.0.0.1,10.*")], &[]).unwrap();
        let request = proxy.requests().concat();
        assert!(request.starts_with(&format!("CONNECT {REMOTE}:{port} ")), "{request}");
        assert!(request.contains(&format!("Basic {}", BASE64_STANDARD.encode("ann:p@ss"))), "{request}");
    }
}

#[test]
fn exempt_server_is_reached_directly() {
    let home = Home::new();
    let server = home.api_server();
    let proxy = connect_proxy(server.port);
    home.configure(json!({"server": local(&server)}), json!({}));
    home.list(&[("HTTPS_PROXY", &format!("http://127.0.0.1:{}", proxy.port))], &[]).unwrap();
    home.list(&[("HTTPS_PROXY", "not a URL")], &[]).unwrap();
    assert_eq!((server.requests().len(), proxy.requests().len()), (2, 0));
}

#[test]
fn exec_plugin_gets_the_cluster_and_supplies_the_token() {
    let home = Home::new();
    let server = home.api_server();
    let credential = json!({"status": {"token": id_token(YEAR_2100)}});
    let script = format!("echo \"$KUBERNETES_EXEC_INFO\" >\"$HOME/info\"; echo '{credential}'");
    let exec = json!({"apiVersion": "client.authentication.k8s.io/v1", "command": "/bin/sh", "args": ["-c", script],
                      "provideClusterInfo": true, "interactiveMode": "Never"});
    home.configure(json!({"server": local(&server)}), json!({"exec": exec}));
    home.list(&[], &[]).unwrap();
    assert_authenticated(&server);
    let info = fs::read_to_string(home.path("info")).unwrap();
    assert!(info.contains(&local(&server)) && !info.contains("proxy-url"), "{info}");
}

#[test]
fn proxy_url_overrides_the_variables() {
    let home = Home::new();
    let proxy = socks_proxy(home.api_server().port);
    let url = format!("socks5://ann:secret@127.0.0.1:{}", proxy.port);
    home.configure(json!({"server": format!("https://{REMOTE}:6443"), "proxy-url": url}), json!({}));
    home.list(&[("NO_PROXY", "*")], &[]).unwrap();
    assert_eq!(proxy.requests(), [format!("ann:secret@{REMOTE}:6443")]);
}

#[test]
fn refusing_proxy_is_named_without_its_password() {
    let home = Home::new();
    let proxy = http(Some(&home.tls), |_| response(407, &json!({})));
    home.configure(json!({"server": format!("https://{REMOTE}")}), json!({}));
    let error = home.list(&[("HTTPS_PROXY", &local(&proxy).replace("//", "//ann:secret@"))], &[]).unwrap_err();
    let expected = format!("proxy authorization required (through proxy {})", local(&proxy));
    assert!(error.contains(&expected) && !error.contains("secret"), "{error}");
}

#[test]
fn stalled_request_times_out() {
    let home = Home::new();
    for sent in ["", "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n{"] {
        home.configure(json!({"server": local(&http(Some(&home.tls), move |_| sent.to_owned()))}), json!({}));
        let error = home.list(&[], &["--request-timeout", "500ms"]).unwrap_err();
        assert!(error.contains("the API server is unreachable: no response within 500ms"), "{error}");
    }
}

#[test]
fn overloaded_server_is_retried_and_then_reported() {
    let home = Home::new();
    let status = json!({"kind": "Status", "status": "Failure", "message": "etcd is down", "code": 503});
    let server = http(Some(&home.tls), move |_| response(503, &status));
    home.configure(json!({"server": local(&server)}), json!({}));
    let error = home.list(&[], &[]).unwrap_err();
    assert!(error.contains("etcd is down"), "{error}");
    assert_eq!(server.requests().len(), 4);
}

fn id_token(expiry: u64) -> String {
    let claims = json!({"exp": expiry, "padding": "x".repeat(500)});
    format!("e30.{}.c2ln", BASE64_URL_SAFE_NO_PAD.encode(claims.to_string()))
}

/// Starts an issuer that exchanges the refresh token `old/1` for `new`, if the request contains `credentials`.
fn issuer(home: &Home, credentials: String) -> Server {
    http(Some(&home.tls), move |request| {
        let host = request.lines().find_map(|line| line.strip_prefix("host: ")).unwrap();
        if request.starts_with("GET /realm/.well-known/openid-configuration ") {
            response(200, &json!({"token_endpoint": format!("https://{host}/token")}))
        } else if request.starts_with("POST /token ")
            && request.contains("grant_type=refresh_token&refresh_token=old%2F1")
            && request.contains(&credentials)
        {
            response(200, &json!({"id_token": id_token(YEAR_2100), "refresh_token": "new"}))
        } else {
            response(400, &json!({"error": "invalid_grant"}))
        }
    })
}

/// Returns a user with an expired ID token. `more` adds or overrides settings.
fn oidc_user(home: &Home, issuer: &str, more: &[(&str, &str)]) -> Value {
    let mut settings = json!({
        "idp-issuer-url": format!("{issuer}/realm/"), "idp-certificate-authority": home.path("ca.crt"),
        "client-id": "cli", "id-token": id_token(1), "refresh-token": "old/1",
    });
    for (name, value) in more {
        settings[name] = json!(value);
    }
    json!({"auth-provider": {"name": "oidc", "config": settings}})
}

#[track_caller]
fn assert_authenticated(server: &Server) {
    let bearer = format!("authorization: Bearer {}\r\n", id_token(YEAR_2100));
    let requests = server.requests();
    assert!(!requests.is_empty() && requests.iter().all(|request| request.contains(&bearer)), "{requests:?}");
}

#[test]
fn expired_token_is_refreshed_once_and_saved() {
    let home = Home::new();
    let server = home.api_server();
    let issuer = issuer(&home, format!("Basic {}", BASE64_STANDARD.encode("cli:a%26b")));
    let user = oidc_user(&home, &local(&issuer), &[("client-secret", "a&b")]);
    let mut expected = home.configure(json!({"server": local(&server)}), user);
    fs::set_permissions(home.path(".kube/config"), Permissions::from_mode(0o640)).unwrap();
    symlink(home.path(".kube/config"), home.path(".kube/link")).unwrap();
    fs::write(home.path("other"), "kind: Config\n").unwrap();
    let files = std::env::join_paths(["missing", "other", ".kube/link"].map(|name| home.path(name))).unwrap();

    for _ in 0..2 {
        assert_eq!(home.list(&[("KUBECONFIG", files.to_str().unwrap())], &[]), Ok(String::new()));
    }
    assert_authenticated(&server);
    assert_eq!(issuer.requests().len(), 2, "one discovery and one refresh");
    let settings = &mut expected["users"][1]["user"]["auth-provider"]["config"];
    (settings["id-token"], settings["refresh-token"]) = (json!(id_token(YEAR_2100)), json!("new"));
    assert_eq!(home.kubeconfig(), expected);
    assert_eq!(fs::metadata(home.path(".kube/config")).unwrap().permissions().mode() & 0o777, 0o640);
    assert_eq!(fs::read_dir(home.path(".kube")).unwrap().count(), 2, "no lock or temporary file remains");
}

#[test]
fn public_client_refreshes_through_a_proxy() {
    let home = Home::new();
    let server = home.api_server();
    let proxy = connect_proxy(issuer(&home, "&client_id=cli".to_owned()).port);
    let authority = BASE64_STANDARD.encode(fs::read(home.path("ca.crt")).unwrap());
    let more = [("id-token", ""), ("idp-certificate-authority", ""), ("idp-certificate-authority-data", &authority)];
    home.configure(json!({"server": local(&server)}), oidc_user(&home, &format!("https://{REMOTE}"), &more));
    home.list(&[("HTTPS_PROXY", &format!("127.0.0.1:{}", proxy.port))], &[]).unwrap();
    assert_authenticated(&server);
}

#[test]
fn locked_kubeconfig_is_left_alone() {
    let home = Home::new();
    let server = home.api_server();
    let user = oidc_user(&home, &local(&issuer(&home, String::new())), &[]);
    let original = home.configure(json!({"server": local(&server)}), user);
    fs::write(home.path(".kube/config.lock"), "").unwrap();
    let warning = home.list(&[], &[]).unwrap();
    assert!(
        warning.contains("failed to save the refreshed OIDC tokens") && warning.contains("config.lock"),
        "{warning}"
    );
    assert_authenticated(&server);
    assert_eq!(home.kubeconfig(), original);
    assert!(home.path(".kube/config.lock").exists());
}

#[test]
fn failed_refresh_names_its_cause() {
    let home = Home::new();
    let (server, issuer) = (home.api_server(), issuer(&home, String::new()));
    for (setting, cause) in [
        (("refresh-token", "revoked"), "the issuer returned 400 Bad Request (invalid_grant); log in again"),
        (("refresh-token", ""), "its auth-provider has no refresh-token; log in again"),
        (("idp-issuer-url", &local(&issuer)), "returned 400 Bad Request and no token_endpoint"),
        (("idp-certificate-authority", "/missing"), "failed to read /missing"),
    ] {
        home.configure(json!({"server": local(&server)}), oidc_user(&home, &local(&issuer), &[setting]));
        let error = home.list(&[], &[]).unwrap_err();
        let start = "kubectl lockstep: failed to refresh the OIDC token of kubeconfig user \"ann\": ";
        assert!(error.starts_with(start) && error.contains(cause), "{error}");
    }
    assert_eq!(server.requests(), [""; 0]);
}
