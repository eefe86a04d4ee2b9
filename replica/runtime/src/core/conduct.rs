//! The way in which the core loop drives a Byzantine engine. A build with the cargo feature `faulty`, which is only for
//! tests, replaces this file with `faulty.rs`.

use std::sync::Arc;

use lockstep_consensus::Moment;
use lockstep_engine::log::ReadError;
use lockstep_engine::{Engine, Event, Identity, Output, Status};
use lockstep_proof::SecretKey;
use lockstep_types::LogTime;
use lockstep_wal::Disk;

use crate::args::Args;
use crate::error::RunError;

/// The conduct of a correct replica, which passes everything through.
pub(crate) struct Conduct;

impl Conduct {
    pub fn of(_args: &Args, _key: Option<&Arc<SecretKey>>, _identity: &Identity) -> Result<Self, RunError> {
        Ok(Conduct)
    }

    pub fn handle(&mut self, engine: &mut Engine<impl Disk>, now: Moment, event: Event) {
        engine.handle(now, event);
    }

    pub fn poll(&mut self, engine: &mut Engine<impl Disk>, now: Moment, wall: LogTime) -> Result<Output, ReadError> {
        engine.poll(now, wall)
    }

    /// Returns the status for an admin call.
    pub fn status(&self, engine: &Engine<impl Disk>, now: Moment) -> Status {
        engine.status(now)
    }
}
