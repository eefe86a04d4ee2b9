//! Checks the encodings of format version 1 against the stored fixtures. Every later release must still read them.

use bytes::Bytes;
use lockstep_fixtures::Fixtures;
use lockstep_types::block::encode_body;
use lockstep_types::kv::{
    Compare, Entry, Expected, KvOperation, KvReply, KvRequest, OperationReply, Page, Scan, Transaction,
    TransactionReply, Versioned,
};
use lockstep_types::{
    Block, BlockHeader, Change, Command, Configuration, Digest, Epoch, FaultModel, Genesis, Height, Invalid, LogTime,
    Outcome, ReplicaId, ServiceId, SessionId, Slot, View,
};

const SESSION: SessionId = SessionId { height: Height::new(0x0102_0304_0506_0708), index: 9 };

fn text(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn replica(number: u8) -> ReplicaId {
    ReplicaId::from_bytes([number; 16])
}

fn genesis() -> Genesis {
    Genesis {
        service: ServiceId::from_bytes(*b"a frozen service"),
        fault_model: FaultModel::Crash,
        voters: (1..=3).map(replica).collect(),
        machine: "KeyValue".into(),
        sessions_max: 64,
        reply_bytes_max: 1 << 20,
        snapshot_bytes: 4096,
    }
}

fn block(change: Option<Change>, commands: &[Bytes]) -> Block {
    let header = BlockHeader {
        service: genesis().service,
        epoch: Epoch::new(3),
        view: View::new(4, Slot::new(2)),
        height: Height::new(17),
        parent: Digest::of(b"the block below"),
        body: Digest::ZERO,
        log_time: LogTime::from_millis(1_700_000_000_000),
        change,
    };
    Block::new(header, encode_body(commands))
}

#[test]
fn v1_blocks_decode() {
    let frozen = Fixtures::of("v1", "block");
    let check = |name, block: Block| {
        let encode = |block: &Block| block.encode_parts().concat();
        frozen.check(name, &block, encode, |bytes| Block::decode(bytes.into()).expect("a block"));
    };
    check("empty", block(None, &[]));
    check("commands", block(None, &[Command::Snapshot.encode(), Command::Plain { body: text("body") }.encode()]));
    check("add-standby", block(Some(Change::AddStandby { replica: replica(4) }), &[]));
    check("promote", block(Some(Change::Promote { slot: Slot::new(4) }), &[]));
    check("remove", block(Some(Change::Remove { slot: Slot::new(1) }), &[]));
    frozen.finish();
}

#[test]
fn v1_genesis_and_configurations_decode() {
    let frozen = Fixtures::of("v1", "membership");
    frozen.check("genesis", &genesis(), Genesis::encode, |bytes| Genesis::decode(bytes.into()).expect("a genesis"));
    let check = |name, configuration: &Configuration| {
        let decode = |bytes: Vec<u8>| Configuration::decode(bytes.into()).expect("a configuration");
        frozen.check(name, configuration, Configuration::encode, decode);
    };
    let initial = genesis().configuration();
    check("born", &initial);
    let added = initial.apply(&Change::AddStandby { replica: replica(4) }).expect("a newcomer");
    check("with-standby", &added);
    let promoted = added.apply(&Change::Promote { slot: Slot::new(4) }).expect("a standby");
    check("with-removed", &promoted.apply(&Change::Remove { slot: Slot::new(1) }).expect("a voter"));
    frozen.finish();
}

#[test]
fn v1_commands_decode() {
    let frozen = Fixtures::of("v1", "command");
    let check = |name, command: Command| {
        let encode = |command: &Command| command.encode().to_vec();
        frozen.check(name, &command, encode, |bytes| Command::decode(bytes.into()).expect("a command"));
    };
    check("open-session", Command::OpenSession { nonce: *b"sixteen chosen b" });
    check("close-session", Command::CloseSession { session: SESSION });
    check("execute", Command::Execute { session: SESSION, sequence: 5, acknowledged: 4, body: text("body") });
    check("resolve", Command::Resolve { session: SESSION, sequence: 5 });
    check("plain", Command::Plain { body: text("body") });
    check("snapshot", Command::Snapshot);
    frozen.finish();
}

#[test]
fn v1_outcomes_decode() {
    let frozen = Fixtures::of("v1", "outcome");
    let check = |name, outcome: Outcome| {
        frozen.check(name, &outcome, Outcome::encode, |bytes| Outcome::decode(bytes.into()).expect("an outcome"));
    };
    check("session-opened", Outcome::SessionOpened { session: SESSION });
    check("session-closed", Outcome::SessionClosed);
    check("replied", Outcome::Replied { reply: text("reply") });
    check("cancelled", Outcome::Cancelled);
    check("gap", Outcome::Gap { expected: 3 });
    check("over-window", Outcome::OverWindow { limit: 64 });
    check("already-acknowledged", Outcome::AlreadyAcknowledged);
    check("evicted", Outcome::Evicted);
    check("invalid-session", Outcome::Invalid { reason: Invalid::UnknownSession });
    check("invalid-sequence", Outcome::Invalid { reason: Invalid::Sequence });
    check("invalid-bytes", Outcome::Invalid { reason: Invalid::Malformed });
    check("snapshot-point", Outcome::SnapshotPoint { height: Height::new(7) });
    frozen.finish();
}

#[test]
fn v1_key_value_requests_decode() {
    let frozen = Fixtures::of("v1", "key-value-request");
    let check = |name, request: KvRequest| {
        let encode = |request: &KvRequest| request.encode().to_vec();
        frozen.check(name, &request, encode, |bytes| KvRequest::decode(bytes.into()).expect("a request"));
    };
    let compare_and_set = |expected| KvRequest::CompareAndSet { key: text("key"), expected, value: text("value") };
    check("put", KvRequest::Put { key: text("key"), value: text("value") });
    check("get", KvRequest::Get { key: text("key") });
    check("delete", KvRequest::Delete { key: text("key") });
    check("compare-and-set-version", compare_and_set(Expected::Version(3)));
    check("compare-and-set-value", compare_and_set(Expected::Value(text("old"))));
    check("compare-and-set-exists", compare_and_set(Expected::Exists));
    check("scan", KvRequest::Scan(Scan { start: text("a"), end: text("b"), limit: 10, keys_only: true }));
    let compares = vec![
        Compare { key: text("one"), expected: Expected::Version(0) },
        Compare { key: text("two"), expected: Expected::Value(text("old")) },
        Compare { key: text("three"), expected: Expected::Exists },
    ];
    let then =
        vec![KvOperation::Put { key: text("one"), value: text("new") }, KvOperation::Delete { key: text("two") }];
    let otherwise = vec![KvOperation::Get { key: text("three") }];
    check("transaction", KvRequest::Transaction(Transaction { compares, then, otherwise }));
    frozen.finish();
}

#[test]
fn v1_key_value_replies_decode() {
    let frozen = Fixtures::of("v1", "key-value-reply");
    let check = |name, reply: KvReply| {
        let encode = |reply: &KvReply| reply.encode().to_vec();
        frozen.check(name, &reply, encode, |bytes| KvReply::decode(bytes.into()).expect("a reply"));
    };
    let found = || Versioned { value: text("value"), version: 3 };
    check("written", KvReply::Written { version: 3 });
    check("found", KvReply::Found(found()));
    check("missing", KvReply::Missing);
    check("deleted", KvReply::Deleted);
    check("mismatch-missing", KvReply::Mismatch { current: None });
    check("mismatch-found", KvReply::Mismatch { current: Some(found()) });
    check("invalid", KvReply::Invalid);
    check("omitted", KvReply::Omitted);
    let entries = vec![Entry { key: text("key"), found: found() }];
    check("scanned", KvReply::Scanned(Page { entries, next: Some(text("next")) }));
    let replies = vec![
        OperationReply::Put { version: 3 },
        OperationReply::Get { found: Some(found()) },
        OperationReply::Get { found: None },
        OperationReply::Delete { deleted: true },
    ];
    check("transaction", KvReply::Transaction(TransactionReply { held: true, replies }));
    check("too-large", KvReply::TooLarge);
    frozen.finish();
}
