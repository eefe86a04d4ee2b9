//! Reports how full the bounded tables beside the store are. Execution does not depend on it.

use lockstep_types::retention::RetentionPeriods;

use super::Executor;
use crate::system::Reach;

/// The use of the sessions, the idempotency keys and the timers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tables {
    /// The higher of the number of sessions and the size of their replies, in percent of its limit.
    pub sessions_percent: u64,
    /// The size of the idempotency keys and their replies, in percent of its limit.
    pub keys_percent: u64,
    /// The microseconds until the oldest key may make way for a new one, which is negative if it already may. It is set
    /// once the table is half full.
    pub oldest_key_due: Option<i64>,
    /// The number of the clients and of the connections that hold the newest keys.
    pub key_holders: usize,
    /// The number of timers.
    pub timers: u64,
    /// How long keys and events should be kept.
    pub periods: RetentionPeriods,
    /// How far back the keys reach.
    pub keys: Reach,
    /// The same for the events, if they have a period.
    pub events: Reach,
}

impl Tables {
    /// Returns the use after so many microseconds without a block. The service clock stands still meanwhile.
    #[must_use]
    pub fn after(self, micros: u64) -> Self {
        let oldest_key_due = self.oldest_key_due.map(|due| due.saturating_sub_unsigned(micros));
        Tables { oldest_key_due, keys: self.keys.after(micros), events: self.events.after(micros), ..self }
    }
}

impl Executor {
    /// Returns the use of the tables.
    pub fn tables(&self) -> Tables {
        let room = self.system.room(self.state_bytes());
        let keys_percent = self.system.key_bytes() * 100 / self.system.key_bytes_max(room).max(1);
        let (keys, events) = self.system.reach(room);
        let oldest_key_due = match keys.age {
            Some(age) if keys_percent >= 50 => self.system.key_due(age),
            _ => None,
        };
        Tables {
            key_holders: self.system.key_holders(),
            periods: self.system.periods(),
            keys,
            events,
            sessions_percent: self.sessions.percent_used(self.quota().table_bytes()),
            keys_percent,
            oldest_key_due,
            timers: self.system.timer_count(),
        }
    }
}
