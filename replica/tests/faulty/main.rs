//! Tests with a replica process that misbehaves. They need the cargo feature `faulty`.

#[allow(dead_code, reason = "these tests use only a part of the shared harness")]
#[path = "../replica/service.rs"]
mod service;
#[path = "../replica/signing.rs"]
mod signing;

use lockstep_proof::{Ed25519, Encoding, Evidence, verify};
use service::{Replica, eventually};
use signing::SigningClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Waits until a replica's metrics contain `text`.
async fn exports(replica: &Replica, text: &str) {
    eventually(&format!("the metrics contain {text:?}"), || async {
        let (mut stream, mut page) = (TcpStream::connect(replica.metrics_address()).await.ok()?, String::new());
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.ok()?;
        stream.read_to_string(&mut page).await.ok()?;
        page.contains(text).then_some(())
    })
    .await;
}

#[tokio::test]
async fn double_voter_is_caught() {
    let service = signing::bootstrapped(|replicas| replicas[3].option("--faulty=double-voter")).await;
    let client = SigningClient::of(&service);
    for replica in &service.replicas[..3] {
        let evidence = eventually("the replica has evidence", || async {
            client.put(replica, "key", "value").await;
            replica.status_report().await?.byzantine?.evidence.pop()
        })
        .await;
        let evidence = Evidence::decode(evidence).expect("two conflicting ballots");
        let evidence = verify(client.genesis.service, &Ed25519::default(), evidence).expect("valid signatures");
        assert_eq!(evidence.offender(), client.genesis.voters[3]);
        exports(replica, "\nlockstep_byzantine_faulty_members 1\n").await;
        assert!(replica.log().contains("a member is provably faulty"));
    }
}

#[tokio::test]
async fn bad_signatures_count_against_their_sender() {
    let service = signing::bootstrapped(|replicas| replicas[3].option("--faulty=bad-votes")).await;
    let (client, replica) = (SigningClient::of(&service), &service.replicas[0]);
    eventually("the replica logs a bad signature", || async {
        client.put(replica, "key", "value").await;
        replica.log().contains("peer=r4 reason=bad_signature").then_some(())
    })
    .await;
    exports(replica, "lockstep_byzantine_peer_faults_total{peer=\"r4\",reason=\"bad_signature\"}").await;
}

#[tokio::test]
async fn service_survives_each_behaviour_in_turn() {
    let mut service = signing::bootstrapped(|_| {}).await;
    let client = SigningClient::of(&service);
    for name in lockstep_faulty::names() {
        service.replicas[0].kill();
        service.replicas[0].option(&format!("--faulty={name}"));
        service.replicas[0].start();
        let is_connected = |log: String| log.rsplit("misbehaves on purpose").next().unwrap().contains("established");
        service.replicas[0].up().await;
        eventually("the faulty replica has a peer", || async { is_connected(service.replicas[0].log()).then_some(()) })
            .await;
        for replica in &service.replicas[1..] {
            client.put(replica, "behaviour", name).await;
            assert_eq!(client.get(replica, "behaviour").await, name);
        }
        assert!(service.replicas.iter_mut().all(Replica::is_running), "a replica exited beside {name}");
    }
}
