//! The leader's part of the service clock (`docs/internals/protocol.md#timers`).
//!
//! Each block starts with a tick that carries the time since the leader's previous proposal. A leader counts only time
//! within its own view, so the ticks of different leaders never cover the same interval. While timers are set, an idle
//! leader also proposes blocks that contain nothing but a tick.
//!
//! The executor bounds each tick, so that an outage expires no timer. That is not enough for a leader that keeps
//! proposing while nothing commits, so the leader stops counting once its blocks have waited for that same bound. It
//! does the same while it holds requests back for disk space: its ticks would commit, but nobody could renew a timer.

use lockstep_consensus::Moment;
use lockstep_machine::TICK_MAX;
use lockstep_types::{Height, View, planted};

/// The longest pause between two blocks while timers are set, in microseconds. A change of leader delays a timer by at
/// most this much, in addition to the election.
const IDLE_INTERVAL: u64 = TICK_MAX / 2;
/// The shortest pause before an idle tick. It bounds the rate of blocks that timers can cause.
const PAUSE_MIN: u64 = 10_000;
/// The same while the last block has left timers that are due.
const BACKLOG_PAUSE: u64 = 1_000;

/// Measures the time between proposals.
#[derive(Debug, Default)]
pub(crate) struct Ticker {
    /// The view that this replica leads, and the time of its last proposal or of the view's start.
    leading: Option<(View, Moment)>,
    committed: Height,
    /// While blocks wait for a commit or requests are held back, the time from which the wait counts as an outage.
    outage_from: Option<Moment>,
}

impl Ticker {
    /// Notes the view that this replica leads, if any, the progress of its log, and whether it holds requests back.
    pub fn observe(&mut self, now: Moment, leads: Option<View>, committed: Height, head: Height, is_holding: bool) {
        // An outage must not count, so the start of the interval moves forward by the part that is not deducted yet.
        if let Some((_, since)) = &mut self.leading
            && let Some(outage_from) = &mut self.outage_from
        {
            let outage = now.since(*outage_from);
            *since = since.plus(outage);
            *outage_from = now.max(*outage_from);
        }

        let has_committed = self.committed != committed;
        self.committed = committed;
        if is_holding {
            self.outage_from.get_or_insert(now.plus(TICK_MAX));
        } else if has_committed || head == committed {
            // Progress ends an outage. The blocks that are still uncommitted start a new wait.
            self.outage_from = if head > committed { Some(now.plus(TICK_MAX)) } else { None };
        }

        let led_before = self.leading.map(|(view, _)| view);
        if led_before != leads {
            self.leading = leads.map(|view| {
                let since = if planted!("tick-before-view") { Moment::default() } else { now };
                (view, since)
            });
            self.outage_from = None;
        }
    }

    /// Returns the microseconds since the previous proposal, and starts the next interval.
    pub fn take_elapsed(&mut self, now: Moment) -> u64 {
        // The block that gets this tick starts to wait for its commit.
        self.outage_from.get_or_insert(now.plus(TICK_MAX));
        let Some((_, since)) = &mut self.leading else { return 0 };
        let elapsed = now.since(*since);
        *since = now;
        elapsed
    }

    /// Returns the time of the next idle tick, given the microseconds that the next timer had left at the last tick.
    pub fn idle_tick_at(&self, next_timer: u64) -> Option<Moment> {
        let (_, since) = self.leading?;
        let tick_at = since.plus(idle_pause(next_timer));
        let is_in_outage = self.outage_from.is_some_and(|outage_from| tick_at > outage_from);
        if is_in_outage { None } else { Some(tick_at) }
    }
}

/// Returns the microseconds from one block to the next idle tick, given the time that the next timer has left.
pub(crate) fn idle_pause(next_timer: u64) -> u64 {
    if next_timer == 0 { BACKLOG_PAUSE } else { next_timer.clamp(PAUSE_MIN, IDLE_INTERVAL) }
}
