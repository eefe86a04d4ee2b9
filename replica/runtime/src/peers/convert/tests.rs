//! Property tests for peer message conversion: every message round-trips, and no input causes a panic.

use lockstep_types::block::encode_body;
use lockstep_types::{BlockHeader, BlockRef, Digest, LogTime, ServiceId, SessionId, Slot, View};
use proptest::collection::vec;
use proptest::prelude::*;
use prost::Message as _;

use super::*;

prop_compose! {
    fn any_view()(round: u64, slot: u32) -> View {
        View::new(round, Slot::new(slot))
    }
}

prop_compose! {
    fn any_digest()(bytes: [u8; 32]) -> Digest {
        Digest::from_bytes(bytes)
    }
}

prop_compose! {
    fn any_ref()(view in any_view(), height: u64, hash in any_digest()) -> BlockRef {
        BlockRef { view, height: Height::new(height), hash }
    }
}

prop_compose! {
    fn any_snapshot()(block in any_ref(), manifest in any_digest()) -> SnapshotRef {
        SnapshotRef { block, manifest }
    }
}

fn any_bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..64).prop_map(Bytes::from)
}

prop_compose! {
    fn any_block()(
        service: [u8; 16],
        epoch: u64,
        view in any_view(),
        height: u64,
        parent in any_digest(),
        time: u64,
        commands in vec(any_bytes(), 0..4),
    ) -> Block {
        let header = BlockHeader {
            service: ServiceId::from_bytes(service),
            epoch: Epoch::new(epoch),
            view,
            height: Height::new(height),
            parent,
            body: Digest::ZERO,
            log_time: LogTime::from_millis(time),
            change: None,
        };
        Block::new(header, encode_body(&commands))
    }
}

fn any_consensus() -> impl Strategy<Value = Message> {
    let height = || any::<u64>().prop_map(Height::new);
    let blocks = prop_oneof![
        vec(any_block(), 0..3).prop_map(Ok),
        Just(Err(FetchRefusal::Diverged)),
        Just(Err(FetchRefusal::Nothing)),
        any_snapshot().prop_map(|snapshot| Err(FetchRefusal::Compacted { snapshot })),
    ];
    prop_oneof![
        (any_view(), any_block(), any_ref()).prop_map(|(view, block, committed)| Message::Propose {
            view,
            block,
            committed
        }),
        (any_view(), any::<u64>(), any_ref(), any_ref(), height()).prop_map(
            |(view, round, head, committed, acknowledged)| Message::Heartbeat {
                view,
                round,
                head,
                committed,
                acknowledged
            }
        ),
        (any_view(), any::<u64>()).prop_map(|(view, round)| Message::HeartbeatReply { view, round }),
        (any_view(), height(), any_digest(), height(), any_digest())
            .prop_map(|(view, height, hash, applied, digest)| Message::Ack { view, height, hash, applied, digest }),
        any_view().prop_map(|view| Message::PreCheck { view }),
        (any_view(), any::<bool>(), any_view(), any_ref(), any_ref(), any::<bool>()).prop_map(
            |(view, would_leave, current, head, committed, fenced)| Message::PreCheckReply {
                view,
                would_leave,
                current,
                head,
                committed,
                fenced
            }
        ),
        (any_view(), any_view()).prop_map(|(view, next)| Message::HandOver { view, next }),
        (any_view(), any_ref(), vec(height(), 0..4), any::<bool>())
            .prop_map(|(view, rank, faults, fenced)| { Message::Timeout { view, rank, faults, fenced } }),
        (height(), any_digest(), any_ref()).prop_map(|(after, anchor, tip)| Message::Fetch { after, anchor, tip }),
        (height(), blocks, any_ref()).prop_map(|(after, blocks, committed)| Message::Fetched {
            after,
            blocks,
            committed
        }),
    ]
}

fn any_result() -> impl Strategy<Value = ForwardResult> {
    let session =
        (any::<u64>(), any::<u32>()).prop_map(|(height, index)| SessionId { height: Height::new(height), index });
    prop_oneof![
        any_bytes().prop_map(|reply| ForwardResult::Outcome(Outcome::Replied { reply })),
        session.prop_map(|session| ForwardResult::Outcome(Outcome::SessionOpened { session })),
        any::<u64>().prop_map(|expected| ForwardResult::Outcome(Outcome::Gap { expected })),
        Just(ForwardResult::Outcome(Outcome::Evicted)),
        Just(ForwardResult::NotLeader),
        Just(ForwardResult::Overloaded),
        Just(ForwardResult::Unknown),
    ]
}

fn any_remembered() -> impl Strategy<Value = (ReplicaId, PeerRecord)> {
    let mark = || {
        (any_view(), any::<u64>(), any_view())
            .prop_map(|(view, height, voted)| Watermark { rank: (view, Height::new(height)), voted })
    };
    (any::<[u8; 16]>(), any::<u64>(), any::<u64>(), mark(), mark(), proptest::option::of((1u64.., any::<u64>())))
        .prop_map(|(replica, boot, start, at_boot, observed, rejected)| {
            let report = BootReport { boot, nonce: start, at_boot };
            (ReplicaId::from_bytes(replica), PeerRecord { report, observed, rejected })
        })
}

fn any_message() -> impl Strategy<Value = PeerMessage> {
    prop_oneof![
        10 => any_consensus().prop_map(PeerMessage::Consensus),
        1 => (any::<u64>(), any_bytes()).prop_map(|(id, command)| PeerMessage::Forward { id, command }),
        2 => (any::<u64>(), any_result()).prop_map(|(id, result)| PeerMessage::ForwardReply { id, result }),
        1 => any::<u64>().prop_map(|id| PeerMessage::ReadIndex { id }),
        1 => (any::<u64>(), any::<Option<u64>>())
            .prop_map(|(id, height)| PeerMessage::ReadIndexReply { id, height: height.map(Height::new) }),
        1 => (vec(any_snapshot(), 0..4), any::<bool>(), any::<bool>())
            .prop_map(|(kept, wants_reply, wants_snapshot)| {
                PeerMessage::Snapshots { kept, wants_reply, wants_snapshot }
            }),
        1 => vec(any_remembered(), 0..4).prop_map(PeerMessage::PeerRecords),
        1 => any_digest().prop_map(|digest| PeerMessage::FetchChunk { digest }),
        1 => (1..u64::MAX / 4, any_digest())
            .prop_map(|(height, hash)| PeerMessage::FetchBlock { height: Height::new(height), hash }),
        1 => (any_digest(), any::<Option<Vec<u8>>>())
            .prop_map(|(hash, bytes)| PeerMessage::Block { hash, bytes: bytes.map(Bytes::from) }),
        1 => (any_digest(), proptest::option::of(any_bytes()))
            .prop_map(|(digest, bytes)| PeerMessage::Chunk { digest, bytes }),
        1 => (any::<u64>(), any::<u64>(), vec(any_digest(), 0..4), any::<(u64, u64)>()).prop_map(
            |(round, first, digests, (of, acknowledged))| PeerMessage::Digests {
                generation: round,
                first: Height::new(first),
                digests,
                acknowledged: (of, Height::new(acknowledged)),
            }
        ),
        1 => any::<u64>().prop_map(|height| PeerMessage::FetchWrites { height: Height::new(height) }),
        1 => (any::<u64>(), proptest::option::of(any_bytes()))
            .prop_map(|(height, writes)| PeerMessage::Writes { height: Height::new(height), writes }),
    ]
}

proptest! {
    #[test]
    fn message_round_trips(epoch: u64, message in any_message()) {
        let epoch = Epoch::new(epoch);
        let outgoing = Outgoing::new(Slot::new(2), epoch, message.clone());
        let bytes = encode(outgoing).encode_to_vec();
        let received = v1::PeerMessage::decode(&bytes[..]).expect("just encoded");
        prop_assert_eq!(decode(received), Ok((epoch, message)));
    }

    #[test]
    fn random_bytes_never_panic(bytes in vec(any::<u8>(), 0..256)) {
        if let Ok(message) = v1::PeerMessage::decode(&bytes[..]) {
            let _ = decode(message);
        }
    }

    #[test]
    fn corrupt_message_never_panics(message in any_message(), at: prop::sample::Index, byte: u8) {
        let outgoing = Outgoing::new(Slot::new(2), Epoch::FIRST, message);
        let mut bytes = encode(outgoing).encode_to_vec();
        let at = at.index(bytes.len());
        bytes[at] = byte;
        if let Ok(message) = v1::PeerMessage::decode(&bytes[..]) {
            let _ = decode(message);
        }
    }
}
