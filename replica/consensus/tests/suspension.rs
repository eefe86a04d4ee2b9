//! Tests of a replica that the host has suspended because its disk may be an old copy.
#![allow(missing_docs)]

use lockstep_consensus::{Effects, HardState, Input, Message, Moment, Options, Record, Recovered, Replica};
use lockstep_types::{BlockRef, Digest, Epoch, FaultModel, Genesis, Height, ReplicaId, ServiceId, Slot, View};

/// A time at which the election timeout has passed.
const LATER: Moment = Moment::from_micros(10_000_000);

/// Starts the first of three voters with an empty log, and suspends it.
fn suspended() -> Replica {
    let genesis = Genesis {
        service: ServiceId::from_bytes([5; 16]),
        fault_model: FaultModel::Crash,
        voters: (1..=3).map(|number| ReplicaId::from_bytes([number; 16])).collect(),
        machine: "KeyValue".into(),
        sessions_max: 64,
        reply_bytes_max: 1 << 20,
        snapshot_bytes: 1 << 20,
    };
    let recovered = Recovered::new(genesis.configuration());
    let mut replica = Replica::start(genesis.service, Slot::new(1), Options::default(), recovered, Moment::default());
    assert_eq!(replica.suspend(), None);
    replica
}

fn receive(replica: &mut Replica, message: Message) -> Effects {
    replica.step(LATER, Input::Receive { from: Slot::new(2), epoch: Epoch::FIRST, message })
}

fn votes(effects: &Effects) -> Vec<View> {
    let vote = |(_, record): &(_, Record)| match record {
        Record::HardState(HardState::Timeout(view)) => Some(*view),
        _ => None,
    };
    effects.persist.iter().filter_map(vote).collect()
}

#[test]
fn replica_never_leads_a_view_that_it_may_have_led_before() {
    let mut replica = suspended();
    let forgotten = View::new(2, Slot::new(1));
    let nomination = Message::Timeout { view: forgotten, rank: BlockRef::GENESIS, faults: Vec::new(), fenced: false };
    assert_eq!(votes(&receive(&mut replica, nomination.clone())), []);

    let resumed = replica.step(LATER, Input::Resume { target: None, voted: forgotten });
    assert_eq!(votes(&resumed), [View::new(3, Slot::new(2))]);
    assert!(receive(&mut replica, nomination).rejected.is_some());
}

#[test]
fn replica_fetches_the_chain_of_a_peer_that_denies_its_pre_vote() {
    let mut replica = suspended();
    let asked = replica.step(LATER, Input::Tick);
    let Message::PreCheck { view } = asked.send[0].message else { panic!("{:?}", asked.send) };
    let head = BlockRef { view: View::new(1, Slot::new(2)), height: Height::new(7), hash: Digest::of(b"block") };
    let denial = Message::PreCheckReply {
        view,
        would_leave: false,
        current: head.view,
        head,
        committed: BlockRef::GENESIS,
        fenced: false,
    };
    let sent = receive(&mut replica, denial).send;
    assert!(
        sent.iter().any(|envelope| matches!(envelope.message, Message::Fetch { tip, .. } if tip == head)),
        "{sent:?}"
    );
}
