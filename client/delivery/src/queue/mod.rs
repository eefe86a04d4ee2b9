//! Decides which messages of one destination to fetch, send and report. It does no I/O and reads no clock.
//!
//! A scan by ticket finds new messages. After a failed attempt, the queue keeps only a small record, and fetches the
//! message again when it is due. Failing messages therefore never fill the space that later ones need. First attempts
//! and retries also take turns, both in fetching and in sending.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockstep_types::control::BATCH_MAX;
use lockstep_types::outbox::{Answer, Message};

use crate::outcome::{Outcome, Setback};
use crate::policy::Policy;

/// The number and the size of unsent messages of one [`Kind`] at which fetching pauses.
const PREFETCH: usize = 256;
const PREFETCH_BYTES: usize = 512 << 10;
/// The size limit of one report, which leaves room for the request around it. Sending pauses while a report is full.
const REPORT_BYTES_MAX: usize = 768 << 10;
/// The number of failed messages that have a record. A later scan finds the others.
const WAITING_MAX: usize = 16_384;
/// The number of failures in a row from which attempts are spaced.
const FAILURES_BEFORE_SPACING: u32 = 8;
/// How often a message is retried after a 409 that an earlier attempt may have caused.
const CONFLICT_RETRIES: u8 = 6;

/// The position of a message among those that have become ready.
pub type Ticket = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    First,
    Retry,
}

impl Kind {
    /// Returns both kinds in the order of their turns after this one.
    fn successors(self) -> [Kind; 2] {
        if self == Kind::First { [Kind::Retry, Kind::First] } else { [Kind::First, Kind::Retry] }
    }
}

/// The messages to ask for.
#[derive(Clone, Copy, Debug)]
pub struct Fetch {
    pub after: Ticket,
    pub limit: usize,
    kind: Kind,
}

/// A message to send now.
#[derive(Debug)]
pub struct Attempt {
    pub message: Message,
    ticket: Ticket,
    kind: Kind,
}

/// What an attempt has led to.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Answered,
    Retried(String),
    GivenUp(String),
}

#[derive(Default)]
struct Record {
    attempts: u32,
    conflicts: u8,
    first_conflict: Option<Instant>,
    /// Whether the destination may still be working on an earlier attempt.
    may_be_running: bool,
    /// When to fetch the message again. It is `None` while the worker holds the message or its answer.
    due: Option<Instant>,
}

pub struct Queue {
    policy: Policy,
    records: BTreeMap<Ticket, Record>,
    /// The records that have a due time.
    waiting: BTreeSet<(Instant, Ticket)>,
    /// The fetched messages and the number of running attempts, by [`Kind`].
    unsent: [VecDeque<Attempt>; 2],
    running: [usize; 2],
    answers: VecDeque<(Ticket, Answer)>,
    /// Reported messages. They keep their records until the next fetch, because the current one may still list them.
    settled: Vec<Ticket>,
    /// The last ticket that the scan has seen, and whether there may be later ones.
    scanned: Ticket,
    has_more: bool,
    /// Whether the scan has reached the end since it began. Until then, a message may have had unrecorded attempts.
    has_caught_up: bool,
    /// When to look for the failed messages that have no record.
    rescan_at: Option<Instant>,
    last_fetched: Kind,
    last_started: Kind,
    started_at: Instant,
    failures_in_a_row: u32,
    spacing: Duration,
}

impl Queue {
    pub fn new(policy: Policy, now: Instant) -> Self {
        Queue {
            policy,
            records: BTreeMap::new(),
            waiting: BTreeSet::new(),
            unsent: Default::default(),
            running: [0; 2],
            answers: VecDeque::new(),
            settled: Vec::new(),
            scanned: 0,
            has_more: true,
            has_caught_up: false,
            rescan_at: None,
            last_fetched: Kind::Retry,
            last_started: Kind::Retry,
            started_at: now,
            failures_in_a_row: 0,
            spacing: Duration::ZERO,
        }
    }

    /// Notes that the service may have new messages.
    pub fn wake(&mut self) {
        self.has_more = true;
    }

    /// Drops the unsent messages, which an admin may have withdrawn, and scans from the start. No fetch may be running.
    pub fn rescan(&mut self, now: Instant) {
        for Attempt { ticket, kind, .. } in std::mem::take(&mut self.unsent).into_iter().flatten() {
            match kind {
                Kind::First => drop(self.records.remove(&ticket)),
                Kind::Retry => self.postpone(ticket, now),
            }
        }
        (self.scanned, self.has_more, self.has_caught_up, self.rescan_at) = (0, true, false, None);
    }

    /// Returns what to fetch. No other fetch may be running.
    pub fn next_fetch(&mut self, now: Instant) -> Option<Fetch> {
        for ticket in self.settled.drain(..) {
            self.records.remove(&ticket);
        }
        let is_through = !self.has_more && self.unsent[Kind::First as usize].is_empty();
        if is_through && self.rescan_at.is_some_and(|at| at <= now) {
            self.rescan(now);
        }
        let mut wanted = self.last_fetched.successors().into_iter().filter_map(|kind| self.wanted(kind, now));
        let fetch = wanted.find(|fetch| self.has_room(fetch.kind))?;
        self.last_fetched = fetch.kind;
        Some(fetch)
    }

    fn wanted(&self, kind: Kind, now: Instant) -> Option<Fetch> {
        if kind == Kind::First {
            return self.has_more.then_some(Fetch { after: self.scanned, limit: PREFETCH, kind });
        }
        // The message that has been due for longest, and its successors as far as they are due too.
        let &(_, first) = self.waiting.first()?;
        let due = self.records.range(first..).take_while(|(_, record)| record.due.is_some_and(|due| due <= now));
        Some(Fetch { after: first.saturating_sub(1), limit: due.take(PREFETCH).count(), kind })
            .filter(|it| it.limit > 0)
    }

    fn has_room(&self, kind: Kind) -> bool {
        let unsent = &self.unsent[kind as usize];
        unsent.len() < PREFETCH && unsent.iter().map(|it| it.message.request.bytes()).sum::<usize>() < PREFETCH_BYTES
    }

    /// Takes the result of a fetch. `is_cut` says that the page ended for its size.
    pub fn fetched(&mut self, fetch: Fetch, messages: Vec<(Ticket, Message)>, is_cut: bool, now: Instant) {
        let is_end = !is_cut && messages.len() < fetch.limit;
        let mut last = fetch.after;
        for (ticket, mut message) in messages {
            self.forget_between(last, ticket);
            last = ticket;
            if self.claim(ticket, fetch.kind, now) {
                // A slice would keep its whole page in memory.
                message.request.body = Bytes::copy_from_slice(&message.request.body);
                self.unsent[fetch.kind as usize].push_back(Attempt { message, ticket, kind: fetch.kind });
            }
        }
        if is_end {
            self.forget_between(last, Ticket::MAX);
        }
        if fetch.kind == Kind::First {
            (self.scanned, self.has_more) = (last, !is_end);
            self.has_caught_up |= is_end;
        }
    }

    /// Records that the worker holds a fetched message, if that needs an attempt of this kind.
    fn claim(&mut self, ticket: Ticket, kind: Kind, now: Instant) -> bool {
        match (kind, self.records.get_mut(&ticket)) {
            (Kind::First, None) => {
                self.records.insert(ticket, Record { may_be_running: !self.has_caught_up, ..Record::default() });
                true
            }
            (Kind::Retry, Some(record)) => {
                record.due.take_if(|due| *due <= now).is_some_and(|due| self.waiting.remove(&(due, ticket)))
            }
            _ => false,
        }
    }

    /// Drops the waiting records strictly between two tickets, because the service no longer offers those messages.
    fn forget_between(&mut self, low: Ticket, high: Ticket) {
        let between = self.records.range(low.saturating_add(1)..).take_while(|(ticket, _)| **ticket < high);
        let gone: Vec<_> = between.filter_map(|(ticket, record)| Some((record.due?, *ticket))).collect();
        for (due, ticket) in gone {
            self.waiting.remove(&(due, ticket));
            self.records.remove(&ticket);
        }
    }

    /// Returns a message to send. The caller must pass it to [`Self::finish`].
    pub fn next_attempt(&mut self, now: Instant) -> Option<Attempt> {
        // Retries get half of the connections at most, because they may all hang until their timeout.
        let may_retry = self.running[Kind::Retry as usize] < self.policy.concurrency.div_ceil(2);
        let can_start = |kind: &Kind| !self.unsent[*kind as usize].is_empty() && (*kind == Kind::First || may_retry);
        let kind = self.last_started.successors().into_iter().find(can_start)?;
        if self.running() >= self.policy.concurrency
            || now < self.started_at + self.spacing
            || self.report_len() < self.answers.len()
        {
            return None;
        }
        (self.last_started, self.started_at) = (kind, now);
        self.running[kind as usize] += 1;
        self.unsent[kind as usize].pop_front()
    }

    /// Takes the outcome of an attempt. `jitter` is a random number from 0 to 1.
    pub fn finish(&mut self, attempt: Attempt, outcome: Outcome, now: Instant, jitter: f64) -> Verdict {
        let Attempt { message, ticket, kind } = attempt;
        self.running[kind as usize] -= 1;
        self.pace(&outcome);
        let record = self.records.entry(ticket).or_default();
        record.attempts = record.attempts.saturating_add(1);
        let mut is_last = self.policy.max_attempts.is_some_and(|max| record.attempts >= max);
        let Setback { cause, retry_after, may_be_running } = match outcome {
            Outcome::Retry(setback) => setback,
            Outcome::Conflict(_) if record.may_be_running => {
                record.conflicts += 1;
                Setback { cause: "status 409, perhaps because of an earlier attempt".to_owned(), ..Setback::default() }
            }
            // During a handover, another worker may have sent the message too. This wait has its own end, and to give
            // up before it would turn every ordinary conflict into a failure.
            Outcome::Conflict(_) if now < *record.first_conflict.get_or_insert(now) + self.policy.timeout => {
                is_last = false;
                Setback { cause: "status 409, perhaps because of another worker".to_owned(), ..Setback::default() }
            }
            Outcome::Conflict(response) => return self.conclude(ticket, message.answer(Ok(response))),
            Outcome::Final(result) => return self.conclude(ticket, message.answer(result)),
        };
        record.may_be_running |= may_be_running;
        let attempts = record.attempts;
        if is_last || record.conflicts > CONFLICT_RETRIES {
            return self.conclude(ticket, message.answer(Err(format!("gave up after attempt {attempts}: {cause}"))));
        }
        if kind == Kind::Retry || self.waiting.len() < WAITING_MAX {
            self.postpone(ticket, now + self.policy.delay(attempts, retry_after, jitter));
        } else {
            self.records.remove(&ticket);
            self.rescan_at.get_or_insert(now + self.policy.max_delay);
        }
        Verdict::Retried(cause)
    }

    fn pace(&mut self, outcome: &Outcome) {
        if let Outcome::Retry(setback) = outcome {
            self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
            if self.failures_in_a_row >= FAILURES_BEFORE_SPACING {
                self.spacing = self.policy.spacing(setback.retry_after);
            }
        } else {
            (self.failures_in_a_row, self.spacing) = (0, Duration::ZERO);
        }
    }

    fn postpone(&mut self, ticket: Ticket, due: Instant) {
        self.records.entry(ticket).or_default().due = Some(due);
        self.waiting.insert((due, ticket));
    }

    fn conclude(&mut self, ticket: Ticket, answer: Answer) -> Verdict {
        let verdict = answer.result.as_ref().err().cloned().map_or(Verdict::Answered, Verdict::GivenUp);
        self.answers.push_back((ticket, answer));
        verdict
    }

    /// Returns the answers for one request. The caller must pass them to [`Self::reported`].
    pub fn next_report(&mut self) -> Option<Vec<(Ticket, Answer)>> {
        let len = self.report_len();
        (len > 0).then(|| self.answers.drain(..len).collect())
    }

    fn report_len(&self) -> usize {
        let mut bytes = 0;
        let fits = |(_, answer): &&(Ticket, Answer)| {
            bytes += answer.bytes();
            bytes <= REPORT_BYTES_MAX
        };
        self.answers.iter().take(BATCH_MAX).take_while(fits).count()
    }

    /// Takes the result of a report. The answers that it has not settled are reported again.
    pub fn reported(&mut self, report: Vec<(Ticket, Answer)>, settled: &[bool]) {
        for (index, (ticket, answer)) in report.into_iter().enumerate() {
            match settled.get(index) {
                Some(true) => self.settled.push(ticket),
                _ => self.answers.push_back((ticket, answer)),
            }
        }
    }

    /// Returns the next time after `now` at which the queue may have new work without any other event.
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        let times = [self.waiting.first().map(|(due, _)| *due), self.rescan_at, Some(self.started_at + self.spacing)];
        times.into_iter().flatten().filter(|time| *time > now).min()
    }

    /// Returns the number of running attempts.
    pub fn running(&self) -> usize {
        self.running.iter().sum()
    }
}
