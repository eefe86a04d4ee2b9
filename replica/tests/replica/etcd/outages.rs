//! Locks and leases while there is no leader, and afterwards.

use lockstep_etcd::pb::lease_client::LeaseClient;
use lockstep_etcd::pb::v3lockpb::UnlockRequest;
use lockstep_etcd::pb::v3lockpb::lock_client::LockClient;
use lockstep_etcd::{Error, pb};

use super::concurrency::{enqueue, grant};
use super::services::needing_leader;
use super::{put_request, start};
use crate::service::{Replica, eventually};

#[tokio::test]
async fn lock_waits_through_a_lost_quorum() {
    let mut service = start(3).await;
    let leader = service.leader().await;
    let (survivor, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let replica = &service.replicas[survivor];
    tokio::join!(grant(replica, 1), grant(replica, 2));
    let held = enqueue(replica, 1).await.await.expect("no panic").expect("the lock is free");
    let (waiter, channel) = (enqueue(replica, 2).await, replica.channel());

    [leader, other].into_iter().for_each(|index| service.replicas[index].kill());
    let kv = pb::kv_client::KvClient::new(channel.clone());
    eventually("the leader counts as lost", || async {
        let error = kv.clone().put(needing_leader(put_request("key", ""))).await.err()?;
        (error.message() == Error::NoLeader.to_string()).then_some(())
    })
    .await;
    service.replicas[other].start();
    service.leader().await;
    LockClient::new(channel).unlock(UnlockRequest { key: held.key }).await.expect("an unlock");
    assert_eq!(waiter.await.expect("no panic").expect("the lock is released").key, "lock/2");
}

#[tokio::test]
async fn new_leader_restarts_the_ttl_although_a_member_stays_down() {
    const TTL: i64 = 100;
    let mut service = start(3).await;
    let remaining = async |replica: &Replica| {
        let request = pb::LeaseTimeToLiveRequest { id: 1, keys: false };
        Some(LeaseClient::new(replica.channel()).lease_time_to_live(request).await.ok()?.into_inner().ttl)
    };
    let mut leases = LeaseClient::new(service.replicas[0].channel());
    leases.lease_grant(pb::LeaseGrantRequest { id: 1, ttl: TTL }).await.expect("a lease");
    let before =
        eventually("time passes", || async { remaining(&service.replicas[0]).await.filter(|it| *it < TTL - 2) });
    let before = before.await;

    service.replicas.iter_mut().for_each(Replica::kill);
    service.replicas[1..].iter_mut().for_each(Replica::start);
    eventually("the TTL restarts", || async { remaining(&service.replicas[1]).await.filter(|it| *it > before) }).await;
}
