//! Tests for the rules and defaults of `spec.tls` and `spec.networkPolicy`.

use lockstep_api::resource::{self, ReplicatedService, TlsSettings};
use lockstep_api::rules;

fn with(field: &str) -> Result<ReplicatedService, Vec<String>> {
    resource::parse(&format!("{}\n  {field}\n", include_str!("../../../../examples/kv.yaml")))
}

#[test]
fn empty_settings_are_the_defaults() {
    assert_eq!(with("tls: {}").expect("valid").spec.tls, Some(TlsSettings::default()));
}

#[test]
fn production_example_requires_tls() {
    let tls = resource::parse(include_str!("../../../../examples/production.yaml")).expect("valid").spec.tls;
    assert_eq!(tls.map(|tls| tls.clients), Some(resource::TlsMode::Required));
}

#[test]
fn valid_settings_are_accepted() {
    for field in [
        "tls: {clients: Required, certificateLifetime: 60m, caOverlap: 1s, extraHosts: ['*.a.example', '::1']}",
        "tls: {peers: Optional, secrets: {replica: a, admin: b}}",
        "tls: {secrets: {replica: a, admin: b}, trustBundle: {name: c, key: ca.crt}}",
        "tls: {secrets: {replica: a, admin: b}, trustBundle: {kind: Secret, name: c, key: ca.crt}}",
        "tls: {clientCertificates: [{secretName: a, role: write, prefixes: [a/]}, {secretName: b, role: admin}]}",
        "networkPolicy: {clients: [{podSelector: {matchLabels: {a: b}}}], metrics: [{namespaceSelector: {}}]}",
    ] {
        with(field).expect(field);
    }
}

#[test]
fn invalid_settings_name_their_rule() {
    for (field, rule) in [
        ("certificateLifetime: 59m", rules::CERTIFICATE_LIFETIME),
        ("certificateLifetime: 90d", rules::CERTIFICATE_LIFETIME),
        ("caOverlap: 8761h", rules::CA_OVERLAP),
        ("caGeneration: 0", rules::CA_GENERATION),
        ("extraHosts: ['https://kv.example']", rules::EXTRA_HOSTS),
        ("clientCertificates: [{secretName: A, role: read}]", rules::OBJECT_NAME),
        ("clientCertificates: [{secretName: a, role: replica}]", rules::CLIENT_ROLE),
        ("clientCertificates: [{secretName: a, role: admin, prefixes: [a]}]", rules::ADMIN_UNLIMITED),
        ("secrets: {replica: a, admin: b}, clientCertificates: [{secretName: c, role: read}]", rules::TLS_ISSUER),
        ("trustBundle: {name: c, key: ca.crt}", rules::TRUST_BUNDLE),
        ("secrets: {replica: a, admin: b}, trustBundle: {name: c, key: a/b}", rules::BUNDLE_KEY),
    ] {
        let errors = with(&format!("tls: {{{field}}}")).expect_err(field);
        assert!(errors.len() == 1 && errors[0].ends_with(rule.1), "{field}: {errors:?}");
    }
}
