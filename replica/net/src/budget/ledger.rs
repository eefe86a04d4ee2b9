//! One pool's free memory, and the order in which connections get it.
//!
//! Two rules keep one connection from hurting the others:
//!
//! - A connection gets more only while it holds at most a multiple of what is free (Choudhury and Hahne's dynamic
//!   threshold). A lone client can use much of the pool, but always leaves room for the next one.
//! - Connections that wait are served equal numbers of bytes (self-clocked fair queueing). A small request overtakes
//!   large ones, but cannot starve them.

use std::collections::BTreeMap;
use std::task::Waker;

use super::{Account, Pool};

/// A place in the queue: the virtual time at which a waiter is due, and a serial number.
pub(super) type Ticket = (u64, u64);

#[derive(Debug)]
pub(super) struct Ledger {
    pool: Pool,
    pub limit: usize,
    pub used: usize,
    /// The connections that hold some of it.
    pub holders: usize,
    /// The virtual time in bytes, which advances as waiters are served.
    clock: u64,
    tickets: u64,
    queue: BTreeMap<Ticket, Waiter>,
}

#[derive(Debug)]
struct Waiter {
    account: Account,
    bytes: usize,
    waker: Waker,
}

/// The strength of a claim on memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// New work. It respects the queue, and leaves the last eighth of the pool to the other claims.
    New,
    /// The same, for work that has waited.
    Queued(Ticket),
    /// Work that has started. It skips the queue.
    Started,
    /// Memory whose refusal would lose a result or a connection. It may exceed the connection's share.
    Urgent,
    /// Memory that is in use whatever the pool says.
    Forced,
}

impl Ledger {
    pub fn new(pool: Pool, limit: usize) -> Self {
        Ledger { pool, limit, used: 0, holders: 0, clock: 0, tickets: 0, queue: BTreeMap::new() }
    }

    /// Takes `bytes` for a connection that has `held`, if the claim allows it.
    pub fn take(&mut self, claim: Claim, held: usize, bytes: usize) -> bool {
        let free = self.limit.saturating_sub(self.used);
        let fits = match claim {
            Claim::New => self.take_turn((self.clock + bytes as u64, u64::MAX), held, bytes),
            Claim::Queued(ticket) => self.take_turn(ticket, held, bytes),
            Claim::Started => bytes <= free && self.is_within_share(held, free),
            Claim::Urgent => bytes <= free,
            Claim::Forced => true,
        };
        if fits {
            self.used += bytes;
            self.holders += usize::from(held == 0);
        }
        fits
    }

    fn take_turn(&mut self, ticket: Ticket, held: usize, bytes: usize) -> bool {
        let is_due = self.has_room(bytes)
            && self.is_within_share(held, self.room())
            && self.front().is_none_or(|(front, _)| ticket <= *front);
        if is_due {
            self.clock = self.clock.max(ticket.0);
        }
        is_due
    }

    pub fn release(&mut self, held: usize, bytes: usize) {
        self.holders -= usize::from(held == bytes);
        self.used -= bytes;
        self.wake_front();
    }

    pub fn join(&mut self, account: &Account, bytes: usize, waker: Waker) -> Ticket {
        self.tickets += 1;
        let ticket = (self.clock + bytes as u64, self.tickets);
        self.queue.insert(ticket, Waiter { account: account.clone(), bytes, waker });
        ticket
    }

    pub fn leave(&mut self, ticket: Ticket) {
        self.queue.remove(&ticket);
        self.wake_front();
    }

    /// Wakes the waiter whose turn it is. The waiter takes the memory only when it runs, so a task can replace one
    /// charge by another without losing the memory in between.
    pub fn wake_front(&self) {
        if let Some((_, waiter)) = self.front().filter(|(_, waiter)| self.has_room(waiter.bytes)) {
            waiter.waker.wake_by_ref();
        }
    }

    /// Returns whether the pool is nearly full, or too full for a connection that has less than its share.
    pub fn is_short(&self) -> bool {
        let is_starved = |Waiter { account, bytes, .. }: &Waiter| {
            !self.has_room(*bytes) && self.is_within_share(account.held(self.pool), self.room())
        };
        self.used > self.limit / 5 * 4 || self.queue.values().any(is_starved)
    }

    pub fn waiters(&self) -> usize {
        self.queue.len()
    }

    /// Returns whether work is so large that the others do not wait for it.
    pub fn is_outsize(&self, bytes: usize) -> bool {
        bytes > self.limit / 4
    }

    fn front(&self) -> Option<(&Ticket, &Waiter)> {
        self.queue.iter().find(|(_, Waiter { account, bytes, .. })| {
            self.is_within_share(account.held(self.pool), self.room())
                && (self.has_room(*bytes) || !self.is_outsize(*bytes))
        })
    }

    fn room(&self) -> usize {
        (self.limit - self.limit / 8).saturating_sub(self.used)
    }

    /// Work that is larger than the pool gets it once it is nearly empty.
    fn has_room(&self, bytes: usize) -> bool {
        bytes.min(self.limit - self.limit / 4).max(1) <= self.room()
    }

    fn is_within_share(&self, held: usize, free: usize) -> bool {
        held <= free.saturating_mul(self.pool.share_of_free())
    }
}
