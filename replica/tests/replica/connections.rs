//! Tests of the limits on connections and open files. A replica at its limit keeps its log, its peers and its probes.

use lockstep_client::{Client, ClientOptions};
use lockstep_wire::{ConnectionLimitSource, ConnectionsStatus, Role, v1};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;
use tonic_health::pb::health_check_response::ServingStatus;

use crate::admin::{health, metric};
use crate::http2::{PREFACE, idle_connections};
use crate::service::{Replica, Service, eventually};

async fn connections(replica: &Replica) -> ConnectionsStatus {
    eventually("the replica reports its connections", || async { replica.status_report().await?.connections }).await
}

/// The tests of this process together hold more connections than the usual soft limit allows.
pub fn raise_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("raise the soft limit");
}

async fn start(replicas: usize, configure: impl Fn(&mut Replica)) -> Service {
    raise_file_limit();
    let mut service = Service::stopped(replicas);
    for replica in &mut service.replicas {
        configure(replica);
        replica.start();
    }
    service.bootstrap().await;
    service.leader().await;
    service
}

fn put(value: Vec<u8>) -> v1::PutRequest {
    v1::PutRequest { key: "key".into(), value: value.into() }
}

#[tokio::test]
async fn soft_limit_on_open_files_is_raised() {
    let service = start(1, |replica| replica.ulimit = Some("-S -n 128".to_owned())).await;
    assert!(connections(&service.replicas[0]).await.limit > 128);
}

#[tokio::test]
async fn connections_leave_descriptors_for_the_log() {
    const FILES: usize = 160;
    let service = start(1, |replica| replica.ulimit = Some(format!("-n {FILES}"))).await;
    let replica = &service.replicas[0];
    let mut kv = replica.kv();
    kv.put(put(Vec::new())).await.expect("the single voter serves");
    let mut held = Vec::new();
    for address in [replica.client_address(), replica.peer_address(), replica.metrics_address()] {
        held.push(idle_connections(PREFACE, address, FILES).await);
    }
    // These writes need new log segments.
    for _ in 0..20 {
        kv.put(put(vec![7; 900_000])).await.expect("the replica keeps writing");
    }
    let status = connections(replica).await;
    assert_eq!(status.limit_source, ConnectionLimitSource::OpenFiles);
    assert!(status.refused > 0 && status.is_limited(), "{status:?}");
    assert_eq!(metric(replica, "lockstep_client_connections_limit").await, status.limit as f64);
    assert!(replica.log().contains("reduce the connections, or raise the hard limit on open files"));
}

#[tokio::test]
async fn replica_at_its_limit_serves_probes_and_sends_clients_elsewhere() {
    let mut service = start(3, |replica| replica.option("--max-connections=8")).await;
    let leader = service.leader().await;
    let replica = &service.replicas[leader];
    // Connections from the bootstrap may close later and free their permits.
    eventually("only this call is connected", || async { (connections(replica).await.open == 1).then_some(()) }).await;
    let held = idle_connections(PREFACE, replica.client_address(), 100).await;
    let mut kv = replica.kv();
    let refused = eventually("a call is refused", || {
        let mut kv = kv.clone();
        async move { kv.put(put(Vec::new())).await.err() }
    });
    let refused = refused.await;
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    assert!(refused.message().contains("connection limit of 8"), "{refused}");
    assert_eq!(refused.metadata().get("lockstep-never-proposed").expect("the flag is set"), "true");

    let status = connections(replica).await;
    assert_eq!((status.open, status.limit, status.limit_source), (8, 8, ConnectionLimitSource::MaxConnections));
    assert_eq!(health(replica, "lockstep.live").await, ServingStatus::Serving);
    let (mut http, mut response) = (TcpStream::connect(replica.client_address()).await.unwrap(), String::new());
    http.write_all(b"GET /v1/events HTTP/1.1\r\nHost: replica\r\n\r\n").await.expect("the port is open");
    http.read_to_string(&mut response).await.expect("the replica closes the connection");
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("connection limit"), "{response}");

    let client = Client::connect(ClientOptions::new([replica.client_address()])).expect("a valid address");
    client.kv().put("other", "value").await.expect("a follower forwards the write");

    drop(held);
    eventually("permits are free", || async { (connections(replica).await.open < 4).then_some(()) }).await;
    kv.put(put(Vec::new())).await.expect("the replica serves new clients again");
}

/// Fills the leader's peer port with idle connections. Returns them if the leader displaced one, while the follower's
/// stream to the leader stayed open.
async fn displace_beside_stream(leader: &Replica, follower: &Replica) -> Option<Vec<TcpStream>> {
    let refused = || metric(leader, "lockstep_peer_streams_refused_total");
    let lost = || follower.log().matches("peer stream lost").count();
    let (refused_before, lost_before) = (refused().await, lost());
    // A forwarded write shows that the stream is open.
    follower.put("key", "before").await.ok()?;
    let mut held = idle_connections(PREFACE, leader.peer_address(), 100).await;
    let _ = held[0].read_to_end(&mut Vec::new()).await;
    follower.put("key", "after").await.ok()?;
    let still_leads = leader.status().await?.role == Role::Leader;
    (still_leads && refused().await > refused_before && lost() == lost_before).then_some(held)
}

#[tokio::test]
async fn idle_connections_to_the_peer_port_displace_only_each_other() {
    let mut service = start(3, |replica| replica.option("--election-ms=5000")).await;
    // A stall of the machine can make a keepalive ping close the stream, but displacement would close it every time.
    let (follower, _held) = eventually("a peer stream outlasts the idle connections", || async {
        let mut roles = Vec::new();
        for replica in &service.replicas {
            roles.push(replica.status().await?.role);
        }
        let leader = roles.iter().position(|role| *role == Role::Leader)?;
        let follower = (leader + 1) % 3;
        Some((follower, displace_beside_stream(&service.replicas[leader], &service.replicas[follower]).await?))
    })
    .await;

    service.replicas[follower].kill();
    service.replicas[follower].start();
    let follower = &service.replicas[follower];
    eventually("the follower reaches the leader", || async { follower.put("key", "value").await.ok() }).await;
}
