//! Creates the test vectors of `docs/reference/receipts.md`, and checks them with this crate's verifier.
//!
//! `LOCKSTEP_WRITE_VECTORS=1` writes the file. Add vectors, but never change one: receipts stay valid for ever.

use bytes::Bytes;
use lockstep_client::{Epochs, ReceiptError, SavedReceipt, genesis_to_json};
use lockstep_proof::{
    AdminPin, Ballot, Certificate, Encoding, EpochChange, Frame, Receipt, Replies, Request, SecretKey, Signature,
    Signer, Step,
};
use lockstep_types::{
    Block, BlockHeader, Change, Command, Digest, Epoch, Failure, FailureCode, FaultModel, Genesis, Height, LogTime,
    Outcome, ServiceId, SessionId, Slot, View,
};
use serde_json::{Value, json};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/receipt-vectors.json");
const SESSION: SessionId = SessionId { height: Height::new(2), index: 1 };
const FUTURE_FAILURE: &str = "failure code of a later release";

fn key(number: u8) -> SecretKey {
    SecretKey::from_seed([number; 32])
}

fn genesis() -> Genesis {
    let genesis = Genesis {
        service: ServiceId::from_bytes([0; 16]),
        fault_model: FaultModel::Byzantine,
        voters: (1..=4).map(|number| key(number).public_key().replica_id()).collect(),
        machine: Genesis::WASM.into(),
        sessions_max: 4096,
        reply_bytes_max: 64 << 20,
        snapshot_bytes: 64 << 20,
    };
    AdminPin::seal(genesis, &key(100).public_key())
}

fn block(epoch: u64, height: u64, change: Option<Change>) -> Block {
    let (service, epoch, height) = (genesis().service, Epoch::new(epoch), Height::new(height));
    let (view, parent, log_time) = (View::new(1, Slot::new(2)), Digest::of(b"parent"), LogTime::default());
    Block::new(BlockHeader { service, epoch, view, height, parent, body: Digest::ZERO, log_time, change }, Bytes::new())
}

fn signatures(signers: &[u8], sign: impl Fn(&SecretKey) -> Signature) -> Vec<Signature> {
    let mut signatures: Vec<_> = signers.iter().map(|number| sign(&key(*number))).collect();
    signatures.sort_by_key(|signature| signature.signer);
    signatures
}

/// Returns an encoded change that ends an epoch at the height `10 * epoch`.
fn change(epoch: u64, change: Change, step: Step, signers: &[u8]) -> String {
    let block = block(epoch, 10 * epoch, Some(change));
    let ballot = Ballot::vote(block.height(), 1, step, Some(block.hash()));
    let signatures = signatures(signers, |key| ballot.sign(genesis().service, key).signature);
    hex::encode(EpochChange { header: *block.header(), certificate: Certificate { ballot, signatures } }.encode())
}

fn add(number: u8) -> Change {
    Change::AddStandby { replica: key(number).public_key().replica_id() }
}

/// Returns the first changes of those that replace voter 1 by voter 5, and then remove voter 2 in favour of voter 6.
fn changes(count: usize) -> Vec<String> {
    let (promote, remove) =
        (|slot| Change::Promote { slot: Slot::new(slot) }, |slot| Change::Remove { slot: Slot::new(slot) });
    let (three, four) = (&[2, 3, 4][..], &[2, 3, 4, 5][..]);
    let steps =
        [(5, 1), (6, 2)].map(|(new, old)| [(add(new), three), (promote(new.into()), three), (remove(old), four)]);
    let steps = (1..).zip(steps.concat()).take(count);
    steps.map(|(epoch, (step, signers))| change(epoch, step, Step::Precommit, signers)).collect()
}

/// The ingredients of a vector.
struct Case {
    request: Request,
    outcome: Outcome,
    height: u64,
    signers: &'static [u8],
    /// The changes in the receipt, and the number that the verifier already knows.
    changes: Vec<String>,
    known: usize,
    /// The number of other requests: before the frame, before the request in its frame, and after the frame.
    others: [usize; 3],
}

fn call() -> Case {
    Case {
        request: Request::Keyed {
            session: SESSION,
            sequence: 7,
            acknowledged: 6,
            key: "k1".into(),
            body: "ping".into(),
        },
        outcome: Outcome::Replied { reply: "pong".into() },
        height: 5,
        signers: &[1, 2, 3],
        changes: Vec::new(),
        known: 0,
        others: [0; 3],
    }
}

fn failed(failure: impl Into<Failure>) -> Case {
    Case { outcome: Outcome::Failed { failure: failure.into() }, ..call() }
}

impl Case {
    /// Returns the receipt without its signatures.
    fn receipt(&self) -> Receipt {
        let mut requests = self.others.map(|count| vec![Request::MachineStatus.encode(); count]);
        requests[1].push(self.request.encode());
        let frame = |(nonce, requests): (u8, &Vec<Bytes>)| {
            Frame::sign(genesis().service, &key(50), [nonce; 16], 0, requests).unwrap()
        };
        let frames: Vec<_> = (0..).zip(&requests).filter(|(_, requests)| !requests.is_empty()).map(frame).collect();
        let mut outcomes = vec![Outcome::Replied { reply: "other".into() }; self.others.iter().sum()];
        outcomes.insert(self.others[0] + self.others[1], self.outcome.clone());
        let (replies, block) =
            (Replies::new(&frames, &outcomes), block(self.changes.len() as u64 + 1, self.height, None));
        replies.receipts(self.others[0].min(1), replies.statement(&block, Digest::of(b"execution")), &[]).remove(0)
    }

    fn vector(&self, name: &str, mut receipt: Receipt) -> Value {
        receipt.signatures = signatures(self.signers, |key| receipt.statement.sign(genesis().service, key).signature);
        let (request, receipt) = (hex::encode(self.request.encode()), hex::encode(receipt.encode()));
        json!({
            "name": name,
            "knownChanges": self.known,
            "receipt": { "version": 2, "request": request, "receipt": receipt, "epochChanges": self.changes },
        })
    }

    fn invalid(&self, name: &str) -> Value {
        self.vector(name, self.receipt())
    }

    fn valid(&self, name: &str, has_current_signers: bool) -> Value {
        let (mut vector, epoch) = (self.vector(name, self.receipt()), self.changes.len() as u64 + 1);
        vector["proves"] = facts(&self.request, &self.outcome, epoch, self.height, has_current_signers);
        vector
    }
}

fn facts(request: &Request, outcome: &Outcome, epoch: u64, height: u64, has_current_signers: bool) -> Value {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let (key, body) = match request {
        Request::Keyed { key, body, .. } => (text(key), text(body)),
        Request::Query(body) | Request::Command(Command::Execute { body, .. }) => (String::new(), text(body)),
        other => panic!("no vector has {other:?}"),
    };
    let (failure, reply) = match outcome {
        Outcome::Replied { reply } => (0, text(reply)),
        Outcome::Failed { failure } => (failure.code as u8, text(&failure.detail)),
        other => panic!("no vector proves {other:?}"),
    };
    json!({
        "query": matches!(request, Request::Query(_)), "key": key, "body": body, "failure": failure, "reply": reply,
        "epoch": epoch, "height": height, "hasCurrentSigners": has_current_signers,
    })
}

/// Replaces bytes in a field of a vector's receipt.
fn altered(mut vector: Value, field: &str, from: &[u8], to: &[u8]) -> Value {
    let digits = &mut vector["receipt"][field];
    *digits = digits.as_str().unwrap().replace(&hex::encode(from), &hex::encode(to)).into();
    vector
}

/// No `Outcome` has this code, so the root is computed here. It is the only leaf.
fn future_failure() -> Value {
    let (case, outcome) = (failed(Failure::rejected("new")), b"\x0b\xc8\x03\0\0\0new");
    let mut receipt = case.receipt();
    receipt.statement.replies =
        Digest::of_parts(&[&[0], receipt.frame.as_bytes(), &[0; 8], receipt.replies[0].request.as_bytes(), outcome]);
    let mut vector = altered(case.vector(FUTURE_FAILURE, receipt), "receipt", &case.outcome.encode(), outcome);
    vector["proves"] = facts(&case.request, &case.outcome, 1, case.height, true);
    vector["proves"]["failure"] = 200.into();
    vector
}

fn vectors() -> Vec<Value> {
    let execute = Command::Execute { session: SESSION, sequence: 7, acknowledged: 6, body: "ping".into() };
    let after = |count, signers| Case { changes: changes(count), height: 10 * count as u64 + 5, signers, ..call() };
    let adding = |new, step, signers| Case { changes: vec![change(1, add(new), step, signers)], height: 15, ..call() };
    let removing_after = |standbys: &[u8], signers| {
        let steps = standbys.iter().copied().map(add).chain([Change::Remove { slot: Slot::new(1) }]);
        let changes = (1..).zip(steps).map(|(epoch, step)| change(epoch, step, Step::Precommit, &[2, 3, 4])).collect();
        Case { changes, height: 35, signers, ..call() }
    };
    vec![
        call().valid("call with a key", true),
        Case { request: Request::Command(execute), ..call() }.valid("call without a key", true),
        Case { request: Request::Query("ping".into()), ..call() }.valid("query", true),
        failed(Failure::rejected("no")).valid("rejection", true),
        future_failure(),
        Case { others: [3, 1, 6], ..call() }.valid("two replies in the middle of a block", true),
        Case { others: [4, 0, 0], ..call() }.valid("last leaf without a partner", true),
        after(2, &[1, 2, 3, 5]).valid("five voters", true),
        Case { known: 1, ..after(3, &[3, 4, 5]) }.valid("replaced voter", true),
        Case { known: 6, ..call() }.valid("most signers have left", false),
        altered(call().invalid("altered reply"), "receipt", b"pong", b"gong"),
        altered(call().invalid("altered request"), "request", b"ping", b"king"),
        altered(call().invalid("altered statement"), "receipt", Digest::of(b"execution").as_bytes(), &[0; 32]),
        after(0, &[1, 2]).invalid("no quorum"),
        after(2, &[1, 2, 3]).invalid("no quorum of five voters"),
        after(0, &[1, 2, 2]).invalid("repeated signer"),
        after(1, &[1, 2, 5]).invalid("signed by a standby"),
        after(3, &[1, 2, 3]).invalid("signed by a removed voter"),
        adding(5, Step::Precommit, &[1, 2]).invalid("change without a quorum"),
        adding(5, Step::Prevote, &[1, 2, 3]).invalid("change with prevotes"),
        adding(1, Step::Precommit, &[1, 2, 3]).invalid("change that adds a member again"),
        Case { known: 1, ..adding(9, Step::Precommit, &[1, 2, 3]) }.invalid("change that contradicts a known one"),
        Case { height: 10, ..after(1, &[1, 2, 3]) }.invalid("block before its epoch"),
        Case { height: 10, known: 1, ..call() }.invalid("other block at the end of its epoch"),
        Case { height: 11, known: 1, ..call() }.invalid("block after its epoch"),
        failed(FailureCode::NotAuthorized).invalid("copy with another client key"),
        Case { outcome: Outcome::Evicted, ..call() }.invalid("copy after the session has ended"),
        removing_after(&[5, 6], &[3, 4, 6]).valid("standby that has taken a vote", true),
        removing_after(&[5, 6], &[3, 4, 5]).invalid("signed by the older standby"),
        removing_after(&[], &[2, 3, 4]).invalid("change that leaves three voters"),
    ]
}

fn epochs(known: usize) -> Value {
    json!({ "version": 1, "serviceId": genesis().service.to_string(), "epochChanges": changes(known) })
}

#[test]
fn published_vectors_are_current() {
    let genesis: Value = genesis_to_json(&genesis()).parse().unwrap();
    let codes = Value::from_iter(FailureCode::ALL.iter().map(|code| (code.name(), *code as u8)));
    let expected = json!({ "genesis": genesis, "epochs": epochs(6), "failureCodes": codes, "vectors": vectors() });
    if std::env::var_os("LOCKSTEP_WRITE_VECTORS").is_some() {
        std::fs::write(FILE, format!("{expected:#}\n")).unwrap();
    }
    assert!(std::fs::read_to_string(FILE).unwrap().parse::<Value>().unwrap() == expected, "{FILE} differs");
}

#[test]
fn verifier_agrees_with_the_vectors() {
    for vector in vectors() {
        let receipt = SavedReceipt::from_json(vector["receipt"].to_string());
        if vector["name"] == FUTURE_FAILURE {
            assert!(matches!(receipt, Err(ReceiptError::Malformed(reason)) if reason.contains("failure code")));
            continue;
        }
        let known =
            Epochs::from_json(&genesis(), epochs(vector["knownChanges"].as_u64().unwrap() as usize).to_string());
        let proven = receipt.unwrap().verify_with(&genesis(), &known.unwrap()).ok().filter(|it| it.has_quorum);
        let facts =
            proven.map(|it| facts(&it.request, &it.outcome, it.epoch.get(), it.height.get(), it.has_current_signers));
        assert_eq!(facts.as_ref(), vector.get("proves"), "{}", vector["name"]);
    }
}
