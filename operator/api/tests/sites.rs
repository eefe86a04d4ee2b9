//! Tests of the rules of `spec.site`.

use lockstep_api::resource::{parse, validate_update};
use lockstep_api::rules::site;

const KV: &str = include_str!("../../../examples/kv.yaml");
const SITE: &str = "  tls: {clients: Required, secrets: {replica: r, admin: a}, serviceName: shop/kv}
  site:
    name: a
    sites: [{name: a, addresses: [a0.example, '[fd00::1]:30400']}, {name: b, addresses: ['192.0.2.7:64999']}]
";

fn valid() -> String {
    format!("{KV}{SITE}").replace("replicas: 3", "replicas: 2")
}

#[test]
fn site_may_have_an_even_number_of_replicas() {
    let sites = parse(&valid()).expect("valid").spec.site.expect("a site").sites;
    let endpoints: Vec<_> = sites.iter().flat_map(|site| site.endpoints()).collect();
    assert_eq!(endpoints, [("a0.example", 7400), ("[fd00::1]", 30400), ("192.0.2.7", 64999)]);
}

#[test]
fn each_mistake_violates_its_rule() {
    for (from, to, rule) in [
        ("clients: Required", "clients: Optional", site::TLS),
        ("secrets: {replica: r, admin: a},", "", site::SERVICE_NAME_OWN),
        ("shop/kv", "kv", site::SERVICE_NAME),
        ("replicas: 2", "replicas: 3", site::LISTED),
        ("replicas: 2", "replicas: -1", site::LISTED),
        ("    name: a", "    name: c", site::LISTED),
        ("{name: b", "{name: B", site::NAME),
        ("{name: b", "{name: a", site::SITES),
        ("192.0.2.7:64999", "a0.example", site::ADDRESSES_UNIQUE),
        (":64999", ":65535", site::ADDRESSES),
        ("a0.example", "'https://a0.example'", site::ADDRESSES),
        ("['192.0.2.7:64999']", "[]", site::ADDRESSES),
        ("    name: a", "    genesis: x\n    name: a", site::GENESIS),
        ("  site:", "  consensus: {preferredLeaderZone: z}\n  site:", site::NO_LEADER_ZONE),
        (
            "  site:",
            &format!("  restore: {{volume: {{claimName: c, block: {}}}}}\n  site:", "a".repeat(64)),
            site::NO_RESTORE,
        ),
    ] {
        let errors = parse(&valid().replace(from, to)).expect_err(to);
        assert!(errors.iter().any(|error| error.ends_with(rule.1)), "{to}: {errors:?}");
    }
}

#[test]
fn site_can_be_added_but_not_renamed() {
    let [plain, a, b] =
        [KV.to_owned(), valid(), valid().replace("    name: a", "    name: b").replace("replicas: 2", "replicas: 1")]
            .map(|yaml| parse(&yaml).expect("valid"));
    assert_eq!(validate_update(&a, &plain), Ok(()));
    assert_eq!(validate_update(&b, &a), Err(vec![format!("spec.site.name: {}", site::NAME_FIXED.1)]));
}

#[test]
fn address_can_be_removed_only_after_its_pod() {
    let fewer = valid().replace("replicas: 2", "replicas: 1").replace(", '[fd00::1]:30400'", "");
    let [mut before, after] = [valid(), fewer].map(|yaml| parse(&yaml).expect("valid"));
    before.status.get_or_insert_default().replicas = 2;
    assert_eq!(validate_update(&after, &before), Err(vec![format!("spec.site: {}", site::ADDRESSES_KEPT.1)]));
    before.status.get_or_insert_default().replicas = 1;
    assert_eq!(validate_update(&after, &before), Ok(()));
}
