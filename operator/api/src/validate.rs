//! Evaluation of the CRD's validation rules without an API server.

use std::sync::OnceLock;

use kube::CustomResourceExt;
use kube::core::cel::Validator;
use serde::Serialize;
use serde_json::{Value, json};

use crate::backup::ReplicatedServiceBackup;
use crate::{ReplicatedService, crd, resource};

/// Checks `service` against the rules for a new resource.
///
/// # Errors
/// The API server's message for each violated rule, in schema order.
pub fn validate(service: &ReplicatedService) -> Result<(), Vec<String>> {
    check(service, None)
}

/// Checks `service` against the rules for an update of `old`.
///
/// # Errors
/// As for [`validate`].
pub fn validate_update(service: &ReplicatedService, old: &ReplicatedService) -> Result<(), Vec<String>> {
    check(service, Some(old))
}

/// Checks `service` against the rules for a new resource.
///
/// # Errors
/// The API server's message for each violated rule, in schema order.
pub fn validate_resource(service: &resource::ReplicatedService) -> Result<(), Vec<String>> {
    check(service, None)
}

/// Checks `service` against the rules for an update of `old`.
///
/// # Errors
/// The API server's message for each violated rule, in schema order.
pub fn validate_resource_update(
    service: &resource::ReplicatedService,
    old: &resource::ReplicatedService,
) -> Result<(), Vec<String>> {
    check(service, Some(old))
}

/// Checks `backup` against the rules for a new resource.
///
/// # Errors
/// The API server's message for each violated rule, in schema order.
pub fn validate_backup(backup: &ReplicatedServiceBackup) -> Result<(), Vec<String>> {
    check_against(&crd::backup_definition()["spec"]["versions"][0]["schema"]["openAPIV3Schema"], backup, None)
}

/// Checks destinations that are not part of a resource.
pub(crate) fn validate_destinations(destinations: &[resource::Destination]) -> Result<(), Vec<String>> {
    let schema = json!({"type": "object", "properties": {"destinations": destinations_schema()}});
    check_against(&schema, &json!({"destinations": destinations}), None)
}

pub(crate) fn destinations_schema() -> &'static Value {
    let mut field = schema();
    for name in ["spec", "stateMachine", "wasm", "destinations"] {
        field = &field["properties"][name];
    }
    field
}

fn check<T: Serialize>(service: &T, old: Option<&T>) -> Result<(), Vec<String>> {
    check_against(schema(), service, old)
}

fn check_against<T: Serialize>(schema: &Value, service: &T, old: Option<&T>) -> Result<(), Vec<String>> {
    let object = serde_json::to_value(service).map_err(|error| vec![error.to_string()])?;
    let old = old.map(serde_json::to_value).transpose().map_err(|error| vec![error.to_string()])?;
    Validator::new().validate(schema, &object, old.as_ref()).map_err(|errors| {
        errors
            .into_vec()
            .into_iter()
            .map(|error| match error.field_path.trim_start_matches('.') {
                "" => error.message,
                path => format!("{path}: {}", error.message),
            })
            .collect()
    })
}

pub(crate) fn schema() -> &'static Value {
    static SCHEMA: OnceLock<Value> = OnceLock::new();
    SCHEMA.get_or_init(|| {
        let crd = serde_json::to_value(resource::ReplicatedService::crd()).expect("the CRD serializes");
        crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"].clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{parse, rules};

    /// Returns the example resource with these replacements.
    fn yaml(changes: &[(&str, &str)]) -> String {
        let mut text = include_str!("../../../examples/kv.yaml").to_owned();
        for (from, to) in changes {
            assert!(text.contains(from), "the example has no {from:?}");
            text = text.replace(from, to);
        }
        text
    }

    fn errors_after(changes: &[(&str, &str)]) -> Vec<String> {
        parse(&yaml(changes)).expect_err("the resource is invalid")
    }

    #[test]
    fn example_as_shipped_is_accepted() {
        let service = parse(&yaml(&[])).expect("the example");
        assert_eq!(service.spec.replicas, 3);
        assert_eq!(service.metadata.name.as_deref(), Some("kv"));
    }

    #[test]
    fn unknown_machine_is_rejected() {
        assert_eq!(
            errors_after(&[("KeyValue", "Blockchain")]),
            [format!("spec.stateMachine.builtin: {}", rules::MACHINE_KNOWN.1)]
        );
    }

    #[test]
    fn machine_rule_names_every_machine() {
        let quoted: Vec<String> =
            crate::MACHINES.iter().chain([&resource::WASM, &resource::ETCD]).map(|name| format!("'{name}'")).collect();
        assert_eq!(rules::MACHINE_KNOWN.0, format!("self in [{}]", quoted.join(", ")));
    }

    #[test]
    fn replicas_must_be_odd_and_in_range() {
        for number in ["2", "4", "6", "9", "-1"] {
            assert_eq!(
                errors_after(&[("replicas: 3", &format!("replicas: {number}"))]),
                [format!("spec.replicas: {}", rules::REPLICAS_ODD.1)]
            );
        }
        for number in ["0", "1", "5", "7"] {
            parse(&yaml(&[("replicas: 3", &format!("replicas: {number}"))])).expect("an odd number");
        }
    }

    #[test]
    fn overlong_name_is_rejected() {
        let name = "n".repeat(rules::NAME_MAX + 1);
        assert_eq!(errors_after(&[("name: kv", &format!("name: {name}"))]), [rules::NAME_LENGTH.1]);
        let name = "n".repeat(rules::NAME_MAX);
        parse(&yaml(&[("name: kv", &format!("name: {name}"))])).expect("a name that just fits");
        assert_eq!(rules::NAME_LENGTH.0, format!("self.metadata.name.size() <= {}", rules::NAME_MAX));
    }

    #[test]
    fn name_must_be_a_dns_label() {
        for name in ["a.b", "7up", "a-", "Config"] {
            assert_eq!(errors_after(&[("name: kv", &format!("name: {name}"))]), [rules::NAME_DNS.1], "{name}");
        }
    }

    #[test]
    fn retention_has_two_optional_times() {
        let seconds = |fields: &str| {
            let text = yaml(&[("replicas: 3", &format!("replicas: 3\n  retention: {{{fields}}}"))]);
            resource::parse(&text).map(|it| it.spec.retention_seconds().unwrap())
        };
        assert_eq!(seconds(""), Ok((0, 0)));
        assert_eq!(seconds("idempotencyKeys: 2m, events: 87600h"), Ok((120, 315_360_000)));
        for time in ["119s", "87601h", "7d", "1h30m"] {
            let expected = format!("spec.retention.idempotencyKeys: {}", rules::KEY_RETENTION.1);
            assert_eq!(seconds(&format!("idempotencyKeys: {time}")), Err(vec![expected]));
        }
    }

    #[test]
    fn quota_is_an_optional_size() {
        let with = |quota: &str| format!("replicas: 3\n  quota: {quota}");
        let bytes = |changes: &[(&str, &str)]| resource::parse(&yaml(changes)).unwrap().spec.quota_bytes().unwrap();
        assert_eq!(bytes(&[]), None);
        for quota in ["2Mi", "2097152"] {
            assert_eq!(bytes(&[("replicas: 3", &with(quota))]).map(u64::from), Some(2 << 20));
        }
        for quota in ["0", "1Ki", "auto"] {
            let expected = format!("spec.quota: {}", rules::QUOTA_QUANTITY.1);
            assert_eq!(resource::parse(&yaml(&[("replicas: 3", &with(quota))])), Err(vec![expected]));
        }
    }

    #[test]
    fn unknown_fault_model_is_rejected() {
        let errors = errors_after(&[("Crash", "Lazy")]);
        assert!(errors[0].contains("Lazy") && errors[0].contains("Crash"), "{errors:?}");
    }

    #[test]
    fn byzantine_service_has_its_own_sizes_and_keeps_its_model() {
        let sized = |size: i32| yaml(&[("Crash", "Byzantine"), ("replicas: 3", &format!("replicas: {size}"))]);
        for size in [-1, 1, 3, 5, 13] {
            let expected = format!("spec.replicas: {}", rules::REPLICAS_BYZANTINE.1);
            assert_eq!(resource::parse(&sized(size)), Err(vec![expected]));
        }
        let [_, _, seven, _] = [0, 4, 7, 10].map(|size| resource::parse(&sized(size)).expect("a valid size"));
        let crash = resource::parse(&yaml(&[("replicas: 3", "replicas: 7")])).expect("valid");
        let expected = format!("spec.faultModel: {}", rules::FAULT_MODEL_FIXED.1);
        assert_eq!(resource::validate_update(&seven, &crash), Err(vec![expected]));
        assert_eq!(parse(&sized(4)), Err(vec!["this program does not support faultModel Byzantine".to_owned()]));
    }

    #[test]
    fn invalid_size_is_rejected() {
        for size in ["lots", "0", "-1Gi", "''"] {
            assert_eq!(
                errors_after(&[("1Gi", size)]),
                [format!("spec.storage.size: {}", rules::SIZE_QUANTITY.1)],
                "{size}"
            );
        }
    }

    #[test]
    fn invalid_snapshot_sizes_are_rejected() {
        let with =
            |field: &str, bytes: &str| errors_after(&[("spec:", &format!("spec:\n  snapshots: {{{field}: {bytes}}}"))]);
        for bytes in ["often", "0", "4095", "2Ti", "-1Gi"] {
            let expected = format!("spec.snapshots.everyBytes: {}", rules::EVERY_BYTES_QUANTITY.1);
            assert_eq!(with("everyBytes", &format!("'{bytes}'")), [expected], "{bytes}");
        }
        for bytes in ["much", "-1", "2Pi"] {
            let expected = format!("spec.snapshots.retainLogBytes: {}", rules::RETAIN_LOG_BYTES_QUANTITY.1);
            assert_eq!(with("retainLogBytes", &format!("'{bytes}'")), [expected], "{bytes}");
        }
        parse(&yaml(&[("spec:", "spec:\n  snapshots: {everyBytes: 4Ki, retainLogBytes: '0'}")]))
            .expect("the minimum values");
    }

    #[test]
    fn snapshot_settings_have_defaults() {
        let service = parse(&yaml(&[])).expect("the example");
        assert_eq!(service.spec.snapshots, crate::spec::Snapshots::default());
        let one =
            parse(&yaml(&[("spec:", "spec:\n  snapshots: {retainLogBytes: 1Gi}")])).expect("one field may be omitted");
        assert_eq!(
            (one.spec.snapshots.every_bytes.as_str(), one.spec.snapshots.retain_log_bytes.as_str()),
            ("64Mi", "1Gi")
        );
    }

    #[test]
    fn invalid_replace_after_is_rejected() {
        let after = |text: &str| yaml(&[("size: 1Gi", &format!("size: 1Gi\n    replaceAfter: '{text}'"))]);
        for text in ["", "10", "0s", "-1m", "1.5h", "10 m", "1d"] {
            let refused = parse(&after(text)).expect_err("the resource is invalid");
            assert_eq!(refused, [format!("spec.storage.replaceAfter: {}", rules::REPLACE_AFTER.1)], "{text}");
        }
        for text in ["90s", "10m", "2h"] {
            parse(&after(text)).expect("a valid duration");
        }
    }

    #[test]
    fn invalid_log_level_is_rejected() {
        let with = |level: &str| yaml(&[("spec:", &format!("spec:\n  logLevel: '{level}'"))]);
        for level in ["loud", "info,loud", "lockstep_replica", "lockstep_replica=loud", "info,", "3"] {
            let refused = parse(&with(level)).expect_err("the resource is invalid");
            assert_eq!(refused, [format!("spec.logLevel: {}", rules::LOG_LEVEL.1)], "{level}");
        }
        for level in ["off", "INFO", "debug", "info,lockstep_replica=debug", "warn,lockstep_engine::log=trace"] {
            parse(&with(level)).expect(level);
        }
    }

    #[test]
    fn invalid_service_id_is_rejected() {
        let changed = [("spec:", "spec:\n  serviceId: abc")];
        assert_eq!(errors_after(&changed), [format!("spec.serviceId: {}", rules::SERVICE_ID.1)]);
    }

    #[test]
    fn reserved_pod_metadata_is_rejected() {
        let changed =
            [("spec:", "spec:\n  pod: {labels: {app.kubernetes.io/name: x}, annotations: {lockstep.dev/x: y}}")];
        assert_eq!(
            errors_after(&changed),
            [format!("spec.pod: {}", rules::POD_LABELS.1), format!("spec.pod: {}", rules::POD_ANNOTATIONS.1)]
        );
    }

    #[test]
    fn unknown_field_is_rejected() {
        assert_eq!(
            errors_after(&[("size: 1Gi", "size: 1Gi\n    onDelte: Delete")]),
            ["line 13: unknown field spec.storage.onDelte; did you mean onDelete? valid fields: onDelete, \
                 replaceAfter, size, storageClassName"]
        );
        let toleration = "spec:\n  pod: {nodeSelector: {any/name: x}, tolerations: [{key: a}, {keys: b}]}";
        let errors = errors_after(&[("spec:", toleration)]);
        assert!(
            errors[0].starts_with(
                "line 7: unknown field spec.pod.tolerations[1].keys; did you mean key? valid fields: effect, key,"
            ),
            "{errors:?}"
        );
    }

    #[test]
    fn missing_name_is_rejected() {
        assert_eq!(
            errors_after(&[("name: kv", "labels: {}")]),
            ["metadata.name is required: give the service a name, such as kv"]
        );
    }

    #[test]
    fn other_kind_is_rejected() {
        let errors = errors_after(&[("ReplicatedService", "ReplicaSet")]);
        assert_eq!(
            errors,
            ["not a ReplicatedService: use apiVersion lockstep.dev/v1alpha1 and kind ReplicatedService"]
        );
    }

    #[test]
    fn update_of_immutable_fields_is_rejected() {
        let old = parse(&yaml(&[])).expect("the example");
        let update = |changes: &[(&str, &str)]| {
            let new: ReplicatedService = serde_saphyr::from_str(&yaml(changes)).expect("YAML");
            validate_update(&new, &old).expect_err("the resource is invalid")
        };
        assert_eq!(update(&[("replicas: 3", "replicas: 4")]), [format!("spec.replicas: {}", rules::REPLICAS_ODD.1)]);
        assert_eq!(update(&[("1Gi", "512Mi")]), [rules::SIZE_GROWS.1]);
        assert_eq!(
            update(&[("size: 1Gi", "size: 1Gi\n    storageClassName: fast")]),
            [format!("spec.storage: {}", rules::STORAGE_CLASS_FIXED.1)]
        );
        assert_eq!(
            update(&[("spec:", "spec:\n  snapshots: {everyBytes: 65Mi}")]),
            [format!("spec.snapshots.everyBytes: {}", rules::EVERY_BYTES_FIXED.1)]
        );
        assert!(update(&[("KeyValue", "Other")]).contains(&format!("spec.stateMachine: {}", rules::MACHINE_FIXED.1)));
    }

    #[test]
    fn update_of_mutable_fields_is_accepted() {
        let old = parse(&yaml(&[])).expect("the example");
        let new = parse(&yaml(&[("1Gi", "2Gi"), ("spec:", "spec:\n  logLevel: debug")])).expect("valid");
        validate_update(&new, &old).expect("an allowed change");
        let snapshots = "spec:\n  snapshots: {everyBytes: 65536Ki, retainLogBytes: 1Gi}";
        let new = parse(&yaml(&[("spec:", snapshots)])).expect("valid");
        validate_update(&new, &old).expect("an allowed change");
        for number in ["1", "5", "7"] {
            let new = parse(&yaml(&[("replicas: 3", &format!("replicas: {number}"))])).expect("valid");
            validate_update(&new, &old).expect("an allowed change");
        }
    }

    #[test]
    fn unfulfilled_size_increase_can_be_reverted() {
        let sized = |size: &str, granted: Option<&str>| {
            let mut service = parse(&yaml(&[("1Gi", size)])).expect("valid");
            let volume_size = granted.map(str::to_owned);
            service.status = Some(crate::ReplicatedServiceStatus { volume_size, ..Default::default() });
            service
        };
        let refused = Err(vec![rules::SIZE_GROWS.1.to_owned()]);
        // The API server takes the status from the old object.
        let update = |from, to, granted| validate_update(&sized(to, granted), &sized(from, granted));
        assert_eq!(update("5Gi", "1Gi", Some("1Gi")), Ok(()));
        assert_eq!(update("5Gi", "1Gi", Some("2Gi")), refused, "one volume has grown");
        assert_eq!(update("5Gi", "1Gi", None), refused, "the volume size is not known");
        assert_eq!(update("5Gi", "6Gi", Some("5Gi")), Ok(()));
    }

    #[test]
    fn genesis_once_recorded_never_changes() {
        let with_genesis = |genesis: Option<&str>| {
            let mut service = parse(&yaml(&[])).expect("the example");
            service.status = genesis.map(|genesis| crate::ReplicatedServiceStatus {
                genesis: Some(genesis.to_owned()),
                ..Default::default()
            });
            service
        };
        let (none, one, two) = (with_genesis(None), with_genesis(Some("01")), with_genesis(Some("02")));
        validate_update(&one, &none).expect("recorded");
        validate_update(&one, &one).expect("unchanged");
        assert_eq!(validate_update(&two, &one), Err(vec![rules::GENESIS_ONCE.1.to_owned()]));
        assert_eq!(validate_update(&none, &one), Err(vec![rules::GENESIS_ONCE.1.to_owned()]));
    }
}
