//! Tests of the peer table and of the checks on a Hello.

use lockstep_types::{Change, FaultModel, Genesis};

use super::*;

fn peers() -> Peers {
    let replica = |number| ReplicaId::from_bytes([number; 16]);
    let genesis = Genesis {
        service: ServiceId::from_bytes([9; 16]),
        fault_model: FaultModel::Crash,
        voters: vec![replica(1), replica(2), replica(3)],
        machine: "KeyValue".to_owned(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    };
    let addresses = Addresses { client: "one:7400".to_owned(), peer: "one:7401".to_owned() };
    let me = (replica(1), Slot::new(1), BootReport { boot: 1, ..BootReport::default() });
    Peers::new(
        genesis.service,
        me,
        genesis.configuration(),
        addresses,
        Admission::new(genesis.service, None),
        Arc::new(Metrics::new()),
    )
}

fn hello_of(number: u8) -> v1::PeerHello {
    v1::PeerHello {
        replica_id: vec![number; 16].into(),
        boot: 4,
        client_address: "two:7400".to_owned(),
        slot: u32::from(number),
        ..peers().hello()
    }
}

fn slot_of(result: Result<Remote, HelloError>) -> Option<Slot> {
    match result {
        Ok(Remote::Member(peer)) => Some(peer.slot),
        Ok(Remote::Myself) | Err(_) => None,
    }
}

#[test]
fn hello_identifies_member_or_self() {
    let peers = peers();
    let Ok(Remote::Member(PeerProcess { slot, report, .. })) = peers.identify(&hello_of(2)) else {
        panic!("expected a member")
    };
    assert_eq!((slot, report.boot), (Slot::new(2), 4));
    assert_eq!(peers.identify(&hello_of(1)), Ok(Remote::Myself));
}

#[test]
fn hello_with_newer_protocol_is_refused() {
    let latest = u32::from(FeatureLevel::LATEST.get());
    let hello = v1::PeerHello { protocol_version: latest + 1, ..hello_of(2) };
    let Err(HelloError::Newer { theirs, ours, .. }) = peers().identify(&hello) else {
        panic!("the peer is not refused")
    };
    assert_eq!((theirs, ours), (latest + 1, latest));
}

#[test]
fn hello_from_another_service_is_refused() {
    let hello = v1::PeerHello { service_id: vec![8; 16].into(), ..hello_of(2) };
    assert!(matches!(peers().identify(&hello), Err(HelloError::OtherService { .. })));
}

#[test]
fn hello_from_non_member_is_refused() {
    assert!(matches!(peers().identify(&hello_of(7)), Err(HelloError::NotMember { .. })));
}

#[test]
fn hello_without_an_identity_is_refused() {
    let hello = v1::PeerHello { replica_id: vec![1, 2].into(), ..hello_of(2) };
    assert!(matches!(peers().identify(&hello), Err(HelloError::Malformed(_))));
}

fn changed(peers: &Peers, changes: &[Change]) -> Configuration {
    let next = |config: Configuration, change: &Change| config.apply(change).expect("a valid change");
    let newest = changes.iter().fold(peers.config(), next);
    let height = lockstep_types::Height::new(9);
    peers.update(&MembershipStatus { committed: newest.clone(), height, settled: true, newest: newest.clone() });
    newest
}

#[test]
fn hello_from_removed_replica_is_refused() {
    let peers = peers();
    changed(&peers, &[Change::Remove { slot: Slot::new(2) }]);
    let refused = peers.identify(&hello_of(2)).expect_err("the replica was removed");
    assert!(refused.to_string().contains("cannot rejoin; give it an empty data directory"), "{refused}");
    assert!(peers.identify(&hello_of(3)).is_ok());
}

#[test]
fn hello_is_accepted_once_member_is_added() {
    let peers = peers();
    assert!(peers.identify(&hello_of(7)).is_err());
    changed(&peers, &[Change::AddStandby { replica: ReplicaId::from_bytes([7; 16]) }]);
    assert_eq!(slot_of(peers.identify(&hello_of(7))), Some(Slot::new(4)));
}

#[test]
fn removed_member_is_not_dialled() {
    let peers = peers();
    assert!(peers.may_be_member(Slot::new(2)) && peers.may_be_member(Slot::new(4)), "r4 may have been added elsewhere");
    changed(&peers, &[Change::Remove { slot: Slot::new(2) }]);
    assert!(!peers.may_be_member(Slot::new(2)) && peers.may_be_member(Slot::new(3)));
}

#[test]
fn advertised_address_moves_to_new_member() {
    let peers = peers();
    let permit = lockstep_replica_net::listen::ConnectionPermit::new(
        Arc::new(tokio::sync::Semaphore::new(1)).try_acquire_owned().unwrap(),
    );
    let hello = v1::PeerHello { peer_address: "host:1".to_owned(), ..Default::default() };
    let is_dialled = || !peers.advertisers_of("host:1").is_empty();
    peers.admission.admit_stream(Slot::new(2), &permit, &hello).unwrap();
    assert!(is_dialled());
    changed(&peers, &[Change::Remove { slot: Slot::new(2) }]);
    assert!(!is_dialled());
    peers.admission.admit_stream(Slot::new(3), &permit, &hello).unwrap();
    assert!(is_dialled());
}

#[test]
fn all_connected_requires_every_other_member() {
    let peers = peers();
    let second = peers.send_queue(Slot::new(2));
    let third = peers.send_queue(Slot::new(3));
    let _second = second.connect(1);
    assert!(!peers.all_connected());
    let _third = third.connect(1);
    assert!(peers.all_connected());
}

#[test]
fn member_disconnects_when_last_stream_ends() {
    let (peers, slot) = (peers(), Slot::new(2));
    let (first, second) = (Arrivals::default(), Arrivals::default());
    peers.stream_opened(slot, &first);
    // The member reconnects before the end of its first stream is noticed.
    peers.stream_opened(slot, &second);
    assert!(!peers.stream_closed(slot, &first));
    assert!(peers.stream_closed(slot, &second));
    assert_eq!(peers.arrivals(slot), None);
}

#[test]
fn hello_from_newer_epoch_is_accepted() {
    // This replica was down while r4 joined. If it refused all unknown replicas, it might never catch up.
    let ahead = v1::PeerHello { slot: 4, epoch: 3, ..hello_of(7) };
    assert_eq!(slot_of(peers().identify(&ahead)), Some(Slot::new(4)));
    let lying = v1::PeerHello { slot: 2, epoch: 3, ..hello_of(7) };
    assert!(matches!(peers().identify(&lying), Err(HelloError::NotMember { .. })));
}

#[test]
fn uncommitted_slot_assignment_does_not_block_hello() {
    let peers = peers();
    let committed = peers.config();
    let add = Change::AddStandby { replica: ReplicaId::from_bytes([8; 16]) };
    let newest = committed.clone().apply(&add).expect("a valid change");
    let height = lockstep_types::Height::new(9);
    peers.update(&MembershipStatus { committed, height, settled: true, newest });
    let ahead = v1::PeerHello { slot: 4, epoch: 4, ..hello_of(7) };
    assert_eq!(slot_of(peers.identify(&ahead)), Some(Slot::new(4)));
}

#[test]
fn old_release_is_refused_once_the_level_is_raised() {
    let (peers, old) = (peers(), v1::PeerHello { supported_level: 0, ..hello_of(2) });
    let Ok(Remote::Member(peer)) = peers.identify(&old) else { panic!("expected a member") };
    assert_eq!((peer.levels.supported, peers.hello().protocol_version), (FeatureLevel::BASE, 1));

    peers.raise_level(FeatureLevel::MACHINES);
    peers.raise_level(FeatureLevel::BASE);
    assert!(matches!(peers.identify(&old), Err(HelloError::Older { .. })));
    assert!(peers.check_peer(&peer).is_err(), "an open stream must be closed too");
    assert_eq!(peers.hello().protocol_version, 2, "the old release must refuse this replica too");
    assert!(peers.identify(&hello_of(2)).is_ok());
}

#[test]
fn replica_that_has_not_applied_the_new_level_accepts_it() {
    assert!(peers().identify(&v1::PeerHello { protocol_version: 2, ..hello_of(2) }).is_ok());
}
