//! Checks feature level 5 against its frozen fixtures.

use bytes::Bytes;
use lockstep_fixtures::Fixtures;
use lockstep_machine::{Executor, Export};
use lockstep_proof::{Body, Request};
use lockstep_types::block::{decode_body, encode_body};
use lockstep_types::{Command, Digest};

use crate::format_v2::{check_command, chunks, restore};
use crate::import::source;
use crate::{renumbering, replays, timers};

#[test]
fn v7_commands_decode() {
    let frozen = Fixtures::of("v7", "command");
    check_command(&frozen, "begin", &Command::Import(Export::renumbered(source().executor()).begin()));
    frozen.check(
        "body-with-tick",
        &(Some(1_500), Body { frames: vec![replays::frame(9, &[Request::MachineStatus])], snapshot: true }),
        |(tick, body)| body.to_bytes_with_tick(*tick).into(),
        |bytes| (Body::tick_of(&bytes), Body::from_bytes(&bytes.into()).unwrap()),
    );
    frozen.finish();
}

#[test]
fn v7_execution_yields_the_frozen_states() {
    let (frozen, mut restored) = (Fixtures::of("v7", "snapshot"), renumbering::restore(&source(), 0));
    restored.call("emit topic payload").unwrap();
    let summary = |executor: &Executor| (executor.machine_status(), executor.digest());
    let mut retrying = timers::with_failed_timers(timers::deployed(), 3);
    retrying.advance(5_050);
    for (name, state) in [("renumbered", restored), ("retries", retrying)] {
        frozen.check(
            name,
            &summary(state.executor()),
            |_| encode_body(&chunks(state.executor())).to_vec(),
            |bytes| summary(&restore(decode_body(Bytes::from(bytes)).unwrap()).unwrap()),
        );
    }
    let mut flooded = replays::Service::new(Some(1_500));
    flooded.flood_with_reads();
    let decode = |bytes: Vec<u8>| Digest::from_bytes(bytes.try_into().unwrap());
    frozen.check("flooded-digest", &flooded.executor.digest(), |digest| digest.as_bytes().to_vec(), decode);
    frozen.finish();
}
