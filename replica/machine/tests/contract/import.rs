//! Exporting a state, and importing it into a new service.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_machine::{Export, KeyValue, REPLY_BYTES_MAX, Sandbox, Store};
use lockstep_types::codec::Writer;
use lockstep_types::{
    Capacity, Command, Digest, FailureCode, FeatureLevel, ImportRefusal, ImportReply, ImportState, ImportStep, Invalid,
    Outcome,
};
use proptest::prelude::*;

use crate::quota::{AMPLE, open_session, set_quota};
use crate::script::*;

const RAISE: Command = Command::SetFeatureLevel { level: FeatureLevel::IMPORTS };

/// Returns a new service at the level of imports.
pub fn target() -> Sandbox {
    let mut service = service_without_code();
    service.block(&[RAISE]);
    service
}

/// Returns a service with an entry in every table.
pub fn source() -> Sandbox {
    let mut service = service_without_code();
    deploy(&mut service, "put old 1").unwrap();
    deploy(&mut service, "put a 1;after 9000 count;emit migrated yes").unwrap();
    service.block(&upload("staged")[..1]);
    open_session(&mut service);
    service.advance(1500);
    service.block(&[keyed("key", "count"), keyed("failed", "fail why"), plain("put b 2")]);
    service
}

pub fn step(service: &mut Sandbox, step: ImportStep) -> ImportReply {
    ImportReply::from_outcome(&service.block(&[Command::Import(step)]).outcomes[0]).unwrap()
}

pub fn import(export: &Export) -> Sandbox {
    let mut service = target();
    let replies: Vec<ImportReply> = export.steps().map(|it| step(&mut service, it)).collect();
    assert_eq!(replies.last(), Some(&ImportReply::Finished), "{replies:?}");
    service
}

fn refused(refusal: ImportRefusal) -> ImportReply {
    ImportReply::Refused(refusal)
}

/// Checks that the state survives a snapshot, from which the totals are computed afresh.
fn check_snapshot(service: &mut Sandbox) {
    let summary = |it: &Sandbox| (it.executor().stats(), it.executor().machine_status(), it.executor().import_state());
    let before = summary(service);
    service.restart().unwrap();
    assert_eq!(summary(service), before);
}

fn command() -> impl Strategy<Value = Command> {
    let operation = (0..9u8, 0..6u8, 0..300u16).prop_map(|(verb, name, number)| match verb {
        0 | 1 => format!("fill k{name} {number}"),
        2 => format!("delete k{name}"),
        3 => format!("emit t{name} {number}"),
        4 => format!("after {number} emit fired{name} x"),
        5 => format!("require k{name}"),
        6 => "count".to_owned(),
        7 => "version".to_owned(),
        _ => "sequence".to_owned(),
    });
    let script = prop::collection::vec(operation, 1..3).prop_map(|operations| operations.join(";"));
    (0..6u8, 0..8u64, script).prop_map(|(kind, number, script)| match kind {
        0 => Command::Tick { elapsed: number * 30_000 },
        1 | 2 => keyed(&number.to_string(), &script),
        _ => plain(&script),
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn imported_state_equals_the_original(
        before in prop::collection::vec(command(), 0..30),
        after in prop::collection::vec(command(), 1..20),
        part_bytes in 30..400usize,
    ) {
        let mut original = source();
        before.chunks(1).for_each(|command| drop(original.block(command)));
        let export = Export::with_part_bytes(original.executor(), part_bytes);
        let mut restored = target();
        for (number, next) in export.steps().enumerate() {
            let reply = step(&mut restored, next.clone());
            prop_assert!(!matches!(reply, ImportReply::Refused(_)), "{reply:?}");
            prop_assert_eq!(step(&mut restored, next), reply, "a repeated step has no effect");
            if number % 5 == 0 {
                check_snapshot(&mut restored);
            }
        }
        let again = Export::with_part_bytes(restored.executor(), part_bytes);
        prop_assert!(again.steps().eq(export.steps()));

        for command in after.chunks(1) {
            prop_assert_eq!(restored.block(command).outcomes, original.block(command).outcomes);
        }
        prop_assert_eq!(events(&restored, 0), events(&original, 0));
        prop_assert_eq!(Export::new(restored.executor()).source(), Export::new(original.executor()).source());
        check_snapshot(&mut restored);
    }
}

/// Returns steps with a correct digest for any contents.
fn steps_with(registers: &Bytes, state_bytes: u64, contents: &[u8]) -> Vec<ImportStep> {
    let mut out = Writer::default();
    out.raw(b"lockstep import").bytes(b"Sandbox").u64(state_bytes).bytes(registers);
    let parts: Vec<Bytes> = contents.chunks(200_000).map(Bytes::copy_from_slice).collect();
    let source = parts.iter().fold(Digest::of(&out.finish()), |last, part| Digest::of_parts(&[last.as_bytes(), part]));
    let (machine, registers) = ("Sandbox".into(), registers.clone());
    let begin = ImportStep::Begin { source, parts: parts.len() as u64, machine, state_bytes, registers };
    let parts = (0..).zip(parts).map(|(index, bytes)| ImportStep::Part { source, index, bytes });
    [begin].into_iter().chain(parts).chain([ImportStep::Finish { source }]).collect()
}

/// Returns the registers, the size and the only part of a small state.
fn take_apart(service: &Sandbox) -> (Bytes, u64, Bytes) {
    let export = Export::new(service.executor());
    let ImportStep::Begin { registers, state_bytes, .. } = export.begin() else { unreachable!() };
    let Some(ImportStep::Part { bytes, .. }) = export.parts().next() else { return (registers, 0, Bytes::new()) };
    (registers, state_bytes, bytes)
}

#[test]
fn damaged_contents_are_refused_or_form_a_valid_state() {
    let (registers, state_bytes, contents) = take_apart(&source());
    let flips = |bytes: &Bytes| {
        let flip = |offset: usize| {
            let mut damaged = bytes.to_vec();
            damaged[offset] ^= if offset.is_multiple_of(2) { 1 } else { 0x80 };
            Bytes::from(damaged)
        };
        (0..bytes.len()).map(flip).collect::<Vec<_>>()
    };
    let bad_contents = flips(&contents).into_iter().map(|contents| (registers.clone(), contents));
    let bad_registers = flips(&registers).into_iter().map(|registers| (registers, contents.clone()));
    let (mut finished, mut unfinished) = (0, 0);
    for (registers, contents) in bad_contents.chain(bad_registers) {
        let mut service = target();
        service.block(
            &steps_with(&registers, state_bytes, &contents).into_iter().map(Command::Import).collect::<Vec<_>>(),
        );
        check_snapshot(&mut service);
        match service.executor().import_state() {
            ImportState::Begun(progress) if progress.finished => finished += 1,
            _ => unfinished += 1,
        }
    }
    assert!(finished > 100 && unfinished > 300, "{finished} finished, {unfinished} did not");
}

#[test]
fn invalid_records_are_refused() {
    let record = |kind: u8, key: &[u8], value: &[u8]| {
        let mut out = Writer::default();
        out.u8(kind).bytes(key).bytes(value);
        out.finish()
    };
    let remembered = |outcome: Outcome| record(2, b"kkey", &[&[0; 32], &outcome.encode()[..]].concat());
    let timer = record(2, b"tname", &[0; 8]);
    let (registers, ..) = take_apart(&target());
    for (what, contents) in [
        ("a repeated key", [&timer[..], &timer].concat()),
        ("the store after the system", [timer.clone(), record(1, b"a", b"")].concat()),
        ("a client key", record(2, &[b'a'; 33], &[0; 4])),
        ("the import's own table", record(2, b"id", &[0; 32])),
        ("an outcome that no request has", remembered(Outcome::SessionClosed)),
        ("a large reply", remembered(Outcome::Replied { reply: vec![0; REPLY_BYTES_MAX + 1].into() })),
        ("a large key", record(1, &[0; Store::KEY_BYTES_MAX + 1], b"")),
        ("a large value", record(1, b"a", &vec![0; Store::VALUE_BYTES_MAX + 1])),
        ("an endless record", record(1, b"a", &vec![0; 1_500_000])),
    ] {
        let mut service = target();
        let steps = steps_with(&registers, 1 << 30, &contents);
        let parts = steps[..steps.len() - 1].iter().map(|it| step(&mut service, it.clone()));
        assert!(parts.collect::<Vec<_>>().contains(&refused(ImportRefusal::Malformed)), "{what}");
        check_snapshot(&mut service);
        assert_eq!(service.executor().stats().state_bytes, 0, "{what}");
    }
}

#[test]
fn machine_checks_imported_entries() {
    let mut original = service();
    original.call("put a unversioned").unwrap();
    original.call("put b 1").unwrap();
    let (export, mut service) = (Export::new(original.executor()), Sandbox::new(Arc::new(KeyValue)));
    service.block(&[RAISE]);
    step(&mut service, export.begin());
    assert_eq!(step(&mut service, export.parts().next().unwrap()), refused(ImportRefusal::Malformed));
}

#[test]
fn largest_entries_span_parts() {
    let mut original = source();
    let (fill, reply) = (format!("fill big {}", Store::VALUE_BYTES_MAX), format!("reply {REPLY_BYTES_MAX}"));
    let commands = [plain(&fill), keyed(&"k".repeat(255), &reply)];
    let outcomes = original.block(&commands).outcomes;
    let mut restored = import(&Export::new(original.executor()));
    check_snapshot(&mut restored);
    assert_eq!(restored.query("big").unwrap().len(), Store::VALUE_BYTES_MAX);
    assert!(restored.block(&commands[1..]).outcomes[0] == outcomes[1]);
}

#[test]
fn steps_must_come_in_order_and_match_the_digest() {
    let (export, mut service) = (Export::with_part_bytes(source().executor(), 400), target());
    let parts: Vec<ImportStep> = export.parts().collect();
    let gap = |parts_done| refused(ImportRefusal::Gap { parts_done });
    assert_eq!(step(&mut service, parts[0].clone()), gap(0));
    assert_eq!(step(&mut service, export.begin()), ImportReply::Accepted { parts_done: 0 });
    assert_eq!(step(&mut service, parts[1].clone()), gap(0));
    assert_eq!(step(&mut service, export.finish()), gap(0));
    assert_eq!(step(&mut service, Export::new(target().executor()).begin()), refused(ImportRefusal::OtherImport));

    let ImportStep::Part { source, bytes, .. } = parts[0].clone() else { unreachable!() };
    // The byte after the first key and the length of its value.
    let altered = [&bytes[..10], b"9", &bytes[11..]].concat().into();
    assert_eq!(
        step(&mut service, ImportStep::Part { source, index: 0, bytes: altered }),
        ImportReply::Accepted { parts_done: 1 }
    );
    parts.into_iter().for_each(|part| drop(step(&mut service, part)));
    assert_eq!(step(&mut service, export.finish()), refused(ImportRefusal::DigestMismatch));
    assert_eq!(service.query("a"), Err(FailureCode::Busy.into()));
}

#[test]
fn import_needs_an_unused_service_with_the_same_machine_and_space() {
    let export = Export::new(source().executor());
    let begin = |setup: &[Command], begin: ImportStep| {
        let mut service = service();
        service.block(&[&[RAISE], setup].concat());
        let before = Export::new(service.executor()).source();
        let reply = step(&mut service, begin);
        assert_eq!(Export::new(service.executor()).source(), before);
        assert!(!service.executor().import_state().is_running());
        reply
    };
    assert_eq!(begin(&[plain("put a 1;delete a")], export.begin()), refused(ImportRefusal::HasData));
    assert_eq!(begin(&[], export.begin()), refused(ImportRefusal::Malformed), "a built-in machine has no code");

    let mut small = service();
    small.call("fill a 807").unwrap();
    let export = Export::new(small.executor());
    let too_large = ImportRefusal::QuotaExceeded { state_bytes: 1000, quota_bytes: 999 };
    assert_eq!(begin(&[set_quota(999)], export.begin()), refused(too_large));
    let disk_low = Command::SetCapacity { capacity: Capacity { disk_low: true, ..AMPLE } };
    assert_eq!(begin(&[disk_low], export.begin()), refused(ImportRefusal::DiskFull));
    let mut other = export.begin();
    let ImportStep::Begin { machine, .. } = &mut other else { unreachable!() };
    *machine = "KeyValue".into();
    assert_eq!(begin(&[], other), refused(ImportRefusal::OtherMachine { machine: "Sandbox".into() }));

    let outcomes = service().block(&[Command::Import(export.begin())]).outcomes;
    assert_eq!(outcomes, [Outcome::Invalid { reason: Invalid::Malformed }], "below the level");
}

#[test]
fn nothing_runs_until_the_block_after_the_end() {
    let (export, mut service) = (Export::new(source().executor()), target());
    [export.begin()].into_iter().chain(export.parts()).for_each(|it| drop(step(&mut service, it)));
    let calls = [plain("count"), keyed("key", "count"), upload("new").remove(0), activate("new", 0)];
    assert_eq!(service.block(&calls).outcomes, vec![failed(FailureCode::Busy); 4]);
    assert_eq!(service.query("a"), Err(FailureCode::Busy.into()));
    assert_eq!((service.executor().next_timer(), events(&service, 0).unwrap()), (None, String::new()));
    service.advance(60_000);

    let applied = service.block(&[Command::Import(export.finish()), plain("count")]);
    assert!(applied.snapshot_point);
    assert_eq!(applied.outcomes[1], failed(FailureCode::Busy));
    assert_eq!(service.executor().next_timer(), Some(7_500_000), "the clock stood still");
    assert_eq!(service.call("count").unwrap(), "2");
    assert_eq!(events(&service, 0).unwrap(), "1:migrated");
}

#[test]
fn session_of_the_original_is_unknown_to_the_restored_service() {
    let mut original = source();
    let export = Export::new(original.executor());
    let mut restored = target();
    let early = open_session(&mut restored);
    export.steps().for_each(|it| drop(step(&mut restored, it)));
    while restored.executor().applied() < original.executor().applied() {
        restored.block(&[]);
    }
    let open = |service: &mut Sandbox| match service.block(&[Command::OpenSession { nonce: [2; 16] }]).outcomes[0] {
        Outcome::SessionOpened { session } => session,
        ref outcome => panic!("unexpected outcome: {outcome}"),
    };
    let (old, new) = (open(&mut original), open(&mut restored));
    assert_eq!(old.height, new.height);

    let execute = |session| Command::Execute { session, sequence: 1, acknowledged: 0, body: "count".into() };
    let outcomes = restored.block(&[execute(old), execute(early), execute(new)]).outcomes;
    assert_eq!(outcomes, [Outcome::Evicted, Outcome::Evicted, replied("2")]);
    check_snapshot(&mut restored);
}
