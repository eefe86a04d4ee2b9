//! Notices trouble that no single event shows, for diagnosis. Nothing in the engine acts on it.
//!
//! Heartbeats prove only that the voters are connected. Whether they make progress shows when something waits for them.

use lockstep_consensus::Moment;
use lockstep_machine::Tables;
use lockstep_types::{Height, Outcome};

/// The election timeouts without a commit after which a service counts as stalled. A change of leader takes fewer.
const STALL_TIMEOUTS: u64 = 6;
/// The microseconds for which a lost session is reported.
const EVICTION_REPORTED_FOR: u64 = 60_000_000;

/// What a replica has observed of the service as a whole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Symptoms {
    /// The microseconds for which work has waited without any commit, if that is far longer than normal.
    pub stalled_for: Option<u64>,
    /// The same for requests that the leader holds back until a disk has space.
    pub held_for: Option<u64>,
    /// A client has recently used a session that the service does not have any more.
    pub has_lost_session: bool,
    /// The use of the tables, as the next block would find it.
    pub tables: Tables,
}

/// Derives the [`Symptoms`].
#[derive(Debug, Default)]
pub(crate) struct Observer {
    stall_after: u64,
    network_delay: u64,
    /// The committed height above which work is waiting, and since when.
    waiting: Option<(Height, Moment)>,
    held_since: Option<Moment>,
    applied_at: Moment,
    lost_session_at: Option<Moment>,
}

impl Observer {
    pub fn new(now: Moment, election_timeout: u64) -> Self {
        Observer {
            stall_after: election_timeout.saturating_mul(STALL_TIMEOUTS),
            applied_at: now,
            ..Observer::default()
        }
    }

    pub fn set_network_delay(&mut self, delay: u64) {
        self.network_delay = delay;
    }

    pub fn poll(&mut self, now: Moment, committed: Height, is_waiting: bool, held_since: Option<Moment>) {
        self.held_since = held_since;
        self.waiting = match self.waiting {
            _ if !is_waiting => None,
            Some((height, since)) if height == committed => Some((height, since)),
            // The wait has just begun, or a commit has restarted it.
            _ => Some((committed, now)),
        };
    }

    pub fn on_applied(&mut self, now: Moment, tables: &Tables, outcomes: &[Outcome]) {
        self.applied_at = now;
        // A late copy of a request has the same outcome if its client has closed the session.
        if tables.sessions_percent >= 50 && outcomes.contains(&Outcome::Evicted) {
            self.lost_session_at = Some(now);
        }
    }

    pub fn symptoms(&self, now: Moment, tables: Tables) -> Symptoms {
        let stall_after = self.stall_after.saturating_add(self.network_delay);
        let long_wait = |since: Moment| {
            let wait = now.since(since);
            if wait >= stall_after { Some(wait) } else { None }
        };
        Symptoms {
            stalled_for: self.waiting.and_then(|(_, since)| long_wait(since)),
            held_for: self.held_since.and_then(long_wait),
            has_lost_session: self.lost_session_at.is_some_and(|lost_at| now.since(lost_at) < EVICTION_REPORTED_FOR),
            tables: tables.after(now.since(self.applied_at)),
        }
    }
}
