//! Removes secrets from everything that goes into a bundle.
//!
//! Redaction has three layers: known values (the service's admin token), patterns that indicate a secret in text, and
//! the fields of Kubernetes objects in which users store secrets. [`super::value`] finds where a value ends.

use base64::prelude::{BASE64_STANDARD, Engine};
use regex::Regex;
use serde_json::Value;

use super::value;

/// The replacement for a secret.
pub const REDACTED: &str = "[redacted]";

/// Shorter known values are ignored: they are not tokens, and would match unrelated text.
const KNOWN_BYTES_MIN: usize = 8;
/// The number of bytes that are redacted before the end marker of a private key whose beginning was cut off.
const KEY_BYTES_MAX: usize = 16 << 10;

/// The pattern for names of secrets. It does not match the whole of `secretName` or `--admin-token-file`.
const NAME: &str = "(?:token|password|passwd|passphrase|secret|credential|cookie|[_-]pass|\
                    (?:api|private|access|client|signing|encryption)[_-]?key)s?\
                    (?:[_-]?(?:access[_-]?key|key|base|data|value|base64|b64))*";
/// Patterns for a secret's name and the separator that follows it. The value starts at the end of the first capture
/// group, or else at the end of the match. `\\*` allows for the escapes of JSON nested in JSON.
const NAME_PATTERNS: [&str; 5] = [
    // token=…, "password": "…", LOCKSTEP_ADMIN_TOKEN=…, 'token' => '…'.
    r#"NAME\\*["'`]?[ \t]*(?:=>|:=|[:=]|%3[AD])[ \t]*"#,
    // name: PASSWORD, value: ….
    r#"NAME\\*["'`]?[ \t]*,?(?:\s|\\+[rnt])*\\*["'`]?value\\*["'`]?[ \t]*[:=][ \t]*"#,
    // AdminToken("…"), token Some("…").
    r#"(NAME[ \t]*(?:[A-Za-z]\w*)?)\(\\*["']"#,
    // --admin-token …, ["--admin-token", "…"], or two YAML list items; but not --admin-token --peers.
    r#"(\B--?[A-Za-z0-9_.-]*NAME\\*["'`]?(?:[ \t]+(?:\\\r?\n\s*)?|[ \t]*,(?:\s|\\+[rnt])*|[ \t]*(?:\r?\n|\\+n)[ \t]*-[ \t]+))(?:[^-\s]|-[^-\s])"#,
    // An Authorization header with any scheme.
    r#"authorization\\*["'`]?[ \t]*[:=][ \t]*"#,
];
/// The index of the only pattern in [`NAME_PATTERNS`] whose unquoted value may contain spaces.
const AUTHORIZATION: usize = 4;
/// Patterns that identify a secret by its format alone. The first capture group is kept and the rest is redacted.
const FORMAT_PATTERNS: [&str; 5] = [
    r"()-----BEGIN [A-Z ]*PRIVATE KEY-----[\s\S]*?(?:-----END [A-Z ]*PRIVATE KEY-----|\z)",
    // A base64-encoded PEM block, then a JSON Web Token.
    r"()LS0tLS1CRUdJTi[A-Za-z0-9+/_=-]+",
    r"()\beyJ[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_-]+\.[A-Za-z0-9_-]*",
    r"(?i)(\b(?:bearer|basic)[ \t]+)[A-Za-z0-9._~+/=-]{8,}",
    // Credentials in a URL.
    r#"(?i)([a-z][a-z0-9+.-]*://)[^/?#\s"'\\]+@"#,
];
const KEY_END: &str = "-----END [A-Z ]*PRIVATE KEY-----";

/// ANSI colour codes, which can appear between a name and its value.
const COLOURS: &str = r"(?:\x1b|\\+u001b)\[[0-9;]*m";

/// Redacts known secrets and text that looks like a secret.
#[derive(Clone)]
pub struct Redactor {
    /// The known secrets, each in all its [`encodings`].
    known: Vec<String>,
    formats: Vec<Regex>,
    colours: Regex,
    key_end: Regex,
    name_patterns: Vec<Regex>,
    /// Matches a field name that ends with the name of a secret.
    name: Regex,
    /// Matches a command-line option that takes a secret, such as `--admin-token`.
    flag: Regex,
}

impl Redactor {
    /// Creates a redactor that also removes the given values.
    pub fn new(known: impl IntoIterator<Item = String>) -> Self {
        let regex = |pattern: &str| Regex::new(pattern).expect("the patterns are constant and tested");
        let named = |pattern: &str| regex(&format!("(?i){}", pattern.replace("NAME", NAME)));
        let known = known.into_iter().map(|value| value.trim().to_owned());
        Redactor {
            known: known.filter(|value| value.len() >= KNOWN_BYTES_MIN).flat_map(|value| encodings(&value)).collect(),
            formats: FORMAT_PATTERNS.iter().map(|pattern| regex(pattern)).collect(),
            colours: regex(COLOURS),
            key_end: regex(KEY_END),
            name_patterns: NAME_PATTERNS.iter().map(|pattern| named(pattern)).collect(),
            name: named(r"NAME\z"),
            flag: named(r"\A--?[A-Za-z0-9_.-]*NAME\z"),
        }
    }

    /// Returns `text` with its secrets redacted.
    pub fn text(&self, text: &str) -> String {
        let mut text = self.colours.replace_all(text, "").into_owned();
        for value in &self.known {
            text = text.replace(value, REDACTED);
        }
        for pattern in &self.formats {
            text = pattern.replace_all(&text, format!("${{1}}{REDACTED}")).into_owned();
        }
        text = self.without_key_ends(&text);
        for (index, pattern) in self.name_patterns.iter().enumerate() {
            text = without_values(&text, pattern, index == AUTHORIZATION);
        }
        text
    }

    /// Redacts the remains of private keys whose beginning was cut off.
    fn without_key_ends(&self, text: &str) -> String {
        let mut clean = String::new();
        let mut from = 0;
        for end in self.key_end.find_iter(text) {
            let begin = text.floor_char_boundary(end.start().saturating_sub(KEY_BYTES_MAX)).max(from);
            clean += &text[from..begin];
            clean += REDACTED;
            from = end.end();
        }
        clean + &text[from..]
    }

    /// Redacts a Kubernetes object: environment variable values, annotations that copy the object, all Secret and
    /// ConfigMap data, and secrets in any string. References to Secrets are kept because they help with debugging.
    pub fn object(&self, mut object: Value) -> Value {
        self.walk(&mut object);
        object
    }

    fn walk(&self, value: &mut Value) {
        match value {
            Value::Object(fields) => {
                fields.remove("managedFields");
                if matches!(fields.get("kind").and_then(Value::as_str), Some("Secret" | "ConfigMap")) {
                    for field in ["data", "stringData", "binaryData"] {
                        if let Some(data) = fields.get_mut(field) {
                            *data = Value::from(REDACTED);
                        }
                    }
                }
                if let Some(Value::Object(annotations)) = fields.get_mut("annotations") {
                    annotations.retain(|name, _| !is_copy(name));
                }
                if let Some(Value::Array(variables)) = fields.get_mut("env") {
                    for variable in variables.iter_mut().filter(|variable| variable.get("value").is_some()) {
                        variable["value"] = Value::from(REDACTED);
                    }
                }
                for (name, value) in fields.iter_mut() {
                    match value {
                        Value::String(text) if self.name.is_match(name) => *text = REDACTED.to_owned(),
                        value => self.walk(value),
                    }
                }
            }
            Value::Array(items) => {
                // In a list of arguments, a secret is the item after its option.
                let mut after_flag = false;
                for item in items {
                    let is_flag = item.as_str().is_some_and(|text| self.flag.is_match(text));
                    match item {
                        Value::String(text) if after_flag && !text.starts_with("--") => *text = REDACTED.to_owned(),
                        item => self.walk(item),
                    }
                    after_flag = is_flag;
                }
            }
            Value::String(text) => *text = self.text(text),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
}

/// Checks if an annotation holds a copy of the whole object, as written by kubectl, kapp and Rancher.
fn is_copy(name: &str) -> bool {
    let name = name.rsplit('/').next().unwrap_or(name);
    name.ends_with("applied") || name.ends_with("original") || name.contains("last-applied")
}

/// Returns `value` and its base64 encodings at each of the three possible byte alignments.
fn encodings(value: &str) -> Vec<String> {
    let mut encodings = vec![value.to_owned()];
    // Each pair is a number of bytes before the value, and the number of characters that those bytes affect.
    for (before, skipped) in [(0, 0), (1, 2), (2, 3)] {
        let bytes = [&vec![0; before], value.as_bytes()].concat();
        // Drop the characters that also encode bits of the neighbouring bytes.
        let length = bytes.len() * 8 / 6;
        let encoded = BASE64_STANDARD.encode(bytes);
        let encoded = &encoded[skipped..length];
        encodings.extend([encoded.to_owned(), encoded.replace('+', "-").replace('/', "_")]);
    }
    encodings
}

/// Redacts the value after each match of `pattern`.
fn without_values(text: &str, pattern: &Regex, allow_spaces: bool) -> String {
    let mut clean = String::new();
    // The text before `from` has been copied to `clean`, or redacted.
    let mut from = 0;
    let mut search_from = 0;
    while let Some(found) = pattern.captures_at(text, search_from) {
        let whole = found.get(0).expect("a match");
        let start = found.get(1).map_or(whole.end(), |kept| kept.end());
        search_from = start;
        if text[start..].starts_with(REDACTED) {
            continue;
        }

        // In a line such as `- db.password: two words`, the name is a YAML key, and its value is the rest of the line.
        let line = text[..whole.start()].rfind('\n').map_or(0, |index| index + 1);
        let before = text[line..whole.start()].trim_start().trim_start_matches("- ");
        let starts_line = before.chars().all(|character| character.is_alphanumeric() || "_.-/\"'".contains(character));
        let ends_with_colon = whole.as_str().trim_end_matches([' ', '\t']).ends_with(':');
        let whole_line = starts_line && ends_with_colon && whole.end() == start;

        let rest = &text[start..];
        let is_quoted = rest.starts_with(['"', '\'', '\\']);
        let span = if allow_spaces && !is_quoted {
            let length = rest.find(['"', '\r', '\n']).unwrap_or(rest.len());
            Some(start..start + length)
        } else {
            value::span(text, line, start, whole_line)
        };
        if let Some(value) = span
            && !value.is_empty()
        {
            clean += &text[from..value.start];
            clean += REDACTED;
            from = value.end;
            search_from = value.end;
        }
    }
    clean + &text[from..]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const TOKEN: &str = "c0ffee-planted-0123456789abcdef";

    #[test]
    fn known_value_is_redacted_anywhere() {
        let redactor = Redactor::new([format!("{TOKEN}\n")]);
        for text in [TOKEN.to_owned(), format!("x{TOKEN}y"), format!("{{\"message\":\"got {TOKEN}\"}}")] {
            let clean = redactor.text(&text);
            assert!(!clean.contains(TOKEN) && clean.contains(REDACTED), "{clean}");
        }
    }

    #[test]
    fn unknown_secret_is_recognized_by_pattern() {
        let redactor = Redactor::new([]);
        for form in [
            "authorization: Bearer X",
            "authorization: Digest username=a, response=X",
            r#"{"authorization":"Bearer X"}"#,
            "sent bearer X to r1",
            "--admin-token=X",
            "--admin-token X --peers x",
            "--password X",
            "--db-password 'X'",
            "run -password X",
            "LOCKSTEP_ADMIN_TOKEN=X",
            "AWS_SECRET_ACCESS_KEY=X",
            "SECRET_KEY_BASE=X",
            "PGPASS=a token = X",
            "client-key-data: X",
            "token = X",
            "token => X",
            "\u{1b}[3mtoken\u{1b}[0m\u{1b}[2m=\u{1b}[0mX",
            r#"{"message":"token\u001b[2m=\u001b[0mX"}"#,
            "https://example.com/?to=a%3Faccess_token%3DX",
            r#"{"token":"X","level":"INFO"}"#,
            r#"{"token" : "X"}"#,
            r#"{"message":"got {\"token\":\"X\"}"}"#,
            r#"{"message":"got {\"token\":\"a\\\"X\"}"}"#,
            r#"{"a":"{\"b\":\"{\\\"token\\\":\\\"X\\\"}\"}"}"#,
            r#"{"message":"token=X"}"#,
            r#""password":"ab\"X""#,
            r#""password":"ab\\\"X""#,
            "{'password': 'X'}",
            "{'password': 'it''s X'}",
            "password: X",
            "password: three words X",
            "password: ab\"X",
            "  password: |\n    X\n    X",
            "- password: >-\n    X",
            "password: |\r\n  X\r\n",
            r#"{"message":"password: |\n  X\n"}"#,
            "password:\n  X",
            "tokens:\n- X\n- X",
            "- --admin-token\n- X",
            "  - \"--admin-token\"\n  - \"X\"",
            r#"["--admin-token","X"]"#,
            r#"["--admin-token", "X"]"#,
            "[\n  \"--admin-token\",\n  \"X\"\n]",
            r#"{"message":"[\"--admin-token\",\"X\"]"}"#,
            r#"{"name":"DB_PASSWORD","value":"X"}"#,
            "- name: DB_PASSWORD\n  value: X",
            r#"Options { token: Some("X"), level: Info }"#,
            r#"Options { token: Some(Token { value: "a)X" }) }"#,
            r#"token: Token { value: "X" }"#,
            r#"{"message":"token=Some(\"X\")"}"#,
            r#"token Some("X")"#,
            r#"AdminToken("X")"#,
            "token=ab(X",
            r#"passwords: ["a", "X"]"#,
            "clientSecret=\"X\"",
            "https://user:X@example.com/x",
            "https://X@example.com",
            "https://example.com/?access_token=X&a=b",
            "-----BEGIN EC PRIVATE KEY-----\nX\n-----END EC PRIVATE KEY-----",
            "-----BEGIN PRIVATE KEY-----\nX",
            "X\n-----END PRIVATE KEY-----",
            "eyJhbGciOiJSUzI1NiJ9.X.sig",
        ] {
            let text = form.replace('X', TOKEN);
            let clean = redactor.text(&text);
            assert!(!clean.contains(TOKEN) && clean.contains(REDACTED), "{text} becomes {clean}");
            assert_eq!(redactor.text(&clean), clean, "redaction is idempotent");
        }
    }

    #[test]
    fn text_around_secret_is_kept() {
        let redactor = Redactor::new([]);
        for (text, clean) in [
            (r#"{"token":"X","level":"INFO"}"#, r#"{"token":"[redacted]","level":"INFO"}"#),
            (r#"{"m":"got {\"token\":\"X\"}","a":1}"#, r#"{"m":"got {\"token\":\"[redacted]\"}","a":1}"#),
            ("--admin-token X --peers x", "--admin-token [redacted] --peers x"),
            ("- --admin-token\n- X\n- --peers", "- --admin-token\n- [redacted]\n- --peers"),
            ("a:\n  password: |\n    X\n  b: c", "a:\n  password: |\n    [redacted]\n  b: c"),
            ("Options { token: Some(\"X\"), level: Info }", "Options { token: [redacted], level: Info }"),
        ] {
            assert_eq!(redactor.text(&text.replace('X', TOKEN)), clean);
        }
    }

    #[test]
    fn known_value_is_redacted_in_base64() {
        let redactor = Redactor::new([TOKEN.to_owned()]);
        for (before, after) in [("", ""), ("a", "\n"), ("ab", "z"), ("user:", ""), ("", "\n")] {
            let encoded = BASE64_STANDARD.encode(format!("{before}{TOKEN}{after}"));
            let clean = redactor.text(&encoded);
            assert!(clean.contains(REDACTED) && clean.len() < REDACTED.len() + 14, "{clean}");
        }
    }

    #[test]
    fn text_without_secrets_is_unchanged() {
        let redactor = Redactor::new([String::new(), "short".to_owned()]);
        for text in [
            "--admin-token-file=/etc/lockstep/admin/token",
            "the Secret kv-admin holds no admin token; the operator makes it",
            "secretName: kv-admin",
            "secret:\n  secretName: kv-admin",
            "MountVolume.SetUp failed for volume \"admin\" : secret \"kv-admin\" not found",
            "automountServiceAccountToken: false",
            "token: None",
            "secretKeyRef:\n  key: token\n  name: kv-admin",
            "imagePullSecrets: [{name: registry}]",
            "--admin-token --peers x",
            "docker-pullable://example/lockstep@sha256:0123",
            "short words, a key \"colour\", block 57",
        ] {
            assert_eq!(redactor.text(text), text);
        }
    }

    #[test]
    fn object_loses_secret_values_but_keeps_names() {
        let pod = json!({
            "kind": "Pod",
            "metadata": {
                "name": "kv-0",
                "managedFields": [{"manager": TOKEN}],
                "annotations": {
                    "kubectl.kubernetes.io/last-applied-configuration": TOKEN,
                    "kapp.k14s.io/original": TOKEN,
                    "objectset.rio.cattle.io/applied": TOKEN,
                    "example.com/api-token": TOKEN,
                    "note": "stays",
                },
            },
            "spec": {"containers": [{
                "name": "replica",
                "args": ["replica", "--admin-token", TOKEN, format!("--x-password={TOKEN}"), "--peers", "r1"],
                "command": ["sh", "-c", format!("run --password {TOKEN}")],
                "env": [
                {"name": "PLAIN", "value": TOKEN},
                {"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
                ],
            }]},
        });
        let clean = Redactor::new([]).object(pod);
        assert!(!clean.to_string().contains(TOKEN), "{clean}");
        assert_eq!(clean["metadata"]["annotations"]["note"], "stays");
        let args = json!(["replica", "--admin-token", REDACTED, "--x-password=[redacted]", "--peers", "r1"]);
        assert_eq!(clean["spec"]["containers"][0]["args"], args);
        assert_eq!(clean["spec"]["containers"][0]["env"][0], json!({"name": "PLAIN", "value": REDACTED}));
        assert_eq!(clean["spec"]["containers"][0]["env"][1]["valueFrom"]["fieldRef"]["fieldPath"], "metadata.name");
        let secret =
            Redactor::new([]).object(json!({"kind": "Secret", "data": {"token": TOKEN}, "stringData": {"a": TOKEN}}));
        assert_eq!(secret, json!({"kind": "Secret", "data": REDACTED, "stringData": REDACTED}));
    }
}
