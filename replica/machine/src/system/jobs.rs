//! The work that Lockstep owes a machine: the batches of a backfill or an index, and the answers that its handler could
//! not get at once.
//!
//! Each job has a timer, so it gets the timers' share of a block, their backoff and their reports of failures.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::inspect::JOB_TIMER_PREFIX;
use lockstep_types::outbox::is_name;
use lockstep_types::{DecodeError, Failure};

use super::deliveries::DELIVERIES;
use super::outbox::{STATES, numbered};
use super::registers::count;
use super::{System, key};
use crate::store::Store;
use crate::transaction::{CANNOT_BACKFILL, misuse};

pub(super) const BACKFILLS: u8 = b'f';

/// The maximum number of backfills that run at once.
pub const BACKFILLS_MAX: u64 = 16;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Job<'a> {
    /// The destination and the id of a message.
    Answer(&'a str, u64),
    Backfill(&'a str),
    /// The name and the id of an index.
    Index(&'a str, u32),
}

impl Job<'_> {
    /// Returns the name of the job's timer, which [`System::job`] parses.
    pub fn timer(self) -> Vec<u8> {
        [JOB_TIMER_PREFIX, self.to_string().as_bytes()].concat()
    }
}

impl fmt::Display for Job<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Job::Answer(destination, id) => write!(f, "answer {destination}/{id}"),
            Job::Backfill(name) => write!(f, "backfill {name}"),
            Job::Index(name, id) => write!(f, "index {name}/{id}"),
        }
    }
}

/// How far a backfill has come.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub prefix: Bytes,
    /// The last key that was converted.
    pub last: Option<Bytes>,
    pub keys: u64,
}

impl Progress {
    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let read_key = |reader: &mut Reader| {
            let key = reader.bytes("key")?;
            if key.len() > Store::KEY_BYTES_MAX {
                return Err(DecodeError::OutOfRange { what: "key" });
            }
            Ok(key)
        };
        Ok(Progress { prefix: read_key(reader)?, last: reader.option(read_key)?, keys: count(reader, "keys")? })
    }
}

impl System {
    /// Returns the job of a timer, or `None` if the timer is the machine's own.
    pub fn job<'a>(&self, timer: &'a [u8]) -> Option<Job<'a>> {
        let text = str::from_utf8(timer.strip_prefix(JOB_TIMER_PREFIX)?).ok()?;
        // The name alone does not make a job. Its message, backfill or index must exist too.
        let (job, exists) = match text.split_once(' ')? {
            ("answer", message) => {
                let (destination, id) = message.split_once('/')?;
                let id = id.parse().ok()?;
                // A message that waits has no state, but it may have a deadline.
                let has_delivery = self.store.get(&numbered(DELIVERIES, destination, id)).is_some();
                let table = if has_delivery { DELIVERIES } else { STATES };
                (Job::Answer(destination, id), self.store.get(&numbered(table, destination, id)).is_some())
            }
            ("backfill", name) => (Job::Backfill(name), self.store.get(&entry_of(name)).is_some()),
            ("index", index) => {
                let (name, id) = index.split_once('/')?;
                let id = id.parse().ok()?;
                (Job::Index(name, id), self.index(id).is_some_and(|index| index.definition.name == name))
            }
            _ => return None,
        };
        exists.then_some(job)
    }

    /// Returns the number of backfills, and of answers that wait for a retry of their handler.
    pub(super) fn job_count(&self) -> u64 {
        self.totals.backfills + self.outbox.backlogs.values().map(|backlog| backlog.unhandled).sum::<u64>()
    }

    pub fn backfill(&self, name: &str) -> Option<Progress> {
        self.decoded(&entry_of(name), Progress::read)
    }

    /// Checks that a call may start these backfills. Starting a running one again is always allowed.
    pub(super) fn check_backfills(&self, started: &[(String, Vec<u8>)]) -> Result<(), Failure> {
        let new: BTreeSet<_> =
            started.iter().map(|(name, _)| name).filter(|name| self.backfill(name).is_none()).collect();
        if new.is_empty() {
            return Ok(());
        }
        if !self.runs_applications() {
            return Err(misuse(CANNOT_BACKFILL, "it needs feature level 5"));
        }
        if self.totals.backfills + new.len() as u64 > BACKFILLS_MAX {
            return Err(misuse(CANNOT_BACKFILL, "only 16 may run at once"));
        }
        Ok(())
    }

    /// Saves a backfill's progress, and schedules its next batch.
    pub fn continue_backfill(&mut self, name: &str, Progress { prefix, last, keys }: &Progress) {
        let is_new = self.store.get(&entry_of(name)).is_none();
        if is_new {
            self.totals.backfills += 1;
        }
        let value =
            Writer::encode(|out| out.bytes(prefix).option(last.as_ref(), |last, out| out.bytes(last)).u64(*keys));
        self.store.put(&entry_of(name), &value);
        self.set_timer(&Job::Backfill(name).timer(), 0);
    }

    /// Removes a backfill, and returns whether it was running.
    pub fn end_backfill(&mut self, name: &str) -> bool {
        self.cancel_timer(&Job::Backfill(name).timer());
        let was_running = self.store.delete(&entry_of(name));
        if was_running {
            self.totals.backfills -= 1;
        }
        was_running
    }

    pub(super) fn restore_backfill(&mut self, name: &[u8], value: &Bytes) -> Result<(), &'static str> {
        if !str::from_utf8(name).is_ok_and(is_name) || Reader::decode(value.clone(), Progress::read).is_err() {
            return Err("malformed backfill");
        }
        self.totals.backfills += 1;
        Ok(())
    }
}

fn entry_of(backfill: &str) -> Vec<u8> {
    key(BACKFILLS, &[backfill.as_bytes()])
}
