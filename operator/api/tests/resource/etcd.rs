//! Tests for the rules of the built-in machine Etcd and of `spec.etcd`.

use lockstep_api::resource::{self, ReplicatedService};
use lockstep_api::rules::{self, Rule};

const EXAMPLE: &str = include_str!("../../../../examples/etcd.yaml");
const KV: &str = include_str!("../../../../examples/kv.yaml");

fn with(field: &str, value: &str) -> Result<ReplicatedService, Vec<String>> {
    resource::parse(&format!("{}  etcd: {{{field}: '{value}'}}\n", KV.replace("KeyValue", "Etcd")))
}

fn violates(path: &str, rule: Rule) -> Result<ReplicatedService, Vec<String>> {
    Err(vec![format!("{path}: {}", rule.1)])
}

#[test]
fn example_is_accepted_without_warnings() {
    let parsed = resource::parse_file(EXAMPLE, None).expect("the example");
    assert_eq!(parsed.warnings, Vec::<String>::new());
    assert_eq!(parsed.service.spec.state_machine.builtin, resource::ETCD);
    let settings = parsed.service.spec.etcd.expect("settings");
    assert_eq!((settings.compaction.as_deref(), settings.progress_interval.as_deref()), (Some("1h"), Some("5s")));
}

#[test]
fn byzantine_model_is_refused() {
    let yaml = EXAMPLE.replace("Crash", "Byzantine").replace("replicas: 3", "replicas: 4");
    assert_eq!(resource::parse(&yaml), violates("spec.faultModel", rules::ETCD_CRASH_ONLY));
}

#[test]
fn settings_need_the_machine() {
    for other in [KV, include_str!("../../../../examples/bank.yaml")] {
        assert_eq!(resource::parse(&format!("{other}  etcd: {{}}\n")), violates("spec.etcd", rules::ETCD_SETTINGS));
    }
}

#[test]
fn compaction_is_a_number_of_revisions_or_a_time() {
    for value in ["1", "10000", "999999999", "90s", "30m", "1h"] {
        with("compaction", value).expect(value);
    }
    for value in ["", "0", "0s", "-1", "1000000000", "10k", "1.5h", "1h30m", "1d", "500ms", " 1h", "$(POD_NAME)"] {
        assert_eq!(with("compaction", value), violates("spec.etcd.compaction", rules::ETCD_COMPACTION), "{value}");
    }
}

#[test]
fn progress_interval_is_at_least_100_ms() {
    for value in ["100ms", "1500ms", "1s", "10m", "1h"] {
        with("progressInterval", value).expect(value);
    }
    for value in ["", "5", "0s", "99ms", "099ms", "0.5s", "1d"] {
        let expected = violates("spec.etcd.progressInterval", rules::ETCD_PROGRESS_INTERVAL);
        assert_eq!(with("progressInterval", value), expected, "{value}");
    }
}

#[test]
fn transaction_limit_is_from_1_to_16384() {
    let with = |count: i32| resource::parse(&EXAMPLE.replace("compaction: 1h", &format!("maxTxnOps: {count}")));
    for count in [1, 16384] {
        assert_eq!(with(count).expect("in range").spec.etcd.expect("settings").max_txn_ops, Some(count));
    }
    for count in [-1, 0, 16385] {
        assert_eq!(with(count), violates("spec.etcd.maxTxnOps", rules::ETCD_MAX_TXN_OPS), "{count}");
    }
}

#[test]
fn token_ttl_is_at_least_a_second() {
    for value in ["1s", "5m", "999999h"] {
        with("tokenTtl", value).expect(value);
    }
    for value in ["", "300", "0s", "999ms", "1.5h", "1d", "1000000h"] {
        assert_eq!(with("tokenTtl", value), violates("spec.etcd.tokenTtl", rules::ETCD_TOKEN_TTL), "{value}");
    }
}

#[test]
fn certificate_settings_need_tls() {
    for field in ["clientCertificateOptional", "commonNameUsers"] {
        let yaml = |value: bool| EXAMPLE.replace("compaction: 1h", &format!("{field}: {value}"));
        assert_eq!(resource::parse(&yaml(true)), violates("spec.etcd", rules::ETCD_CERTIFICATES), "{field}");
        resource::parse(&yaml(false)).expect(field);
        resource::parse(&(yaml(true) + "  tls: {}\n")).expect(field);
    }
}

#[test]
fn settings_can_change_but_the_machine_cannot() {
    let parse = |yaml: &str| resource::parse(yaml).expect("a valid resource");
    let (key_value, plain) = (parse(KV), parse(&KV.replace("KeyValue", "Etcd")));
    let compacted = with("compaction", "1h").expect("a valid resource");
    assert_eq!(resource::validate_update(&compacted, &plain), Ok(()));
    assert_eq!(resource::validate_update(&plain, &compacted), Ok(()));
    let expected = format!("spec.stateMachine: {}", rules::MACHINE_FIXED.1);
    assert_eq!(resource::validate_update(&plain, &key_value), Err(vec![expected]));
}
