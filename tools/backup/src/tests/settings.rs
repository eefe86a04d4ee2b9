//! Tests of the names and settings that are refused before any request.

use crate::{Name, Store};

#[test]
fn names_cannot_leave_their_folder() {
    for name in ["", ".", "..", "a/b", "-a", "a b", "a#1", "é", "a\n", &"a".repeat(254)] {
        assert!(name.parse::<Name>().is_err(), "{name:?}");
    }
    assert!("Nightly_2.kv-1".parse::<Name>().is_ok());
    assert!(Name::generate("backup-").as_str().parse::<Name>().is_ok());
}

#[test]
fn invalid_settings_name_their_cause() {
    let valid = [
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", "secret\r\n"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:1"),
    ];
    let open = |url: &str, changed: (&str, &str)| {
        let variable = |name: &str| [changed].iter().chain(&valid).find(|it| it.0 == name).map(|it| it.1.to_owned());
        Store::open(url, &variable).map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(open("s3://bucket/a/b/", ("", "")), Ok(()));
    for (url, changed, cause) in [
        ("s3://bucket", ("AWS_ACCESS_KEY_ID", ""), "set AWS_ACCESS_KEY_ID"),
        ("s3://bucket", ("AWS_SECRET_ACCESS_KEY", " "), "set AWS_SECRET_ACCESS_KEY"),
        ("s3://bucket", ("AWS_SESSION_TOKEN", "a\nb"), "AWS_SESSION_TOKEN contains"),
        ("s3://bucket", ("AWS_ENDPOINT_URL", ""), "needs AWS_ENDPOINT_URL, or AWS_REGION"),
        ("s3://bucket", ("AWS_ENDPOINT_URL", "localhost:9000"), "AWS_ENDPOINT_URL is not of the form"),
        ("s3://bucket", ("AWS_REGION", "a/b"), "not the name of a region"),
        ("s3://bucket", ("LOCKSTEP_S3_CA_FILE", "Cargo.toml"), "failed to read Cargo.toml (LOCKSTEP_S3_CA_FILE)"),
        ("s3://bucket", ("LOCKSTEP_S3_VIRTUAL_HOSTED", "maybe"), "expected true or false"),
        ("s3://bucket", ("LOCKSTEP_S3_VIRTUAL_HOSTED", "true"), "not an IP address"),
        ("s3://bucket", ("LOCKSTEP_S3_ENCRYPTION", "kms"), "expected AES256 or aws:kms"),
        ("s3://bucket", ("LOCKSTEP_S3_KMS_KEY_ID", "key"), "need LOCKSTEP_S3_ENCRYPTION=aws:kms"),
        ("s3://bucket", ("LOCKSTEP_S3_BUCKET_KEY", "true"), "need LOCKSTEP_S3_ENCRYPTION=aws:kms"),
        ("s3://bucket", ("LOCKSTEP_S3_WORKLOAD_IDENTITY", "true"), "needs AWS_ROLE_ARN"),
        ("s3:///prefix", ("", ""), "not a valid bucket name"),
        ("s3://bucket/../other", ("", ""), "the prefix of"),
        ("s3:/bucket", ("", ""), "is not a store"),
        ("gs://bucket", ("", ""), "is not a store"),
        ("", ("", ""), "is not a store"),
        ("missing", ("", ""), "No such file or directory"),
        ("Cargo.toml", ("", ""), "Not a directory"),
    ] {
        let error = open(url, changed).unwrap_err();
        assert!(error.contains(cause), "{url}: {error}");
    }
}
