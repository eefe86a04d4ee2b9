//! The time of day that this replica gives to blocks and queries (`docs/internals/protocol.md#time`).
//!
//! Log time never decreases, so one reading of a clock that is far ahead would freeze it. Two filters keep such a
//! reading out:
//!
//! 1. A step of the local wall clock counts only once it has lasted. Until then, the monotonic clock carries the time
//!    on. This covers a brief fault of a time source that all replicas share.
//! 2. Replicas tell each other their time, and one that a quorum contradicts adopts the quorum's. A quorum includes a
//!    correct replica in either fault model.
//!
//! Each clock is stored as an *offset*: its time minus the local monotonic time, in milliseconds. Timers and
//! idempotency keys do not depend on any of this. They use the service clock.
//!
//! With three voters, of which two are a quorum, the second filter holds each clock to the median:
//!
//! ```text
//! voter   own offset   offset in use
//! A                0               0   It is within 750 ms of the median, so it agrees.
//! B              100             100   It is the median.
//! C           60,000             100   A and B contradict it, so it adopts the median.
//! ```

use std::collections::BTreeMap;

use lockstep_consensus::Moment;
use lockstep_types::{Configuration, LogTime, Slot};

/// The difference up to which two clocks agree. It includes the delay of a message.
const AGREEMENT_MS: i64 = 750;
/// The microseconds for which a step must last.
const STEP_DELAY: u64 = 30_000_000;
/// The microseconds between two reports to the peers.
const REPORT_INTERVAL: u64 = 1_000_000;
/// The microseconds after which a peer that has not reported takes no part in a dispute.
const REPORT_LIFETIME: u64 = 5 * REPORT_INTERVAL;

/// The time, and what the other voters say about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockReading {
    pub time: LogTime,
    /// The clocks of a quorum have reached this time.
    pub is_confirmed: bool,
    /// A quorum is reporting, but no quorum agrees with this time.
    pub is_disputed: bool,
}

/// How this replica's wall clock compares with the time of the service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockStatus {
    /// The milliseconds by which the wall clock is ahead of the time that this replica uses in its place.
    pub offset_ms: i64,
    /// A quorum of the voters is reporting its clocks, but no quorum agrees with this replica's time.
    pub is_disputed: bool,
    /// The milliseconds by which the last block is ahead of this replica's time. Log time stands still for that long.
    pub log_ahead_ms: u64,
}

/// The local wall clock and those of the peers.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    /// The offset of the local clock without a pending step. It is unknown before the first poll.
    own: Option<i64>,
    /// The offset to which the local clock has stepped, and when.
    step: Option<(i64, Moment)>,
    /// The last offset of each peer, and when it arrived.
    peers: BTreeMap<Slot, (i64, Moment)>,
    report_at: Moment,
    // The result of the last comparison with the peers.
    /// The offset that replaces `own`.
    adopted: Option<i64>,
    is_confirmed: bool,
    is_disputed: bool,
}

/// Returns the offset of a clock that shows `time` at the moment `now`.
fn offset(now: Moment, time: LogTime) -> i64 {
    // The bound keeps a peer's absurd time from overflowing any difference.
    let time_ms = time.as_millis().min(1 << 60).cast_signed();
    let monotonic_ms = (now.as_micros() / 1_000).cast_signed();
    time_ms - monotonic_ms
}

/// Returns the time that a clock with this offset shows at the moment `now`.
fn time(now: Moment, offset: i64) -> LogTime {
    LogTime::from_millis((now.as_micros() / 1_000).saturating_add_signed(offset))
}

fn agree(a: i64, b: i64) -> bool {
    (a - b).abs() <= AGREEMENT_MS
}

impl Clock {
    /// Takes a reading of the local wall clock. Returns the time to report to the peers, if a report is due.
    pub fn poll(&mut self, now: Moment, wall: LogTime, me: Slot, configuration: &Configuration) -> Option<LogTime> {
        let measured = offset(now, wall);
        let has_stepped = self.own.is_some_and(|own| !agree(own, measured));
        if !has_stepped {
            self.own = Some(measured);
            self.step = None;
        } else if let Some((step, since)) = self.step
            && agree(step, measured)
        {
            // The clock has stayed where it stepped to. Once that has lasted, the step counts and is reported at once.
            if now.since(since) >= STEP_DELAY {
                self.own = Some(measured);
                self.step = None;
                self.report_at = now;
            }
        } else {
            self.step = Some((measured, now));
        }

        if now < self.report_at {
            return None;
        }
        self.report_at = now.plus(REPORT_INTERVAL);
        self.compare(now, me, configuration);
        self.own.map(|own| time(now, own))
    }

    /// Makes the next poll report, because a peer has connected.
    pub fn report_now(&mut self) {
        self.report_at = Moment::default();
    }

    pub fn on_report(&mut self, now: Moment, from: Slot, time: LogTime, me: Slot, configuration: &Configuration) {
        self.peers.insert(from, (offset(now, time), now));
        self.compare(now, me, configuration);
    }

    /// Compares the local clock with those of the voters. Decides which offset to use, and whether they support it.
    fn compare(&mut self, now: Moment, me: Slot, configuration: &Configuration) {
        let quorum = configuration.quorum();
        let Some(own) = self.own else { return };
        self.peers.retain(|peer, _| configuration.member(*peer).is_some());
        let clock_of = |voter: &Slot| if *voter == me { Some((own, now)) } else { self.peers.get(voter).copied() };
        let mut clocks: Vec<(i64, Moment)> = configuration.voters().keys().filter_map(clock_of).collect();
        clocks.sort_unstable();
        if clocks.len() < quorum {
            self.adopted = None;
            self.is_confirmed = false;
            self.is_disputed = false;
            return;
        }

        // A quorum is at or after `earliest`, and a quorum is at or before `latest`.
        let (earliest, _) = clocks[clocks.len() - quorum];
        let (latest, _) = clocks[quorum - 1];
        let bounded = own.max(earliest).min(latest);
        self.adopted = if agree(bounded, own) { None } else { Some(bounded) };
        let used = self.adopted.unwrap_or(own);
        self.is_confirmed = used <= earliest + AGREEMENT_MS;

        clocks.retain(|(_, reported_at)| now.since(*reported_at) <= REPORT_LIFETIME);
        // Two clocks that agree with a third can differ by twice the margin.
        let supporters = clocks.iter().filter(|(clock, _)| (clock - used).abs() <= 2 * AGREEMENT_MS).count();
        self.is_disputed = clocks.len() >= quorum && supporters < quorum;
    }

    pub fn read(&self, now: Moment) -> ClockReading {
        let time = time(now, self.adopted.or(self.own).unwrap_or(0));
        ClockReading { time, is_confirmed: self.is_confirmed, is_disputed: self.is_disputed }
    }

    pub fn status(&self, now: Moment, log_time: LogTime) -> ClockStatus {
        let Some(own) = self.own else { return ClockStatus::default() };
        let wall = self.step.map_or(own, |(step, _)| step);
        let used = self.adopted.unwrap_or(own);
        ClockStatus {
            offset_ms: wall - used,
            is_disputed: self.is_disputed,
            log_ahead_ms: log_time.as_millis().saturating_sub(self.read(now).time.as_millis()),
        }
    }
}
