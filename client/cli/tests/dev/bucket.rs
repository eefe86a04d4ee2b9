//! Tests of buckets with Object Lock, encryption, roles, virtual-hosted addresses and self-signed certificates.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use lockstep_s3::{DOMAIN, ROLE, Reply, Seen, Server};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::backup::{Service, Store, fails, ok, text, wait_until_current};
use crate::support::*;

const HOUR: Duration = Duration::from_secs(3600);
const ENCRYPTION: &str = "x-amz-server-side-encryption";

/// Returns a store whose only credentials are the token in `file`.
fn with_role(server: &Server, file: &Path) -> Store {
    Store::s3(server).with(&[
        ("AWS_ACCESS_KEY_ID", ""),
        ("AWS_SECRET_ACCESS_KEY", ""),
        ("LOCKSTEP_S3_WORKLOAD_IDENTITY", "true"),
        ("AWS_ROLE_ARN", ROLE),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", file.to_str().unwrap()),
        ("AWS_ENDPOINT_URL_STS", &server.url()),
    ])
}

/// Makes the server the proxy for every address, so that it sees all requests, and no name is resolved.
fn through_proxy(server: &Server, store: Store) -> Store {
    let url = server.url();
    let proxies = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "http_proxy", "https_proxy", "all_proxy"];
    store.with(&proxies.map(|name| (name, url.as_str()))).with(&[("NO_PROXY", ""), ("no_proxy", "")])
}

fn hosts(server: &Server) -> BTreeSet<String> {
    server.seen().iter().map(|request| request.uri.host().unwrap().to_owned()).collect()
}

fn on(method: &'static str, reply: Reply) -> impl Fn(&Seen) -> Option<Reply> {
    move |request| (request.method == method).then(|| reply.clone())
}

fn date(year: u32) -> String {
    format!("{year}-01-01T00:00:00.000Z")
}

#[test]
#[ignore = "slow: tests/run units-long"]
fn long_case_reused_chunks_are_locked_for_as_long_as_the_new_backup() {
    let (server, source) = (Server::start(), Service::key_value(1));
    let store = Store::s3(&server).with(&[("LOCKSTEP_S3_ENCRYPTION", "AES256")]);
    source.fill(0..6, b'a');
    assert_eq!(ok(source.at(store.command(&["create"])))["lockedUntil"], Value::Null);
    assert!(!server.seen().iter().any(|request| request.is_retention() || request.headers.contains_key("range")));

    // Returns whether the backup has uploaded everything.
    let back_up = |year: u32| {
        server.lock_objects(&date(year));
        let created = ok(source.at(store.command(&["create", "--name", &format!("until-{year}")])));
        ok(store.command(&["prune", "--service", text(&created["service"]), "--keep=1"]));
        let locked =
            server.locked().into_iter().filter(|(path, until)| path.contains("/chunks/") && *until >= date(year));
        let size = |path: &str| fs::metadata(server.bucket().with_file_name(&path[1..])).unwrap().len();
        assert_eq!(created["bytes"], locked.map(|(path, _)| size(&path)).sum::<u64>(), "locked until {year}");
        assert_eq!(created["lockedUntil"], date(year));
        created["uploadedBytes"] == created["bytes"]
    };
    assert!(!back_up(2101), "the chunks had no lock");
    assert!(!back_up(2103), "their lock ended earlier");
    assert!(!back_up(2102), "their lock ends later, and cannot be shortened");

    server.intercept(|request| request.is_retention().then(|| Reply::error(403, "AccessDenied", "")));
    assert!(back_up(2104), "without the permission, only a new version gets the date");
    server.lock_objects(&date(2105));
    let warning = String::from_utf8(source.at(store.command(&["create", "--name", "last"])).output().unwrap().stderr);
    assert!(warning.as_ref().unwrap().contains("s3:PutObjectRetention"), "{warning:?}");
    ok(store.command(&["verify"]));
}

#[test]
fn locked_bucket_takes_backups_and_prune_says_that_versions_stay() {
    let (server, source) = (Server::start(), Service::key_value(1));
    let store = Store::s3(&server);
    let first = ok(source.at(store.command(&["create", "--name", "first"])));
    let prune = |option: &str| store.command(&["prune", "--service", text(&first["service"]), option]);
    assert_eq!(ok(prune("--keep=1"))["versionsKept"], false);

    server.lock_objects(&date(2101));
    source.fill(0..2, b'a');
    ok(source.at(store.command(&["create", "--name", "second"])));
    let pruned = ok(prune("--keep=1"));
    assert_eq!((&pruned["removed"], &pruned["versionsKept"]), (&json!(["first"]), &json!(true)));
    assert_eq!(ok(prune("--dry-run"))["versionsKept"], Value::Null);
    assert!(String::from_utf8(prune("--keep=1").output().unwrap().stdout).unwrap().contains("as old versions"));
    ok(store.command(&["verify"]));
    let mut names = server.seen().into_iter().flat_map(|request| request.headers.into_iter().filter_map(|it| it.0));
    assert!(!names.any(|name| name.as_str().contains("checksum") || name.as_str().contains("encryption")));

    // Some providers lock the objects themselves, and not their versions.
    ok(source.at(store.command(&["create", "--name", "third"])));
    server.intercept(on("DELETE", Reply::error(403, "RetentionPolicyNotMet", "")));
    fails(store.command(&["delete", "second"]), 1, "a retention rule protects the object");
    ok(store.command(&["verify", "second"]));
}

#[test]
fn every_upload_asks_for_the_encryption_that_the_policy_demands() {
    let (server, source) = (Server::start(), Service::key_value(1));
    let kms = [
        ("LOCKSTEP_S3_ENCRYPTION", "aws:kms"),
        ("LOCKSTEP_S3_KMS_KEY_ID", "alias/a\n"),
        ("LOCKSTEP_S3_BUCKET_KEY", "true"),
    ];
    for (variables, headers) in [
        (&[("LOCKSTEP_S3_ENCRYPTION", "AES256")][..], [Some("AES256"), None, None]),
        (&kms[..1], [Some("aws:kms"), None, None]),
        (&kms, [Some("aws:kms"), Some("alias/a"), Some("true")]),
    ] {
        server.intercept(move |request| {
            let sent =
                ["", "-aws-kms-key-id", "-bucket-key-enabled"].map(|end| request.signed(&format!("{ENCRYPTION}{end}")));
            let expected = if request.method == "PUT" { headers } else { [None; 3] };
            (sent != expected).then(|| Reply::error(403, "AccessDenied", "Access Denied"))
        });
        fails(source.at(Store::s3(&server).command(&["create"])), 1, "set LOCKSTEP_S3_ENCRYPTION if");
        let store = Store::s3(&server).with(variables);
        ok(source.at(store.command(&["create", "--s3-settings=2"])));
        ok(store.command(&["verify"]));
    }
    let store = Store::s3(&server).with(&kms[..1]);
    fails(source.at(store.command(&["create"])), 1, "policy accepts LOCKSTEP_S3_ENCRYPTION");
    for (reply, cause) in [
        (Reply::error(400, "KMS.NotFoundException", "No key in this region"), "cannot use the encryption key"),
        (Reply::error(403, "AccessDenied", "may not perform: kms:GenerateDataKey"), "policy of the encryption key"),
        (Reply::error(501, "NotImplemented", "Encryption is not configured"), "does not accept this encryption"),
    ] {
        server.intercept(on("PUT", reply));
        fails(source.at(store.command(&["create"])), 1, cause);
    }
}

#[test]
fn virtual_hosted_address_has_the_bucket_in_its_host() {
    let (server, source) = (Server::start(), Service::key_value(1));
    let at = |domain: &str| {
        let variables = [("AWS_ENDPOINT_URL", &*format!("http://{domain}")), ("LOCKSTEP_S3_VIRTUAL_HOSTED", "true")];
        through_proxy(&server, Store::s3(&server).with(&variables))
    };
    let backup = ok(source.at(at(DOMAIN).command(&["create"])));
    assert_eq!(hosts(&server), [format!("backups.{DOMAIN}")].into());
    assert_eq!(ok(Store::s3(&server).command(&["verify"]))["digest"], backup["digest"]);
    fails(at("paths.test").command(&["list"]), 1, "unset LOCKSTEP_S3_VIRTUAL_HOSTED");
}

#[test]
fn wrong_address_is_named_and_not_retried() {
    let (server, other) = (Server::start(), Server::start());
    let moved = |status, name, value: &str| Reply {
        header: Some((name, value.to_owned())),
        ..Reply::error(status, "Moved", "")
    };
    let malformed = "<Error><Code>AuthorizationHeaderMalformed</Code><Message>wrong region</Message>\
                     <Region>eu-west-2</Region></Error>";
    for (reply, cause) in [
        (moved(301, "x-amz-bucket-region", "eu-west-1"), "in the region eu-west-1, not us-east-1; set AWS_REGION"),
        (Reply { status: 400, header: None, body: malformed.to_owned() }, "in the region eu-west-2, not us-east-1"),
        (Reply::error(301, "PermanentRedirect", ""), "check AWS_REGION and AWS_ENDPOINT_URL"),
        (moved(307, "location", &format!("{}/backups?secret", other.url())), "/backups; set AWS_ENDPOINT_URL"),
        (Reply::error(403, "SecondLevelDomainForbidden", ""), "set LOCKSTEP_S3_VIRTUAL_HOSTED=true"),
        (Reply::error(403, "RequestTimeTooSkewed", ""), "the clock of this machine"),
    ] {
        let before = server.requests();
        server.intercept(on("GET", reply));
        fails(Store::s3(&server).with(&[("AWS_REGION", "us-east-1")]).command(&["list"]), 1, cause);
        assert_eq!((server.requests() - before, other.requests()), (1, 0), "{cause}");
    }
}

#[test]
fn self_signed_certificate_is_accepted_if_it_is_the_trusted_one() {
    let ((server, own), (_, other)) = (Server::start_self_signed(), Server::start_self_signed());
    let directory = TempDir::new().unwrap();
    let [file, token] = ["ca.crt", "token"].map(|name| directory.path().join(name));
    fs::write(&token, "jwt").unwrap();
    server.trust("jwt", HOUR);
    let trusting = |store: Store, pem: &str| {
        fs::write(&file, pem).unwrap();
        store.with(&[("LOCKSTEP_S3_CA_FILE", file.to_str().unwrap())]).command(&["list"])
    };
    fails(Store::s3(&server).command(&["list"]), 1, "add it to LOCKSTEP_S3_CA_FILE");
    fails(trusting(Store::s3(&server), &other), 1, "add it to LOCKSTEP_S3_CA_FILE");
    assert_eq!(server.requests(), 0);
    ok(trusting(Store::s3(&server), &format!("\u{feff}{other}{own}").replace('\n', "\r\n")));
    ok(trusting(with_role(&server, &token), &own));
}

#[test]
fn archiver_renews_its_credentials_with_the_current_token() {
    let (server, source) = (Server::start(), Service::key_value(1));
    let (file, keys) = (source.dir.path().join("token"), Store::s3(&server));
    fs::write(&file, "first").unwrap();
    server.trust("first", HOUR);
    let mut archiver = source.archive(&with_role(&server, &file));

    // The store ends the credentials early. The later ones expire by their own time.
    fs::write(&file, "second").unwrap();
    server.trust("second", Duration::from_secs(2));
    let before = server.sessions();
    server.expire_sessions();
    until("the archiver has renewed its credentials twice", || (server.sessions() >= before + 3).then_some(()));
    source.put_archived(&keys, "a", "1");

    // The archiver outlasts an outage of the token service, during which its credentials expire.
    server.intercept(on("POST", Reply::error(400, "IDPCommunicationError", "")));
    let calls = || server.seen().iter().filter(|request| request.method == "POST").count();
    let before = calls();
    until("the archiver has tried again", || (calls() >= before + 3).then_some(()));
    server.intercept(|_| None);
    wait_until_current(&keys);

    server.trust("third", HOUR);
    assert_eq!(archiver.exit_code(), Some(1));
    assert!(archiver.errors().contains("InvalidIdentityToken"));
}

#[test]
fn valid_credentials_outlast_a_failed_renewal() {
    let (server, source) = (Server::start(), Service::key_value(1));
    let file = source.dir.path().join("token");
    fs::write(&file, "jwt").unwrap();
    server.trust("jwt", Duration::from_secs(10));
    let store = with_role(&server, &file);
    let mut archiver = Dev::run(&mut source.at(store.command(&["archive", "--interval", "100ms"])));
    until("the archiver has credentials", || (server.sessions() == 1).then_some(()));
    server.intercept(on("POST", Reply::error(403, "AccessDenied", "")));
    until("the archiver writes after the refusal", || {
        let seen = server.seen();
        let renewal = seen.iter().rposition(|request| request.method == "POST").filter(|index| *index > 0)?;
        (seen[renewal..].iter().filter(|request| request.method == "PUT").count() >= 3).then_some(())
    });
    archiver.signal(Signal::KILL);
    assert_eq!((archiver.exit_code(), server.sessions()), (None, 1));
}

#[test]
fn token_is_read_however_it_was_saved_and_refusals_name_their_cause() {
    let (server, directory) = (Server::start(), TempDir::new().unwrap());
    let file = directory.path().join("token");
    let list = |variables: &[(&'static str, &str)]| with_role(&server, &file).with(variables).command(&["list"]);
    fails(list(&[]), 2, "(AWS_WEB_IDENTITY_TOKEN_FILE): No such file");
    for (contents, cause) in
        [("\n", "one token"), ("a\nb", "one token"), (&"a".repeat(70_000), "more than 65536 bytes")]
    {
        fs::write(&file, contents).unwrap();
        fails(list(&[]), 2, cause);
    }
    server.trust("a.b+c=", HOUR);
    let utf16 = "\u{feff}a.b+c=\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for contents in [b"a.b+c=\n".to_vec(), "\u{feff}a.b+c=\r\n".into(), utf16] {
        fs::write(&file, contents).unwrap();
        ok(list(&[]));
    }
    assert_eq!(server.sessions(), 3);
    fails(list(&[("AWS_ROLE_ARN", "arn:other")]), 1, "its trust policy accepts the token's subject");
    let reply = |status, body: &str| Reply { status, header: None, body: body.to_owned() };
    let issued = |key: &str, expiry: &str| {
        let secrets = "<SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>";
        reply(200, &format!("<C><AccessKeyId>{key}</AccessKeyId>{secrets}<Expiration>{expiry}</Expiration></C>"))
    };
    for (reply, cause) in [
        (Reply::error(400, "ExpiredTokenException", ""), "AWS_WEB_IDENTITY_TOKEN_FILE has expired"),
        (reply(404, "<html>"), "check AWS_ENDPOINT_URL_STS"),
        (Reply { header: Some(("location", server.url())), ..reply(307, "") }, "307 Temporary Redirect"),
        (reply(200, &"<html>".repeat(100_000)), "no valid AccessKeyId"),
        (issued("a&#10;b", "2999-01-01T00:00:00Z"), "no valid AccessKeyId"),
        (issued("a", "soon"), "not a time"),
        (issued("a", "2001-01-01T00:00:00Z"), "check the clocks"),
    ] {
        let before = server.requests();
        server.intercept(on("POST", reply));
        fails(list(&[]), 1, cause);
        assert_eq!(server.requests() - before, 1, "{cause}");
    }
    server.intercept(on("GET", Reply::error(403, "AccessDenied", "")));
    fails(list(&[]), 1, "check the permissions of the role");
    server.trust("another", HOUR);
    fails(list(&[]), 1, "issuer and audience: 400 Bad Request: InvalidIdentityToken: TOKEN is unknown");
}

#[test]
fn token_that_is_called_invalid_once_is_tried_again() {
    let (server, directory) = (Server::start(), TempDir::new().unwrap());
    let file = directory.path().join("token");
    fs::write(&file, "jwt").unwrap();
    server.trust("jwt", HOUR);
    let refusal =
        std::sync::Mutex::new(Some(Reply::error(400, "InvalidIdentityToken", "the key could not be fetched")));
    server.intercept(move |_| refusal.lock().unwrap().take());
    ok(with_role(&server, &file).command(&["list"]));
    assert_eq!((server.requests(), server.sessions()), (3, 1));
}

#[test]
fn credentials_come_only_from_the_selected_source() {
    let (server, directory) = (Server::start(), TempDir::new().unwrap());
    let (file, url) = (directory.path().join("token"), server.url());
    fs::write(&file, "jwt").unwrap();
    let list = |variables: &[(&'static str, &str)]| {
        let others =
            ["AWS_EC2_METADATA_SERVICE_ENDPOINT", "AWS_METADATA_ENDPOINT", "AWS_CONTAINER_CREDENTIALS_FULL_URI"];
        let store = through_proxy(&server, with_role(&server, &file)).with(&others.map(|name| (name, url.as_str())));
        store.with(variables).command(&["list"])
    };
    fails(list(&[("LOCKSTEP_S3_WORKLOAD_IDENTITY", "")]), 2, "or LOCKSTEP_S3_WORKLOAD_IDENTITY=true");
    for name in ["AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ENDPOINT_URL_STS"] {
        fails(list(&[(name, "")]), 2, &format!("needs {name}"));
    }
    assert_eq!(server.requests(), 0);

    // A refused token does not fall back to valid keys, and a role replaces them only if it is selected.
    let environment = server.environment();
    let keys = environment.iter().filter(|(name, _)| name.contains("ACCESS_KEY"));
    let mut keys: Vec<_> = keys.map(|(name, value)| (*name, value.as_str())).collect();
    fails(list(&keys), 1, "InvalidIdentityToken");
    keys.push(("LOCKSTEP_S3_WORKLOAD_IDENTITY", "false"));
    ok(list(&keys));
    let methods: Vec<String> = server.seen().iter().map(|request| request.method.to_string()).collect();
    assert_eq!((methods.join(" "), hosts(&server)), ("POST POST POST GET".to_owned(), ["127.0.0.1".to_owned()].into()));
}
