//! A client's request from its arrival to its answer: proposed here, or forwarded to the leader. DESIGN §8: any replica takes
//! any request.
//!
//! A request is held until it is answered or its deadline passes, and sent again when the leader changes: a session makes
//! that exactly once. A command without a session is sent again only if who had it says that it was not proposed; else
//! its client is told that nobody knows. What is held is bounded; beyond that it is refused before it reaches a log.
//!
//! | module | what it does |
//! |---|---|
//! | `commands` | proposing, forwarding and answering commands |
//! | `reads` | from which height on reads may be answered, and answering them |

mod commands;
mod reads;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use lockstep_consensus::{Moment, ReadId, RoleName};
use lockstep_types::command::is_repeatable;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use lockstep_types::{BlockRef, Height, Outcome, Slot, View};
use lockstep_wal::Disk;

use crate::engine::Engine;
use crate::message::{ForwardResult, PeerMessage};

/// Requests held at most.
const OPEN_MAX: usize = 1 << 16;
/// Bytes of requests held at most, and the same again for those that peers forwarded.
const OPEN_BYTES_MAX: usize = 64 << 20;
/// Bytes of one command: a request body and what stands around it.
const COMMAND_BYTES_MAX: usize = REQUEST_BYTES_MAX + 64;
/// Bytes of answers to reads in one turn, beyond which the rest waits for the next.
const READ_BYTES: usize = 1 << 20;
/// Questions about reads that the rules have not decided, at most.
const QUESTIONS_MAX: usize = 4096;
/// A forwarded request without an answer is sent again after this many microseconds: messages get lost.
const AGAIN: u64 = 1_000_000;
/// For one that must not be sent twice: as long as its leader leads, it may still answer.
const SILENT: u64 = 3_000_000;
/// Between two looks at what is overdue.
const SCAN: u64 = 100_000;
/// How long a request waits for a leader before it is refused.
const LEADERLESS: u64 = 3_000_000;

/// Names a request in the host's books. Never used twice by one process; below 2⁴⁰.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

impl Token {
    /// Bits of a forwarded request's id that are its token. Those above say how often its replica has started.
    const BITS: u32 = 40;

    /// Of a request that was forwarded with this id, at the replica that forwarded it.
    pub fn of_forward(id: u64) -> Token {
        Token(id & ((1 << Token::BITS) - 1))
    }
}

/// What a client wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Canonical bytes of a command for the log.
    Command(Bytes),
    /// A linearizable read of the state machine.
    Read(Bytes),
}

impl Operation {
    fn size(&self) -> usize {
        match self {
            Operation::Command(bytes) | Operation::Read(bytes) => bytes.len(),
        }
    }
}

/// What a client is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The command was committed and applied.
    Outcome(Outcome),
    /// The machine's answer to a read.
    Read(Bytes),
    /// Neither.
    Refused(Refusal),
}

/// Why there is no answer. Unless `never_proposed`, the command may still be executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Too much is held already; this request reached no log.
    Overloaded,
    /// No leader is known, for seconds.
    NoLeader {
        /// This request reached no log.
        never_proposed: bool,
    },
    /// Nobody knows what became of a command without a session: who had it is gone, or took over a state without its answers.
    LeaderLost,
    /// The state of this replica is in doubt: it answers no reads.
    Fenced,
    /// The deadline passed.
    Deadline {
        /// This request reached no log.
        never_proposed: bool,
    },
}

/// Everything between arrival and answer.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    open: BTreeMap<Token, Open>,
    open_bytes: usize,
    /// Open requests that no one works on: to be dispatched when a leader is known.
    waiting: BTreeSet<Token>,
    /// Commands to propose here, in order.
    queue: VecDeque<(Origin, Bytes)>,
    queue_bytes: usize,
    /// Blocks proposed here and not applied yet.
    proposed: BTreeMap<Height, (BlockRef, Vec<Origin>)>,
    /// The view of the last committed block when these were looked at.
    decided_in: View,
    /// Forwarded commands that are queued or proposed here.
    from_peers: BTreeSet<(Slot, u64)>,
    /// Reads that the leader could not decide: asked again at the next scan, or of the next leader.
    put_off: Vec<Token>,
    /// Reads that the rules are deciding.
    reads: BTreeMap<ReadId, ReadOrigin>,
    next_read: u64,
    /// Reads that wait for the next question: of a leader to the rules, once a turn; of a follower to the leader.
    reads_next: Vec<Token>,
    /// The question under way.
    reads_asked: Option<ReadsAsked>,
    /// Reads that wait for a height to be applied.
    reads_at: BTreeMap<Height, Vec<Token>>,
    leader: Option<Slot>,
    /// Since when it is this one, or none.
    leader_since: Moment,
    scan_at: Moment,
}

#[derive(Debug)]
struct Open {
    operation: Operation,
    deadline: Moment,
    arrived: Moment,
    /// How often it was queued here or forwarded: from the first time on it may have reached a log.
    attempts: u32,
    held: Held,
}

/// Where a request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Held {
    /// Here: it waits for a leader, or this replica is the leader.
    Here,
    /// It was forwarded to this replica, at this moment.
    By { holder: Slot, since: Moment },
    /// The same, and this replica did not propose it.
    Returned { by: Slot, since: Moment },
}

impl Open {
    /// Whether it does no harm to execute it again.
    fn is_repeatable(&self) -> bool {
        match &self.operation {
            Operation::Read(_) => true,
            Operation::Command(command) => is_repeatable(command) || lockstep_types::planted!("single-repeated"),
        }
    }

    /// Whether this replica is to answer it.
    fn is_held_by(&self, slot: Slot) -> bool {
        matches!(self.held, Held::By { holder, .. } if holder == slot)
    }

    /// Whether it may be sent again.
    fn may_repeat(&self) -> bool {
        matches!(self.held, Held::Returned { .. }) || self.is_repeatable()
    }

    /// Whether nothing is to be expected any more of the attempt under way.
    fn is_overdue(&self, now: Moment, leader: Option<Slot>) -> bool {
        match self.held {
            Held::Here => false,
            Held::Returned { since, .. } => now.since(since) >= AGAIN,
            Held::By { holder, since } if leader == Some(holder) && !self.is_repeatable() => now.since(since) >= SILENT,
            Held::By { since, .. } => now.since(since) >= AGAIN,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Client(Token),
    Peer(Slot, u64),
    /// This replica itself, which waits for no answer.
    Own,
}

#[derive(Debug)]
enum ReadOrigin {
    Clients(Vec<Token>),
    Peer(Slot, u64),
}

#[derive(Debug)]
struct ReadsAsked {
    id: u64,
    to: Slot,
    since: Moment,
    tokens: Vec<Token>,
}

impl Requests {
    /// Requests that are held.
    pub fn open(&self) -> usize {
        self.open.len()
    }

    pub fn deadline(&self) -> Moment {
        if self.open.is_empty() { Moment::from_micros(u64::MAX) } else { self.scan_at }
    }

    /// Who waits no more needs no place in the log, nor among the reads: a leader that cannot propose, or whose state is in doubt, would be
    /// filled with them.
    fn forget_closed(&mut self) {
        let Requests { open, queue, queue_bytes, reads, reads_next, reads_at, .. } = self;
        reads_next.retain(|token| open.contains_key(token));
        for origin in reads.values_mut() {
            if let ReadOrigin::Clients(tokens) = origin {
                tokens.retain(|token| open.contains_key(token));
            }
        }
        reads_at.retain(|_, tokens| {
            tokens.retain(|token| open.contains_key(token));
            !tokens.is_empty()
        });
        queue.retain(|(origin, command)| {
            let stays = match origin {
                Origin::Client(token) => open.contains_key(token),
                Origin::Peer(..) | Origin::Own => true,
            };
            if !stays {
                *queue_bytes -= command.len();
            }
            stays
        });
    }

    fn close(&mut self, token: Token) -> Option<Open> {
        let open = self.open.remove(&token)?;
        self.open_bytes -= open.operation.size();
        self.waiting.remove(&token);
        Some(open)
    }
}

impl<D: Disk> Engine<D> {
    /// A request arrived.
    pub(crate) fn open_request(&mut self, now: Moment, token: Token, operation: Operation, deadline: Moment) {
        if let Operation::Read(_) = operation
            && self.divergence.is_fenced()
        {
            self.out.replies.push((token, Answer::Refused(Refusal::Fenced)));
            return;
        }
        let size = operation.size();
        if self.requests.open.len() >= OPEN_MAX || self.requests.open_bytes + size > OPEN_BYTES_MAX {
            self.out.replies.push((token, Answer::Refused(Refusal::Overloaded)));
            return;
        }
        if self.requests.open.is_empty() {
            self.requests.scan_at = now.plus(SCAN);
        }
        self.requests.open_bytes += size;
        let open = Open { operation, deadline, arrived: now, attempts: 0, held: Held::Here };
        let before = self.requests.open.insert(token, open);
        assert!(before.is_none(), "token {token:?} was used twice");
        match self.leader(now) {
            Some(leader) => self.dispatch(now, token, leader),
            None => {
                self.requests.waiting.insert(token);
            }
        }
    }

    /// Sets to work on a request that nobody works on.
    fn dispatch(&mut self, now: Moment, token: Token, leader: Slot) {
        let leads = self.core.role() == RoleName::Leader;
        let id = self.wire_id(token.0);
        let Some(open) = self.requests.open.get_mut(&token) else { return };
        match &open.operation {
            Operation::Command(command) if leads => {
                open.attempts += 1;
                self.requests.queue_bytes += command.len();
                self.requests.queue.push_back((Origin::Client(token), command.clone()));
            }
            Operation::Command(command) => {
                open.attempts += 1;
                open.held = Held::By { holder: leader, since: now };
                let message = PeerMessage::Forward { id, command: command.clone() };
                self.send(leader, message);
            }
            Operation::Read(_) => {
                self.requests.reads_next.push(token);
                if !leads {
                    self.ask_leader(now);
                }
            }
        }
    }

    fn wait_again(&mut self, token: Token) {
        if let Some(open) = self.requests.open.get_mut(&token) {
            if !open.is_repeatable() {
                // Its only attempt was not proposed.
                open.attempts = 0;
            }
            open.held = Held::Here;
            self.requests.waiting.insert(token);
        }
    }

    /// An id that no earlier start of this replica used.
    fn wire_id(&self, number: u64) -> u64 {
        (self.boot << Token::BITS) | number
    }

    /// Looks at what changed since the last poll: the leader, and what is overdue.
    pub(crate) fn drive_requests(&mut self, now: Moment) {
        self.give_up_replaced();
        let leader = self.leader(now);
        if leader != self.requests.leader {
            self.requests.leader = leader;
            self.requests.leader_since = now;
            self.leader_changed();
        }
        if now >= self.requests.scan_at {
            self.requests.scan_at = now.plus(SCAN);
            self.scan(now);
        }
        if let Some(leader) = leader {
            for token in std::mem::take(&mut self.requests.waiting) {
                self.dispatch(now, token, leader);
            }
        }
        if self.requests.reads_next.is_empty() {
            return;
        }
        if leader.is_none() {
            let tokens = std::mem::take(&mut self.requests.reads_next);
            self.requests.waiting.extend(tokens);
        } else if self.core.role() == RoleName::Leader {
            // They decide nothing before their no-op is committed, which may take as long as disks hang.
            // Peers have one question each, for which there is always room.
            if self.requests.reads.len() < QUESTIONS_MAX / 2 {
                let tokens = std::mem::take(&mut self.requests.reads_next);
                self.ask_rules(now, ReadOrigin::Clients(tokens));
            }
        } else {
            // The question before may have been given up with all who had asked it.
            self.ask_leader(now);
        }
    }

    /// Whatever was under way with another leader starts again, if it may. Blocks that were proposed here are decided by the log.
    fn leader_changed(&mut self) {
        if self.core.role() != RoleName::Leader {
            self.requests.queue_bytes = 0;
            for (origin, _) in std::mem::take(&mut self.requests.queue) {
                self.not_decided(origin);
            }
        }
        let leader = self.requests.leader;
        let stale: Vec<Token> = self
            .requests
            .open
            .iter()
            .filter(|(_, open)| match open.held {
                Held::Here => false,
                Held::By { holder, .. } => Some(holder) != leader && open.is_repeatable(),
                Held::Returned { by, .. } => Some(by) != leader,
            })
            .map(|(token, _)| *token)
            .collect();
        let asked = self.requests.reads_asked.take().map(|asked| asked.tokens).unwrap_or_default();
        let next = std::mem::take(&mut self.requests.reads_next);
        let put_off = std::mem::take(&mut self.requests.put_off);
        for token in stale.into_iter().chain(asked).chain(next).chain(put_off) {
            self.wait_again(token);
        }
    }

    /// This attempt was not proposed, or its block was replaced: the one who sent it tries again.
    fn not_decided(&mut self, origin: Origin) {
        match origin {
            Origin::Client(token) => self.wait_again(token),
            Origin::Peer(to, id) => {
                self.requests.from_peers.remove(&(to, id));
                self.send(to, PeerMessage::ForwardReply { id, result: ForwardResult::NotLeader });
            }
            Origin::Own => {}
        }
    }

    /// This attempt may have been executed, and its answer is not known here.
    fn not_known(&mut self, origin: Origin) {
        match origin {
            Origin::Client(token) => self.lose(token),
            Origin::Peer(to, id) => {
                self.requests.from_peers.remove(&(to, id));
                self.send(to, PeerMessage::ForwardReply { id, result: ForwardResult::Unknown });
            }
            Origin::Own => {}
        }
    }

    /// No answer comes any more: the request is sent again if that does no harm, else its client is told.
    fn lose(&mut self, token: Token) {
        let Some(open) = self.requests.open.get(&token) else { return };
        if open.may_repeat() {
            self.wait_again(token);
        } else {
            self.requests.close(token);
            self.out.replies.push((token, Answer::Refused(Refusal::LeaderLost)));
        }
    }

    fn scan(&mut self, now: Moment) {
        // All of them ten times a second, instead of an order by deadlines that each request would pay for.
        let overdue = self.requests.open.iter().filter(|(_, open)| open.deadline <= now);
        let overdue: Vec<Token> = overdue.map(|(token, _)| *token).collect();
        let closed = !overdue.is_empty();
        for token in overdue {
            let open = self.requests.close(token).expect("just looked at");
            self.out.replies.push((token, Answer::Refused(Refusal::Deadline { never_proposed: open.attempts == 0 })));
        }
        if closed {
            self.requests.forget_closed();
        }
        if self.requests.leader.is_none() && now.since(self.requests.leader_since) >= LEADERLESS {
            let waited_long = |token: &&Token| {
                self.requests.open.get(token).is_some_and(|open| now.since(open.arrived) >= LEADERLESS)
            };
            let leaderless: Vec<Token> = self.requests.waiting.iter().filter(waited_long).copied().collect();
            for token in leaderless {
                let open = self.requests.close(token).expect("a waiting request is open");
                self.out
                    .replies
                    .push((token, Answer::Refused(Refusal::NoLeader { never_proposed: open.attempts == 0 })));
            }
        }
        let leader = self.requests.leader;
        let silent = self.requests.open.iter().filter(|(_, open)| open.is_overdue(now, leader));
        for token in silent.map(|(token, _)| *token).collect::<Vec<_>>() {
            self.lose(token);
        }
        for token in std::mem::take(&mut self.requests.put_off) {
            self.wait_again(token);
        }
        if self.requests.reads_asked.as_ref().is_some_and(|asked| now.since(asked.since) >= AGAIN) {
            let tokens = self.requests.reads_asked.take().map(|asked| asked.tokens).unwrap_or_default();
            for token in tokens {
                self.wait_again(token);
            }
        }
    }
}

#[cfg(test)]
mod tests;
