//! Tests for the rules of `spec.service`, `spec.consensus`, `spec.upgrade`, `spec.clientLimits` and
//! `spec.pod.securityContext`, and for correcting `spec.storage`.

use lockstep_api::resource::{self, ReplicatedService, Status};
use lockstep_api::rules;

const EXAMPLE: &str = include_str!("../../../../examples/kv.yaml");

fn with(field: &str) -> Result<ReplicatedService, Vec<String>> {
    resource::parse(&format!("{EXAMPLE}\n  {field}\n"))
}

#[test]
fn valid_settings_are_accepted() {
    for field in [
        "service: {}",
        "consensus: {electionTimeoutMs: 200}",
        "consensus: {preferredLeaderZone: eu-west-1a}",
        "upgrade: {canaryReplicas: 0, compatibleWith: 0.1.3}",
        concat!("upgrade: {compatibleWith: ", env!("CARGO_PKG_VERSION"), "}"),
        "clientLimits: {}",
        "clientLimits: {connections: 1, streamsPerConnection: 1, eventStreams: 1, memory: 67108864}",
        "clientLimits: {connections: 1000000, streamsPerConnection: 1000000, eventStreams: 65535, memory: 8Gi}",
        "service: {type: NodePort, nodePort: 30400, externalTrafficPolicy: Local, annotations: {a/b: c}}",
        "service: {type: LoadBalancer, loadBalancerSourceRanges: [10.0.0.0/8], ipFamilyPolicy: PreferDualStack}",
        "pod: {securityContext: {}}",
        "labels: {team: blue, app.kubernetes.io/part-of: shop}",
        "pod: {labels: {app.kubernetes.io/part-of: shop, app.kubernetes.io/version: '1'}}",
        "pod: {labels: {team: blue}, securityContext: {runAsUser: 1000700000, fsGroup: 0, runAsNonRoot: true}}",
    ] {
        with(field).expect(field);
    }
}

#[test]
fn invalid_settings_name_their_rule() {
    for (field, rule) in [
        ("consensus: {electionTimeoutMs: 199}", rules::ELECTION_TIMEOUT),
        ("consensus: {preferredLeaderZone: ''}", rules::LEADER_ZONE),
        ("consensus: {preferredLeaderZone: 'a,b'}", rules::LEADER_ZONE),
        ("upgrade: {canaryReplicas: -1}", rules::CANARY_REPLICAS),
        ("upgrade: {compatibleWith: 0.1.30}", rules::COMPATIBLE_WITH),
        ("clientLimits: {connections: 0}", rules::CLIENT_CONNECTIONS),
        ("clientLimits: {connections: 1000001}", rules::CLIENT_CONNECTIONS),
        ("clientLimits: {streamsPerConnection: 0}", rules::CLIENT_STREAMS),
        ("clientLimits: {streamsPerConnection: 1000001}", rules::CLIENT_STREAMS),
        ("clientLimits: {eventStreams: 0}", rules::CLIENT_EVENT_STREAMS),
        ("clientLimits: {eventStreams: 65536}", rules::CLIENT_EVENT_STREAMS),
        ("clientLimits: {memory: 63Mi}", rules::CLIENT_MEMORY),
        ("clientLimits: {memory: lots}", rules::CLIENT_MEMORY),
        ("service: {type: ExternalName}", rules::SERVICE_TYPE),
        ("service: {nodePort: 30400}", rules::SERVICE_EXTERNAL),
        ("service: {type: NodePort, nodePort: 70000}", rules::NODE_PORT),
        ("service: {type: NodePort, loadBalancerClass: a}", rules::SERVICE_BALANCER),
        ("service: {ipFamilyPolicy: IPv6}", rules::IP_FAMILY_POLICY),
        ("service: {labels: {app.kubernetes.io/instance: other}}", rules::SERVICE_LABELS),
        ("service: {annotations: {lockstep.dev/built-hash: x}}", rules::SERVICE_ANNOTATIONS),
        ("pod: {securityContext: {runAsUser: 0}}", rules::USER_ID),
        ("pod: {securityContext: {fsGroup: -1}}", rules::GROUP_ID),
        ("pod: {securityContext: {supplementalGroups: [1, -1]}}", rules::GROUP_IDS),
        ("pod: {securityContext: {runAsNonRoot: false}}", rules::NON_ROOT),
        ("pod: {labels: {lockstep.dev/a: b}}", rules::POD_LABELS),
        ("labels: {app.kubernetes.io/managed-by: Helm}", rules::LABELS),
        ("labels: {allow.lockstep.dev/other: 'true'}", rules::LABELS),
    ] {
        let errors = with(field).expect_err(field);
        assert!(errors.len() == 1 && errors[0].ends_with(rule.1), "{field}: {errors:?}");
    }
}

#[test]
fn byzantine_service_cannot_prefer_a_leader_zone() {
    let byzantine = EXAMPLE.replace("Crash", "Byzantine").replace("replicas: 3", "replicas: 4");
    let with = |setting: &str| resource::parse(&format!("{byzantine}\n  consensus: {{{setting}}}\n"));
    with("electionTimeoutMs: 900").expect("valid in both fault models");
    let expected = format!("spec.consensus.preferredLeaderZone: {}", rules::LEADER_ZONE_CRASH_ONLY.1);
    assert_eq!(with("preferredLeaderZone: a"), Err(vec![expected]));
}

#[test]
fn storage_can_be_corrected_only_while_no_volume_exists() {
    for correction in ["size: 500Mi", "size: 1Gi\n    storageClassName: fast"] {
        let update = |unprovisioned: bool| {
            let mut status = Status::default();
            status.unprovisioned = unprovisioned;
            let [old, new] = [EXAMPLE.to_owned(), EXAMPLE.replace("size: 1Gi", correction)].map(|yaml| {
                let mut resource = resource::parse(&yaml).expect("a valid resource");
                resource.status = Some(status.clone());
                resource
            });
            resource::validate_update(&new, &old)
        };
        assert_eq!(update(true), Ok(()), "{correction}");
        assert!(update(false).is_err(), "{correction}");
    }
}

#[test]
fn class_of_the_volumes_can_be_named_and_that_can_be_reverted() {
    let with_class = |class: Option<&str>| {
        let mut resource = resource::parse(EXAMPLE).expect("a valid resource");
        resource.spec.storage.storage_class_name = class.map(str::to_owned);
        resource.status.get_or_insert_default().storage_class_name = Some("standard".to_owned());
        resource
    };
    for (old, new, is_accepted) in [
        (None, Some("standard"), true),
        (Some("standard"), None, true),
        (Some("misspelt"), Some("standard"), true),
        (None, Some("fast"), false),
        (Some("standard"), Some("fast"), false),
    ] {
        let result = resource::validate_update(&with_class(new), &with_class(old));
        assert_eq!(result.is_ok(), is_accepted, "{old:?} to {new:?}: {result:?}");
    }
}
