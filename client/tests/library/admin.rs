//! Tests of admin and health calls against a fake service over real gRPC.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lockstep_client::{AdminClient, AdminError, Code, Health, NotReadyCode, Role, Routes, health};
use lockstep_types::{Change, Epoch, Height, Slot};

use crate::fake::{Replica, Service, TOKEN, genesis, replica_id};

#[tokio::test]
async fn status_of_a_replica_is_typed() {
    let replica = Replica::start(&Service::new(genesis()), 0);
    let status = AdminClient::connect(&replica.address.to_string(), None).unwrap().status().await.unwrap();
    assert_eq!((status.replica, status.role, status.lag()), (replica_id(0), Role::Leader, 2));
    assert_eq!(status.genesis, Some(genesis()));
    assert_eq!(status.snapshots.newest, Some(Height::new(1)));
    assert!(status.is_ready());
}

#[tokio::test]
async fn status_report_has_the_not_ready_code() {
    let service = Service::new(genesis());
    let replica = Replica::start(&service, 0);
    let client = AdminClient::connect(&replica.address.to_string(), None).unwrap();
    assert_eq!(client.status_report().await.unwrap().not_ready_code, None);

    service.has_leader.store(false, Ordering::Relaxed);
    let report = client.status_report().await.unwrap();
    assert_eq!(report.not_ready_code, Some(NotReadyCode::NoLeader));
    assert_eq!(report.status, client.status().await.unwrap());
}
#[tokio::test]
async fn routed_replica_is_named_by_its_own_address() {
    let replica = Replica::start(&Service::new(genesis()), 0);
    let address = "kv-0.kv-peers.invalid:7400";
    let routes = Routes::new([(address.to_owned(), replica.address)]);
    let client = AdminClient::connect_by(&routes, address, None).unwrap();
    assert_eq!(client.status().await.map(|status| status.replica), Ok(replica_id(0)));
    let error = client.genesis(&genesis()).await.unwrap_err().to_string();
    assert!(error.starts_with(&format!("replica {address} refused")), "{error}");
}

#[tokio::test]
async fn replica_without_a_route_is_not_contacted() {
    let replica = Replica::start(&Service::new(genesis()), 0);
    let address = replica.address.to_string();
    let error = AdminClient::connect_by(&Routes::default().exclusive(), &address, Some(TOKEN)).unwrap_err();
    assert!(matches!(&error, AdminError::Unreachable { reason, .. } if reason.contains("no route to")), "{error}");
}

#[tokio::test]
async fn status_does_not_send_the_token() {
    let replica = Replica::start(&Service::new(genesis()), 0);
    let client = AdminClient::connect(&replica.address.to_string(), Some(TOKEN)).unwrap();
    assert_eq!(client.status().await.map(|status| status.replica), Ok(replica_id(0)));
    assert_eq!(client.genesis(&genesis()).await, Ok(false), "other calls do send the token");
}

#[tokio::test]
async fn genesis_needs_the_token_and_is_idempotent() {
    let replica = Replica::start(&Service::new(genesis()), 0);
    let address = replica.address.to_string();
    let client = AdminClient::connect(&address, Some(TOKEN)).unwrap();
    assert_eq!(client.genesis(&genesis()).await, Ok(false));

    let mut other = genesis();
    other.sessions_max += 1;
    let error = client.genesis(&other).await.unwrap_err();
    assert!(matches!(error, AdminError::Refused { code: Code::FailedPrecondition, .. }), "{error:?}");
    assert_eq!(error.to_string(), format!("replica {address} refused: the replica has a different genesis"));

    let error = AdminClient::connect(&address, None).unwrap().genesis(&genesis()).await.unwrap_err();
    assert!(matches!(error, AdminError::Refused { code: Code::Unauthenticated, .. }), "{error:?}");
}

#[tokio::test]
async fn hand_over_returns_the_new_leader() {
    let replica = Replica::start(&Service::new(genesis()), 0);
    let client = AdminClient::connect(&replica.address.to_string(), Some(TOKEN)).unwrap();
    assert_eq!(client.hand_over(None).await, Ok(replica_id(1)));
}

#[tokio::test]
async fn take_snapshot_needs_the_token_and_returns_the_height() {
    let replica = Replica::start(&Service::new(genesis()), 0);
    let address = replica.address.to_string();
    let client = AdminClient::connect(&address, Some(TOKEN)).unwrap();
    assert_eq!(client.take_snapshot().await, Ok(Height::new(1)));

    let error = AdminClient::connect(&address, Some("a guess")).unwrap().take_snapshot().await.unwrap_err();
    assert!(matches!(error, AdminError::Refused { code: Code::Unauthenticated, .. }), "{error:?}");
}

#[tokio::test]
async fn join_checks_token_and_slot_and_is_idempotent() {
    let replica = Replica::start(&Service::new(genesis()), 0);
    let address = replica.address.to_string();
    let client = AdminClient::connect(&address, Some(TOKEN)).unwrap();
    assert_eq!(client.join(&genesis(), Slot::new(1)).await, Ok(false));

    let error = client.join(&genesis(), Slot::new(2)).await.unwrap_err();
    assert_eq!(error.to_string(), format!("replica {address} refused: the replica has a different slot"));
    let error = AdminClient::connect(&address, None).unwrap().join(&genesis(), Slot::new(1)).await.unwrap_err();
    assert!(matches!(error, AdminError::Refused { code: Code::Unauthenticated, .. }), "{error:?}");
}

#[tokio::test]
async fn change_members_returns_membership_and_slot() {
    let replica = Replica::start(&Service::new(genesis()), 0);
    let address = replica.address.to_string();
    let client = AdminClient::connect(&address, Some(TOKEN)).unwrap();
    let (membership, slot) =
        client.change_members(Change::AddStandby { replica: replica_id(9) }, Epoch::FIRST).await.unwrap();
    assert_eq!((slot, membership.settled), (Slot::new(4), true));
    assert_eq!(membership.configuration.standbys().get(&slot), Some(&replica_id(9)));
    let (membership, slot) = client.change_members(Change::Remove { slot: Slot::new(2) }, Epoch::FIRST).await.unwrap();
    assert_eq!((slot, membership.configuration.is_removed(slot)), (Slot::new(2), true));

    let error = client.change_members(Change::Remove { slot: Slot::new(2) }, Epoch::new(2)).await.unwrap_err();
    assert!(error.to_string().ends_with("expected epoch e2, but the current epoch is e1"), "{error}");

    let error = client.change_members(Change::Promote { slot: Slot::new(1) }, Epoch::FIRST).await.unwrap_err();
    assert!(matches!(error, AdminError::Refused { code: Code::FailedPrecondition, .. }), "{error:?}");
    let client = AdminClient::connect(&address, None).unwrap();
    let error = client.change_members(Change::Remove { slot: Slot::new(2) }, Epoch::FIRST).await.unwrap_err();
    assert!(matches!(error, AdminError::Refused { code: Code::Unauthenticated, .. }), "{error:?}");
}

#[tokio::test]
async fn health_of_a_replica_is_serving() {
    let mut replica = Replica::start(&Service::new(genesis()), 0);
    let address = replica.address.to_string();
    assert_eq!(health(&address).await, Ok(Health::Serving));
    replica.kill();
    let error = health(&address).await.unwrap_err();
    assert!(matches!(&error, AdminError::Unreachable { reason, .. } if reason.contains("refused")), "{error}");
}

#[tokio::test]
async fn status_of_a_vanished_replica_times_out() {
    let replica = Replica::start(&Service::new(genesis()), 0);
    let client = AdminClient::connect(&replica.address.to_string(), None).unwrap();
    client.status().await.unwrap();
    replica.vanish();
    let started = Instant::now();
    let error = client.with_timeout(Duration::from_millis(500)).status().await.unwrap_err();
    assert!(matches!(error, AdminError::Unreachable { .. }), "{error:?}");
    assert!(started.elapsed() < Duration::from_secs(1));
}

#[tokio::test]
async fn malformed_address_is_rejected() {
    let error = AdminClient::connect("replica-0", None).unwrap_err();
    assert_eq!(error.to_string(), "replica replica-0: the port is missing; the default client port is 7400");
}
