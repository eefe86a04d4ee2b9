//! Tests that canonical encodings round-trip and that malformed input is rejected.

use bytes::Bytes;
use lockstep_types::block::encode_body;
use lockstep_types::{
    Block, BlockHeader, Command, Configuration, DecodeError, Digest, Epoch, FaultModel, Genesis, Height, LogTime,
    Outcome, ReplicaId, ServiceId, SessionId, Slot, View,
};

fn genesis() -> Genesis {
    Genesis {
        service: ServiceId::from_bytes([7; 16]),
        fault_model: FaultModel::Crash,
        voters: vec![ReplicaId::from_bytes([1; 16])],
        machine: "KeyValue".into(),
        sessions_max: 5,
        reply_bytes_max: 6,
        snapshot_bytes: 4096,
    }
}

#[test]
fn genesis_round_trips_and_rejects_truncation() {
    let bytes = Bytes::from(genesis().encode());
    assert_eq!(Genesis::decode(bytes.clone()), Ok(genesis()));
    assert_eq!(genesis().validate(), Ok(()));
    for length in 0..bytes.len() {
        assert!(matches!(Genesis::decode(bytes.slice(..length)), Err(DecodeError::Truncated { .. })), "{length}");
    }
}

#[test]
fn genesis_with_tiny_snapshot_interval_is_rejected() {
    let error = Genesis { snapshot_bytes: 4095, ..genesis() }.validate().expect_err("the interval is too small");
    assert_eq!(error.to_string(), "snapshot_bytes must be at least 4096, got 4095; the default is 67108864");
}

#[test]
fn commands_and_outcomes_round_trip() {
    let session = SessionId { height: Height::new(3), index: 1 };
    let body = Bytes::from_static(b"body");
    for command in [
        Command::OpenSession { nonce: [9; 16] },
        Command::CloseSession { session },
        Command::Execute { session, sequence: 2, acknowledged: 1, body: body.clone() },
        Command::Resolve { session, sequence: 2 },
        Command::Plain { body: body.clone() },
        Command::Snapshot,
    ] {
        let bytes = command.encode();
        assert_eq!(Command::decode(bytes.clone()), Ok(command));
        for length in 0..bytes.len() {
            assert!(matches!(Command::decode(bytes.slice(..length)), Err(DecodeError::Truncated { .. })));
        }
        let longer = Bytes::from([&bytes[..], &[0]].concat());
        assert_eq!(Command::decode(longer), Err(DecodeError::LeftOver { what: "command", count: 1 }));
    }
    for outcome in [
        Outcome::SessionOpened { session },
        Outcome::Replied { reply: body },
        Outcome::Gap { expected: 4 },
        Outcome::SnapshotPoint { height: Height::new(8) },
    ] {
        assert_eq!(Outcome::decode(Bytes::from(outcome.encode())), Ok(outcome));
    }
}

#[test]
fn format_version_0_is_rejected() {
    // Accepting version 0 would give a value two encodings, and two different encodings of a block the same hash.
    let with_version_0 = |mut bytes: Vec<u8>| {
        bytes[..2].fill(0);
        Bytes::from(bytes)
    };
    let header = BlockHeader {
        service: genesis().service,
        epoch: Epoch::FIRST,
        view: View::new(1, Slot::new(1)),
        height: Height::new(1),
        parent: Digest::ZERO,
        body: Digest::ZERO,
        log_time: LogTime::from_millis(1),
        change: None,
    };
    let block = Block::new(header, encode_body(&[])).encode_parts().concat();
    assert_eq!(Block::decode(with_version_0(block)), Err(DecodeError::OutOfRange { what: "block" }));
    let refused = Err(DecodeError::OutOfRange { what: "genesis" });
    assert_eq!(Genesis::decode(with_version_0(genesis().encode())), refused);
    let refused = Err(DecodeError::OutOfRange { what: "configuration" });
    assert_eq!(Configuration::decode(with_version_0(genesis().configuration().encode())), refused);
}
