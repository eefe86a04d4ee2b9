//! Tests of the admission of Byzantine peers and of their messages.

use lockstep_bft::Message;
use lockstep_engine::BootReport;
use lockstep_proof::{AdminPin, Ballot, Encoding, SecretKey, Signer, Step};
use lockstep_types::{FaultModel, Genesis, Height};

use super::*;
use crate::metrics::Metrics;
use crate::peers::{Addresses, Admission, Peers, Remote};

fn key(number: u8) -> SecretKey {
    SecretKey::from_seed([number; 32])
}

/// Returns the peer table of the replica with key 1, in a service of the keys 1 to 4.
fn peers() -> Peers {
    let genesis = Genesis {
        service: ServiceId::from_bytes([0; 16]),
        fault_model: FaultModel::Byzantine,
        voters: (1..=4).map(|number| key(number).public_key().replica_id()).collect(),
        machine: "KeyValue".to_owned(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    };
    let genesis = AdminPin::seal(genesis, &key(0).public_key());
    let me = (genesis.voters[0], Slot::new(1), BootReport::default());
    let admission = Admission::new(genesis.service, Some(&History::new(&genesis)));
    Peers::new(genesis.service, me, genesis.configuration(), Addresses::default(), admission, Arc::new(Metrics::new()))
}

fn hello_of(number: u8) -> v1::PeerHello {
    let replica_id = convert::id_bytes(key(number).public_key().replica_id().as_bytes());
    v1::PeerHello { replica_id, slot: number.into(), ..peers().hello() }
}

fn permit() -> Arc<ConnectionPermit> {
    ConnectionPermit::new(Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap())
}

#[test]
fn hello_needs_the_key_and_the_slot_of_a_member() {
    let admit = |hello: v1::PeerHello, number: Option<u8>| {
        authenticate(&hello, number.map(|number| key(number).public_key())).and_then(|()| peers().identify(&hello))
    };
    assert!(matches!(admit(hello_of(2), Some(2)), Ok(Remote::Member(_))));
    assert!(matches!(admit(hello_of(2), Some(3)), Err(HelloError::WrongKey { .. })));
    assert!(matches!(admit(hello_of(2), None), Err(HelloError::WrongKey { .. })));
    assert!(matches!(admit(v1::PeerHello { slot: 3, ..hello_of(2) }, Some(2)), Err(HelloError::WrongSlot { .. })));
    let from_the_future = v1::PeerHello { epoch: 9, ..hello_of(5) };
    assert!(matches!(admit(from_the_future, Some(5)), Err(HelloError::NotMember { .. })));
    let escape = v1::PeerHello { client_address: "\x1b[2J:1".to_owned(), ..hello_of(2) };
    assert!(matches!(admit(escape, Some(2)), Err(HelloError::InvalidAddress { .. })));
}

#[test]
fn member_has_a_share_of_connections_and_one_address() {
    let peers = peers();
    let admit = |number: u8, permit: &Arc<ConnectionPermit>, address: &str| {
        let hello = v1::PeerHello { peer_address: address.to_owned(), ..hello_of(number) };
        peers.byzantine().unwrap().admit_stream(Slot::new(number.into()), permit, &hello).is_ok()
    };
    let permits: Vec<_> = (0..CONNECTIONS_MAX).map(|_| permit()).collect();
    assert!(permits.iter().all(|permit| admit(2, permit, "two:1")));
    assert!(!admit(2, &permit(), "two:1"));
    permits[0].release();
    assert!(admit(2, &permit(), "two:1"));

    assert!(admit(3, &permit(), "two:1"));
    assert_eq!(peers.advertisers_of("two:1"), [Slot::new(2), Slot::new(3)]);
}

#[test]
fn member_states_one_address_for_each_other_and_displaces_none() {
    let peers = peers();
    let tell = |relayer, slot, address: &str| {
        peers.admission.admit_relayed_address(Slot::new(relayer), Slot::new(slot), address)
    };
    assert!(tell(2, 4, "four:1") && tell(3, 4, "false:1") && tell(2, 4, "four:1"));
    assert!(!tell(3, 4, "false:2") && !tell(3, 5, "stranger:1") && !tell(3, 2, "\x1b[2J:1"));
    let owners = |address| peers.advertisers_of(address);
    assert_eq!(["four:1", "false:1", "false:2"].map(|address| owners(address).len()), [1, 1, 0]);

    let send_queue = peers.send_queue(Slot::new(4));
    let _stream = send_queue.connect(1);
    assert_eq!(owners("false:1"), [], "the address is free for its real owner");
}

#[test]
fn bad_message_does_not_affect_its_batch() {
    let service = peers().service();
    let vote = |service| Ballot::vote(Height::new(1), 0, Step::Prevote, None).sign(service, &key(2));
    let encoded = |service| PeerMessage::Byzantine(Message::Ballots(vec![vote(service)]).encode());
    let messages = [
        encoded(service),
        encoded(ServiceId::from_bytes([7; 16])),
        PeerMessage::FetchWrites { height: Height::new(1) },
        PeerMessage::Byzantine(Bytes::from_static(b"\xff")),
        encoded(service),
    ];
    let messages = messages.into_iter().map(|message| (Epoch::FIRST, message)).collect();
    assert!(matches!(
        verify_batch(service, &Ed25519::default(), Slot::new(2), messages)[..],
        [
            Ok(Event::Verified { .. }),
            Err(Fault::BadSignature),
            Ok(Event::Peer { .. }),
            Err(Fault::Malformed),
            Ok(Event::Verified { .. })
        ]
    ));
}

#[tokio::test(start_paused = true)]
async fn strangers_share_a_rate_of_epoch_calls_that_does_not_delay_members() {
    let (peers, began) = (peers(), tokio::time::Instant::now());
    let call = async |number: u8| {
        let _turn = peers.byzantine().unwrap().epochs_permit(key(number).public_key()).await;
        began.elapsed()
    };
    let (strangers, member) = tokio::join!(futures::future::join_all((10..60).map(&call)), call(2));
    assert_eq!((strangers.into_iter().max(), member), (Some(50 * STRANGER_PAUSE), Duration::ZERO));
}
