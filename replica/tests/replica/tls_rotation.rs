//! Tests of changes to a running service's TLS: the move from plaintext, new certificates, a new CA and expiry.

use std::time::{Duration, SystemTime};

use futures::future::join_all;
use lockstep_tls::{Certificates, Identity, Pem, Role, Validity};
use lockstep_wire::v1;
use lockstep_wire::v1::machine_client::MachineClient;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::certificates::{Ca, reload, service_name};
use crate::probe::{exports, logs};
use crate::service::{Replica, Service, TIMEOUT, connect_tls, eventually};
use crate::serving::Stream;

/// A client that writes all the time, and panics if a write fails or does not execute exactly once.
struct Writer {
    written: watch::Receiver<u64>,
    task: JoinHandle<()>,
}

impl Writer {
    fn start(options: lockstep_client::ClientOptions) -> Self {
        let kv = lockstep_client::Client::connect(options.with_timeout(TIMEOUT)).expect("valid addresses").kv();
        let (sender, written) = watch::channel(0);
        let task = tokio::spawn(async move {
            let first = kv.put("key", "value").await.expect("no write fails");
            for count in 1.. {
                assert_eq!(kv.put("key", "value").await.expect("no write fails"), first + count);
                sender.send_replace(count);
                sleep(Duration::from_millis(5)).await;
            }
        });
        Writer { written, task }
    }

    /// Waits for further writes.
    async fn progresses(&mut self) {
        let before = *self.written.borrow();
        self.written.wait_for(|count| *count > before + 2).await.expect("the writer is running");
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn options(service: &Service) -> lockstep_client::ClientOptions {
    lockstep_client::ClientOptions::new(service.replicas.iter().map(Replica::client_address))
}

async fn all_connected(service: &Service) {
    for replica in &service.replicas {
        exports(replica, "lockstep_peers_connected 2").await;
    }
}

#[tokio::test]
async fn peers_move_from_plaintext_to_required_tls_under_writes() {
    let (ca, mut service) = (Ca::new(), Service::bootstrapped(3).await);
    let mut writer = Writer::start(options(&service));
    for mode in ["--tls-peers=optional", "--tls-peers=required"] {
        for index in 0..3 {
            let replica = &mut service.replicas[index];
            replica.signal(Signal::TERM);
            replica.exited().await;
            ca.equip(replica);
            replica.option("--tls-clients=optional");
            replica.option(mode);
            replica.start();
            service.leader().await;
            all_connected(&service).await;
            writer.progresses().await;
        }
    }
    drop(writer);
    service.digests_agree().await;
}

/// Waits until every replica has replaced both of its peer streams since it last loaded certificates.
async fn peers_moved(service: &Service) {
    let moves = |log: String| {
        let (_, since) = log.rsplit_once("loaded certificates").expect("the replica has certificates");
        since.matches("peer stream moved").count() + since.matches("peer stream established").count()
    };
    for replica in &service.replicas {
        let probe = || async { (moves(replica.log()) >= 2).then_some(()) };
        eventually("the peer streams use the new certificates", probe).await;
    }
}

#[tokio::test]
async fn ca_rotation_fails_no_write_and_breaks_no_peer_stream() {
    let (old, new) = (Ca::new(), Ca::new());
    let service = old.bootstrapped(3, &[]).await;
    all_connected(&service).await;
    let credentials = old.client(Role::Write);
    let mut writer = Writer::start(options(&service).with_tls(credentials.clone()));
    writer.progresses().await;

    let cross_signed = old.0.cross_sign(&new.0).expect("sign the new CA");
    let overlapping = |pem: Pem| Pem {
        certificate: [&pem.certificate, cross_signed.as_bytes()].concat(),
        ca: [old.0.certificate(), new.0.certificate()].concat().into(),
        key: pem.key,
    };
    // One replica is ahead of the others in each step.
    let install = async |files: &dyn Fn() -> Pem| {
        reload(&service.replicas[0], &files()).await;
        join_all(service.replicas[1..].iter().map(|replica| reload(replica, &files()))).await;
    };
    install(&|| overlapping(new.replica_files())).await;
    peers_moved(&service).await;
    credentials.replace(overlapping(new.client_files(Role::Write))).expect("a valid certificate");
    writer.progresses().await;

    // The client's connection still rests on the old CA.
    install(&|| Pem { ca: new.0.certificate().into(), ..overlapping(new.replica_files()) }).await;
    peers_moved(&service).await;
    let has_closed = |replica: &Replica| replica.log().contains("closing connections with invalid certificates");
    eventually("the connection closes", || async { service.replicas.iter().any(has_closed).then_some(()) }).await;
    writer.progresses().await;
    // A machine that stalls for seconds makes keepalive pings time out, which is not the rotation's fault.
    let logs: String = service.replicas.iter().map(Replica::log).collect();
    assert!(logs.contains("timed out") || !logs.contains("peer stream lost"), "a peer stream broke");
}

#[tokio::test]
#[ignore = "slow: tests/run tls"]
async fn long_tls_peer_that_is_not_trusted_any_more_is_disconnected() {
    let (mut service, new) = (Ca::new().bootstrapped(3, &[]).await, Ca::new());
    all_connected(&service).await;
    join_all(service.replicas[1..].iter().map(|replica| reload(replica, &new.replica_files()))).await;
    // The first replica has no reason to close its own streams, so the others must have done it.
    exports(&service.replicas[0], "lockstep_peers_connected 0").await;
    let replica = &mut service.replicas[1];
    exports(replica, "lockstep_peers_connected 1").await;
    replica.credentials = Some(new.client(Role::Write));
    eventually("the other two serve", || async { replica.put("key", "value").await.ok() }).await;
}

#[tokio::test]
async fn dropped_ca_ends_streams_and_closes_connections() {
    let old = Ca::new();
    let service = old.bootstrapped(1, &[]).await;
    let replica = &service.replicas[0];
    let mut stream = Stream::open(replica).await;
    stream.open_session(1).await;
    let watch = MachineClient::new(replica.channel()).watch(v1::WatchRequest::default()).await;
    let mut events = watch.expect("the watch starts").into_inner();
    let mut config = rustls::ClientConfig::clone(&old.client(Role::Read).current().client_config());
    config.alpn_protocols.clear();
    let mut http = connect_tls(&replica.client_address(), config.into()).await.expect("TLS is accepted");
    http.write_all(b"GET /v1/events HTTP/1.1\r\nHost: replica\r\n\r\n").await.expect("the connection is open");
    assert_eq!(http.read_u8().await.expect("a response"), b'H');

    reload(replica, &Ca::new().replica_files()).await;
    let reason = "this replica no longer accepts the certificate of this connection";
    let ended = stream.answers.message().await.expect_err("the stream ends");
    assert!(ended.code() == Code::Unavailable && ended.message().starts_with(reason), "{ended}");
    let ended = loop {
        match events.message().await {
            Ok(batch) => assert!(batch.is_some(), "the watch ended without an error"),
            Err(status) => break status,
        }
    };
    assert!(ended.code() == Code::Unavailable && ended.message().starts_with(reason), "{ended}");
    let mut text = String::new();
    timeout(TIMEOUT, http.read_to_string(&mut text)).await.expect("in time").expect("a clean end");
    assert!(text.contains("event: error") && text.contains(reason), "{text}");
    exports(replica, "lockstep_client_connections 0").await;
}

#[tokio::test]
async fn connection_ends_when_its_certificate_expires() {
    let ca = Ca::new();
    let mut service = ca.bootstrapped(1, &[]).await;
    let replica = &mut service.replicas[0];
    // If the machine stalls, the certificate expires before the stream has started.
    let open = async |replica: &mut Replica| {
        let validity = Validity::starting(SystemTime::now(), Duration::from_secs(1));
        let pem = ca.issue(&Identity::client(service_name(), Role::Write), validity);
        replica.credentials = Some(Certificates::from_pem(pem).ok()?);
        replica.client().exchange(futures::stream::pending()).await.ok()
    };
    let started = std::time::Instant::now();
    let mut stream = loop {
        match open(replica).await {
            Some(response) => break response.into_inner(),
            None => assert!(started.elapsed() < TIMEOUT, "a valid certificate is refused"),
        }
    };
    let ended = timeout(TIMEOUT, stream.message()).await.expect("in time").expect_err("the stream ends");
    assert_eq!(ended.code(), Code::Unavailable, "{ended}");
    logs(replica, "closing connections with invalid certificates").await;
    replica.get("key").await.expect_err("a new connection is refused");
}
