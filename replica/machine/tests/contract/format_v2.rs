//! Checks feature level 2 against its frozen fixtures: commands, outcomes, the execution digest and the snapshot.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_fixtures::Fixtures;
use lockstep_machine::{ChunkSizes, Executor, RestoreError, Restoring, Sandbox};
use lockstep_types::block::{decode_body, encode_body};
use lockstep_types::{Command, Failure, FailureCode, FeatureLevel, Outcome};

use crate::script::*;

/// Returns a service that uses every part of the state.
fn history() -> Sandbox {
    let mut service = service_without_code();
    deploy(&mut service, "put a 1").unwrap();
    deploy(&mut service, "emit migrated now").unwrap();
    deploy(&mut service, "fail on purpose").unwrap_err();
    let Outcome::SessionOpened { session } = service.block(&[Command::OpenSession { nonce: [1; 16] }]).outcomes[0]
    else {
        panic!("the session opens");
    };
    let execute =
        |sequence, body: &'static str| Command::Execute { session, sequence, acknowledged: 0, body: body.into() };
    service.block(&[execute(1, "after 5 count;after 9000 emit later"), execute(2, "fail in a session")]);
    service.advance(10);
    service.block(&[keyed("first", "sequence"), keyed("second", "fail with a key")]);
    service
}

pub fn chunks(executor: &Executor) -> Vec<Bytes> {
    executor.freeze().chunks(ChunkSizes::default()).collect()
}

pub fn restore(chunks: impl IntoIterator<Item = Bytes>) -> Result<Executor, RestoreError> {
    let machine = Arc::new(Scripted { runs_code: true, ..Scripted::default() });
    let mut restoring = Restoring::with_machine(&Sandbox::genesis(), machine, ChunkSizes::default());
    chunks.into_iter().try_for_each(|chunk| restoring.chunk(chunk))?;
    restoring.finish()
}

/// Checks a command against its fixture, and checks that no prefix of it decodes.
pub fn check_command(frozen: &Fixtures, name: &str, command: &Command) {
    frozen.check(name, command, |command| command.encode().to_vec(), |bytes| Command::decode(bytes.into()).unwrap());
    let bytes = command.encode();
    assert!((0..bytes.len()).all(|length| Command::decode(&bytes[..length]).is_err()), "{name} is truncated");
}

#[test]
fn v2_commands_decode() {
    let frozen = Fixtures::of("v2", "command");
    for (name, command) in [
        ("set-feature-level", Command::SetFeatureLevel { level: FeatureLevel::MACHINES }),
        ("tick", Command::Tick { elapsed: 1500 }),
        ("idempotent", keyed("key", "body")),
        ("upload-code", upload("the code").remove(1)),
        ("activate-code", activate("the code", 7)),
    ] {
        check_command(&frozen, name, &command);
    }
    frozen.finish();
}

#[test]
fn v2_failures_decode() {
    let frozen = Fixtures::of("v2", "outcome");
    let failure = |&code| Outcome::Failed { failure: Failure { code, detail: code.name().into() } };
    frozen.check(
        "failures",
        &FailureCode::ALL[..17].iter().map(failure).collect::<Vec<_>>(),
        |outcomes| encode_body(&outcomes.iter().map(|outcome| outcome.encode().into()).collect::<Vec<_>>()).to_vec(),
        |bytes| {
            decode_body(Bytes::from(bytes)).unwrap().into_iter().map(|bytes| Outcome::decode(bytes).unwrap()).collect()
        },
    );
    frozen.finish();
}

#[test]
fn v2_history_yields_the_frozen_snapshot() {
    // The head chunk holds the execution digest, so this also freezes how each block is executed.
    let (frozen, service) = (Fixtures::of("v2", "snapshot"), history());
    frozen.check(
        "every-table",
        &(service.executor().machine_status(), service.executor().stats(), service.executor().digest()),
        |_| encode_body(&chunks(service.executor())).to_vec(),
        |bytes| {
            let restored = restore(decode_body(Bytes::from(bytes)).unwrap()).unwrap();
            (restored.machine_status(), restored.stats(), restored.digest())
        },
    );
    frozen.finish();
}

#[test]
fn damaged_snapshot_is_rejected_or_canonical() {
    check_damage(&history());
}

/// Changes each byte of the service's snapshot. The result must be rejected, or be the snapshot of another state.
pub fn check_damage(service: &Sandbox) {
    let intact = chunks(service.executor());
    let mut rejected = 0;
    for (index, chunk) in intact.iter().enumerate() {
        for (offset, mask) in (0..chunk.len()).flat_map(|offset| [(offset, 1), (offset, 0x80)]) {
            let (mut damaged, mut bytes) = (intact.clone(), chunk.to_vec());
            bytes[offset] ^= mask;
            damaged[index] = bytes.into();
            match restore(damaged.clone()) {
                Ok(restored) => assert_eq!(chunks(&restored), damaged, "chunk {index}, byte {offset}"),
                Err(_) => rejected += 1,
            }
        }
    }
    assert!(rejected > 400, "only {rejected} were rejected");
    assert!(restore(intact[..intact.len() - 1].to_vec()).is_err(), "the system entries are missing");
}
