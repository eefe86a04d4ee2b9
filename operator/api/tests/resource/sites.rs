//! Tests of the rules of `spec.site`.

use lockstep_api::resource::{ReplicatedService, parse, validate_update};
use lockstep_api::rules::site;
use lockstep_api::status::Member;

const KV: &str = include_str!("../../../../examples/kv.yaml");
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

/// Returns the resource of site a with one pod and this list of sites. Without any, it has no `spec.site`.
fn listing(names: &str) -> ReplicatedService {
    if names.is_empty() {
        return parse(KV).expect("valid");
    }
    let sites: Vec<String> = names.chars().map(|name| format!("{{name: {name}, addresses: [{name}0]}}")).collect();
    let tls = SITE.lines().next().expect("a line");
    let yaml = format!("{KV}{tls}\n  site: {{name: a, sites: [{}]}}\n", sites.join(", "));
    parse(&yaml.replace("replicas: 3", "replicas: 1")).expect("valid")
}

/// Gives a resource members in these pods. A question mark follows the pod of a standby.
fn with_members(mut service: ReplicatedService, pods: &str) -> ReplicatedService {
    let member = |(pod, slot): (&str, i64)| Member {
        pod: Some(pod.trim_end_matches('?').to_owned()),
        slot,
        replica_id: slot.to_string(),
        standby: pod.ends_with('?'),
    };
    service.status.get_or_insert_default().members = pods.split_whitespace().zip(1..).map(member).collect();
    service
}

#[test]
fn site_stays_in_its_service_while_others_have_voters() {
    let spread = "kv-0 b/kv-0 c/kv-0";
    for (what, before, members, after, is_accepted) in [
        ("the plain manifest", "abc", spread, "", false),
        ("a list of itself", "abc", spread, "a", false),
        ("a list of strangers", "abc", spread, "axy", false),
        ("a list without the voting site", "abc", "kv-0 b/kv-0? c/kv-0", "ab", false),
        ("a site that has not taken over yet", "ab", "kv-0? b/kv-0", "a", false),
        ("a site that has left", "ab", "b/kv-0", "", false),
        ("the end of a move", "ab", "kv-0", "a", true),
        ("the removal of the field after a move", "a", "kv-0", "", true),
        ("a move that is called off", "ab", "kv-0 b/kv-0?", "", true),
        ("the replacement of a lost site", "abc", "kv-0 b/kv-0", "abd", true),
        ("the same before its voter is removed", "abc", spread, "abd", true),
        ("a service that is not founded", "abc", "", "", true),
        ("a stored resource without the field", "", spread, "", true),
        ("a stored resource that lists only itself", "a", spread, "a", true),
    ] {
        let expected = if is_accepted { Ok(()) } else { Err(vec![format!("spec.site: {}", site::OTHERS_KEPT.1)]) };
        let [before, after] = [before, after].map(|names| with_members(listing(names), members));
        assert_eq!(validate_update(&after, &before), expected, "{what}");
    }
}

#[test]
fn site_that_was_taken_out_returns_despite_its_spare_pods() {
    for (before, members, is_accepted) in [
        ("", "kv-0 b/kv-0 c/kv-0", true),
        ("a", "kv-0 b/kv-0 c/kv-0", true),
        ("", "kv-0 kv-1 b/kv-0", false),
        ("", "kv-0 kv-1 kv-2", false),
    ] {
        let mut before = with_members(listing(before), members);
        before.status.get_or_insert_default().replicas = 3;
        let expected = if is_accepted { Ok(()) } else { Err(vec![format!("spec.site: {}", site::ADDRESSES_KEPT.1)]) };
        assert_eq!(validate_update(&listing("abc"), &before), expected, "{members}");
    }
}
