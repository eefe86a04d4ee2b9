//! The number of streams that one HTTP/2 client may have open.
//!
//! Flow control does not hold back new calls, and a call costs memory as soon as its headers have arrived. No fixed limit
//! suits both ten thousand watches on one connection and a burst of calls on hundreds. The limit therefore stays a
//! little ahead of the calls that have started, and the others wait in the client at no cost.
//!
//! The limit is advice. h2 enforces only the configured maximum, so a change never fails a call that is on its way.
//!
//! For a client that uses every stream in a burst, with 20 spare streams and a maximum of 500:
//!
//! ```text
//! memory      the limit after each update
//! ample       40  80  160  320  500
//! not ample   40  60  80   100  120
//! ```

use std::time::Duration;

use tokio::time::Instant;

/// The period over which the demand is measured.
const PERIOD: Duration = Duration::from_millis(250);
/// The bounds of the streams that a client may open beyond those in use.
const SPARE_MIN: usize = 8;
const SPARE_MAX: usize = 256;
/// The lowest limit that RFC 9113 recommends. General HTTP libraries cope badly with less.
const USUAL_LIMIT: usize = 100;

pub(super) const FRAME_HEADER_BYTES: usize = 9;
const SETTING_BYTES: usize = 6;
/// The identifiers of two settings. Only gRPC's C core sends the second.
const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];
const TRUE_BINARY_METADATA: [u8; 2] = [0xfe, 3];

/// The calls for which the replica has memory.
#[derive(Clone, Copy)]
pub(super) struct Room {
    /// This connection's share of the calls that can wait for their turn.
    pub waiting: usize,
    /// The calls for which this connection may have table entries.
    pub entries: usize,
    /// Whether many more calls could start.
    pub is_ample: bool,
    /// Whether the connection's messages wait for memory. Further calls would only add to them.
    pub is_backlogged: bool,
}

/// The calls of one [`PERIOD`].
#[derive(Clone, Copy, Default)]
struct Demand {
    /// The fewest and the most calls that ran at a time.
    fewest: usize,
    most: usize,
    /// A distant client has most of its calls on the wire, so only their rate shows its demand.
    arrivals: usize,
}

/// The limit of one connection, and the demand that it follows.
pub(super) struct StreamLimit {
    limit: usize,
    /// The least that this kind of client needs.
    lowest: usize,
    /// The configured maximum. It takes precedence over `lowest`.
    highest: usize,
    /// The demand in the last complete period, and in the one that ends at `period_end`.
    previous: Demand,
    current: Demand,
    period_end: Instant,
    /// Whether the limit suits the running calls, so that it needs no timer.
    is_settled: bool,
}

impl StreamLimit {
    /// Returns the limit for a client whose first SETTINGS frame has this payload.
    pub fn new(now: Instant, highest: u32, room: Room, settings: &[u8]) -> Self {
        let highest = highest as usize;
        let lowest = if may_ignore_raises(settings) { highest } else { 0 };
        let limit = room.waiting.clamp(SPARE_MIN, SPARE_MAX).max(lowest).min(highest);
        StreamLimit {
            limit,
            lowest,
            highest,
            previous: Demand::default(),
            current: Demand::default(),
            period_end: now + PERIOD,
            is_settled: true,
        }
    }

    pub fn get(&self) -> u32 {
        self.limit as u32
    }

    /// Notes a new call. One that is not gRPC shows that the client is a general HTTP library.
    pub fn count_arrival(&mut self, is_grpc: bool) {
        self.current.arrivals += 1;
        if !is_grpc {
            self.lowest = self.lowest.max(USUAL_LIMIT);
        }
    }

    /// Returns the time of the next update, if the limit may change while nothing happens on the connection.
    pub fn deadline(&self) -> Option<Instant> {
        if self.is_settled { None } else { Some(self.period_end) }
    }

    /// Notes the calls that run and those that wait for their turn. Returns true if the limit has changed.
    pub fn update(&mut self, now: Instant, running: usize, waiting: usize, room: Room) -> bool {
        self.measure(now, running);

        // The calls that have run throughout both periods count as lasting. The others are a burst.
        let lasting = self.previous.fewest.min(self.current.fewest);
        let most = self.previous.most.max(self.current.most);
        let arrivals = self.previous.arrivals.max(self.current.arrivals).min(SPARE_MAX);

        // The limit should be `ahead` of the peak. With ample memory, that lets a burst double.
        let spare = room.waiting.clamp(SPARE_MIN, SPARE_MAX);
        let ahead = if room.is_ample { spare.max(most - lasting).max(arrivals) } else { spare };
        let affordable = (most + ahead).min(room.entries);
        // Streams that last must never take all places, because the client would wait for ever.
        let wanted = self.bounded(affordable.max(lasting + spare));

        // Changes must be rare, because each one visits all streams on both ends.
        let before = self.limit;
        let least_for_running = self.bounded(running + spare / 2);
        let is_far_below = before + ahead / 2 <= wanted;
        let is_nearly_used_up = before < least_for_running;
        let is_too_low = before < wanted && (is_far_below || is_nearly_used_up);
        let is_too_high = before > wanted + 2 * ahead;
        if (is_too_low && !room.is_backlogged) || is_too_high {
            self.limit = wanted;
        }
        // Even a backlogged connection gets one stream beyond those that last.
        self.limit = self.bounded(self.limit.max(lasting + 1));
        assert!(self.limit <= self.highest, "the stream limit must not exceed the maximum that h2 enforces");
        assert!(self.limit > lasting || self.limit == self.highest, "lasting streams must leave one for a new call");

        let most_for_running = self.bounded(running + spare) + 2 * spare;
        self.is_settled = waiting == 0 && (least_for_running..=most_for_running).contains(&self.limit);
        self.limit != before
    }

    /// Adds the number of running calls to the current period, and starts the next one if it is due.
    fn measure(&mut self, now: Instant, running: usize) {
        self.current.fewest = self.current.fewest.min(running);
        self.current.most = self.current.most.max(running);
        if now >= self.period_end {
            self.previous = self.current;
            self.current = Demand { fewest: running, most: running, arrivals: 0 };
            self.period_end = now + PERIOD;
        }
    }

    /// Brings a limit within the bounds. `clamp` would panic, because `lowest` may exceed `highest`.
    fn bounded(&self, limit: usize) -> usize {
        limit.max(self.lowest).min(self.highest)
    }
}

/// Returns whether a client needs the highest limit from the start. Older releases of gRPC's C core, which Python, Ruby
/// and C++ use, leave queued calls waiting after a raise. A client that states a stream limit of its own may be a proxy
/// that never follows one. Headers would name the client, but they arrive too late for its first burst.
fn may_ignore_raises(settings: &[u8]) -> bool {
    // A setting has two bytes for its identifier, and four for its value.
    let (settings, _) = settings.as_chunks::<SETTING_BYTES>();
    settings.iter().any(|[id_high, id_low, value @ ..]| match [*id_high, *id_low] {
        MAX_CONCURRENT_STREAMS => *value != [0; 4],
        TRUE_BINARY_METADATA => true,
        _ => false,
    })
}

/// Sets the stream limit in the first SETTINGS frame of `frames`. Returns the number of bytes up to that frame's end, and
/// their replacement. h2 can change other settings of an open connection, but not this one.
pub(super) fn amend_settings(frames: &[u8], limit: u32) -> Option<(usize, Vec<u8>)> {
    /// The type, the flags and the stream of a SETTINGS frame that is not an acknowledgement.
    const SETTINGS: [u8; 6] = [4, 0, 0, 0, 0, 0];
    let mut start = 0;
    loop {
        let (head, rest) = frames[start..].split_first_chunk::<FRAME_HEADER_BYTES>()?;
        let [high, middle, low, kind @ ..] = *head;
        let payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
        let payload = rest.get(..payload_bytes)?;
        let end = start + FRAME_HEADER_BYTES + payload_bytes;
        if kind != SETTINGS {
            start = end;
            continue;
        }

        let mut amended = Vec::new();
        for setting in payload.chunks(SETTING_BYTES) {
            if !setting.starts_with(&MAX_CONCURRENT_STREAMS) {
                amended.extend_from_slice(setting);
            }
        }
        amended.extend(MAX_CONCURRENT_STREAMS);
        amended.extend(limit.to_be_bytes());
        let [_, length_field @ ..] = (amended.len() as u32).to_be_bytes();
        return Some((end, [&frames[..start], &length_field, &SETTINGS, &amended].concat()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AMPLE: Room = Room { waiting: 20, entries: 10_000, is_ample: true, is_backlogged: false };

    /// Returns the limits of a client that takes every place, with one update in each `step`.
    fn limits(room: Room, step: Duration) -> Vec<u32> {
        let start = Instant::now();
        let mut limit = StreamLimit::new(start, 500, room, &[]);
        let next = |number| {
            limit.update(start + step * number, limit.limit, 0, room);
            limit.get()
        };
        (1..=6).map(next).collect()
    }

    #[test]
    fn limit_doubles_only_while_memory_is_ample() {
        assert_eq!(limits(AMPLE, Duration::ZERO), [40, 80, 160, 320, 500, 500]);
        assert_eq!(limits(Room { is_ample: false, ..AMPLE }, Duration::ZERO), [40, 60, 80, 100, 120, 140]);
        assert_eq!(limits(Room { is_backlogged: true, ..AMPLE }, PERIOD), [20, 21, 21, 22, 22, 23]);
    }

    #[test]
    fn only_lasting_streams_exceed_the_room_in_the_tables() {
        let full = Room { entries: 0, ..AMPLE };
        assert_eq!(limits(full, Duration::ZERO), [20; 6]);
        assert_eq!(limits(full, PERIOD), [20, 40, 40, 60, 60, 80]);
    }

    #[test]
    fn idle_connection_returns_its_places_and_needs_no_timer() {
        for (is_grpc, expected) in [(true, 20), (false, 100)] {
            let now = Instant::now();
            let mut limit = StreamLimit::new(now, 5000, AMPLE, &[]);
            limit.count_arrival(is_grpc);
            assert!(limit.update(now, 1000, 0, AMPLE) && !limit.update(now, 0, 0, AMPLE));
            for _ in 0..2 {
                limit.update(limit.deadline().unwrap(), 0, 0, AMPLE);
            }
            assert_eq!((limit.get(), limit.deadline()), (expected, None));
        }
    }

    #[test]
    fn waiting_calls_keep_the_timer_running() {
        let mut limit = StreamLimit::new(Instant::now(), 5000, AMPLE, &[]);
        assert!(!limit.update(Instant::now(), 0, 20, AMPLE) && limit.deadline().is_some());
    }

    #[test]
    fn only_a_whole_settings_frame_is_amended() {
        let ack: &[u8] = b"\0\0\0\x04\x01\0\0\0\0";
        let window: &[u8] = b"\0\0\x06\x04\0\0\0\0\0\0\x04\0\0\0\x09";
        let both = |limit: u8| [b"\0\0\x0c", &window[3..], b"\0\x03\0\0\0", &[limit]].concat();
        assert_eq!(amend_settings(&[ack, window, ack].concat(), 7), Some((24, [ack, &both(7)].concat())));
        assert_eq!(amend_settings(&both(7), 8), Some((21, both(8))));
        let data = [b"\0\0\x0f\0\0\0\0\0\x01", window].concat();
        assert_eq!([ack, &window[..14], &data].map(|frames| amend_settings(frames, 7)), [None, None, None]);
    }
}
