//! Finds the messages to send: new ones by a scan, and failed ones when they are due.

use std::time::Instant;

use bytes::Bytes;
use lockstep_types::outbox::Message;

use super::{Fetch, Kind, Queue, Record, Stage, Ticket};

/// The number and the size of unsent messages of one [`Kind`] at which fetching pauses.
pub(super) const PREFETCH: usize = 256;
const PREFETCH_BYTES: usize = 512 << 10;
/// The number of failed messages that have a record. A later scan finds the others.
pub(super) const WAITING_MAX: usize = 16_384;

impl Queue {
    /// Notes that the service may have new messages.
    pub fn wake(&mut self) {
        self.has_more = true;
    }

    /// Drops the unsent messages, which an admin may have withdrawn, and scans from the start. No fetch may be running.
    pub fn rescan(&mut self, now: Instant) {
        let [first, retries] = std::mem::take(&mut self.unsent);
        for (ticket, _) in first {
            self.forget(ticket);
        }
        for (ticket, _) in retries {
            self.advance(ticket, Stage::Waiting(now));
        }
        self.scanned = 0;
        self.has_more = true;
        self.has_caught_up = false;
        self.rescan_at = None;
        self.debug_check();
    }

    /// Returns what to fetch. No other fetch may be running.
    pub fn next_fetch(&mut self, now: Instant) -> Option<Fetch> {
        // No fetch is running that could still list the settled messages.
        for ticket in std::mem::take(&mut self.settled) {
            self.forget(ticket);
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
        let is_due = |record: &Record| matches!(record.stage, Stage::Waiting(due) if due <= now);
        let due = self.records.range(first..).take_while(|(_, record)| is_due(record));
        let limit = due.take(PREFETCH).count();
        if limit == 0 {
            return None;
        }
        Some(Fetch { after: first.saturating_sub(1), limit, kind })
    }

    fn has_room(&self, kind: Kind) -> bool {
        let unsent = &self.unsent[kind as usize];
        if unsent.len() >= PREFETCH {
            return false;
        }
        let bytes: usize = unsent.iter().map(|(_, message)| message.request.bytes()).sum();
        bytes < PREFETCH_BYTES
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
                self.unsent[fetch.kind as usize].push_back((ticket, message));
            }
        }
        if is_end {
            self.forget_between(last, Ticket::MAX);
        }
        if fetch.kind == Kind::First {
            self.scanned = last;
            self.has_more = !is_end;
            self.has_caught_up |= is_end;
        }
        self.debug_check();
    }

    /// Records that the worker holds a fetched message, if that needs an attempt of this kind.
    fn claim(&mut self, ticket: Ticket, kind: Kind, now: Instant) -> bool {
        match (kind, self.records.get(&ticket).map(|record| record.stage)) {
            (Kind::First, None) => {
                let record = Record {
                    stage: Stage::Fetched,
                    kind,
                    number: 0,
                    count: 0,
                    conflicts: 0,
                    uncertain: None,
                    is_recorded: false,
                    is_inherited: !self.has_caught_up,
                };
                self.records.insert(ticket, record);
            }
            (Kind::Retry, Some(Stage::Waiting(due))) if due <= now => {
                self.advance(ticket, Stage::Fetched);
            }
            _ => return false,
        }
        true
    }

    /// Drops the waiting records strictly between two tickets, because the service no longer offers those messages.
    fn forget_between(&mut self, low: Ticket, high: Ticket) {
        let between = self.records.range(low.saturating_add(1)..).take_while(|(ticket, _)| **ticket < high);
        let waiting = between.filter(|(_, record)| matches!(record.stage, Stage::Waiting(_)));
        let gone: Vec<_> = waiting.map(|(ticket, _)| *ticket).collect();
        for ticket in gone {
            self.forget(ticket);
        }
    }

    /// Fetches a message again when it is due, or leaves it to a later scan if too many are waiting.
    pub(super) fn postpone(&mut self, ticket: Ticket, due: Instant, now: Instant) {
        if self.waiting.len() < WAITING_MAX || self.records[&ticket].kind == Kind::Retry {
            self.advance(ticket, Stage::Waiting(due));
        } else {
            self.advance(ticket, Stage::Settled);
            self.rescan_at.get_or_insert(now + self.policy.max_delay);
        }
    }
}
