//! Checks feature level 4 against its frozen fixtures: the steps of an import, their replies, and the snapshots.

use bytes::Bytes;
use lockstep_fixtures::Fixtures;
use lockstep_machine::{Executor, Export, Sandbox};
use lockstep_types::block::{decode_body, encode_body};
use lockstep_types::{Command, ImportRefusal, ImportReply};

use crate::format_v2::{check_command, check_damage, chunks, restore};
use crate::import::{import, source, step, target};
use crate::quota::open_session;

fn export() -> Export {
    Export::with_part_bytes(source().executor(), 400)
}

/// Returns a service whose import has stopped in the middle of a record.
fn halfway() -> Sandbox {
    let mut service = target();
    export().steps().take(3).for_each(|it| drop(step(&mut service, it)));
    service
}

#[test]
fn v5_commands_decode() {
    let (frozen, export) = (Fixtures::of("v5", "command"), Export::new(source().executor()));
    for (name, step) in ["begin", "part", "finish"].into_iter().zip(export.steps()) {
        check_command(&frozen, name, &Command::Import(step));
    }
    frozen.finish();
}

#[test]
fn v5_replies_decode() {
    let refusals = [
        ImportRefusal::HasData,
        ImportRefusal::OtherMachine { machine: "KeyValue".into() },
        ImportRefusal::OtherImport,
        ImportRefusal::QuotaExceeded { state_bytes: 2000, quota_bytes: 1000 },
        ImportRefusal::DiskFull,
        ImportRefusal::Gap { parts_done: 4 },
        ImportRefusal::Malformed,
        ImportRefusal::DigestMismatch,
    ];
    let accepted = [ImportReply::Accepted { parts_done: 3 }, ImportReply::Finished];
    let replies: Vec<ImportReply> = accepted.into_iter().chain(refusals.map(ImportReply::Refused)).collect();
    let frozen = Fixtures::of("v5", "outcome");
    frozen.check(
        "import-replies",
        &replies,
        |replies| encode_body(&replies.iter().map(ImportReply::encode).collect::<Vec<_>>()).to_vec(),
        |bytes| decode_body(&bytes[..]).unwrap().into_iter().map(|reply| ImportReply::decode(reply).unwrap()).collect(),
    );
    frozen.finish();
}

#[test]
fn v5_import_yields_the_frozen_snapshots() {
    let (frozen, mut finished) = (Fixtures::of("v5", "snapshot"), import(&export()));
    // The session's id freezes the offset.
    open_session(&mut finished);
    let summary = |executor: &Executor| (executor.import_state(), executor.stats().state_bytes, executor.digest());
    for (name, service) in [("importing", halfway()), ("imported", finished)] {
        frozen.check(
            name,
            &summary(service.executor()),
            |_| encode_body(&chunks(service.executor())).to_vec(),
            |bytes| summary(&restore(decode_body(Bytes::from(bytes)).unwrap()).unwrap()),
        );
    }
    frozen.finish();
}

#[test]
fn damaged_snapshot_is_rejected_or_canonical() {
    check_damage(&halfway());
}
