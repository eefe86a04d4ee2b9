//! Replaces `conduct.rs` in a build for tests, in which `--faulty` makes a Byzantine replica misbehave.

use std::sync::Arc;

use lockstep_consensus::Moment;
use lockstep_engine::log::ReadError;
use lockstep_engine::{Engine, Event, Identity, Output, Status};
use lockstep_faulty::{Faulty, Setup};
use lockstep_proof::SecretKey;
use lockstep_types::LogTime;
use lockstep_wal::Disk;

use crate::args::Args;
use crate::error::RunError;

/// The faulty behaviours of this replica, if it has any.
pub(crate) struct Conduct(Option<Faulty>);

impl Conduct {
    pub fn of(args: &Args, key: Option<&Arc<SecretKey>>, identity: &Identity) -> Result<Self, RunError> {
        let Some(names) = &args.faulty else { return Ok(Conduct(None)) };
        let invalid = |reason: String| RunError::Option { option: "--faulty", reason };
        let (Some(key), Some(genesis), Some(me)) = (key, identity.genesis.clone(), identity.slot) else {
            return Err(invalid("needs --fault-model byzantine".to_owned()));
        };
        let signer = Arc::<SecretKey>::clone(key);
        let timeout = args.consensus().election;
        let faulty = Faulty::new(names, Setup { genesis, me, signer, timeout, seed: rand::random() });
        let faulty = faulty.map_err(|error| invalid(error.to_string()))?;
        tracing::warn!(behaviours = %names, "this replica misbehaves on purpose");
        Ok(Conduct(Some(faulty)))
    }

    pub fn handle(&mut self, engine: &mut Engine<impl Disk>, now: Moment, event: Event) {
        match &mut self.0 {
            Some(faulty) => faulty.handle(engine, now, event),
            None => engine.handle(now, event),
        }
    }

    pub fn poll(&mut self, engine: &mut Engine<impl Disk>, now: Moment, wall: LogTime) -> Result<Output, ReadError> {
        match &mut self.0 {
            Some(faulty) => faulty.poll(engine, now, wall),
            None => engine.poll(now, wall),
        }
    }

    /// Returns the status for an admin call.
    pub fn status(&self, engine: &Engine<impl Disk>, now: Moment) -> Status {
        let mut status = engine.status(now);
        if let Some(faulty) = &self.0 {
            faulty.falsify(&mut status);
        }
        status
    }
}
