//! The signed values behind the fixtures of format version 4. The fixture tests of `lockstep-bft` use them too.
//!
//! Ed25519 is deterministic, so a fixture also freezes what a key signs and how ids are derived.

use std::fmt::Debug;

use bytes::Bytes;
use lockstep_fixtures::Fixtures;
use lockstep_proof::{
    AdminPin, Ballot, Body, Certificate, CertifiedBlock, Encoding, EpochChange, Evidence, Frame, Replies, Request,
    SecretKey, SignedBallot, SignedStatement, Signer, Step,
};
use lockstep_types::{
    Block, BlockHeader, Change, Digest, Epoch, FaultModel, Genesis, Height, LogTime, Outcome, ServiceId, Slot, View,
};

pub const HEIGHT: Height = Height::new(17);

/// Returns the key of replica 1 to 5, or of the admin for 0.
pub fn key(number: u8) -> SecretKey {
    SecretKey::from_seed([number; 32])
}

pub fn genesis() -> Genesis {
    let genesis = Genesis {
        service: ServiceId::from_bytes([0; 16]),
        fault_model: FaultModel::Byzantine,
        voters: (1..=4).map(|number| key(number).public_key().replica_id()).collect(),
        machine: "KeyValue".to_owned(),
        sessions_max: 64,
        reply_bytes_max: 1 << 20,
        snapshot_bytes: 4096,
    };
    AdminPin::seal(genesis, &key(0).public_key())
}

fn frame_of(admin_sequence: u64, requests: &[Request]) -> Frame {
    let requests: Vec<Bytes> = requests.iter().map(Request::encode).collect();
    Frame::sign(genesis().service, &key(0), *b"the frozen nonce", admin_sequence, &requests).expect("a small frame")
}

/// Returns a frame with two requests and one with an admin request.
pub fn frames() -> Vec<Frame> {
    let reads = [Request::Query(Bytes::from_static(b"query")), Request::Events(3)];
    vec![frame_of(0, &reads), frame_of(9, &[Request::AddClientKey(key(5).public_key())])]
}

pub fn body() -> Body {
    Body { frames: frames(), snapshot: true }
}

fn block_of(body: &Body, change: Option<Change>) -> Block {
    let header = BlockHeader {
        service: genesis().service,
        epoch: Epoch::FIRST,
        view: View::new(1, Slot::new(2)),
        height: HEIGHT,
        parent: Digest::of(b"the block below"),
        body: Digest::ZERO,
        log_time: LogTime::from_millis(1_700_000_000_000),
        change,
    };
    Block::new(header, body.to_bytes())
}

pub fn block() -> Block {
    block_of(&body(), None)
}

/// Returns replica 2's proposal of [`block`] in round 2.
pub fn proposal(valid_round: Option<u32>) -> SignedBallot {
    let ballot = Ballot { height: HEIGHT, round: 2, step: Step::Propose, block: Some(block().hash()), valid_round };
    ballot.sign(genesis().service, &key(2))
}

/// Returns a vote of replica 3 in round 1.
pub fn vote(step: Step, block: Option<Digest>) -> SignedBallot {
    Ballot::vote(HEIGHT, 1, step, block).sign(genesis().service, &key(3))
}

/// Returns the votes of a quorum in round 1.
pub fn certificate(block: &Block, step: Step) -> Certificate {
    let (genesis, ballot) = (genesis(), Ballot::vote(HEIGHT, 1, step, Some(block.hash())));
    let signatures = [1, 2, 4].map(|number| ballot.sign(genesis.service, &key(number)).signature);
    Certificate::assemble(ballot, signatures.into(), &genesis.configuration()).expect("a quorum")
}

pub fn certified_block() -> CertifiedBlock {
    CertifiedBlock { block: block(), certificate: certificate(&block(), Step::Precommit) }
}

/// Returns the change that adds replica 5.
pub fn epoch_change() -> EpochChange {
    let change = Change::AddStandby { replica: key(5).public_key().replica_id() };
    let frames = vec![frame_of(10, &[Request::ChangeMembers { change, epoch: Epoch::FIRST }])];
    let block = block_of(&Body { frames, snapshot: false }, Some(change));
    EpochChange { header: *block.header(), certificate: certificate(&block, Step::Precommit) }
}

pub fn evidence() -> Evidence {
    Evidence::new(vote(Step::Prevote, None), vote(Step::Prevote, Some(block().hash()))).expect("a conflict")
}

/// Returns the replies to the three requests of [`block`].
pub fn replies() -> Replies {
    Replies::new(&frames(), &["first", "second", ""].map(|reply| Outcome::Replied { reply: reply.into() }))
}

/// Returns a replica's statement about [`block`].
pub fn statement(number: u8) -> SignedStatement {
    replies().statement(&block(), Digest::of(b"state")).sign(genesis().service, &key(number))
}

/// Checks a value against its fixture, and checks that no prefix of it decodes.
pub fn check<T: Encoding + Debug + PartialEq>(frozen: &Fixtures, name: &str, value: &T) {
    frozen.check(name, value, |value| value.encode().into(), |bytes| T::decode(bytes.into()).expect("a valid value"));
    let bytes = value.encode();
    assert!((0..bytes.len()).all(|length| T::decode(bytes.slice(..length)).is_err()), "{name} is truncated");
}
