//! The destination of a guest's log. Nothing here affects the replicated state.

use std::fmt::{self, Display, Write};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The size to which a line is cut before it is escaped.
const LINE_BYTES_MAX: usize = 4096;
/// The number of lines of each kind that the default sink writes in one second.
const LINES_PER_SECOND: u64 = 100;

pub(crate) type Sink = Arc<dyn Fn(&LogLine<'_>) + Send + Sync>;

/// The origin of a [`LogLine`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LogKind {
    /// The guest called `log`.
    Message,
    /// A call trapped, aborted or exceeded a limit. The line has the cause and the innermost functions.
    Trap,
}

/// A line of a guest's log. It displays as at most 4 KiB of the text, with control characters escaped.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct LogLine<'a> {
    /// The origin of the line.
    pub kind: LogKind,
    /// The sequence number of the call.
    pub sequence: u64,
    pub(crate) text: &'a [u8],
}

impl Display for LogLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Escaped { bytes: self.text.strip_suffix(b"\n").unwrap_or(self.text), limit: LINE_BYTES_MAX }.fmt(f)
    }
}

/// Displays the first `limit` bytes as one line.
pub(crate) struct Escaped<'a> {
    pub bytes: &'a [u8],
    pub limit: usize,
}

impl Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.bytes[..self.bytes.len().min(self.limit)].utf8_chunks() {
            for character in chunk.valid().chars() {
                match character.is_control() {
                    true => character.escape_default().fmt(f)?,
                    false => f.write_char(character)?,
                }
            }
            chunk.invalid().escape_ascii().fmt(f)?;
        }
        f.write_str(if self.bytes.len() > self.limit { "…" } else { "" })
    }
}

/// Returns the default sink. Each kind has its own rate limit, so that a talkative guest cannot hide its traps.
pub(crate) fn to_tracing() -> Sink {
    let (messages, traps) = (Mutex::new(RateLimit::default()), Mutex::new(RateLimit::default()));
    Arc::new(move |line| {
        let limit = if line.kind == LogKind::Trap { &traps } else { &messages };
        let Some(dropped) = limit.lock().unwrap_or_else(PoisonError::into_inner).admit(Instant::now()) else { return };
        if dropped > 0 {
            tracing::warn!(target: "machine", dropped, "state machine exceeded its log rate limit");
        }
        match line.kind {
            LogKind::Message => tracing::info!(target: "machine", sequence = line.sequence, "{line}"),
            LogKind::Trap => tracing::warn!(target: "machine", sequence = line.sequence, "{line}"),
        }
    })
}

#[derive(Default)]
struct RateLimit {
    window_start: Option<Instant>,
    lines: u64,
}

impl RateLimit {
    /// Returns the number of lines that were dropped before this one, or `None` if this one must be dropped.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.window_start.is_none_or(|start| now.duration_since(start) >= Duration::from_secs(1)) {
            let dropped = self.lines.saturating_sub(LINES_PER_SECOND);
            *self = RateLimit { window_start: Some(now), lines: 1 };
            return Some(dropped);
        }
        self.lines += 1;
        (self.lines <= LINES_PER_SECOND).then_some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_reports_dropped_lines_in_the_next_second() {
        let (mut limit, now) = (RateLimit::default(), Instant::now());
        assert_eq!((0..130).filter_map(|_| limit.admit(now)).collect::<Vec<_>>(), [0; 100]);
        assert_eq!(limit.admit(now + Duration::from_secs(1)), Some(30));
        assert_eq!(limit.admit(now + Duration::from_secs(1)), Some(0));
    }
}
