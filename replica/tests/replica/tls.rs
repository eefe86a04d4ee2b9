//! Tests of TLS on the client and peer ports: the modes, and the errors for plaintext and for bad certificates.

use std::sync::Arc;
use std::time::SystemTime;

use lockstep_tls::{Certificates, Identity, Material, Pem, Role, ServiceName, Validity};
use lockstep_wire::v1::key_value_client::KeyValueClient;
use lockstep_wire::v1::{self, StatusRequest};
use rustls::ClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::certificates::{Ca, HOUR, install, reload, service_name, tls_dir};
use crate::http;
use crate::http2::{PING, PREFACE, frame, idle_connections};
use crate::probe::{exports, logs};
use crate::service::{Replica, Service, TIMEOUT, channel, connect_tls, eventually};

/// Returns a configuration that presents these files, even if they are not valid now.
fn presenting(pem: &Pem) -> Arc<ClientConfig> {
    Material::new(pem).expect("well-formed files").client_config()
}

/// Returns the explanation of the error with which a port refuses a connection.
async fn refusal(address: &str, pem: &Pem) -> String {
    let exchange = async {
        let mut stream = connect_tls(address, presenting(pem)).await?;
        stream.write_all(PREFACE).await?;
        stream.read_u8().await
    };
    let error = timeout(TIMEOUT, exchange).await.expect("in time").expect_err("the connection is refused");
    lockstep_tls::explain(&error).unwrap_or_else(|| panic!("not a TLS error: {error}"))
}

async fn tls_status(replica: &Replica) -> v1::TlsStatus {
    eventually("the replica answers", || replica.status_report()).await.tls.expect("the replica has certificates")
}

#[tokio::test]
async fn required_port_serves_tls_and_explains_itself_to_plaintext() {
    let ca = Ca::new();
    let mut service = ca.start(1, &[]);
    let status = tls_status(&service.replicas[0]).await;
    assert!(status.clients_required && status.peers_required, "{status:?}");
    assert_eq!(status.authorities, [ca.0.info().fingerprint.clone()]);
    service.bootstrap().await;
    service.leader().await;
    let replica = &service.replicas[0];
    exports(replica, &format!("lockstep_tls_certificate_expiry_timestamp_seconds {}", status.not_after)).await;

    // The value needs many records, read steps and flushes in each direction.
    let value = "v".repeat(900 << 10);
    replica.put("key", &value).await.expect("TLS is accepted");
    assert!(replica.get("key").await.expect("TLS is accepted") == Some(value));

    let mut plaintext = KeyValueClient::new(channel(replica.client_address(), None));
    let error = plaintext.get(v1::GetRequest { key: "key".into() }).await.expect_err("plaintext is refused");
    assert_eq!(error.code(), Code::Unauthenticated);
    assert_eq!(error.message(), "this replica requires TLS; connect with a client certificate of its service");
    assert_eq!(http::send(replica, "GET /v1/status", &[], b"").await.error().await, "403 tls_required");
    exports(replica, "lockstep_tls_handshake_failures_total{port=\"clients\"} 2").await;

    let mut probes = HealthClient::new(channel(replica.metrics_address(), None));
    let health = probes.check(HealthCheckRequest { service: "lockstep.live".to_owned() }).await.expect("an answer");
    assert_eq!(health.into_inner().status(), ServingStatus::Serving);
}

#[tokio::test]
async fn both_http_versions_work_with_and_without_alpn() {
    let ca = Ca::new();
    let service = ca.bootstrapped(1, &[]).await;
    let connect = async |protocols: &[&str]| {
        let mut config = ClientConfig::clone(&presenting(&ca.client_files(Role::Read)));
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        connect_tls(&service.replicas[0].client_address(), Arc::new(config)).await.expect("TLS is accepted")
    };
    for protocols in [&["http/1.1"][..], &[]] {
        let (mut stream, mut response) = (connect(protocols).await, String::new());
        let request = b"GET /v1/status HTTP/1.1\r\nHost: replica\r\nConnection: close\r\n\r\n";
        stream.write_all(request).await.expect("the connection is open");
        timeout(TIMEOUT, stream.read_to_string(&mut response)).await.expect("in time").expect("a clean end");
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    for protocols in [&["h2"][..], &[]] {
        // The preface shares a record of the largest size with frames of an unknown type, which HTTP/2 ignores.
        let padding = frame(0xf0, 0, 0, &[0; 16_000]).repeat(8);
        let (mut stream, mut received) = (connect(protocols).await, Vec::new());
        stream.write_all(&[PREFACE, &padding, &frame(PING, 0, 0, b"the test")].concat()).await.expect("it is open");
        stream.flush().await.expect("the connection is open");
        while !received.ends_with(b"the test") {
            received.push(timeout(TIMEOUT, stream.read_u8()).await.expect("in time").expect("the ping is answered"));
        }
    }
}

#[tokio::test]
#[ignore = "slow: tests/run tls"]
async fn long_tls_connections_that_stall_are_closed() {
    let ca = Ca::new();
    let service = ca.start(1, &[]);
    let replica = &service.replicas[0];
    replica.up().await;
    // The first one is merely idle, and stays while the replica has enough connections. The others stall in the
    // handshake, after the answer to plaintext, and within their first request.
    let mut plain = Vec::new();
    for start in [&b""[..], b"\x16\x03\x01\x01", PREFACE] {
        plain.extend(idle_connections(start, replica.client_address(), 1).await);
    }
    let mut secured = Vec::new();
    for protocols in [vec![b"h2".to_vec()], Vec::new()] {
        let mut config = ClientConfig::clone(&presenting(&ca.client_files(Role::Read)));
        config.alpn_protocols = protocols;
        let mut stream = connect_tls(&replica.client_address(), Arc::new(config)).await.expect("TLS is accepted");
        stream.write_all(b"PRI").await.expect("the connection is open");
        secured.push(stream);
    }
    for stream in &mut secured {
        let ended = timeout(2 * TIMEOUT, stream.read_to_end(&mut Vec::new())).await;
        assert!(ended.is_ok(), "a connection with a partial request stayed open");
    }
    exports(replica, "lockstep_client_connections 1").await;
    exports(replica, "lockstep_tls_handshake_failures_total{port=\"clients\"} 2").await;
}

#[tokio::test]
async fn optional_port_serves_both_and_counts_plaintext() {
    let service = Ca::new().bootstrapped(1, &["--tls-clients=optional"]).await;
    let replica = &service.replicas[0];
    replica.put("key", "value").await.expect("TLS is accepted");
    let mut plaintext = KeyValueClient::new(channel(replica.client_address(), None));
    let found = plaintext.get(v1::GetRequest { key: "key".into() }).await.expect("plaintext is accepted");
    assert_eq!(found.into_inner().value, "value");
    let status = tls_status(replica).await;
    assert_eq!((status.clients_required, status.peers_required, status.plaintext_clients), (false, true, 1));
    drop(plaintext);
    exports(replica, "lockstep_client_connections_plaintext 0").await;
}

#[tokio::test]
async fn bad_certificates_are_refused_with_their_cause() {
    let (ca, now) = (Ca::new(), SystemTime::now());
    let service = ca.bootstrapped(1, &["--tls-clients=optional", "--tls-peers=optional"]).await;
    let replica = &service.replicas[0];
    let (clients, peers) = (replica.client_address(), replica.peer_address());
    let during =
        |not_before, not_after| ca.issue(&Identity::replica(service_name()), Validity { not_before, not_after });
    let foreign = Pem { ca: ca.0.certificate().into(), ..Ca::new().replica_files() };
    for address in [&clients, &peers] {
        for (pem, cause) in [
            (&during(now - 2 * HOUR, now - HOUR), "it has expired or is not valid yet"),
            (&during(now + HOUR, now + 2 * HOUR), "it has expired or is not valid yet"),
            (&foreign, "it comes from an untrusted CA"),
        ] {
            assert_eq!(refusal(address, pem).await, format!("the other end rejected this certificate: {cause}"));
        }
    }
    let as_peer = refusal(&peers, &ca.client_files(Role::Admin)).await;
    assert!(as_peer.ends_with("it is for another service or another role"), "{as_peer}");
    exports(replica, "lockstep_tls_handshake_failures_total{port=\"peers\"} 4").await;
    let warnings: Vec<String> =
        replica.log().lines().filter(|line| line.contains(": TLS handshake failed")).map(str::to_owned).collect();
    assert!(warnings[0].contains("it or an intermediate CA expired at") && warnings.len() < 7, "{warnings:?}");

    // This client notices first that the replica belongs to another service.
    let other = Identity::client(ServiceName::new("test", "other").expect("a valid name"), Role::Admin);
    let elsewhere = refusal(&clients, &ca.issue(&other, Validity::starting(now, HOUR))).await;
    assert!(elsewhere.contains("not for a replica of"), "{elsewhere}");
    replica.put("key", "value").await.expect("the service is unharmed");
}

#[tokio::test]
async fn replica_without_certificates_ends_a_handshake_at_once() {
    let service = Service::without_genesis(1).await;
    let (replica, pem) = (&service.replicas[0], Ca::new().replica_files());
    for address in [replica.client_address(), replica.peer_address()] {
        assert_eq!(refusal(&address, &pem).await, "the other end does not speak TLS");
    }
    assert_eq!(replica.admin().status(StatusRequest {}).await.expect("an answer").into_inner().tls, None);
}

#[tokio::test]
async fn required_peer_and_plaintext_peer_both_log_the_cause() {
    let mut service = Service::stopped(3);
    Ca::new().equip(&mut service.replicas[0]);
    service.replicas.iter_mut().for_each(Replica::start);
    service.bootstrap().await;
    logs(&service.replicas[0], "TLS handshake failed: the other end does not speak TLS").await;
    logs(&service.replicas[1], "the peer requires TLS; start this replica with --tls-dir").await;
    let log = service.replicas[0].log();
    assert!(!log.contains("peer stream established") && !log.contains("accepted an incoming peer stream"));
}

#[tokio::test]
async fn optional_peer_does_not_fall_back_after_a_bad_certificate() {
    let mut service = Service::stopped(3);
    for replica in &mut service.replicas {
        Ca::new().equip(replica);
        replica.option("--tls-peers=optional");
        replica.start();
    }
    service.bootstrap().await;
    for replica in &service.replicas {
        logs(replica, "peer stream refused").await;
        logs(replica, "certificate comes from a CA that is not in ca.crt").await;
        assert!(!replica.log().contains("peer stream established"));
    }
}

#[tokio::test]
async fn byzantine_peers_keep_their_raw_keys() {
    // Peers that used these certificates would not trust each other.
    let equip = |replicas: &mut [Replica]| replicas.iter_mut().for_each(|replica| Ca::new().equip(replica));
    let service = crate::signing::bootstrapped(equip).await;
    for replica in &service.replicas {
        exports(replica, "lockstep_peers_connected 3").await;
        assert!(tls_status(replica).await.peers_required);
    }
}

#[tokio::test]
async fn replica_does_not_start_with_unusable_certificates() {
    let (ca, now) = (Ca::new(), SystemTime::now());
    let mut service = Service::stopped(1);
    let replica = &mut service.replicas[0];
    let fails = async |replica: &mut Replica, message: &str| {
        replica.start();
        assert_eq!(replica.exited().await.code(), Some(1));
        assert!(replica.log().lines().last().is_some_and(|line| line.contains(message)), "expected {message:?}");
    };
    replica.option("--tls-clients=required");
    fails(replica, "--tls-clients and --tls-peers: need certificates; set --tls-dir").await;
    replica.option(&format!("--tls-dir={}", tls_dir(replica).display()));
    fails(replica, "--tls-dir: cannot read").await;
    let expired = Validity { not_before: now - 2 * HOUR, not_after: now - HOUR };
    for (pem, message) in [
        (ca.issue(&Identity::replica(service_name()), expired), "--tls-dir: the certificate expired at"),
        (ca.client_files(Role::Admin), "and not for a replica"),
    ] {
        install(&tls_dir(replica), &pem);
        fails(replica, message).await;
    }
    assert!(!replica.data.exists(), "a failed start created an identity");
}

#[tokio::test]
async fn bad_files_are_reported_once_and_change_nothing() {
    let ca = Ca::new();
    let service = ca.bootstrapped(1, &[]).await;
    let replica = &service.replicas[0];
    let (before, files) = (tls_status(replica).await, Certificates::from_directory(tls_dir(replica)));
    assert_eq!(before.certificate, files.expect("valid files").current().certificate().fingerprint);
    for (pem, cause) in [
        (Pem { key: ca.replica_files().key, ..ca.replica_files() }, "tls.key is not a usable key"),
        (Pem { ca: Vec::new(), ..ca.replica_files() }, "ca.crt is invalid"),
    ] {
        install(&tls_dir(replica), &pem);
        let probe = || async { Some(tls_status(replica).await).filter(|status| status.reload_error.contains(cause)) };
        assert_eq!(eventually(cause, probe).await.certificate, before.certificate);
    }
    exports(replica, "lockstep_tls_reload_failures_total 1").await;
    assert_eq!(replica.log().matches("failed to reload the certificates").count(), 1);
    reload(replica, &ca.replica_files()).await;
    let after = tls_status(replica).await;
    assert!(after.reload_error.is_empty() && after.certificate != before.certificate, "{after:?}");
}
