//! The trace of a run, with one line per event.
//!
//! The lines are hashed, so that two runs can be compared, and the last ones are kept for a failure report. A run whose
//! trace is not needed only counts them.
//!
//! Each line starts with the simulated time in seconds. Lost messages do not appear.
//!
//! | In the trace | Meaning |
//! |---|---|
//! | `r2→r1 …` | A peer message arrives |
//! | `c0→r3 …` | A request of client 0 arrives; `monitor` is an extra client without a session |
//! | `view=1.2` | Round 1, led by r2 |
//! | `head=4@1.2` | Block 4, proposed in view 1.2 |
//! | `r2 batch 1 is durable` | A log sync has completed, so messages that depend on it may be sent |

use std::collections::VecDeque;
use std::fmt::{Arguments, Write};

use crate::Micros;

/// The number of recent lines to keep.
const TAIL: usize = 400;

/// How a trace processes its lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lines {
    /// Lines are counted but not formatted. This is the fastest mode.
    Counted,
    /// Lines are hashed, and the last ones are kept.
    Hashed,
    /// Like `Hashed`, and lines are also printed to standard output.
    Printed,
}

/// The lines of one run.
#[derive(Debug)]
pub struct Trace {
    hasher: blake3::Hasher,
    tail: VecDeque<String>,
    lines: u64,
    mode: Lines,
}

impl Trace {
    /// Creates an empty trace.
    pub fn new(mode: Lines) -> Self {
        Trace { hasher: blake3::Hasher::new(), tail: VecDeque::new(), lines: 0, mode }
    }

    /// Records an event.
    pub fn line(&mut self, now: Micros, event: Arguments<'_>) {
        self.lines += 1;
        if self.mode == Lines::Counted {
            return;
        }
        let mut line =
            if self.tail.len() == TAIL { self.tail.pop_front().expect("the tail is full") } else { String::new() };
        line.clear();
        write!(line, "{:4}.{:06} {event}", now / 1_000_000, now % 1_000_000).expect("writing to a string cannot fail");
        self.hasher.update(line.as_bytes()).update(b"\n");
        if self.mode == Lines::Printed {
            println!("{line}");
        }
        self.tail.push_back(line);
    }

    /// Returns the digest of all lines. It is meaningless in the mode [`Lines::Counted`].
    pub fn digest(&self) -> String {
        self.hasher.finalize().to_hex()[..16].to_owned()
    }

    /// Returns the number of lines.
    pub fn lines(&self) -> u64 {
        self.lines
    }

    /// Returns the last `count` lines.
    pub fn tail(&self, count: usize) -> Vec<String> {
        self.tail.iter().skip(self.tail.len().saturating_sub(count)).cloned().collect()
    }
}
