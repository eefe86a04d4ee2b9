//! The directed test for a planted bug of the Byzantine model that seeds do not reach.
//!
//! Compaction deletes the journal only if the log is compacted up to its head, which needs a nearly full disk.

use std::sync::Arc;

use lockstep_bft::{Message, Options, Record, Recovered, Replica};
use lockstep_consensus::{Chain, Moment};
use lockstep_proof::{AdminPin, Ballot, SecretKey, Signer};
use lockstep_types::{FaultModel, Genesis, Height, LogTime, ServiceId, Slot};

const NOW: Moment = Moment::from_micros(1);

/// Starts the first leader of a service.
fn start(recovered: Recovered) -> Replica {
    let key = |number| SecretKey::from_seed([number; 32]);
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
    let chain = Chain::new(genesis.configuration());
    Replica::start(&genesis, Slot::new(1), Arc::new(key(1)), Options::default(), chain, recovered, NOW)
}

/// Polls a replica, makes its records durable, and returns the proposal that it then sends.
fn propose(replica: &mut Replica, wall: u64) -> Option<Ballot> {
    replica.poll(NOW, LogTime::from_millis(wall));
    let (last, _) = replica.take_effects().persist.pop()?;
    replica.on_durable(NOW, last);
    replica.take_effects().send.into_iter().find_map(|(_, message)| match message {
        Message::Proposal(proposal) => Some(proposal.signed.ballot),
        _ => None,
    })
}

fn restart_after_compaction() {
    let mut replica = start(Recovered::default());
    assert!(propose(&mut replica, 1_000).is_some());
    replica.compact(NOW, Height::ZERO);
    // Only the records that follow the compaction survive it.
    let mut recovered = Recovered::default();
    for (_, record) in replica.take_effects().persist {
        match record {
            Record::Note(note) => recovered.note(note).unwrap(),
            Record::Candidate(block) => recovered.candidates.push(block),
            other => panic!("nothing is decided: {other:?}"),
        }
    }
    assert_eq!(propose(&mut start(recovered), 2_000), None, "the replica proposes twice");
}

#[cfg(not(planted))]
#[test]
fn journal_survives_compaction() {
    restart_after_compaction();
}

/// Checks that the test above catches the planted bug. Run by `make planted`.
#[cfg(planted)]
#[test]
#[should_panic(expected = "the replica proposes twice")]
fn planted_journal_compacted_is_seen() {
    assert!(lockstep_types::planted::plant("journal-compacted"));
    restart_after_compaction();
}
