//! One pool's free memory, and the order in which connections get it.
//!
//! Two rules keep one connection from hurting the others:
//!
//! - A connection gets more only while it holds at most a multiple of what is free (Choudhury and Hahne's dynamic
//!   threshold). A lone client can use much of the pool, but always leaves room for the next one.
//! - Connections that wait are served equal numbers of bytes (self-clocked fair queueing). A small request overtakes
//!   large ones, but cannot starve them.
//!
//! For example, new work gets 700 bytes of a pool of 800, and the multiple is 1:
//!
//! ```text
//! request     holds   room   result
//! A for 400       0    700   A gets it.
//! A for 100     400    300   A waits, because it holds more than the room that is left.
//! B for 100       0    300   B gets it, although A has asked first.
//! ```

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
    /// The serial number of the last ticket.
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
            Claim::New => {
                // New work ranks as if it joined the queue, behind every waiter that is due at the same time.
                let ticket = (self.clock + bytes as u64, u64::MAX);
                self.take_turn(ticket, held, bytes)
            }
            Claim::Queued(ticket) => self.take_turn(ticket, held, bytes),
            Claim::Started => bytes <= free && self.is_within_share(held, free),
            Claim::Urgent => bytes <= free,
            Claim::Forced => true,
        };
        if fits {
            self.used += bytes;
            if held == 0 {
                self.holders += 1;
            }
        }
        fits
    }

    /// Returns whether the work with this ticket may be served, and if so advances the virtual time to it.
    fn take_turn(&mut self, ticket: Ticket, held: usize, bytes: usize) -> bool {
        if !self.has_room(bytes) || !self.is_within_share(held, self.room()) {
            return false;
        }
        if let Some((front, _)) = self.front()
            && *front < ticket
        {
            return false;
        }
        let (due_at, _) = ticket;
        self.clock = self.clock.max(due_at);
        true
    }

    /// Takes `bytes` back from a connection that has `held`, including them.
    pub fn release(&mut self, held: usize, bytes: usize) {
        if held == bytes {
            self.holders -= 1;
        }
        self.used -= bytes;
        self.wake_front();
    }

    /// Adds a waiter to the queue. The more bytes it wants, the later it is due.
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
        if let Some((_, waiter)) = self.front()
            && self.has_room(waiter.bytes)
        {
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

    /// Returns the waiter whose turn it is. It skips connections beyond their share, and outsize work without room.
    fn front(&self) -> Option<(&Ticket, &Waiter)> {
        self.queue.iter().find(|(_, Waiter { account, bytes, .. })| {
            self.is_within_share(account.held(self.pool), self.room())
                && (self.has_room(*bytes) || !self.is_outsize(*bytes))
        })
    }

    /// Returns the free bytes for new work, which leaves the last eighth of the pool alone.
    fn room(&self) -> usize {
        (self.limit - self.limit / 8).saturating_sub(self.used)
    }

    /// Work that is larger than the pool gets it once it is nearly empty.
    fn has_room(&self, bytes: usize) -> bool {
        let three_quarters = self.limit - self.limit / 4;
        let needed = bytes.min(three_quarters).max(1);
        needed <= self.room()
    }

    fn is_within_share(&self, held: usize, free: usize) -> bool {
        held <= free.saturating_mul(self.pool.share_of_free())
    }
}
