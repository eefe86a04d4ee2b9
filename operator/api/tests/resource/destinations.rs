//! Tests of `spec.stateMachine.wasm.destinations`, in a resource and as a list of their own.

use std::time::Duration;

use lockstep_api::resource::{Destination, parse_destinations};
use lockstep_api::rules::{self, Rule, destination};

/// Parses a list in both forms, which must agree.
fn parse(items: &str) -> Result<Vec<Destination>, Vec<String>> {
    let resource = format!(
        "{{apiVersion: lockstep.dev/v1alpha1, kind: ReplicatedService, metadata: {{name: shop}}, spec: {{replicas: 3, \
         storage: {{size: 1Gi}}, stateMachine: {{wasm: {{sha256: {}, destinations: [{items}]}}}}}}}}",
        "a".repeat(64)
    );
    let shorten = |errors: Vec<String>| errors.iter().map(|it| it.replace("spec.stateMachine.wasm.", "")).collect();
    let parsed = parse_destinations(&format!("\u{feff}[{items}]\r\n"));
    assert_eq!(parsed, parse_destinations(&resource).map_err(shorten));
    parsed
}

fn violates(path: &str, rule: Rule) -> Result<Vec<Destination>, Vec<String>> {
    Err(vec![format!("destinations{path}: {}", rule.1)])
}

#[test]
fn name_and_url_are_enough() {
    let plain = Destination::new("a", "https://example.com");
    assert_eq!(parse("{name: a, url: 'https://example.com'}"), Ok(vec![plain.clone()]));
    assert_eq!(parse(&serde_json::to_string(&plain).expect("JSON")), Ok(vec![plain.clone()]));
    let times = [plain.timeout(), plain.retry.initial_delay(), plain.retry.max_delay()];
    assert_eq!(times, [30, 1, 300].map(|seconds| Ok(Duration::from_secs(seconds))));
    assert_eq!(parse(""), Ok(vec![]));
}

#[test]
fn delays_span_their_range() {
    let parsed = parse("{name: a, url: 'http://a', retry: {initialDelay: 1ms, maxDelay: 24h}}").expect("valid");
    let delays = [parsed[0].retry.initial_delay(), parsed[0].retry.max_delay()];
    assert_eq!(delays, [1, 86_400_000].map(|millis| Ok(Duration::from_millis(millis))));
}

#[test]
fn only_an_http_destination_forgets_keys() {
    let lifetime = |fields: &str| parse(&format!("{{name: a, {fields}}}")).map(|parsed| parsed[0].key_lifetime());
    assert_eq!(lifetime("url: 'http://a'"), Ok(Ok(Some(Duration::from_secs(6 * 3600)))));
    assert_eq!(lifetime("url: 'http://a', idempotency: {lifetime: 0s}"), Ok(Ok(Some(Duration::ZERO))));
    assert_eq!(lifetime("url: 'http://a/v1/call'"), Ok(Ok(None)));
    assert!(lifetime("url: 'http://a/v1/call', idempotency: {lifetime: 1h}").is_err());
}

#[test]
fn type_follows_the_path_unless_it_is_set() {
    for (fields, is_lockstep) in [
        ("url: 'http://a:7400/v1/call'", true),
        ("url: 'http://[::1]:65535/v1/call/order'", true),
        ("url: 'http://a/v1/calls'", false),
        ("url: 'http://v1/call'", false),
        ("url: 'http://a/v1/call', type: HTTP", false),
        ("url: 'http://a/proxy', type: Lockstep", true),
    ] {
        assert_eq!(parse(&format!("{{name: a, {fields}}}")).expect(fields)[0].is_lockstep(), is_lockstep, "{fields}");
    }
}

#[test]
fn malformed_url_is_rejected() {
    let rests = ["", "user:secret@a", "a:0", "a:65536", "a/?key=1", "a/#b", "a/b c"].map(|it| format!("http://{it}"));
    for url in rests.iter().map(String::as_str).chain(["", "example.com", "ftp://a"]) {
        assert_eq!(parse(&format!("{{name: a, url: '{url}'}}")), violates("[0].url", destination::URL), "{url}");
    }
}

#[test]
fn malformed_setting_is_rejected() {
    for (field, path, rule) in [
        ("headersSecret: ../a", "[0].headersSecret", rules::OBJECT_NAME),
        ("proxySecret: ../a", "[0].proxySecret", rules::OBJECT_NAME),
        ("tlsSecret: a", "[0]", destination::TLS),
        ("timeout: 0s", "[0].timeout", destination::TIMEOUT),
        ("timeout: 61m", "[0].timeout", destination::TIMEOUT),
        ("concurrency: 0", "[0].concurrency", destination::CONCURRENCY),
        ("concurrency: 1025", "[0].concurrency", destination::CONCURRENCY),
        ("retry: {initialDelay: soon}", "[0].retry.initialDelay", destination::DELAY),
        ("retry: {maxDelay: 25h}", "[0].retry.maxDelay", destination::DELAY),
        ("retry: {initialDelay: 6m}", "[0].retry", destination::DELAYS_ORDERED),
        ("retry: {statuses: [503, 200]}", "[0].retry.statuses", destination::STATUSES),
        ("oauth: {secret: a, tokenUrl: 'http://a?b'}", "[0].oauth.tokenUrl", destination::TOKEN_URL),
        (
            "oauth: {secret: a, tokenUrl: 'http://a', parameters: {client_id: b}}",
            "[0].oauth.parameters",
            destination::PARAMETERS,
        ),
        ("idempotency: {header: 'a b'}", "[0].idempotency.header", destination::KEY_HEADER),
        ("idempotency: {header: Content-Length}", "[0].idempotency.header", destination::KEY_HEADER),
        ("idempotency: {header: AUTHORIZATION}", "[0].idempotency.header", destination::KEY_HEADER),
        ("idempotency: {field: a.b}", "[0].idempotency.field", destination::KEY_FIELD),
        ("idempotency: {lifetime: 1d}", "[0].idempotency.lifetime", destination::LIFETIME),
        ("type: Lockstep, idempotency: {}", "[0]", destination::ONLY_HTTP),
        ("retry: {maxAttempts: 0}", "[0].retry.maxAttempts", destination::ATTEMPTS),
    ] {
        assert_eq!(parse(&format!("{{name: a, url: 'http://a', {field}}}")), violates(path, rule), "{field}");
    }
    let errors = parse("{name: a, url: 'http://a', headerSecret: b}").expect_err("the field is unknown");
    assert!(errors[0].contains("did you mean headersSecret?"), "{errors:?}");
}

#[test]
fn names_are_valid_distinct_and_few() {
    let list = |count| (0..count).map(|index| format!("{{name: d{index}, url: 'http://a'}},")).collect::<String>();
    assert_eq!(parse(&list(32)).expect("valid").len(), 32);
    assert_eq!(parse(&list(33)), violates("", destination::COUNT));
    assert_eq!(parse(&list(1).repeat(2)), violates("", destination::UNIQUE));
    assert_eq!(parse("{name: a/b, url: 'http://a'}"), violates("[0].name", destination::NAME));
}
