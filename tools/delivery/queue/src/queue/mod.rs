//! Decides which messages of one destination to fetch, send and report.
//!
//! A message goes round these [stages](Stage) until the service says that it is done:
//!
//! ```text
//! Fetched -> Asking -> Granted -> Running -> Reporting -> Waiting -> Fetched
//! ```
//!
//! It is sent only after the service has recorded the attempt. The grant tells what earlier workers have done, so a
//! restart forgets neither the count of attempts nor that one of them may have acted.
//!
//! A scan by ticket finds new messages. After a failed attempt, the queue keeps only a small record, and fetches the
//! message again when it is due. Failing messages therefore never fill the space that later ones need. First attempts
//! and retries also take turns, both in fetching and in sending.
//!
//! For example, the destination answers the first attempt at ticket 7 with a 503:
//!
//! | Event | Stage | Place |
//! |---|---|---|
//! | The scan finds the message | `Fetched` | `unsent`, among the first attempts |
//! | The queue asks the service for attempt 1 | `Asking` | `reports`, then a batch |
//! | The service grants it | `Granted` | `granted` |
//! | The host sends it | `Running` | The host |
//! | The 503 arrives | `Reporting` | `reports`, then a batch |
//! | The service has recorded that | `Waiting` | `waiting`, without the content |
//! | The delay ends, and a fetch returns the message | `Fetched` | `unsent`, among the retries |
//!
//! Only [`Queue::advance`] changes a stage, and only [`Queue::forget`] removes a record. Both keep the indexes by stage
//! in line, and assert the step. Nothing that the service or a destination sends can fail an assertion.

mod attempts;
mod scan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use lockstep_types::attempt::AttemptId;
use lockstep_types::outbox::Message;

use crate::policy::Policy;
use crate::reports::{Item, Purpose, Reports};

/// The most records with which a debug build checks the whole queue at each page and batch. More would slow down tests.
const CHECKED_RECORDS_MAX: usize = 128;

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
    /// The ticket after which to start.
    pub after: Ticket,
    /// The most messages to return.
    pub limit: usize,
    kind: Kind,
}

/// A message to send now.
#[derive(Debug)]
pub struct Attempt {
    /// The message.
    pub message: Message,
    /// The time after which the host must abandon the attempt.
    pub timeout: Duration,
    ticket: Ticket,
    id: AttemptId,
    /// When the queue first asked the service for this attempt.
    asked_at: Instant,
    /// When the host got it.
    started_at: Instant,
    /// Whether an attempt that may have acted had its key in another form.
    is_key_changed: bool,
}

/// What becomes of an attempt that the service has granted.
#[derive(Debug)]
pub enum Next {
    /// The host must make it, and pass it to [`Queue::finish`].
    Send(Attempt),
    /// The queue has dropped the attempt at the message with this id.
    Skipped(u64, Verdict),
}

/// What an attempt has led to.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The machine gets the response.
    Answered,
    /// The message is sent again, for this cause.
    Retried(String),
    /// The machine gets a failure with this reason.
    GivenUp(String),
}

/// Where a message is. Each stage has one place in the [`Queue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// In `unsent`.
    Fetched,
    /// The start of an attempt is in `reports` or in a batch.
    Asking,
    /// In `granted`.
    Granted,
    /// The host has the attempt.
    Running,
    /// The end of an attempt is in `reports` or in a batch.
    Reporting,
    /// In `waiting`, until this time.
    Waiting(Instant),
    /// In `settled`.
    Settled,
}

impl Stage {
    /// Returns whether the message takes up one of the policy's concurrent attempts.
    fn is_active(self) -> bool {
        matches!(self, Stage::Asking | Stage::Granted | Stage::Running)
    }
}

#[derive(Debug)]
struct Record {
    stage: Stage,
    /// Is [`Kind::Retry`] once the message has been fetched again after a wait.
    kind: Kind,
    /// The number of the last attempt that the service has, and how many of its attempts count.
    number: u32,
    count: u32,
    conflicts: u8,
    /// The age that the first attempt which may have acted had at some time.
    uncertain: Option<(Duration, Instant)>,
    /// Whether the service has recorded the last attempt.
    is_recorded: bool,
    /// Whether an earlier worker may have had the message. It matters only if the service records no attempts.
    is_inherited: bool,
}

impl Record {
    fn uncertain_for(&self, now: Instant) -> Option<Duration> {
        let (age, measured_at) = self.uncertain?;
        Some(age.saturating_add(now.saturating_duration_since(measured_at)))
    }
}

/// The messages of one destination.
#[derive(Debug)]
pub struct Queue {
    policy: Policy,
    /// Tells this queue's attempts from those of other workers.
    nonce: u64,
    records: BTreeMap<Ticket, Record>,
    waiting: BTreeSet<(Instant, Ticket)>,
    /// The fetched messages, by [`Kind`].
    unsent: [VecDeque<(Ticket, Message)>; 2],
    granted: VecDeque<Attempt>,
    /// The number of [active](Stage::is_active) messages, by [`Kind`].
    active: [usize; 2],
    reports: Reports,
    /// Messages keep their records until the next fetch, because the current one may still list them.
    settled: Vec<Ticket>,
    /// The last ticket that the scan has seen, and whether there may be later ones.
    scanned: Ticket,
    has_more: bool,
    /// Whether the scan has reached the end since it began.
    has_caught_up: bool,
    /// When to look for the failed messages that have no record.
    rescan_at: Option<Instant>,
    last_fetched: Kind,
    last_started: Kind,
    started_at: Instant,
    failures_in_a_row: u32,
    spacing: Duration,
    /// The end of a rate limit on all messages.
    held_until: Instant,
}

impl Queue {
    /// Creates a queue. `nonce` is a random number.
    pub fn new(policy: Policy, nonce: u64, now: Instant) -> Self {
        Queue {
            policy,
            nonce,
            records: BTreeMap::new(),
            waiting: BTreeSet::new(),
            unsent: Default::default(),
            granted: VecDeque::new(),
            active: [0; 2],
            reports: Reports::new(now),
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
            held_until: now,
        }
    }

    /// Returns the next time after `now` at which the queue may have new work without any other event.
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        let due = self.waiting.first().map(|(due, _)| *due);
        let times = [due, self.rescan_at, self.reports.deadline(), Some(self.next_start())];
        times.into_iter().flatten().filter(|time| *time > now).min()
    }

    /// Returns whether an attempt has begun that is not reported yet, apart from those in a running batch.
    pub fn is_busy(&self) -> bool {
        self.active != [0; 2] || self.reports.len() > 0
    }

    /// Checks that every message is in the place of its stage, and in no other. This visits all of them, so it is for
    /// tests.
    ///
    /// # Panics
    /// If the queue is inconsistent.
    pub fn check(&self) {
        let mut placed = BTreeSet::new();
        let mut place = |ticket: Ticket, stage: Stage| {
            assert!(placed.insert(ticket), "ticket {ticket} is in two places");
            let record = self.records.get(&ticket).unwrap_or_else(|| panic!("ticket {ticket} has no record"));
            assert_eq!(record.stage, stage, "ticket {ticket} is in the place of another stage");
            record.kind
        };
        for kind in [Kind::First, Kind::Retry] {
            for (ticket, _) in &self.unsent[kind as usize] {
                assert_eq!(place(*ticket, Stage::Fetched), kind, "ticket {ticket} is among the other kind");
            }
            let active = self.records.values().filter(|record| record.kind == kind && record.stage.is_active());
            assert_eq!(active.count(), self.active[kind as usize], "wrong count of the active kind {kind:?}");
        }
        for Item { ticket, purpose, .. } in self.reports.iter() {
            let stage = if matches!(purpose, Purpose::Begin(_)) { Stage::Asking } else { Stage::Reporting };
            place(*ticket, stage);
        }
        for attempt in &self.granted {
            place(attempt.ticket, Stage::Granted);
        }
        for &(due, ticket) in &self.waiting {
            place(ticket, Stage::Waiting(due));
        }
        for &ticket in &self.settled {
            place(ticket, Stage::Settled);
        }

        // The host has the rest.
        let mut in_batch = 0;
        for (ticket, record) in self.records.iter().filter(|(ticket, _)| !placed.contains(ticket)) {
            match record.stage {
                Stage::Running => {}
                Stage::Asking | Stage::Reporting => in_batch += 1,
                stage => panic!("ticket {ticket} is missing from the place of {stage:?}"),
            }
        }
        assert_eq!(in_batch, self.reports.in_batch(), "a report is lost");
    }

    fn debug_check(&self) {
        if cfg!(debug_assertions) && self.records.len() <= CHECKED_RECORDS_MAX {
            self.check();
        }
    }

    fn next_start(&self) -> Instant {
        self.held_until.max(self.started_at + self.spacing)
    }

    /// Moves a message to its next stage, and returns its record. The caller moves its content.
    fn advance(&mut self, ticket: Ticket, next: Stage) -> &mut Record {
        use Stage::{Asking, Fetched, Granted, Reporting, Running, Settled, Waiting};
        let record = self.records.get_mut(&ticket).expect("a message that the queue holds has a record");
        let is_allowed = matches!(
            (record.stage, next),
            (Fetched, Asking | Waiting(_))
                | (Asking, Granted | Fetched | Waiting(_) | Settled)
                | (Granted, Running)
                | (Running, Reporting)
                | (Reporting, Waiting(_) | Settled)
                | (Waiting(_), Fetched)
        );
        assert!(is_allowed, "ticket {ticket} cannot go from {:?} to {next:?}", record.stage);
        let previous = std::mem::replace(&mut record.stage, next);
        if let Waiting(due) = previous {
            assert!(self.waiting.remove(&(due, ticket)), "ticket {ticket} was not among the waiting");
            record.kind = Kind::Retry;
        }
        match next {
            Waiting(due) => assert!(self.waiting.insert((due, ticket)), "ticket {ticket} waits twice"),
            Settled => self.settled.push(ticket),
            _ => {}
        }
        let active = &mut self.active[record.kind as usize];
        if previous.is_active() {
            *active = active.checked_sub(1).expect("an active message is counted");
        }
        if next.is_active() {
            *active += 1;
        }
        assert!(self.active.iter().sum::<usize>() <= self.policy.concurrency, "too many attempts are active");
        record
    }

    /// Removes the record of a message. The caller has taken it out of `unsent` or `settled`.
    fn forget(&mut self, ticket: Ticket) {
        let record = self.records.remove(&ticket).expect("a message that the queue holds has a record");
        match record.stage {
            Stage::Waiting(due) => {
                assert!(self.waiting.remove(&(due, ticket)), "ticket {ticket} was not among the waiting");
            }
            Stage::Fetched | Stage::Settled => {}
            stage => panic!("ticket {ticket} is forgotten during an attempt, at {stage:?}"),
        }
    }
}
