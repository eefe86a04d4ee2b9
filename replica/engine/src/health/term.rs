//! Spaces the hand-overs of a degraded leader, so that leadership does not circle when the load itself is the cause.
//!
//! After a hand-over, a replica waits a minute before its next one, and twice as long after each further one. Two
//! things show that leading is not what slows it down, and end the wait:
//!
//! - It was already degraded when it took over.
//! - It has led quickly for a thirtieth of the wait. That time doubles too, because the load may need a while to move
//!   to a new leader.

use lockstep_consensus::Moment;
use lockstep_types::planted;

/// The microseconds between two attempts at a hand-over in one term.
const RETRY_INTERVAL: u64 = 3_000_000;
/// The first and the longest wait after a hand-over, in microseconds.
const WAIT_MIN: u64 = 60_000_000;
const WAIT_MAX: u64 = 1_800_000_000;
/// The wait, divided by the time for which a leader must be quick to end it.
const QUICK_DIVISOR: u64 = 30;
/// The microseconds after the end of a wait from which the next one is the shortest again.
const FORGOTTEN_AFTER: u64 = 120_000_000;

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
    began_degraded: bool,
    attempted_at: Option<Moment>,
}

impl Terms {
    /// Notes whether this replica leads, and whether it is degraded.
    pub fn observe(&mut self, now: Moment, leads: bool, is_degraded: bool) {
        if leads {
            if self.current.is_none() {
                self.current = Some(Term { since: now, began_degraded: is_degraded, attempted_at: None });
            }
            return;
        }
        let Some(ended) = self.current.take() else { return };
        if ended.attempted_at.is_some() && !ended.began_degraded {
            let previous = if now.since(self.wait_until) < FORGOTTEN_AFTER { self.wait } else { 0 };
            self.wait = (2 * previous).clamp(WAIT_MIN, WAIT_MAX);
            self.wait_until = now.plus(self.wait);
        }
    }

    /// Returns the start of the current term.
    pub fn since(&self) -> Option<Moment> {
        self.current.map(|term| term.since)
    }

    /// Returns the time since which this leader must have been quick to end its wait, if it has led for that long.
    pub fn trial_start(&self, now: Moment) -> Option<Moment> {
        if now >= self.wait_until {
            return None;
        }
        let trial_length = self.wait / QUICK_DIVISOR;
        let start = Moment::from_micros(now.as_micros().checked_sub(trial_length)?);
        let leads_since = self.since()?;
        if leads_since <= start { Some(start) } else { None }
    }

    pub fn end_wait(&mut self, now: Moment) {
        self.wait_until = now;
    }

    /// Returns whether a hand-over may start now, and if so notes the attempt. A leader that `cannot_serve` does not
    /// wait, because any voter that can is better.
    pub fn attempt(&mut self, now: Moment, cannot_serve: bool) -> bool {
        let Some(term) = &mut self.current else { return false };
        let must_wait = !cannot_serve && !term.began_degraded && !planted!("hand-overs-unspaced");
        let has_just_attempted = term.attempted_at.is_some_and(|at| now.since(at) < RETRY_INTERVAL);
        if has_just_attempted || (must_wait && now < self.wait_until) {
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

    /// Lets a replica lead again right after each hand-over. In each term, it is quick for the given seconds and then
    /// slow. Returns the seconds until it hands over.
    fn lengths<const N: usize>(quick_seconds: [u64; N]) -> [u64; N] {
        let mut terms = Terms::default();
        let mut now = Moment::from_micros(1_000 * SECOND);
        quick_seconds.map(|quick| {
            for second in 0.. {
                terms.observe(now, true, false);
                if second < quick && terms.trial_start(now).is_some() {
                    terms.end_wait(now);
                }
                if second >= quick && terms.attempt(now, false) {
                    terms.observe(now, false, true);
                    return second;
                }
                now = now.plus(SECOND);
            }
            unreachable!("the wait ends")
        })
    }

    #[test]
    fn wait_doubles_while_every_term_is_slow() {
        assert_eq!(lengths([0; 4]), [0, 60, 120, 240]);
    }

    #[test]
    fn load_that_follows_the_leader_after_a_while_stops_moving_it() {
        assert_eq!(lengths([6; 5]), [6, 6, 6, 240, 480]);
    }

    #[test]
    fn long_quick_term_resets_the_wait() {
        assert_eq!(lengths([0, 0, 200, 0]), [0, 60, 200, 60]);
    }

    #[test]
    fn leader_that_cannot_serve_or_began_degraded_does_not_wait() {
        let now = Moment::from_micros(SECOND);
        for (began_degraded, cannot_serve) in [(false, false), (true, false), (false, true)] {
            let mut terms = Terms { wait: WAIT_MIN, wait_until: now.plus(WAIT_MIN), current: None };
            terms.observe(now, true, began_degraded);
            assert_eq!(terms.attempt(now, cannot_serve), began_degraded || cannot_serve);
        }
    }
}
