//! Decides when the leader may propose its next block, so that the sizes of blocks follow the link to its quorum.
//!
//! With a near quorum, a small window of blocks sets the pace. With a distant one, such a window would fill in an
//! instant, and later commands would wait for a whole round trip. The blocks are therefore spread over the round trip.
//!
//! On congested links, the bytes in flight are limited to what the quorum has recently committed. Further commands wait
//! in the leader's queue, where one that expires costs no bandwidth. Slow disks get no such limit, because more blocks
//! then share a sync.

use std::collections::VecDeque;

use lockstep_consensus::Moment;
use lockstep_types::{Height, View};

use crate::links::RequestTiming;
use crate::output::NEVER;

/// The bounds on the bytes in flight. The last block may exceed them.
const FLIGHT_BYTES_MIN: usize = 1 << 20;
const FLIGHT_BYTES_MAX: usize = 32 << 20;
/// The commits of this many microseconds and two round trips set the limit.
const PERIOD: u64 = 500_000;

#[derive(Debug, Default)]
pub(super) struct Pacer {
    pub timing: RequestTiming,
    /// The window for a near quorum. That of consensus is wider as soon as any peer is distant.
    near_window: u64,
    leads: Option<View>,
    /// The heights and the sizes of this leader's uncommitted blocks, and the sum of the sizes.
    in_flight: VecDeque<(Height, usize)>,
    in_flight_bytes: usize,
    proposed_at: Moment,
    /// The bytes committed in the previous and in the current period, and the start of the latter.
    previous_period_bytes: usize,
    current_period_bytes: usize,
    period_start: Moment,
    /// The end of the pause for which a block is waiting.
    wake_at: Option<Moment>,
}

impl Pacer {
    pub fn new(near_window: u64) -> Self {
        Pacer { near_window, ..Pacer::default() }
    }

    pub fn deadline(&self) -> Moment {
        self.wake_at.unwrap_or(NEVER)
    }

    /// Starts a poll. `leads` is the view that this replica leads.
    #[inline]
    pub fn observe(&mut self, now: Moment, leads: Option<View>, committed: Height) {
        self.wake_at = None;
        if leads != self.leads {
            *self = Pacer { timing: self.timing, leads, ..Pacer::new(self.near_window) };
        }
        if now.since(self.period_start) >= PERIOD + 2 * self.timing.distance {
            self.previous_period_bytes = self.current_period_bytes;
            self.current_period_bytes = 0;
            self.period_start = now;
        }
        while let Some((_, bytes)) = self.in_flight.pop_front_if(|(height, _)| *height <= committed) {
            self.in_flight_bytes -= bytes;
            self.current_period_bytes += bytes;
        }
    }

    /// Returns whether a block may be proposed now. If only time has to pass, this sets the deadline.
    pub fn admits(&mut self, now: Moment) -> bool {
        let bytes_max = if self.timing.is_congested {
            let recently_committed = self.previous_period_bytes.max(self.current_period_bytes);
            recently_committed.clamp(FLIGHT_BYTES_MIN, FLIGHT_BYTES_MAX)
        } else {
            FLIGHT_BYTES_MAX
        };
        if self.in_flight_bytes >= bytes_max {
            return false;
        }

        let is_quorum_near = self.timing.distance == 0;
        if is_quorum_near {
            return (self.in_flight.len() as u64) < self.near_window;
        }

        let pause_end = self.proposed_at.plus(self.timing.pause());
        let must_wait = now < pause_end && !self.in_flight.is_empty();
        self.wake_at = if must_wait { Some(pause_end) } else { None };
        !must_wait
    }

    pub fn on_proposed(&mut self, now: Moment, height: Height, bytes: usize) {
        self.in_flight.push_back((height, bytes));
        self.in_flight_bytes += bytes;
        self.proposed_at = now;
    }
}
