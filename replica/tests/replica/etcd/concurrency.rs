//! The Lock and Election services.

use lockstep_etcd::pb;
use lockstep_etcd::pb::lease_client::LeaseClient;
use lockstep_etcd::pb::v3electionpb::election_client::ElectionClient;
use lockstep_etcd::pb::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use lockstep_etcd::pb::v3lockpb::lock_client::LockClient;
use lockstep_etcd::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use rustix::process::Signal;
use tokio::task::JoinHandle;
use tonic::Status;

use super::services::needing_leader;
use super::{bytes, get, start};
use crate::service::{Replica, eventually};

pub async fn grant(replica: &Replica, id: i64) {
    LeaseClient::new(replica.channel()).lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.expect("a lease");
}

async fn revoke(replica: &Replica, id: i64) {
    LeaseClient::new(replica.channel()).lease_revoke(pb::LeaseRevokeRequest { id }).await.expect("the lease exists");
}

/// Starts a call for the lock as jetcd does, and waits until it has written its key.
pub async fn enqueue(replica: &Replica, lease: i64) -> JoinHandle<Result<LockResponse, Status>> {
    let key = format!("lock/{lease:x}");
    let before = get(replica, &key).await;
    let (mut client, request) = (LockClient::new(replica.channel()), LockRequest { name: bytes("lock"), lease });
    let call = tokio::spawn(async move { Ok(client.lock(needing_leader(request)).await?.into_inner()) });
    eventually("the waiter has a key", || async { (get(replica, &key).await != before).then_some(()) }).await;
    call
}

#[tokio::test]
async fn lock_passes_in_order_and_skips_waiters_that_have_left() {
    let mut service = start(3).await;
    let leader = service.leader().await;
    let (one, two) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut calls = Vec::new();
    // The order of the keys is not that of the queue.
    for (lease, index) in [(0x1f, one), (0x1e, two), (0x1d, one), (0x1c, two), (0x1b, one)] {
        grant(&service.replicas[index], lease).await;
        calls.push(enqueue(&service.replicas[index], lease).await);
    }
    let [holder, cancelled, expired, next, last]: [_; 5] = calls.try_into().expect("five calls");
    let held = holder.await.expect("no panic").expect("the lock is free");
    assert_eq!(held.key, "lock/1f");

    cancelled.abort();
    service.replicas[leader].kill();
    let replica = &service.replicas[one];
    eventually("the key is removed", || async { get(replica, "lock/1e").await.is_none().then_some(()) }).await;
    revoke(replica, 0x1d).await;
    assert!(!next.is_finished());
    let released = LockClient::new(replica.channel()).unlock(UnlockRequest { key: held.key }).await.expect("an unlock");
    assert_eq!(expired.await.expect("no panic").expect_err("no lease").message(), "mutex: session is expired");
    let held = next.await.expect("no panic").expect("the lock is released");
    assert!(held.header.expect("a header").revision >= released.into_inner().header.expect("a header").revision);

    // The holder can repeat its call, and a cancelled attempt does not remove the key of a later one.
    assert_eq!(enqueue(replica, 0x1c).await.await.expect("no panic").expect("it holds the lock").key, held.key);
    let retry = enqueue(replica, 0x1b).await;
    assert!(!last.is_finished());
    last.abort();
    revoke(replica, 0x1c).await;
    assert_eq!(retry.await.expect("no panic").expect("the holder's lease has ended").key, "lock/1b");
    assert!(get(replica, "lock/1b").await.is_some());
}

#[tokio::test]
async fn replica_that_stops_removes_the_keys_of_its_waiters() {
    let mut service = start(3).await;
    let leader = service.leader().await;
    let (stopping, other) = (&service.replicas[(leader + 1) % 3], &service.replicas[leader]);
    tokio::join!(grant(other, 1), grant(other, 2), grant(other, 3), grant(other, 4));
    enqueue(other, 1).await.await.expect("no panic").expect("the lock is free");
    let (waiter, cancelled) = (enqueue(stopping, 2).await, enqueue(stopping, 3).await);
    let (mut elections, request) =
        (ElectionClient::new(stopping.channel()), CampaignRequest { name: bytes("lock"), lease: 4, value: bytes("") });
    let candidate = tokio::spawn(async move { elections.campaign(request).await });
    eventually("the candidate waits", || get(other, "lock/4")).await;

    stopping.signal(Signal::TERM);
    cancelled.abort();
    for status in [waiter.await.expect("no panic").unwrap_err(), candidate.await.expect("no panic").unwrap_err()] {
        assert_eq!(status.message(), "etcdserver: server stopped");
    }
    assert!(service.replicas[(leader + 1) % 3].exited().await.success());
    for key in ["lock/2", "lock/3", "lock/4"] {
        assert_eq!(get(&service.replicas[leader], key).await, None, "{key}");
    }
}

#[tokio::test]
async fn observer_sees_each_leader_and_its_values() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    let mut client = ElectionClient::new(replica.channel());
    let name = || LeaderRequest { name: bytes("election") };
    let campaign = |lease, value| CampaignRequest { name: bytes("election"), lease, value: bytes(value) };
    assert_eq!(client.leader(name()).await.expect_err("the election has no leader").message(), "election: no leader");
    let mut observed = client.observe(name()).await.expect("a stream").into_inner();
    let mut next_value =
        async || observed.message().await.expect("no error").and_then(|it| it.kv).expect("a key").value;

    let leader = client.campaign(campaign(0, "first")).await.expect("the election has no leader").into_inner().leader;
    assert_ne!(leader.as_ref().expect("a key").lease, 0, "a candidate without a lease gets one");
    assert_eq!(next_value().await, "first");
    grant(replica, 7).await;
    let (mut rival, request) = (client.clone(), campaign(7, "rival"));
    let rival = tokio::spawn(async move { rival.campaign(request).await });
    eventually("the rival waits", || get(replica, "election/7")).await;

    let proclamation = ProclaimRequest { leader: leader.clone(), value: bytes("second") };
    client.proclaim(proclamation.clone()).await.expect("it leads");
    assert_eq!(next_value().await, "second");
    assert!(!rival.is_finished());
    client.resign(ResignRequest { leader }).await.expect("it leads");
    assert_eq!(next_value().await, "rival");
    let elected = rival.await.expect("no panic").expect("it is next").into_inner().leader.expect("a key");
    let current = client.leader(name()).await.expect("a leader").into_inner().kv.expect("a key");
    assert_eq!((current.key, current.create_revision), (elected.key, elected.rev));
    assert_eq!(client.proclaim(proclamation).await.expect_err("it has resigned").message(), "election: not leader");
}
