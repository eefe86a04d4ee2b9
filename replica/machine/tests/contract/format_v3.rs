//! Checks feature level 3 against its frozen fixtures: commands, outcomes, the execution digest and the snapshot.

use bytes::Bytes;
use lockstep_fixtures::Fixtures;
use lockstep_machine::{Executor, Sandbox};
use lockstep_types::block::{decode_body, encode_body};
use lockstep_types::{Capacity, Command, Digest, FailureCode, Height, Outcome, SessionId};

use crate::format_v2::{check_command, check_damage, chunks, restore};
use crate::quota::{RAISE, open_session, set_quota};
use crate::script::*;

const CAPACITY: Capacity = Capacity { state_bytes: 2000, floor_bytes: 3000, table_bytes: 4000, disk_low: true };

fn refuse_key() -> Command {
    Command::RefuseIdempotent { key: "key".into(), request: Digest::of(b"body") }
}

/// Returns a service that has used every command of the level and has met both of its failures.
fn history() -> Sandbox {
    let mut service = service_without_code();
    deploy(&mut service, "put a 1;after 9000 count").unwrap();
    let session = open_session(&mut service);
    // The first write reaches the quota exactly, so the digest also freezes how the size is counted.
    let applied = service.block(&[RAISE, set_quota(1000), plain("fill b 219"), keyed("above", "fill b 220")]);
    assert_eq!(applied.outcomes[2..], [replied(""), failed(FailureCode::QuotaExceeded)]);
    let refuse = Command::RefuseExecute { session, sequence: 1, acknowledged: 0 };
    service.block(&[
        set_quota(5000),
        Command::SetCapacity { capacity: CAPACITY },
        plain("put c 1"),
        refuse,
        refuse_key(),
    ]);
    service
}

#[test]
fn v3_commands_decode() {
    let frozen = Fixtures::of("v3", "command");
    let session = SessionId { height: Height::new(7), index: 2 };
    for (name, command) in [
        ("set-quota", set_quota(1 << 30)),
        ("set-automatic-quota", set_quota(0)),
        ("set-capacity", Command::SetCapacity { capacity: CAPACITY }),
        ("refuse-execute", Command::RefuseExecute { session, sequence: 5, acknowledged: 3 }),
        ("refuse-idempotent", refuse_key()),
    ] {
        check_command(&frozen, name, &command);
    }
    frozen.finish();
}

#[test]
fn v3_failures_decode() {
    let frozen = Fixtures::of("v3", "outcome");
    for (name, code) in [("quota-exceeded", FailureCode::QuotaExceeded), ("disk-full", FailureCode::DiskFull)] {
        frozen.check(name, &failed(code), Outcome::encode, |bytes| Outcome::decode(bytes.into()).unwrap());
    }
    frozen.finish();
}

#[test]
fn v3_history_yields_the_frozen_snapshot() {
    let (frozen, service) = (Fixtures::of("v3", "snapshot"), history());
    let summary = |executor: &Executor| (executor.quota(), executor.stats().state_bytes, executor.digest());
    frozen.check(
        "quota",
        &summary(service.executor()),
        |_| encode_body(&chunks(service.executor())).to_vec(),
        |bytes| summary(&restore(decode_body(Bytes::from(bytes)).unwrap()).unwrap()),
    );
    frozen.finish();
}

#[test]
fn damaged_snapshot_is_rejected_or_canonical() {
    check_damage(&history());
}
