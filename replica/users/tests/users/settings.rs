//! The file of settings, and its origins.

use lockstep_users::{Settings, normalize_origin};
use serde_json::{Value, json};

fn parse(settings: &Value) -> Result<Settings, String> {
    Settings::parse(settings.to_string().as_bytes())
}

#[test]
fn a_file_may_have_a_byte_order_mark_and_unknown_fields() {
    assert_eq!(Settings::parse("\u{feff}{\r\n\"later\": 1\r\n}\r\n".as_bytes()), Ok(Settings::default()));
    let settings = parse(&json!({"issuers": [{"url": "https://a", "audiences": ["b"], "later": 1}]})).unwrap();
    assert_eq!(settings.requests_per_second, 50);
    assert_eq!(parse(&serde_json::to_value(&settings).unwrap()), Ok(settings));
}

#[test]
fn invalid_settings_are_refused_with_their_cause() {
    let issuer = |url: &str| json!({"url": url, "audiences": ["a"]});
    for (settings, cause) in [
        (json!([]), "not a JSON object"),
        (json!({"later": "a".repeat(1 << 20)}), "more than 1048576 bytes"),
        (json!({"requestsPerSecond": 0}), "from 1 to"),
        (json!({"origins": vec!["*"; 257]}), "257 origins"),
        (json!({"origins": ["app.example"]}), "not an origin"),
        (json!({"issuers": vec![issuer("a"); 33]}), "33 issuers"),
        (json!({"issuers": [issuer("a"), issuer("a")]}), "listed twice"),
        (json!({"issuers": [issuer("a#b")]}), "'#'"),
        (json!({"issuers": [issuer(&"a".repeat(257))]}), "1 to 256 bytes"),
        (json!({"issuers": [{"url": "a"}]}), "audiences"),
        (json!({"issuers": [{"url": "a", "audiences": []}]}), "at least one audience"),
        (json!({"issuers": [{"url": "a", "audiences": [""]}]}), "is empty"),
        (json!({"issuers": [{"url": "a", "audiences": ["a"], "claims": vec!["a"; 65]}]}), "65 claims"),
        (json!({"issuers": [{"url": "a", "audiences": ["a"], "keys": []}]}), "key set"),
    ] {
        let error = parse(&settings).unwrap_err();
        assert!(error.contains(cause), "{error} lacks {cause}");
    }
}

#[test]
fn origins_take_the_form_that_browsers_send() {
    for (written, sent) in [
        ("HTTPS://App.Example:443/", "https://app.example"),
        ("http://app.example:80", "http://app.example"),
        ("http://app.example:443", "http://app.example:443"),
        ("http://[0:0::1]", "http://[::1]"),
        ("http://[::1]:08080", "http://[::1]:8080"),
        ("capacitor://localhost", "capacitor://localhost"),
    ] {
        assert_eq!(normalize_origin(written).unwrap(), sent);
    }
    for authority in ["", "a/b", "a?b", "*.a", "*", "u@a", "a:", "a:0", "a:65536", "a:+1", "[x]", "::1", "ü.a", "a b"]
    {
        assert!(normalize_origin(&format!("https://{authority}")).is_err(), "{authority}");
    }
    assert!(normalize_origin("null").is_err());
}

#[test]
fn only_listed_origins_are_allowed() {
    let settings = parse(&json!({"origins": ["https://App.example/", "http://localhost:*"]})).unwrap();
    for origin in ["https://app.example", "http://localhost", "http://localhost:5173"] {
        assert!(settings.allows_origin(origin), "{origin}");
    }
    let others = ["http://app.example", "https://app.example:1", "http://localhost.example", "http://localhost:1.a"];
    for origin in others.into_iter().chain(["null", "", "*"]) {
        assert!(!settings.allows_origin(origin), "{origin}");
    }
    assert!(parse(&json!({"origins": ["*"]})).unwrap().allows_origin("https://any.example"));
    assert!(!Settings::default().allows_origin("https://any.example"));
}
