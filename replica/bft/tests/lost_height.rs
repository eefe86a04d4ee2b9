//! A replica that has lost its log, and with it the height at which it last voted.

use std::sync::Arc;

use lockstep_bft::{Message, Options, Recovered, Replica, Status};
use lockstep_consensus::{Chain, Moment};
use lockstep_proof::{AdminPin, Ballot, Body, Certificate, CertifiedBlock, Ed25519, SecretKey, Signer, Step, verify};
use lockstep_types::{Block, BlockHeader, Digest, Epoch, FaultModel, Genesis, Height, LogTime, ServiceId, Slot, View};

const NOW: Moment = Moment::from_micros(1);

fn key(number: u8) -> SecretKey {
    SecretKey::from_seed([number; 32])
}

fn receive(replica: &mut Replica, genesis: &Genesis, from: u32, message: Message) {
    replica.receive(NOW, Slot::new(from), verify(genesis.service, &Ed25519::default(), message).unwrap());
    replica.poll(NOW, LogTime::default());
}

/// Returns an empty block above the replica's head, which the voters 2 to 6 have decided.
fn next_block(replica: &Replica, genesis: &Genesis) -> Message {
    let (service, parent) = (genesis.service, replica.chain().head());
    let header = BlockHeader {
        service,
        epoch: Epoch::FIRST,
        view: View::new(1, Slot::new(2)),
        height: parent.height.next(),
        parent: parent.hash,
        body: Digest::ZERO,
        log_time: LogTime::default(),
        change: None,
    };
    let block = Block::new(header, Body::default().to_bytes());
    let ballot = Ballot::vote(header.height, 0, Step::Precommit, Some(block.hash()));
    let signatures = (2..=6).map(|number| ballot.sign(service, &key(number)).signature).collect();
    let certificate = Certificate::assemble(ballot, signatures, &genesis.configuration()).unwrap();
    Message::Blocks(vec![CertifiedBlock { block, certificate }])
}

#[test]
fn false_head_does_not_silence_the_replica_for_ever() {
    let genesis = Genesis {
        service: ServiceId::from_bytes([0; 16]),
        fault_model: FaultModel::Byzantine,
        voters: (1..=7).map(|number| key(number).public_key().replica_id()).collect(),
        machine: "KeyValue".to_owned(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    };
    let genesis = AdminPin::seal(genesis, &key(0).public_key());
    let (chain, mut recovered) = (Chain::new(genesis.configuration()), Recovered::default());
    recovered.damage = Some(None);
    let mut replica =
        Replica::start(&genesis, Slot::new(1), Arc::new(key(1)), Options::default(), chain, recovered, NOW);

    // The liar is in the first quorum that reports.
    for (from, head) in [(7, u64::MAX), (2, 1), (3, 1), (4, 1), (5, 1), (6, 1)] {
        let status = Status { head: Height::new(head), epoch: Epoch::FIRST, ..Status::default() };
        receive(&mut replica, &genesis, from, Message::Status(status));
    }
    // The others may have decided block 2 with this replica's vote, so it may have voted on block 3.
    for _ in 0..3 {
        assert!(replica.is_recovering());
        let block = next_block(&replica, &genesis);
        receive(&mut replica, &genesis, 2, block);
    }
    assert_eq!(replica.chain().head().height, Height::new(3));
    assert!(!replica.is_recovering());
}
