//! Spaces the hand-overs of a degraded leader, so that leadership does not circle when the load itself is the cause.
//!
//! A leader that has been quick for a while and then slows down hands over at once. One that has been slow ever since
//! it took over may do so once. It then waits for a minute, and twice as long after each further time.

use lockstep_consensus::Moment;
use lockstep_types::planted;

/// The microseconds between two attempts at a hand-over in one term.
const RETRY_INTERVAL: u64 = 3_000_000;
/// The first and the longest wait after a hand-over, in microseconds.
const WAIT_MIN: u64 = 60_000_000;
const WAIT_MAX: u64 = 1_800_000_000;
/// The microseconds for which a leader must be quick to show that leading does not slow it down.
const QUICK_FOR: u64 = 2_000_000;

/// This replica's terms as the leader.
#[derive(Debug, Default)]
pub(super) struct Terms {
    current: Option<Term>,
    /// The wait that has followed the last hand-over, and its end.
    wait: u64,
    wait_until: Moment,
}

#[derive(Clone, Copy, Debug)]
struct Term {
    since: Moment,
    attempted_at: Option<Moment>,
}

impl Terms {
    /// Notes whether this replica leads. Returns true if a term has just ended.
    pub fn observe(&mut self, now: Moment, leads: bool) -> bool {
        if leads {
            self.current.get_or_insert(Term { since: now, attempted_at: None });
            return false;
        }
        let Some(ended) = self.current.take() else { return false };
        if ended.attempted_at.is_some() {
            self.wait = (2 * self.wait).clamp(WAIT_MIN, WAIT_MAX);
            self.wait_until = now.plus(self.wait);
        }
        true
    }

    /// Returns the start of the current term.
    pub fn since(&self) -> Option<Moment> {
        self.current.map(|term| term.since)
    }

    /// Ends the wait if this leader has been quick. `was_slow_after` tells whether it had a delay after a given time.
    pub fn note_speed(&mut self, now: Moment, was_slow_after: impl FnOnce(Moment) -> bool) {
        let start = Moment::from_micros(now.as_micros().saturating_sub(QUICK_FOR));
        if self.since().is_some_and(|since| since <= start) && !was_slow_after(start) {
            self.wait = 0;
            self.wait_until = Moment::default();
        }
    }

    /// Returns whether a hand-over may start now, and if so notes the attempt.
    pub fn attempt(&mut self, now: Moment) -> bool {
        let Some(term) = &mut self.current else { return false };
        let is_waiting = now < self.wait_until && !planted!("hand-overs-unspaced");
        let has_just_attempted = term.attempted_at.is_some_and(|at| now.since(at) < RETRY_INTERVAL);
        if is_waiting || has_just_attempted {
            return false;
        }
        term.attempted_at = Some(now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// Starts a term at `start`, and returns the seconds until the leader hands over.
    fn lead(terms: &mut Terms, start: u64, quick_seconds: u64) -> u64 {
        let at = |second: u64| Moment::from_micros((start + second) * SECOND);
        let mut hands_over = |second: &u64| {
            terms.observe(at(*second), true);
            terms.note_speed(at(*second), |_| *second >= quick_seconds);
            *second >= quick_seconds && terms.attempt(at(*second))
        };
        let length = (0..).find(&mut hands_over).expect("the wait ends");
        terms.observe(at(length), false);
        length
    }

    #[test]
    fn wait_doubles_until_a_term_begins_well() {
        let mut terms = Terms::default();
        let mut now = 10;
        let lengths = [0, 0, 0, 3, 0].map(|quick_seconds| {
            let length = lead(&mut terms, now, quick_seconds);
            now += length;
            length
        });
        assert_eq!(lengths, [0, 60, 120, 3, 60]);
    }
}
