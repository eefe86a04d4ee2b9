//! Collects the reports to the service. They pile up while a batch is on its way, so batches grow with the load and need
//! no timer.
//!
//! | Event | `ready` | In the batch | `refused` |
//! |---|---|---|---|
//! | The answer A is pushed, and the host takes a batch | | A | |
//! | B and C are pushed | B, C | A | |
//! | The service has no room for A | B, C | | A |
//! | The host takes a batch within the pause | | B, C | A |
//! | The host takes a batch after the pause | | A | |

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use lockstep_types::LogTime;
use lockstep_types::attempt::{Reply, Report};
use lockstep_types::control::BATCH_MAX;
use lockstep_types::outbox::Answer;

use crate::queue::{Attempt, Ticket};

/// The size limit of one batch, which leaves room for the request around it. No attempt begins while more is waiting.
const REPORT_BYTES_MAX: usize = 768 << 10;
/// The first and the longest pause before answers are repeated of which the service has taken none. It grows, because
/// each repeat runs their handlers.
const REPORT_PAUSE_MIN: Duration = Duration::from_millis(250);
const REPORT_PAUSE_MAX: Duration = Duration::from_secs(8);

/// A report, and what the queue needs for its reply.
#[derive(Debug)]
pub(crate) struct Item {
    pub ticket: Ticket,
    pub report: Report,
    pub purpose: Purpose,
}

#[derive(Debug)]
pub(crate) enum Purpose {
    Begin(Box<Attempt>),
    /// The end of an attempt, and when the next one is due.
    Retry(Instant),
    /// The end of the delivery, and its answer as far as this worker knows.
    Conclude(Answer),
}

/// The reports for one request.
#[derive(Debug)]
pub struct Batch(pub(crate) Vec<Item>);

impl Batch {
    /// Returns the reports.
    pub fn reports(&self) -> Vec<Report> {
        self.0.iter().map(|item| item.report.clone()).collect()
    }

    /// Returns the answers for a service that has rejected the reports, because it lacks feature level 6.
    pub fn answers(&self) -> Vec<Answer> {
        let answer = |item: &Item| match &item.purpose {
            Purpose::Conclude(answer) => Some(answer.clone()),
            Purpose::Begin(_) | Purpose::Retry(_) => None,
        };
        self.0.iter().filter_map(answer).collect()
    }
}

/// What the service has said to a [`Batch`].
#[derive(Debug)]
pub enum Replies {
    /// A reply for each report.
    Recorded(Vec<Reply>),
    /// The service records no attempts. These are whether each of the [answers](Batch::answers) is settled, and the time
    /// of day. The host must offer every batch as reports first: only their rejection shows that its messages are from
    /// before the feature level, so that the service will never take them for unsent.
    Unrecorded(Vec<bool>, LogTime),
    /// The request has failed, and may have taken effect.
    Lost,
}

#[derive(Debug)]
pub(crate) struct Reports {
    ready: VecDeque<Item>,
    /// The answers for which the service had no room. They wait apart, so that they delay no other message.
    refused: Vec<Item>,
    /// The number of reports in the running batch.
    in_batch: usize,
    repeat_at: Instant,
    pause: Duration,
}

impl Reports {
    pub fn new(now: Instant) -> Self {
        Reports { ready: VecDeque::new(), refused: Vec::new(), in_batch: 0, repeat_at: now, pause: REPORT_PAUSE_MIN }
    }

    pub fn push(&mut self, item: Item) {
        self.ready.push_back(item);
    }

    pub fn len(&self) -> usize {
        self.ready.len() + self.refused.len()
    }

    pub fn in_batch(&self) -> usize {
        self.in_batch
    }

    /// Iterates over the reports outside the running batch.
    pub fn iter(&self) -> impl Iterator<Item = &Item> {
        self.ready.iter().chain(&self.refused)
    }

    /// Returns whether more is waiting than one batch can take.
    pub fn is_full(&self) -> bool {
        fitting(self.iter()) < self.len()
    }

    pub fn next_batch(&mut self, now: Instant) -> Option<Batch> {
        assert_eq!(self.in_batch, 0, "the host asks for a batch while another is running");
        if now >= self.repeat_at {
            self.ready.extend(self.refused.drain(..));
        }
        self.in_batch = fitting(self.ready.iter());
        if self.in_batch == 0 {
            return None;
        }
        let items = self.ready.drain(..self.in_batch).collect();
        Some(Batch(items))
    }

    pub fn end_batch(&mut self, len: usize) {
        let running = std::mem::take(&mut self.in_batch);
        assert_eq!(running, len, "the host returns a batch that is not running");
    }

    /// Takes back the answers of a batch for which the service had no room.
    pub fn refuse(&mut self, items: Vec<Item>, took_others: bool, now: Instant) {
        if took_others {
            // The next block may have room.
            self.pause = REPORT_PAUSE_MIN;
            self.ready.extend(items);
        } else if !items.is_empty() {
            self.repeat_at = now + self.pause;
            self.pause = REPORT_PAUSE_MAX.min(2 * self.pause);
            self.refused.extend(items);
        }
    }

    pub fn deadline(&self) -> Option<Instant> {
        if self.refused.is_empty() { None } else { Some(self.repeat_at) }
    }
}

/// Returns how many of the first items fit into one batch.
fn fitting<'a>(items: impl Iterator<Item = &'a Item>) -> usize {
    let mut bytes = 0;
    let fits = |item: &&Item| {
        bytes += item.report.bytes();
        bytes <= REPORT_BYTES_MAX
    };
    items.take(BATCH_MAX).take_while(fits).count()
}
