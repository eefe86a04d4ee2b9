//! Tests of replicas that move to new IP addresses while DNS still has the old ones.

use std::net::TcpListener;

use lockstep_client::AdminClient;
use lockstep_wire::{limits, v1};
use tonic::Code;

use crate::service::{Replica, Service, TOKEN, address, eventually, with_token};

/// Restarts a replica at an address that no replica has in `--peers`. Its advertised name leads to `stale`.
fn relocate(replica: &mut Replica, stale: &TcpListener) {
    replica.ip = address();
    for (name, port) in
        [("client", limits::CLIENT_PORT), ("peer", limits::PEER_PORT), ("metrics", limits::METRICS_PORT)]
    {
        replica.option(&format!("--{name}-listen={}:{port}", replica.ip));
    }
    replica.option(&format!("--advertise-peer=localhost:{}", stale.local_addr().expect("an address").port()));
    replica.start();
}

#[tokio::test]
async fn moved_replica_tells_its_peers_its_address() {
    let stale = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let mut service = Service::bootstrapped(3).await;
    service.replicas[0].kill();
    relocate(&mut service.replicas[0], &stale);
    service.leader().await;
    service.replicas[0].put("key", "value").await.expect("a quorum is up");
}

#[tokio::test]
async fn suggested_addresses_reunite_replicas_that_all_moved() {
    let stale = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let mut service = Service::bootstrapped(3).await;
    service.replicas.iter_mut().for_each(Replica::kill);
    service.replicas.iter_mut().for_each(|replica| relocate(replica, &stale));
    let addresses: Vec<_> = service.replicas.iter().map(|replica| replica.peer_address().parse().unwrap()).collect();
    // The last replica learns the addresses from the others' connections.
    for replica in &service.replicas[..2] {
        replica.reports(Some(lockstep_types::NotReadyCode::NoLeader)).await;
        let admin = AdminClient::connect(&replica.client_address(), Some(TOKEN)).expect("a valid address");
        admin.suggest_peers(&addresses).await.expect("the replica is running");
    }
    service.leader().await;

    let own = service.replicas[0].peer_address();
    for (addresses, token, code) in [
        (vec![own.clone()], "wrong", Code::Unauthenticated),
        (vec![own; 33], TOKEN, Code::InvalidArgument),
        (vec!["not an address".to_owned()], TOKEN, Code::InvalidArgument),
    ] {
        let request = with_token(v1::SuggestPeersRequest { addresses }, token);
        assert_eq!(service.replicas[0].admin().suggest_peers(request).await.expect_err("refused").code(), code);
    }
}

#[tokio::test]
async fn statement_of_a_site_reaches_a_client_through_another_member() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let (near, far) = (leader, (leader + 1) % 3);
    let admin = |at: usize, token| AdminClient::connect(&service.replicas[at].client_address(), token).unwrap();
    let statement = v1::SiteStatement { name: "b".into(), voters: 1, ..Default::default() };
    let too_long = v1::SiteStatement { name: "b".repeat(40_000), ..Default::default() };
    assert_eq!(admin(far, None).status_report().await.unwrap().site, Some(Default::default()));
    admin(far, None).announce_site(statement.clone()).await.expect_err("it needs the token");
    admin(far, Some(TOKEN)).announce_site(statement.clone()).await.expect("an admin may announce");
    admin(far, Some(TOKEN)).announce_site(too_long).await.expect_err("the size is limited");

    let (direct, near) = (admin(far, None).status().await.unwrap(), admin(near, None));
    let slot = direct.slot.expect("a member");
    let relayed = eventually("the status is relayed", || async { near.relay_status(slot).await.ok() }).await;
    assert_eq!((relayed.status.replica, relayed.site), (direct.replica, Some(statement)));
    near.relay_status(lockstep_types::Slot::new(9)).await.expect_err("there is no such member");
    service.replicas[far].kill();
    near.relay_status(slot).await.expect_err("the member is down");
}
