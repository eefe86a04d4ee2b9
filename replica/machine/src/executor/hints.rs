//! Advice for the engine. No outcome depends on it, and replicas need not agree on it.

use lockstep_types::caller::without_caller;
use lockstep_types::{Command, FeatureLevel, Outcome};

use super::run::Tally;
use super::{Executor, TIMERS_PER_BLOCK};
use crate::machine::Instance;
use crate::sessions::Verdict;
use crate::system::TICK_MAX;

/// Returns the request for the machine that a command of the crash model carries, if it has one.
pub fn request_of(command: &[u8]) -> Option<&[u8]> {
    match decode(command)? {
        Command::Execute { body, .. } | Command::Plain { body } | Command::Idempotent { body, .. } => Some(body),
        _ => None,
    }
}

fn decode(command: &[u8]) -> Option<Command<&[u8]>> {
    Command::decode(without_caller(command)).ok()
}

impl Executor {
    /// Returns whether the next block, which has these commands, is too much work for the consensus thread.
    pub fn is_slow(&self, commands: &[impl AsRef<[u8]>]) -> bool {
        // Both iterators are lazy, so they cost nothing for a machine without slow requests.
        let mut requests = commands.iter().filter_map(|command| request_of(command.as_ref()));
        let decoded = commands.iter().filter_map(|command| decode(command.as_ref()));
        let tick = decoded.take(1).filter_map(|command| match command {
            Command::Tick { elapsed } => Some(elapsed.min(TICK_MAX)),
            _ => None,
        });
        let mut timers = tick.flat_map(|elapsed| self.system.timers_due_within(elapsed)).take(TIMERS_PER_BLOCK);
        self.machine.is_slow(&mut requests, &mut timers, &self.store)
    }

    /// Returns the feature level that the service's workload calls for.
    pub fn wanted_level(&self) -> FeatureLevel {
        if self.system.keys_need_space() { self.missed_level.max(FeatureLevel::MORE_KEYS) } else { self.missed_level }
    }

    /// Forgets what the calls so far have missed. A failure that is only replayed is no reason to rule out a rollback.
    pub fn forget_missed_level(&mut self) {
        self.missed_level = FeatureLevel::BASE;
    }

    /// Asks for a fairer session table once a client has lost its session. Shares matter in a table that is at least half
    /// full, and those of the unused sessions only in a full one.
    pub(super) fn note_lost_sessions(&mut self, verdicts: &[Verdict]) {
        let level = self.system.level();
        let (wanted, is_crowded) = if level < FeatureLevel::SHARES {
            (FeatureLevel::SHARES, self.sessions.percent_used(self.quota().table_bytes()) >= 50)
        } else {
            (FeatureLevel::NEWCOMERS, level < FeatureLevel::NEWCOMERS && self.sessions.is_full())
        };
        if is_crowded && verdicts.iter().any(|verdict| matches!(verdict, Verdict::Decided(Outcome::Evicted))) {
            self.missed_level = wanted;
        }
    }

    /// Notes the feature level that would have served the calls of a block better.
    pub(super) fn note_missed_level(&mut self, instance: Option<&dyn Instance>, tally: &Tally) {
        if let Some(instance) = instance {
            self.missed_level = self.missed_level.max(instance.wanted_level());
        }
        if !tally.failed_timers.is_empty() {
            self.missed_level = self.missed_level.max(FeatureLevel::TIMER_BACKOFF);
        }
        // Below that level, an exception counts for the whole limit, so a visitor could fill blocks with a few of them.
        if tally.met_visitor_trap {
            self.missed_level = self.missed_level.max(FeatureLevel::COUNTED_TRAPS);
        }
        // The full table is that of the keys, which has a reserve with shares, or that of the timers.
        if tally.met_full_table {
            self.missed_level = self.missed_level.max(FeatureLevel::SHARES).max(FeatureLevel::UNLIMITED_TIMERS);
        }
    }
}
