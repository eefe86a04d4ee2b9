//! Tests for the rules of `spec.backup`, `spec.restore` and `ReplicatedServiceBackup`.

use lockstep_api::backup::{self, BackupSpec, ReplicatedServiceBackup};
use lockstep_api::resource::{self, ReplicatedService, RestorePhase};
use lockstep_api::rules::backup as rules;

const KV: &str = include_str!("../../../../examples/kv.yaml");
const STORE: &str = "store: {volume: {claimName: backups}}";

fn with(field: &str) -> Result<ReplicatedService, Vec<String>> {
    resource::parse(&format!("{KV}\n  {}\n", field.replace("STORE", STORE)))
}

fn s3(fields: &str) -> String {
    format!("backup: {{store: {{s3: {{credentialsSecret: s3, {fields}}}}}}}")
}

fn with_role(fields: &str, role: &str) -> String {
    format!("restore: {{store: {{s3: {{bucket: b, workloadIdentity: {{{role}}}, {fields}}}}}}}")
}

#[test]
fn example_with_a_manual_backup_is_accepted_without_warnings() {
    let parsed = resource::parse_file(include_str!("../../../../examples/backup.yaml"), None).expect("the example");
    assert!(parsed.service.spec.backup.is_some_and(|backup| backup.archive));
    assert_eq!(parsed.warnings, [""; 0]);
}

#[test]
fn valid_settings_are_accepted() {
    for field in [
        &s3("bucket: b.1, prefix: team/kv/, endpoint: 'http://[fd00::1]:8333', region: eu-west-1"),
        &s3("bucket: b, virtualHosted: true, endpoint: 'https://1.example:9000', encryption: {algorithm: AES256}"),
        &s3("bucket: b, encryption: {algorithm: 'aws:kms', kmsKeyId: 'arn:aws:kms:a:1:key/a-1', bucketKey: true}"),
        &with_role("virtualHosted: true", "roleArn: 'arn:aws:iam::123456789012:role/team/backups'"),
        &with_role(
            "endpoint: 'https://a'",
            "roleArn: 'arn:minio:iam:::role/a_-', audience: a, stsEndpoint: 'https://a'",
        ),
        "backup: {STORE, schedule: '*/5 0-6 * * MON,FRI', keep: 3, keepFor: 30d, archive: true}",
        "backup: {STORE, schedule: '@daily', keepFor: 3m}",
        "backup: {STORE, schedule: '@daily', keepFor: 3min}",
        "restore: {STORE, allowIncomplete: true, raiseVersions: 1000000000000}",
        "restore: {manual: true}",
        "restore: {STORE, backup: kv-1, toTime: '2027-01-15T08:00:00.25+01:00'}",
    ] {
        with(field).expect(field);
    }
}

#[test]
fn invalid_settings_name_their_rule() {
    let block = "b".repeat(64);
    for (field, rule) in [
        ("backup: {store: {}}", rules::STORE_KIND),
        (&s3("bucket: 's3://b'"), rules::BUCKET),
        (&s3("bucket: b, prefix: $(AWS_SECRET_ACCESS_KEY)"), rules::PATH),
        (&s3("bucket: b, endpoint: 'https://user:secret@host'"), rules::ENDPOINT),
        ("backup: {store: {s3: {bucket: b}}}", rules::CREDENTIALS),
        (&with_role("credentialsSecret: s3", "roleArn: 'arn:a'"), rules::CREDENTIALS),
        (&with_role("endpoint: 'https://a'", "roleArn: 'arn:a'"), rules::STS_NAMED),
        (&with_role("", "roleArn: 'arn:$(HOME)'"), rules::ROLE),
        (&with_role("", "roleArn: 'arn:a', audience: ''"), rules::AUDIENCE),
        (&with_role("", "roleArn: 'arn:a', stsEndpoint: sts"), rules::ENDPOINT),
        (&s3("bucket: b, virtualHosted: true, endpoint: 'http://127.0.0.1:9000/a'"), rules::VIRTUAL_HOST),
        (&s3("bucket: b, virtualHosted: true, endpoint: 'http://[::1]'"), rules::VIRTUAL_HOST),
        (&s3("bucket: b, encryption: {algorithm: kms}"), rules::ALGORITHM),
        (&s3("bucket: b, encryption: {algorithm: AES256, bucketKey: true}"), rules::KMS_ONLY),
        (&s3("bucket: b, encryption: {algorithm: 'aws:kms', kmsKeyId: $(HOME)}"), rules::KMS_KEY),
        ("backup: {STORE, schedule: 'TZ=CET 0 3 * * *'}", rules::SCHEDULE),
        ("backup: {store: {volume: {claimName: a, path: a/../..}}}", rules::PATH),
        ("backup: {STORE, schedule: '* * * * * *'}", rules::SCHEDULE),
        ("backup: {STORE, schedule: '@daily', keep: 0}", rules::KEEP),
        ("backup: {STORE, schedule: '@daily', keepFor: 1w}", rules::KEEP_FOR),
        ("backup: {STORE, archive: true}", rules::NEEDS_SCHEDULE),
        ("backup: {STORE, schedule: '@daily', archive: true, chain: true}", rules::CHAIN),
        ("restore: {}", rules::RESTORE_SOURCE),
        ("restore: {manual: false}", rules::RESTORE_SOURCE),
        ("restore: {STORE, manual: true}", rules::RESTORE_SOURCE),
        ("restore: {manual: true, toHeight: 5}", rules::RESTORE_VOLUME),
        ("restore: {STORE, toHeight: 5, toTime: '2027-01-15T08:00:00Z'}", rules::RESTORE_POINT),
        ("restore: {STORE, toTime: '2027-01-15T08:00:00'}", rules::TIME),
        (&format!("restore: {{volume: {{claimName: a, block: {block}}}, toHeight: 5}}"), rules::RESTORE_VOLUME),
        ("backupBuckets: [{bucket: b}]", rules::CREDENTIALS),
    ] {
        let errors = with(field).expect_err(field);
        assert!(errors.len() == 1 && errors[0].ends_with(rule.1), "{field}: {errors:?}");
    }
}

/// Returns the errors of a change. The status has a genesis if the service `exists`, and a restore in this `phase`.
fn update(old: &str, new: &str, exists: bool, phase: Option<RestorePhase>) -> Option<Vec<String>> {
    let [old, new] = [old, new].map(|field| {
        let mut resource = with(field).expect(field);
        let status = resource.status.get_or_insert_default();
        status.genesis = exists.then(|| "01".to_owned());
        if let Some(phase) = phase {
            status.restore.get_or_insert_default().phase = phase;
        }
        resource
    });
    resource::validate_update(&new, &old).err()
}

#[test]
fn restore_is_corrected_after_a_failure_and_its_removal_can_be_reverted() {
    let (none, first, other) = ("", "restore: {STORE}", "restore: {STORE, backup: b}");
    for (old, new, phase, violated) in [
        (first, other, RestorePhase::Failed, None),
        (first, other, RestorePhase::Running, Some(rules::RESTORE_FIXED)),
        (first, first, RestorePhase::Running, None),
        (first, none, RestorePhase::Failed, Some(rules::RESTORE_KEPT)),
        (first, none, RestorePhase::Completed, None),
        (none, first, RestorePhase::Completed, None),
        (first, other, RestorePhase::Completed, None),
    ] {
        let expected = violated.map(|rule| vec![rule.1.to_owned()]);
        assert_eq!(update(old, new, true, Some(phase)), expected, "{old} to {new} in {phase:?}");
    }
}

#[test]
fn restore_and_adoption_can_be_swapped_until_a_service_exists() {
    let id = format!("serviceId: {}", "a".repeat(32));
    let (restore, both) = ("restore: {STORE}", format!("restore: {{STORE}}\n  {id}"));
    for (old, new) in [(restore, &*id), (&id, restore), (restore, &both), (&id, &both)] {
        assert_eq!(update(old, new, false, Some(RestorePhase::Pending)), None, "{old} to {new}");
    }
}

#[test]
fn existing_service_accepts_only_a_restore_of_the_newest_state() {
    let refused = Some(vec![rules::RESTORE_AT_CREATION.1.to_owned()]);
    assert_eq!(update("", "backup: {STORE}\n  restore: {STORE}", true, None), None);
    for new in ["restore: {STORE}", "backup: {STORE}\n  restore: {STORE, toHeight: 5}", "restore: {manual: true}"] {
        assert_eq!(update("", new, true, None), refused, "{new}");
    }
}

#[test]
fn existing_byzantine_service_accepts_a_manual_restore() {
    let example = include_str!("../../../../examples/byzantine.yaml");
    let [old, new] = ["", "  restore: {manual: true}\n"].map(|field| {
        let mut resource = resource::parse(&format!("{example}{field}")).expect("valid");
        resource.status.get_or_insert_default().genesis = Some("01".to_owned());
        resource
    });
    assert_eq!(resource::validate_update(&new, &old), Ok(()));
}

#[test]
fn backup_resource_is_validated() {
    let named = |name: &str| ReplicatedServiceBackup::new(name, BackupSpec::of("kv"));
    assert_eq!(backup::validate(&named("before-upgrade")), Ok(()));
    assert_eq!(backup::validate(&named(&"n".repeat(101))), Err(vec![rules::NAME_LENGTH.1.to_owned()]));
    let mut empty_store = named("a");
    empty_store.spec.store = Some(Default::default());
    assert_eq!(backup::validate(&empty_store), Err(vec![format!("spec.store: {}", rules::STORE_KIND.1)]));
}
