//! Faulty replicas, for tests of the Byzantine fault model. No shipped program contains this crate.
//!
//! A faulty replica is a correct [`Engine`] inside a [`Faulty`] wrapper. The wrapper holds the replica's key. Its
//! *behaviours* filter the engine's inputs, rewrite its output and add messages of their own. The host calls
//! [`Faulty::handle`] and [`Faulty::poll`] in place of the engine's methods.
//!
//! The wrapper does no I/O and reads no clock, and a seed determines its choices. The simulator and a test build of the
//! replica therefore run the same code. [`names`] lists the behaviours, and each has a file in `behaviours`.

mod behaviours;
mod context;

use std::sync::Arc;

use lockstep_bft::Message;
use lockstep_consensus::Moment;
use lockstep_engine::log::ReadError;
use lockstep_engine::{Engine, Event, Outgoing, Output, PeerMessage, Status};
use lockstep_proof::{Encoding, Signer};
use lockstep_types::{Genesis, LogTime, Slot};
use lockstep_wal::Disk;
use thiserror::Error;

use behaviours::{ALL, Behaviour};
use context::Context;

/// Iterates over the names of the behaviours.
pub fn names() -> impl Iterator<Item = &'static str> {
    ALL.iter().map(|(name, _)| *name)
}

/// A name that is not among the [`names`].
#[derive(Debug, Error)]
#[error("unknown faulty behaviour {0:?}; expected one of {all}", all = names().collect::<Vec<_>>().join(", "))]
pub struct UnknownBehaviour(String);

/// What a faulty replica knows about itself.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The genesis of its service.
    pub genesis: Genesis,
    /// Its slot.
    pub me: Slot,
    /// Its key.
    pub signer: Arc<dyn Signer>,
    /// The election timeout of the service, in microseconds.
    pub timeout: u64,
    /// The seed for its random choices.
    pub seed: u64,
}

/// Makes one engine faulty.
pub struct Faulty {
    context: Context,
    behaviours: Vec<Box<dyn Behaviour>>,
    tick_at: Moment,
}

impl Faulty {
    /// Selects behaviours by their names, which are separated by commas. Each one sees the output of those before it.
    ///
    /// # Errors
    /// A name is unknown.
    pub fn new(names: &str, setup: Setup) -> Result<Self, UnknownBehaviour> {
        let create = |name: &str| match ALL.iter().find(|(known, _)| *known == name) {
            Some((_, create)) => Ok(create()),
            None => Err(UnknownBehaviour(name.to_owned())),
        };
        let behaviours = names.split(',').map(create).collect::<Result<_, _>>()?;
        Ok(Faulty { context: Context::new(setup), behaviours, tick_at: Moment::default() })
    }

    /// Adds the key of a removed member. The behaviours use it only for epochs after that member's removal.
    pub fn add_removed_key(&mut self, signer: Arc<dyn Signer>) {
        self.context.other_keys.push(signer);
    }

    /// Replaces [`Engine::handle`]. A frame that a behaviour drops is never answered.
    pub fn handle<D: Disk>(&mut self, engine: &mut Engine<D>, now: Moment, event: Event) {
        let context = &mut self.context;
        context.now = now;
        let passes = |behaviour: &mut Box<dyn Behaviour>| match &event {
            Event::Verified { from, message } => behaviour.on_receive(context, *from, message),
            Event::Peer { from, message, .. } => behaviour.on_receive_other(context, *from, message),
            Event::Frame { token, frame, .. } => behaviour.on_frame(context, *token, frame),
            _ => true,
        };
        if self.behaviours.iter_mut().all(passes) {
            engine.handle(now, event);
        }
    }

    /// Replaces [`Engine::poll`].
    ///
    /// # Errors
    /// See [`Engine::poll`].
    pub fn poll<D: Disk>(&mut self, engine: &mut Engine<D>, now: Moment, wall: LogTime) -> Result<Output, ReadError> {
        let context = &mut self.context;
        context.injected.drain(..).for_each(|event| engine.handle(now, event));
        let mut output = engine.poll(now, wall)?;
        context.observe(engine, now, wall)?;
        let is_tick = now >= self.tick_at;
        if is_tick {
            self.tick_at = now.plus(context.timeout / 4);
        }
        for behaviour in &mut self.behaviours {
            for outgoing in std::mem::take(&mut output.send) {
                if passes_out(&mut **behaviour, context, &outgoing) {
                    context.outbox.push(outgoing);
                }
            }
            behaviour.on_receipts(context, &mut output.receipts);
            if is_tick {
                behaviour.on_tick(context);
            }
            output.send = std::mem::take(&mut context.outbox);
        }
        output.send.extend(context.take_delayed());
        output.wake_at = output.wake_at.min(self.tick_at).min(context.deadline());
        Ok(output)
    }

    /// Falsifies the status that the replica reports to the operator and to clients.
    pub fn falsify(&self, status: &mut Status) {
        self.behaviours.iter().for_each(|behaviour| behaviour.on_status(status));
    }
}

fn passes_out(behaviour: &mut dyn Behaviour, context: &mut Context, Outgoing { to, message, .. }: &Outgoing) -> bool {
    match message {
        PeerMessage::Byzantine(bytes) => match Message::decode(bytes.clone()) {
            Ok(message) => behaviour.on_send(context, *to, &message),
            Err(_) => true,
        },
        message => behaviour.on_send_other(context, *to, message),
    }
}
