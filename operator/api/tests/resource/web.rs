//! Tests of the rules of `spec.web`.

use lockstep_api::resource::parse;
use lockstep_api::rules::web;

const KV: &str = include_str!("../../../../examples/kv.yaml");

fn errors(settings: &str) -> Vec<String> {
    let wasm = KV.replace("builtin: KeyValue", &format!("wasm: {{sha256: {}}}", "a".repeat(64)));
    parse(&format!("{wasm}  web: {{{settings}}}\n")).err().unwrap_or_default()
}

fn issuers(entries: &[&str]) -> String {
    let entries: Vec<String> = entries.iter().map(|fields| format!("{{audiences: [a], {fields}}}")).collect();
    format!("issuers: [{}]", entries.join(", "))
}

#[test]
fn usual_settings_are_accepted() {
    let origins =
        "origins: ['*', 'https://app.example/', 'http://localhost:*', 'http://[::1]:80', 'tauri://localhost']";
    let issuers = issuers(&[
        "url: 'https://tenant.example/', kubernetes: false",
        "url: 'https://id.example:8443/realms/a', claims: [email], caConfigMap: {name: ca, key: ca.crt}",
        "url: 'https://login.example/{tenantid}/v2.0', discoveryUrl: 'https://login.example/all/configuration?p=a'",
        "kubernetes: true",
    ]);
    let proxy = "proxyHops: 0, serviceAnnotations: {cloud.example/backend: shop}";
    for settings in [String::new(), format!("{origins}, requestsPerSecond: 1, {proxy}, {issuers}")] {
        assert_eq!(errors(&settings), [""; 0]);
    }
}

#[test]
fn built_in_machine_has_no_web_port() {
    assert_eq!(parse(&format!("{KV}  web: {{}}\n")).err(), Some(vec![format!("spec.web: {}", web::WASM_ONLY.1)]));
}

#[test]
fn each_mistake_violates_one_rule() {
    let many: Vec<String> = (0..9).map(|number| format!("url: 'https://id{number}'")).collect();
    for (settings, rule) in [
        ("origins: [app.example]".to_owned(), web::ORIGINS),
        ("origins: ['https://*.example']".to_owned(), web::ORIGINS),
        ("origins: ['https://app.example/shop']".to_owned(), web::ORIGINS),
        ("requestsPerSecond: 0".to_owned(), web::RATE),
        ("issuers: [{kubernetes: true, audiences: []}]".to_owned(), web::AUDIENCES),
        ("issuers: [{kubernetes: true, audiences: ['']}]".to_owned(), web::AUDIENCES),
        (issuers(&["kubernetes: true, claims: ['']"]), web::CLAIMS),
        (issuers(&["kubernetes: false"]), web::ISSUER_CHOSEN),
        (issuers(&["kubernetes: true, url: 'https://a'"]), web::ISSUER_CHOSEN),
        (issuers(&["kubernetes: true, caConfigMap: {name: a, key: b}"]), web::ISSUER_CA),
        ("proxyHops: 9".to_owned(), web::PROXY_HOPS),
        ("serviceAnnotations: {lockstep.dev/hash: a}".to_owned(), web::SERVICE_ANNOTATIONS),
        (issuers(&["kubernetes: true, discoveryUrl: 'https://a/b'"]), web::ISSUER_DISCOVERY),
        (issuers(&["url: 'https://a', discoveryUrl: 'http://a/b'"]), web::DISCOVERY_URL),
        (issuers(&["url: 'https://a/{tenant}'"]), web::ISSUER_URL),
        (issuers(&["url: 'http://a'"]), web::ISSUER_URL),
        (issuers(&["url: 'https://user@a'"]), web::ISSUER_URL),
        (issuers(&["url: 'https://a/#b'"]), web::ISSUER_URL),
        (issuers(&["url: 'https://a/.well-known/openid-configuration'"]), web::ISSUER_URL),
        (issuers(&["url: 'https://a'"; 2]), web::ISSUERS_UNIQUE),
        (issuers(&["kubernetes: true"; 2]), web::ISSUERS_UNIQUE),
        (issuers(&Vec::from_iter(many.iter().map(String::as_str))), web::ISSUER_COUNT),
    ] {
        let errors = errors(&settings);
        assert!(matches!(&errors[..], [only] if only.ends_with(rule.1)), "{settings}: {errors:?}");
    }
}
