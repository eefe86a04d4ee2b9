//! Tests of pulls from a scripted server on loopback, for behaviour that a real registry does not show on demand.

use serde_json::json;

use super::*;
use crate::cluster::fake_server::{Reply, Request, body, self_signed, serve_with, status};
use crate::features::code::pack::tests::{FILE, gunzip, gzip, id};

/// The user `ann` with the password `secret`.
const BASIC: &str = "Basic YW5uOnNlY3JldA==";
/// Nothing listens on this privileged port.
const DOWN: &str = "127.0.0.1:1";

fn challenge(value: &str) -> Reply {
    (401, format!("www-authenticate: {value}\r\n"), Vec::new())
}

fn bearer(token_server: &str) -> Reply {
    challenge(&format!(r#"Bearer realm="http://{token_server}/token",service="a b""#))
}

fn manifest(layer: &[u8]) -> String {
    let descriptor = json!({"mediaType": "application/vnd.oci.image.layer.v1.tar", "size": layer.len(),
                            "digest": format!("sha256:{}", id(layer))});
    json!({"schemaVersion": 2, "config": descriptor, "layers": [descriptor]}).to_string()
}

/// Answers as an open registry whose artifact has this layer.
fn artifact(request: &Request, layer: &[u8]) -> Reply {
    if request.path.contains("/blobs/") { body(layer) } else { body(manifest(layer)) }
}

fn serve(answer: impl Fn(&Request) -> Reply + Send + 'static) -> String {
    serve_with(None, answer)
}

fn pull(address: &str) -> Pull {
    Pull {
        reference: format!("{address}/team/bank:v1"),
        sha256: id(FILE).0,
        plain_http: true,
        credentials: Some(Credentials { username: "ann".into(), password: "secret".into() }),
        authorities: None,
    }
}

async fn assert_fails(pull: Pull, cause: Cause, text: &str) {
    let problem = pull.run().await.unwrap_err();
    assert!(problem.cause == cause && problem.message.contains(text), "expected {text:?} in {problem:?}");
    assert!(!problem.message.contains("private page"), "{problem:?}");
}

#[tokio::test]
async fn challenge_is_answered_wherever_it_first_appears() {
    let tokens = serve(|request| match (request.path.as_str(), request.authorization.as_deref()) {
        ("/token?scope=repository%3Ateam%2Fbank%3Apull&service=a+b", Some(BASIC)) => body(r#"{"access_token": "t"}"#),
        _ => status(401),
    });
    for guarded in ["/v2/", "/manifests/", "/blobs/"] {
        for (demand, expected) in [(bearer(&tokens), "Bearer t"), (challenge(r#"Basic realm="a""#), BASIC)] {
            let registry = serve(move |request| {
                let is_refused = request.path.contains(guarded) && request.authorization.as_deref() != Some(expected);
                if is_refused { demand.clone() } else { artifact(request, FILE) }
            });
            assert_eq!(gunzip(&pull(&registry).run().await.unwrap()), FILE, "{guarded} {expected}");
            assert_fails(Pull { credentials: None, ..pull(&registry) }, Cause::RegistryDenied, "oci.pullSecret").await;
        }
    }
}

#[tokio::test]
async fn failure_of_the_token_server_is_not_blamed_on_the_credentials() {
    for (tokens, text) in [
        (DOWN.to_owned(), "Connection refused"),
        (serve(|_| status(429)), "rate limit"),
        (serve(|_| status(503)), "HTTP status 503"),
        (serve(|_| status(200)), "no token"),
    ] {
        let name = format!("token server {tokens}");
        let registry = serve(move |_| bearer(&tokens));
        assert_fails(pull(&registry), Cause::RegistryUnreachable, text).await;
        assert_fails(pull(&registry), Cause::RegistryUnreachable, &name).await;
    }
    for tokens in [serve(|_| status(401)), serve(|_| body(r#"{"token": "useless"}"#))] {
        assert_fails(pull(&serve(move |_| bearer(&tokens))), Cause::RegistryDenied, "the credentials").await;
    }
}

#[tokio::test]
async fn status_of_the_registry_names_the_cause() {
    let coded = (400, String::new(), br#"{"errors": [{"code": "NAME_UNKNOWN", "message": "private page"}]}"#.to_vec());
    for (reply, cause, text) in [
        (status(403), Cause::RegistryDenied, "the credentials"),
        (status(404), Cause::ArtifactMissing, "does not have"),
        (coded, Cause::ArtifactMissing, "does not have"),
        (status(429), Cause::RegistryUnreachable, "rate limit"),
        (status(502), Cause::RegistryUnreachable, "HTTP status 502"),
        (status(200), Cause::ArtifactInvalid, "not an OCI image manifest"),
        (body(r#"{"schemaVersion": 2, "manifests": []}"#), Cause::ArtifactInvalid, "an index"),
        (body(vec![b' '; 5 << 20]), Cause::ArtifactInvalid, "larger than 4 MiB"),
    ] {
        assert_fails(pull(&serve(move |_| reply.clone())), cause, text).await;
    }
}

#[tokio::test]
async fn credentials_do_not_follow_a_redirect() {
    let redirecting = |storage: String| {
        serve(move |request| match request.authorization.as_deref() {
            None => challenge("Basic"),
            _ if request.path.contains("/blobs/") => (307, format!("location: http://{storage}/\r\n"), Vec::new()),
            _ => artifact(request, FILE),
        })
    };
    let storage = serve(|request| match (&request.authorization, request.path.as_str()) {
        (Some(_), _) => status(400),
        (None, "/") => (302, "location: /second\r\n".to_owned(), Vec::new()),
        (None, _) => body(FILE),
    });
    assert_eq!(gunzip(&pull(&redirecting(storage)).run().await.unwrap()), FILE);
    let endless = serve(|_| (302, "location: /\r\n".to_owned(), Vec::new()));
    assert_fails(pull(&redirecting(endless)), Cause::RegistryUnreachable, "redirects more than 10 times").await;
    // An answer to this challenge would fail with another message.
    let storage = serve(|_| bearer(DOWN));
    let text = format!("{storage}, to which the registry redirects, responded with HTTP status 401");
    assert_fails(pull(&redirecting(storage)), Cause::RegistryUnreachable, &text).await;
}

#[tokio::test]
async fn manifest_and_layer_must_match_their_digests() {
    let registry = serve(|request| artifact(request, FILE));
    let by_digest = |of: &[u8]| Pull { reference: format!("{registry}/bank@sha256:{}", id(of)), ..pull(&registry) };
    assert_eq!(gunzip(&by_digest(manifest(FILE).as_bytes()).run().await.unwrap()), FILE);
    assert_fails(by_digest(b"other"), Cause::ArtifactInvalid, "does not match its digest").await;
    let damaged = serve(|request| artifact(request, if request.path.contains("/blobs/") { b"other" } else { FILE }));
    assert_fails(pull(&damaged), Cause::ArtifactInvalid, "does not match its digest").await;
}

#[tokio::test]
async fn layer_of_a_container_image_is_explained() {
    let mut archive = vec![0; 1536];
    archive[..9].copy_from_slice(b"bank.wasm");
    archive[257..262].copy_from_slice(b"ustar");
    for layer in [gzip(&archive), archive] {
        let registry = serve(move |request| artifact(request, &layer));
        assert_fails(pull(&registry), Cause::ArtifactInvalid, "is a tar archive").await;
    }
}

#[tokio::test]
async fn self_signed_registry_works_once_its_certificate_is_trusted() {
    let (config, certificate) = self_signed();
    let config = Some(config);
    let registry = serve_with(config.clone(), |request| artifact(request, FILE));
    let trusting =
        |pem: Option<String>| Pull { plain_http: false, authorities: pem.map(Into::into), ..pull(&registry) };
    assert_eq!(gunzip(&trusting(Some(certificate.clone())).run().await.unwrap()), FILE);
    assert_fails(trusting(None), Cause::RegistryUnreachable, "oci.caConfigMap").await;
    assert_fails(trusting(Some("text".into())), Cause::SourceUnreadable, "no PEM certificate").await;

    let reference = pull(&serve_with(config, |_| bearer(DOWN))).reference;
    let downgraded = Pull { reference, ..trusting(Some(certificate)) };
    assert_fails(downgraded, Cause::RegistryUnreachable, "does not use TLS, although").await;
}
