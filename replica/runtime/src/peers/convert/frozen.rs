//! Compatibility test for version 1 of the peer protocol, with the wire bytes of one message of each kind. Later
//! releases must decode them, because both releases run together during a rolling upgrade.

use lockstep_fixtures::Fixtures;
use lockstep_types::block::encode_body;
use lockstep_types::{BlockHeader, BlockRef, Digest, LogTime, ServiceId, Slot, View};
use prost::Message as _;

use super::*;

const EPOCH: Epoch = Epoch::new(3);

fn view(round: u64) -> View {
    View::new(round, Slot::new(2))
}

fn at(height: u64) -> BlockRef {
    BlockRef { view: view(4), height: Height::new(height), hash: Digest::of(b"block") }
}

fn snapshot() -> SnapshotRef {
    SnapshotRef { block: at(12), manifest: Digest::of(b"manifest") }
}

fn block() -> Block {
    let header = BlockHeader {
        service: ServiceId::from_bytes(*b"a frozen service"),
        epoch: EPOCH,
        view: view(4),
        height: Height::new(17),
        parent: Digest::of(b"the block below"),
        body: Digest::ZERO,
        log_time: LogTime::from_millis(1_700_000_000_000),
        change: None,
    };
    Block::new(header, encode_body(&[Bytes::from_static(b"command")]))
}

/// Returns one consensus message of each kind.
fn consensus() -> Vec<(&'static str, Message)> {
    let fetched = |blocks| Message::Fetched { after: Height::new(11), blocks, committed: at(15) };
    vec![
        ("propose", Message::Propose { view: view(4), block: block(), committed: at(15) }),
        (
            "heartbeat",
            Message::Heartbeat {
                view: view(4),
                round: 7,
                head: at(17),
                committed: at(15),
                acknowledged: Height::new(16),
            },
        ),
        ("heartbeat-reply", Message::HeartbeatReply { view: view(4), round: 7 }),
        (
            "ack",
            Message::Ack {
                view: view(4),
                height: Height::new(17),
                hash: Digest::of(b"block"),
                applied: Height::new(15),
                digest: Digest::of(b"state"),
            },
        ),
        ("pre-check", Message::PreCheck { view: view(5) }),
        (
            "pre-check-reply",
            Message::PreCheckReply {
                view: view(5),
                would_leave: true,
                current: view(4),
                head: at(17),
                committed: at(15),
                fenced: false,
            },
        ),
        ("hand-over", Message::HandOver { view: view(4), next: view(5) }),
        (
            "timeout",
            Message::Timeout {
                view: view(5),
                rank: at(17),
                faults: vec![Height::new(3), Height::new(9)],
                fenced: false,
            },
        ),
        ("fetch", Message::Fetch { after: Height::new(11), anchor: Digest::of(b"anchor"), tip: at(17) }),
        ("fetched", fetched(Ok(vec![block()]))),
        ("fetched-diverged", fetched(Err(FetchRefusal::Diverged))),
        ("fetched-nothing", fetched(Err(FetchRefusal::Nothing))),
        ("fetched-forgotten", fetched(Err(FetchRefusal::Compacted { snapshot: snapshot() }))),
    ]
}

/// Returns one message of each of the remaining kinds.
fn others() -> Vec<(&'static str, PeerMessage)> {
    let reply = |result| PeerMessage::ForwardReply { id: 6, result };
    let mark = |height| Watermark { rank: (view(4), Height::new(height)), voted: view(5) };
    let report = BootReport { boot: 2, nonce: 99, at_boot: mark(10) };
    let remembered = |rejected| PeerRecord { report, observed: mark(16), rejected };
    let bytes = || Some(Bytes::from_static(b"bytes"));
    let digest = Digest::of(b"chunk");
    let height = Height::new(15);
    vec![
        ("forward", PeerMessage::Forward { id: 6, command: Bytes::from_static(b"command") }),
        ("forward-reply", reply(ForwardResult::Outcome(Outcome::Replied { reply: Bytes::from_static(b"reply") }))),
        ("forward-reply-not-leader", reply(ForwardResult::NotLeader)),
        ("forward-reply-overloaded", reply(ForwardResult::Overloaded)),
        ("forward-reply-unknown", reply(ForwardResult::Unknown)),
        ("read-index", PeerMessage::ReadIndex { id: 8 }),
        ("read-index-reply", PeerMessage::ReadIndexReply { id: 8, height: Some(height) }),
        ("read-index-reply-not-leader", PeerMessage::ReadIndexReply { id: 8, height: None }),
        (
            "remembered",
            PeerMessage::PeerRecords(vec![
                (ReplicaId::from_bytes([1; 16]), remembered(None)),
                (ReplicaId::from_bytes([2; 16]), remembered(Some((1, 98)))),
            ]),
        ),
        ("snapshots", PeerMessage::Snapshots { kept: vec![snapshot()], wants_reply: true, wants_snapshot: false }),
        ("fetch-chunk", PeerMessage::FetchChunk { digest }),
        ("chunk", PeerMessage::Chunk { digest, bytes: bytes() }),
        ("chunk-missing", PeerMessage::Chunk { digest, bytes: None }),
        (
            "digests",
            PeerMessage::Digests {
                generation: 1,
                first: height,
                digests: vec![Digest::of(b"one"), Digest::of(b"two")],
                acknowledged: (1, Height::new(14)),
            },
        ),
        ("fetch-writes", PeerMessage::FetchWrites { height }),
        ("writes", PeerMessage::Writes { height, writes: bytes() }),
        ("writes-forgotten", PeerMessage::Writes { height, writes: None }),
    ]
}

/// The Rust names in the descriptions of the version 1 fixtures, and the current names.
const V1_NAMES: &[(&str, &str)] = &[
    ("Forgotten {", "Compacted {"),
    ("Remembered(", "PeerRecords("),
    ("Remembered {", "PeerRecord {"),
    ("claim: Claim", "report: BootReport"),
    ("start:", "nonce:"),
    ("holds: Mark", "at_boot: Watermark"),
    ("heard: Mark", "observed: Watermark"),
    ("promised:", "voted:"),
    ("found_out:", "rejected:"),
    ("asks:", "wants_reply:"),
    ("Digests {\n        round:", "Digests {\n        generation:"),
    ("have:", "acknowledged:"),
];

fn to_wire((epoch, message): &(Epoch, PeerMessage)) -> Vec<u8> {
    encode(Outgoing::new(Slot::new(1), *epoch, message.clone())).encode_to_vec()
}

fn from_wire(bytes: Vec<u8>) -> (Epoch, PeerMessage) {
    decode(v1::PeerMessage::decode(Bytes::from(bytes)).expect("valid protobuf")).expect("a valid message")
}

#[test]
fn version_1_messages_decode() {
    let frozen = Fixtures::of("v1", "peer").with_renames(V1_NAMES);
    let consensus = consensus().into_iter().map(|(name, message)| (name, PeerMessage::Consensus(message)));
    for (name, message) in consensus.chain(others()) {
        frozen.check(name, &(EPOCH, message), to_wire, from_wire);
    }
    frozen.finish();
}

#[test]
fn version_3_messages_decode() {
    use lockstep_engine::{DiskLevel, ReplicaCapacity, SpaceReport};
    let frozen = Fixtures::of("v3", "peer");
    for (name, level, wants_snapshot) in [
        ("space", DiskLevel::Normal, None),
        ("space-low", DiskLevel::Low, Some(Height::ZERO)),
        ("space-critical", DiskLevel::Critical, Some(Height::new(15))),
    ] {
        let capacity = ReplicaCapacity { state_bytes: 1 << 30, table_bytes: 8 << 20 };
        let report = SpaceReport { capacity, head: Height::new(17), writable_bytes: 4096, level, wants_snapshot };
        frozen.check(name, &(EPOCH, PeerMessage::Space(report)), to_wire, from_wire);
    }
    frozen.finish();
}

#[test]
fn version_7_messages_decode() {
    let frozen = Fixtures::of("v7", "peer");
    frozen.check("clock", &(EPOCH, PeerMessage::Clock(LogTime::from_millis(1_700_000_000_000))), to_wire, from_wire);
    let [sent, echo, marker] = [300, 200, 100].map(lockstep_consensus::Moment::from_micros);
    let probe = lockstep_engine::Probe { sent, echo: Some(echo), marker, lag: 50, health: None };
    frozen.check("probe", &(EPOCH, PeerMessage::Probe(probe)), to_wire, from_wire);
    frozen.check("marker", &(EPOCH, PeerMessage::Marker { sent, padding: "pad".into() }), to_wire, from_wire);
    frozen.finish();
}

#[test]
fn version_9_messages_decode() {
    let frozen = Fixtures::of("v9", "peer");
    let [sent, echo, marker] = [300, 200, 100].map(lockstep_consensus::Moment::from_micros);
    let health = lockstep_engine::HealthReport {
        disk: 1,
        execution: 2,
        process: 3,
        link: 4,
        handicap: 5,
        applied: Height::new(6),
        block_time: Some(0),
        unheard: lockstep_engine::VoterSet(8),
        mib_time: Some(9),
    };
    let probe = lockstep_engine::Probe { sent, echo: Some(echo), marker, lag: 50, health: Some(health) };
    let hash = block().hash();
    let bytes = Bytes::from(block().encode_parts().concat());
    let messages = [
        ("probe-with-health", PeerMessage::Probe(probe)),
        ("fetch-block", PeerMessage::FetchBlock { height: Height::new(17), hash }),
        ("block", PeerMessage::Block { hash, bytes: Some(bytes) }),
        ("block-missing", PeerMessage::Block { hash, bytes: None }),
        ("offer", PeerMessage::Offer { kept: Vec::new(), agreed: vec![snapshot()] }),
    ];
    for (name, message) in messages {
        frozen.check(name, &(EPOCH, message), to_wire, from_wire);
    }
    frozen.finish();
}
