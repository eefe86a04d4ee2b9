//! The two times in a block: what a proposer states, and what a voter accepts
//! (`docs/internals/protocol-byzantine.md#time`).
//!
//! The *timestamp* is the time of day, which voters compare with their wall clocks. The *tick* advances the service
//! clock, which drives timers and the age of idempotency keys. Voters compare it with their monotonic clocks, so no
//! step of a wall clock affects it.
//!
//! A tolerance for each tick would add up over many blocks. A voter therefore checks the sum of all ticks since the
//! leader took over.

use lockstep_consensus::Moment;
use lockstep_proof::Body;
use lockstep_types::{Block, Digest, LogTime, Slot, planted};

use crate::Replica;

/// The milliseconds by which the timestamp of a block in round 0 may differ from a voter's clock. The tolerance doubles
/// with each round, so that replicas with skewed clocks still agree eventually.
const CLOCK_TOLERANCE_MS: u64 = 2_000;
/// The number of rounds after which the tolerance stops growing, at about 9 hours.
const CLOCK_DOUBLINGS_MAX: u32 = 14;
/// The microseconds by which the sum of a leader's ticks may differ from a voter's monotonic clock.
const TICK_TOLERANCE: u64 = 2_000_000;
/// Two monotonic clocks may drift apart by one part in this many. NTP slews a clock by at most half of that.
const DRIFT_DIVISOR: u64 = 1_000;

/// Compares the ticks of the decided blocks with the local monotonic clock.
#[derive(Debug)]
pub(crate) struct Ticks {
    /// The local time up to which the decided ticks have counted.
    counted: Moment,
    /// The time at which the last tick was decided, or the sum started again.
    updated_at: Moment,
    /// Whether the sum has started. Fetched blocks cannot start it, because their age is unknown.
    is_running: bool,
    /// The last new block that this replica has built or judged, and its round.
    seen: Option<(Digest, u32)>,
}

impl Ticks {
    pub fn new(now: Moment) -> Self {
        Ticks { counted: now, updated_at: now, is_running: false, seen: None }
    }

    pub fn on_proposed(&mut self, block: Digest, round: u32) {
        self.seen = Some((block, round));
    }

    /// Returns the tick for a block. A leader states all time that is not counted yet. Any other proposer states so
    /// little that every voter accepts it, even one that has just started.
    fn next(&self, now: Moment, is_leader: bool) -> u64 {
        if is_leader {
            return now.since(self.counted);
        }
        let uncounted = now.since(self.counted.max(self.updated_at));
        uncounted.min(TICK_TOLERANCE / 2)
    }

    /// No proposer may run the clock fast. A leader may not run it slow either, because it would stay.
    fn accepts(&self, now: Moment, tick: u64, is_leader: bool) -> bool {
        let counted = self.counted.plus(tick);
        let tolerance = TICK_TOLERANCE + self.drift(now);
        let is_not_fast = counted.since(now) <= tolerance;
        let is_not_slow = now.since(counted) <= tolerance;
        is_not_fast && (is_not_slow || !is_leader)
    }

    /// Returns the microseconds by which two monotonic clocks may have drifted apart since the last decided tick.
    fn drift(&self, now: Moment) -> u64 {
        now.since(self.updated_at) / DRIFT_DIVISOR
    }

    /// Adds a decided tick to the sum, or starts the sum again.
    fn on_decided(&mut self, now: Moment, block: Digest, tick: u64, has_new_builder: bool) {
        // The round is known only if this replica has built or judged the block.
        let round = match self.seen.take() {
            Some((seen, round)) if seen == block => Some(round),
            _ => None,
        };
        let is_from_later_round = round.is_some_and(|round| round > 0);
        if !self.is_running || has_new_builder || is_from_later_round {
            *self = Ticks { is_running: round.is_some(), ..Ticks::new(now) };
            return;
        }

        // Drift is forgiven only in the outer half of the tolerance, so a correct leader loses no time to it.
        let counted = self.counted.plus(tick);
        let excess = |distance: u64| distance.saturating_sub(TICK_TOLERANCE / 2).min(self.drift(now));
        let forgiven_lag = excess(now.since(counted));
        let forgiven_lead = excess(counted.since(now));
        let corrected = counted.plus(forgiven_lag).as_micros() - forgiven_lead;
        // If a quorum has overruled this voter, it must still accept the ticks from now on.
        self.counted = Moment::from_micros(corrected).min(now.plus(TICK_TOLERANCE));
        self.updated_at = now;
    }
}

impl Replica {
    /// Returns the timestamp and the tick for a new block.
    pub(crate) fn next_times(&self, wall: LogTime, round: u32, has_tick: bool) -> (LogTime, Option<u64>) {
        let is_leader = round == 0 && self.chain.head().view.leader == self.me;
        let tick = if has_tick { Some(self.ticks.next(self.now, is_leader)) } else { None };
        // Rounds also fail on a slow network, where the wall clock is still the better time.
        let blames_clocks = self.is_clock_disputed || self.voting.has_refused_timestamp;
        let continued = if blames_clocks { self.timestamp_without_clocks(round, tick) } else { None };
        let timestamp = continued.unwrap_or(wall.max(self.chain.log_time()));
        (timestamp, tick)
    }

    /// Returns true if this voter accepts the timestamp and the tick of a new block.
    pub(crate) fn judge_times(&mut self, proposer: Slot, round: u32, block: &Block, may_omit_tick: bool) -> bool {
        let header = block.header();
        let tick = Body::tick_of(block.body());
        self.ticks.on_proposed(block.hash(), round);
        let is_tick_acceptable = match tick {
            Some(tick) => {
                let is_leader = round == 0 && self.chain.head().view.leader == proposer;
                // The block was built at some time within the network's delay.
                let age = self.now.since(self.ticks.counted.plus(tick)).min(self.delay);
                let built = Moment::from_micros(self.now.as_micros() - age);
                self.ticks.accepts(built, tick, is_leader) || planted!("any-tick")
            }
            None => may_omit_tick || !self.level.has_ticks(),
        };

        let continues_parent = self.timestamp_without_clocks(round, tick) == Some(header.log_time);
        let is_timely = continues_parent || self.is_timely(header.log_time, round);
        if !is_timely {
            self.voting.has_refused_timestamp = true;
        }
        is_tick_acceptable && is_timely
    }

    /// Counts the tick of a decided block that is not on the chain yet.
    pub(crate) fn count_tick(&mut self, block: &Block) {
        if self.level.has_ticks() {
            let tick = Body::tick_of(block.body()).unwrap_or(0);
            let has_new_builder = block.view() != self.chain.head().view;
            self.ticks.on_decided(self.now, block.hash(), tick, has_new_builder);
        } else {
            self.ticks = Ticks::new(self.now);
        }
    }

    /// Returns the parent's timestamp plus the tick, if no quorum agrees on the time of day. A faulty voter can hide
    /// such a dispute, so it is also assumed once every voter's proposal has failed.
    fn timestamp_without_clocks(&self, round: u32, tick: Option<u64>) -> Option<LogTime> {
        let is_disputed = self.is_clock_disputed || round as usize > self.chain.newest().voters().len();
        if !is_disputed || !self.level.has_ticks() {
            return None;
        }
        let tick_ms = tick.unwrap_or(0) / 1_000;
        Some(LogTime::from_millis(self.chain.log_time().as_millis().saturating_add(tick_ms)))
    }

    /// Returns true if a block's timestamp is close enough to the wall clock, or there is no reading of that clock yet.
    fn is_timely(&self, log_time: LogTime, round: u32) -> bool {
        let Some(wall) = self.wall() else { return true };
        if planted!("any-timestamp") {
            return true;
        }
        // Log time never decreases, so it stands still while it is ahead of the clocks.
        let expected = wall.max(self.chain.log_time()).as_millis();
        let tolerance = CLOCK_TOLERANCE_MS << round.min(CLOCK_DOUBLINGS_MAX);
        let latest = wall.as_millis().saturating_add(tolerance).max(expected);
        // The block may have spent the network's delay in transit.
        let earliest = expected.saturating_sub(tolerance + self.delay / 1_000);
        (earliest..=latest).contains(&log_time.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// Lets a leader state `tick` every `interval`. Returns the number of blocks that a voter accepts, up to `blocks`.
    fn accepted(interval: u64, tick: u64, blocks: usize) -> usize {
        let (mut ticks, mut now) = (Ticks::new(Moment::default()), Moment::default());
        let accepts = |_: &usize| {
            now = now.plus(interval);
            let accepts = ticks.accepts(now, tick, true);
            ticks.on_proposed(Digest::ZERO, 0);
            ticks.on_decided(now, Digest::ZERO, tick, false);
            accepts
        };
        (0..blocks).take_while(accepts).count()
    }

    #[test]
    fn small_errors_add_up_in_both_directions() {
        assert_eq!(accepted(SECOND / 10, SECOND / 5, 1_000), 21);
        assert_eq!(accepted(SECOND / 10, 0, 1_000), 21);
        assert_eq!(accepted(SECOND, u64::MAX, 1_000), 0);
    }

    #[test]
    fn drift_of_a_correct_leader_never_adds_up() {
        for interval in [SECOND, 86_400 * SECOND] {
            assert_eq!(accepted(interval, interval + interval / 2_000, 100_000), 100_000);
            assert_eq!(accepted(interval, interval - interval / 2_000, 100_000), 100_000);
        }
    }

    #[test]
    fn voter_that_has_just_started_accepts_only_a_short_tick() {
        let now = Moment::from_micros(86_400 * SECOND);
        let (proposer, voter) = (Ticks::new(Moment::default()), Ticks::new(now));
        assert!(!voter.accepts(now, proposer.next(now, true), true));
        assert!(voter.accepts(now, proposer.next(now, false), false));
    }
}
