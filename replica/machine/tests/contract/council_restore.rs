//! A council approves the import of one state. Any client sends its parts, and none can alter or spoil it.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_machine::{ChunkSizes, Executor, Export, PartChain, Restoring, Sandbox};
use lockstep_proof::{AdminPin, Body, Frame, Request, Signer};
use lockstep_types::block::decode_body;
use lockstep_types::checked_import::{self, CheckedStep, Manifest};
use lockstep_types::control::Control;
use lockstep_types::council::{Mandate, NOT_APPROVED, Proposal};
use lockstep_types::{
    Block, BlockHeader, Command, Digest, Failure, FailureCode, FeatureLevel, Genesis, ImportRefusal, ImportReply,
    ImportState, ImportStep, Invalid, LogTime, Outcome,
};
use proptest::prelude::*;

use crate::council::{MEMBERS, approvals, council};
use crate::format_v2::chunks;
use crate::format_v4::{ADMIN, genesis, key};
use crate::import::source;
use crate::replays;
use crate::script::{Scripted, activate, replied, upload};

const START_MS: u64 = 1_700_000_000_000;
const LIFETIME_MS: u64 = 60_000;
/// The member that sends the honest steps, and the one that tries to spoil them.
const HONEST: u8 = MEMBERS[0];
const HOSTILE: u8 = MEMBERS[3];
const STRANGER: u8 = 99;

/// A new Byzantine service.
#[derive(Clone)]
pub struct Service {
    pub executor: Executor,
    genesis: Genesis,
    level: FeatureLevel,
    now_ms: u64,
    passed: u64,
}

/// A state in small parts, and the steps that import it.
pub struct Backup {
    export: Export,
    chain: PartChain,
    pub begin: CheckedStep,
    pub parts: Vec<CheckedStep>,
    pub finish: CheckedStep,
}

impl Backup {
    pub fn new() -> Self {
        Backup::of(&source())
    }

    fn of(source: &Sandbox) -> Self {
        let export = Export::with_part_bytes(source.executor(), 64);
        let chain = export.chain();
        let begin = chain.checked(&export.begin());
        let parts: Vec<CheckedStep> = export.parts().map(|part| chain.checked(&part)).collect();
        let finish = chain.checked(&export.finish());
        assert!(parts.len() > 3, "{} parts", parts.len());
        Backup { export, chain, begin, parts, finish }
    }
}

fn machine() -> Arc<Scripted> {
    Arc::new(Scripted { runs_code: true, ..Scripted::default() })
}

fn encode(step: &CheckedStep) -> Bytes {
    Control::Import(step.clone()).encode()
}

fn seat() -> Bytes {
    Control::SetCouncil(council(&MEMBERS, 3)).encode()
}

fn failed(code: FailureCode, detail: &'static str) -> Outcome {
    Outcome::Failed { failure: Failure { code, detail: detail.into() } }
}

fn refused(refusal: ImportRefusal) -> Outcome {
    Outcome::Failed { failure: Failure::rejected(ImportReply::Refused(refusal).encode()) }
}

fn accepted(parts_done: usize) -> Outcome {
    Outcome::Replied { reply: ImportReply::Accepted { parts_done: parts_done as u64 }.encode() }
}

impl Service {
    fn of(genesis: Genesis, level: FeatureLevel) -> Self {
        let executor = Executor::with_machine(&genesis, machine());
        Service { executor, genesis, level, now_ms: START_MS, passed: 0 }
    }

    fn unsealed() -> Genesis {
        Genesis { machine: Sandbox::genesis().machine, ..genesis() }
    }

    fn for_restore(level: FeatureLevel) -> Self {
        Service::of(AdminPin::seal_for_restore(Service::unsealed(), &council(&MEMBERS, 3)), level)
    }

    fn founded_jointly(level: FeatureLevel) -> Self {
        Service::of(AdminPin::seal_jointly(Service::unsealed(), &council(&MEMBERS, 3)), level).seated()
    }

    fn seated(mut self) -> Self {
        assert_eq!(self.send(HONEST, seat()), replied("\x01"));
        self
    }

    /// Returns a service that has begun the import, and has its first two parts.
    pub fn importing(backup: &Backup) -> Self {
        let mut service = Service::for_restore(FeatureLevel::CHECKED_IMPORTS).seated();
        service.pass(&[encode(&backup.begin)]);
        assert_eq!(service.step(HONEST, &backup.begin), accepted(0));
        assert_eq!(service.step(HONEST, &backup.parts[0]), accepted(1));
        assert_eq!(service.step(HOSTILE, &backup.parts[1]), accepted(2));
        service
    }

    /// Applies a block with one request.
    fn send(&mut self, signer: u8, request: Bytes) -> Outcome {
        let height = self.executor.applied().next();
        let frame = Frame::sign(self.genesis.service, &key(signer), [0; 16], height.get(), &[request]).unwrap();
        let body = Body { frames: vec![frame], snapshot: false };
        let header = *replays::block(height, &body.frames, None).header();
        let header = BlockHeader { log_time: LogTime::from_millis(self.now_ms), ..header };
        let block = Block::new(header, body.to_bytes_with_level(Some(1_000), self.level));
        let entries = decode_body(block.body().clone()).unwrap();
        self.executor.apply(block.header(), block.hash(), &entries).outcomes.remove(0)
    }

    fn step(&mut self, signer: u8, step: &CheckedStep) -> Outcome {
        self.send(signer, encode(step))
    }

    fn pass(&mut self, requests: &[Bytes]) {
        self.passed += 1;
        let expires = LogTime::from_millis(self.now_ms + LIFETIME_MS);
        let proposal = Proposal::new(self.genesis.service, self.passed, expires, requests).unwrap();
        let submission = Control::Pass(proposal.clone(), approvals(&proposal, &MEMBERS[..3])).encode();
        assert_eq!(self.send(HONEST, submission), replied("\x01"));
    }

    /// Makes a call with an idempotency key, which leaves a trace even in a service without code.
    fn call(&mut self, signer: u8) -> Outcome {
        let opened = self.send(signer, Command::OpenSession { nonce: [signer; 16] }.encode());
        let Outcome::SessionOpened { session } = opened else { panic!("unexpected outcome: {opened}") };
        let call =
            Request::Keyed { session, sequence: 1, acknowledged: 0, key: "new".into(), body: "require b;count".into() };
        self.send(signer, call.encode())
    }

    /// Returns the state that a snapshot of this service yields.
    pub fn restore(&self, chunks: Vec<Bytes>) -> Executor {
        let mut restoring = Restoring::with_machine(&self.genesis, machine(), ChunkSizes::default());
        for chunk in chunks {
            restoring.chunk(chunk).unwrap();
        }
        restoring.finish().unwrap()
    }

    /// Sends all parts and the end, and checks that the service has the state of the source.
    fn complete(&mut self, backup: &Backup) {
        for part in &backup.parts {
            let outcome = self.step(HONEST, part);
            assert!(matches!(outcome, Outcome::Replied { .. }), "{outcome:?}");
        }
        let outcome = self.step(HONEST, &backup.finish);
        assert_eq!(outcome, Outcome::SnapshotPoint { height: self.executor.applied() });

        let original = source();
        assert_eq!(self.executor.stats().state_bytes, original.executor().stats().state_bytes);
        assert_eq!(
            self.executor.machine_status().deployment.active,
            original.executor().machine_status().deployment.active
        );
        // The source has counted once.
        assert_eq!(self.call(HONEST), replied("2"));
    }
}

#[test]
fn council_restores_a_state_and_governs_it() {
    let backup = Backup::new();
    let mut service = Service::importing(&backup);
    service.complete(&backup);

    assert_eq!(service.executor.mandate(), Mandate::Council(None));
    let add = Request::AddClientKey(key(STRANGER).public_key()).encode();
    assert_eq!(service.send(HOSTILE, add.clone()), failed(FailureCode::NotAuthorized, NOT_APPROVED));
    service.pass(std::slice::from_ref(&add));
    assert_eq!(service.send(HONEST, add), replied(""));
}

#[test]
fn only_the_approved_state_can_begin() {
    let backup = Backup::new();
    let mut later = source();
    later.call("put b 3").unwrap();
    let other = Backup::of(&later);
    let not_approved = failed(FailureCode::NotAuthorized, NOT_APPROVED);

    let mut service = Service::for_restore(FeatureLevel::CHECKED_IMPORTS).seated();
    assert_eq!(service.step(HOSTILE, &backup.begin), not_approved);
    service.pass(&[encode(&backup.begin)]);
    assert_eq!(service.step(HOSTILE, &other.begin), not_approved);
    assert_eq!(service.send(HOSTILE, Command::Import(other.export.begin()).encode()), not_approved);
    for early in [&backup.parts[0], &backup.finish] {
        assert_eq!(service.step(HOSTILE, early), refused(ImportRefusal::Gap { parts_done: 0 }));
    }
    assert_eq!(service.step(STRANGER, &backup.begin), not_approved);
    assert_eq!(service.executor.import_state(), ImportState::Possible);

    // Not even the council can switch to another state.
    assert_eq!(service.step(HOSTILE, &backup.begin), accepted(0));
    service.pass(&[encode(&other.begin)]);
    assert_eq!(service.step(HONEST, &other.begin), refused(ImportRefusal::OtherImport));
    assert_eq!(service.step(HOSTILE, &other.parts[0]), refused(ImportRefusal::OtherImport));
    service.complete(&backup);
}

#[test]
fn hostile_steps_change_nothing() {
    let backup = Backup::new();
    let mut service = Service::importing(&backup);
    let CheckedStep::Part { source, bytes, next_link, .. } = backup.parts[2].clone() else { panic!("a part") };
    let part = |index, bytes: &Bytes, next_link| CheckedStep::Part { source, index, bytes: bytes.clone(), next_link };
    let CheckedStep::Part { bytes: later_bytes, next_link: later_link, .. } = &backup.parts[3] else {
        panic!("a part")
    };

    let cases = [
        (part(2, &"junk".into(), next_link), refused(ImportRefusal::ForeignPart)),
        (part(2, &Bytes::new(), next_link), refused(ImportRefusal::ForeignPart)),
        (part(2, &bytes, checked_import::END), refused(ImportRefusal::ForeignPart)),
        (part(2, later_bytes, *later_link), refused(ImportRefusal::ForeignPart)),
        (backup.parts[3].clone(), refused(ImportRefusal::Gap { parts_done: 2 })),
        (part(u64::MAX, &bytes, next_link), refused(ImportRefusal::Malformed)),
        (backup.finish.clone(), refused(ImportRefusal::Gap { parts_done: 2 })),
        (backup.parts[0].clone(), accepted(2)),
        (part(1, &"junk".into(), next_link), accepted(2)),
        (backup.begin.clone(), failed(FailureCode::NotAuthorized, NOT_APPROVED)),
    ];
    for (step, expected) in cases {
        assert_eq!(service.step(HOSTILE, &step), expected, "{step:?}");
    }
    assert_eq!(service.step(STRANGER, &backup.parts[2]), failed(FailureCode::NotAuthorized, ""));
    assert_eq!(service.call(HOSTILE), failed(FailureCode::Busy, ""));
    service.complete(&backup);

    // A replay after the end neither changes the state nor makes the replicas take a snapshot.
    let finished = Outcome::Replied { reply: ImportReply::Finished.encode() };
    for step in [&backup.parts[0], &backup.finish] {
        assert_eq!(service.step(HOSTILE, step), finished);
    }
}

#[test]
fn the_two_kinds_of_import_do_not_mix() {
    let backup = Backup::new();
    let other_import = ImportRefusal::OtherImport;

    // An unchecked part with the right source needs an approval, and is refused even with one.
    let mut service = Service::importing(&backup);
    let source = backup.chain.manifest().digest();
    let unchecked = Command::Import(ImportStep::Part { source, index: 2, bytes: "junk".into() }).encode();
    assert_eq!(service.send(HOSTILE, unchecked.clone()), failed(FailureCode::NotAuthorized, NOT_APPROVED));
    service.pass(std::slice::from_ref(&unchecked));
    assert_eq!(
        service.send(HOSTILE, unchecked),
        Outcome::Replied { reply: ImportReply::Refused(other_import.clone()).encode() }
    );
    service.complete(&backup);

    // A client cannot add a part to the import of an admin.
    let genesis = AdminPin::seal(Service::unsealed(), &key(ADMIN).public_key());
    let mut service = Service::of(genesis, FeatureLevel::CHECKED_IMPORTS);
    assert_eq!(service.send(ADMIN, Request::AddClientKey(key(HOSTILE).public_key()).encode()), replied(""));
    assert_eq!(service.send(ADMIN, Command::Import(backup.export.begin()).encode()), accepted(0));
    let source = backup.export.source();
    let part = CheckedStep::Part { source, index: 0, bytes: "junk".into(), next_link: Digest::ZERO };
    assert_eq!(service.step(HOSTILE, &part), refused(other_import.clone()));
    assert_eq!(service.step(HOSTILE, &CheckedStep::Finish { source }), refused(other_import));
}

#[test]
fn import_continues_from_a_snapshot_after_each_part() {
    let backup = Backup::new();
    let mut service = Service::importing(&backup);
    let mut uninterrupted = service.clone();
    for (index, part) in backup.parts.iter().enumerate().skip(2) {
        service.executor = service.restore(chunks(&service.executor));
        assert_eq!(service.step(HONEST, part), accepted(index + 1));
        uninterrupted.step(HONEST, part);
        assert_eq!(service.executor.digest(), uninterrupted.executor.digest());
    }
    service.executor = service.restore(chunks(&service.executor));
    service.complete(&backup);
    assert_eq!(service.restore(chunks(&service.executor)).stats(), service.executor.stats());
}

#[test]
fn approval_expires_before_the_beginning_but_not_after_it() {
    let backup = Backup::new();
    let mut service = Service::for_restore(FeatureLevel::CHECKED_IMPORTS).seated();
    service.pass(&[encode(&backup.begin)]);
    service.now_ms += LIFETIME_MS + 1;
    assert_eq!(service.step(HONEST, &backup.begin), failed(FailureCode::NotAuthorized, NOT_APPROVED));

    let mut service = Service::importing(&backup);
    service.now_ms += LIFETIME_MS + 1;
    service.complete(&backup);
}

#[test]
fn council_can_raise_the_quota_before_and_during_the_import() {
    let backup = Backup::new();
    let quota = |bytes| Command::SetQuota { bytes: std::num::NonZeroU64::new(bytes) }.encode();
    let set_quota = |service: &mut Service, bytes| {
        service.pass(&[quota(bytes)]);
        assert_eq!(service.send(HONEST, quota(bytes)), replied(""));
    };
    let state_bytes = backup.chain.manifest().state_bytes;
    let too_large = refused(ImportRefusal::QuotaExceeded { state_bytes, quota_bytes: 1 });

    // A refused beginning keeps its approval.
    let mut service = Service::for_restore(FeatureLevel::CHECKED_IMPORTS).seated();
    set_quota(&mut service, 1);
    service.pass(&[encode(&backup.begin)]);
    for _ in 0..2 {
        assert_eq!(service.step(HOSTILE, &backup.begin), too_large);
    }

    let mut service = Service::importing(&backup);
    set_quota(&mut service, 1);
    assert_eq!(service.step(HONEST, &backup.parts[2]), too_large);
    set_quota(&mut service, 0);
    service.complete(&backup);
}

#[test]
fn genesis_for_a_restore_keeps_a_member_from_ruling_it_out() {
    let backup = Backup::new();
    let early_upload = upload("early")[0].encode();
    let begin_after_requests = |mut service: Service| {
        service.call(HOSTILE);
        service.pass(std::slice::from_ref(&early_upload));
        service.send(HOSTILE, early_upload.clone());
        service.executor = service.restore(chunks(&service.executor));
        service.pass(&[encode(&backup.begin)]);
        service.step(HONEST, &backup.begin)
    };
    let level = FeatureLevel::CHECKED_IMPORTS;
    assert_eq!(begin_after_requests(Service::for_restore(level).seated()), accepted(0));
    assert_eq!(begin_after_requests(Service::founded_jointly(level)), refused(ImportRefusal::HasData));
}

#[test]
fn council_inherits_no_upload_from_a_backup() {
    let mut original = source();
    original.block(&upload("staged"));
    let backup = Backup::of(&original);
    let mut service = Service::importing(&backup);
    service.complete(&backup);
    assert_eq!(service.executor.machine_status().deployment.staged, None);

    let activation = activate("staged", 2).encode();
    service.pass(std::slice::from_ref(&activation));
    assert_eq!(service.send(HONEST, activation), failed(FailureCode::NoCode, ""));
}

#[test]
fn service_below_the_level_answers_as_an_older_release_does() {
    let backup = Backup::new();
    let mut service = Service::founded_jointly(FeatureLevel::COUNCILS);
    service.pass(&[encode(&backup.begin)]);
    assert_eq!(service.step(HONEST, &backup.begin), Outcome::Invalid { reason: Invalid::Malformed });

    let mut service = Service::for_restore(FeatureLevel::COUNCILS);
    assert_eq!(service.send(HONEST, seat()), failed(FailureCode::NotAuthorized, ""));
    service.level = FeatureLevel::CHECKED_IMPORTS;
    service.seated();
}

#[test]
fn crash_service_takes_no_checked_import() {
    let mut service = crate::import::target();
    service.raise_level(FeatureLevel::CHECKED_IMPORTS);
    let failure = service.control(&Control::Import(Backup::new().begin)).unwrap_err();
    assert_eq!(failure, Failure::rejected("only a Byzantine service takes a checked import"));
}

#[test]
fn manifest_depends_only_on_the_state() {
    let manifest = |service: &Sandbox| Export::renumbered(service.executor()).chain().manifest().clone();
    let mut service = source();
    let before = manifest(&service);
    service.restart().unwrap();
    assert_eq!(manifest(&service), before);
    service.call("put b 3").unwrap();
    assert_ne!(manifest(&service).first_link, before.first_link);
}

proptest! {
    #[test]
    fn damaged_part_is_refused_and_never_panics(position: prop::sample::Index, flipped in 1..=u8::MAX) {
        let backup = Backup::new();
        let mut service = Service::importing(&backup);
        let mut damaged = encode(&backup.parts[2]).to_vec();
        *position.get_mut(&mut damaged) ^= flipped;
        prop_assert_ne!(service.send(HOSTILE, damaged.into()), accepted(3));
        service.complete(&backup);
    }

    #[test]
    fn approved_junk_never_panics(part: Vec<u8>, state_bytes: u64, parts in 0..3u64) {
        let first_link = checked_import::link(Digest::of(&part), checked_import::END);
        let manifest = Manifest { state_bytes, parts, first_link, ..Backup::new().chain.manifest().clone() };
        let source = manifest.digest();
        let begin = CheckedStep::Begin(manifest);

        let mut service = Service::for_restore(FeatureLevel::CHECKED_IMPORTS).seated();
        service.pass(&[encode(&begin)]);
        service.step(HONEST, &begin);
        let part = CheckedStep::Part { source, index: 0, bytes: part.into(), next_link: checked_import::END };
        service.step(HONEST, &part);
        let outcome = service.step(HONEST, &CheckedStep::Finish { source });
        prop_assert!(matches!(outcome, Outcome::Failed { .. }), "{:?}", outcome);
        service.restore(chunks(&service.executor));
    }
}
