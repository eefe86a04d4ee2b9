//! Signs a statement about each executed block, and answers a client's frame once a quorum of statements match.
//!
//! f+1 statements would prove a reply only to a client that knows the current epoch. Forging a quorum of them takes as
//! many keys as forging a membership change. If the quorum is late, the receipt gets f+1 signatures, and the client
//! confirms the epoch itself. The quorum may never come, for example for a block that removes a voter.
//!
//! Statements are not repeated. If too many are lost, the client sends its requests again in a new frame.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_bft::{Fault, Message, Replica};
use lockstep_consensus::Moment;
use lockstep_proof::{Replies, Signature, SignedStatement, Signer, Statement};
use lockstep_types::{Configuration, Digest, Height, ServiceId, Slot};

use crate::client::{FrameRefusal, Token};
use crate::output::{NEVER, OutputBuffer};

/// The number of heights for which statements are useful. It bounds those kept for each peer, and the blocks that wait.
const WINDOW: usize = 128;
/// Microseconds between two searches for clients whose deadline has passed.
const SCAN_INTERVAL: u64 = 100_000;
/// Microseconds for which a block with f+1 statements waits for a quorum. A service that is merely slow should not
/// exceed it, because the confirmations of its clients would add to its load.
const QUORUM_WAIT: u64 = 2_000_000;

/// An executed block with a frame for which a client waits.
#[derive(Debug)]
struct Unproven {
    statement: Statement,
    replies: Replies,
    /// The configuration of the block's epoch.
    configuration: Configuration,
    /// This replica's signature of the statement, if it has signed.
    own: Option<Signature>,
    wait: Wait,
}

/// What an unproven block waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    /// It has fewer than f+1 statements.
    Statements,
    /// It has f+1 statements. The next scan sets the time.
    Quorum { until: Option<Moment> },
    /// f+1 statements are enough.
    Over,
}

/// The receipts component.
#[derive(Debug)]
pub(crate) struct Receipts {
    service: ServiceId,
    signer: Arc<dyn Signer>,
    /// The last executed height, or the head at startup. Nobody waits for the blocks that a restart executes again.
    executed: Height,
    /// The clients and their deadlines, by frame.
    waiting: BTreeMap<(Digest, Token), Moment>,
    unproven: BTreeMap<Height, Unproven>,
    /// Each peer's statements about unproven blocks and about those that are not executed here yet.
    statements: BTreeMap<Slot, BTreeMap<Height, SignedStatement>>,
    scan_at: Moment,
}

impl Receipts {
    pub fn new(service: ServiceId, signer: Arc<dyn Signer>, head: Height) -> Self {
        Receipts {
            service,
            signer,
            executed: head,
            waiting: BTreeMap::new(),
            unproven: BTreeMap::new(),
            statements: BTreeMap::new(),
            scan_at: NEVER,
        }
    }

    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub fn deadline(&self) -> Moment {
        self.scan_at
    }

    /// Remembers that a client waits for a frame.
    pub fn wait(&mut self, now: Moment, frame: Digest, token: Token, deadline: Moment) {
        self.waiting.insert((frame, token), deadline);
        self.scan_at = self.scan_at.min(now.plus(SCAN_INTERVAL));
    }

    /// If a scan is due, settles for f+1 statements where the quorum is late, and refuses frames past their deadline.
    pub fn poll(&mut self, now: Moment, out: &mut OutputBuffer) {
        if now < self.scan_at {
            return;
        }

        let mut overdue = Vec::new();
        for (height, block) in &mut self.unproven {
            let Wait::Quorum { until } = &mut block.wait else { continue };
            let until = *until.get_or_insert(now.plus(QUORUM_WAIT));
            if now >= until {
                block.wait = Wait::Over;
                overdue.push(*height);
            }
        }
        for height in overdue {
            self.prove(height, out);
        }

        for ((_, token), _) in self.waiting.extract_if(.., |_, deadline| now >= *deadline) {
            out.answer_frame(token, Err(FrameRefusal::Deadline));
        }
        let waiting = &self.waiting;
        self.unproven.retain(|_, block| is_awaited(waiting, &block.replies));
        self.scan_at = if self.waiting.is_empty() { NEVER } else { now.plus(SCAN_INTERVAL) };
    }

    /// Signs and sends the statement about an executed block. Keeps the replies if a client waits for one of them.
    pub fn on_executed(&mut self, statement: Statement, replies: Replies, bft: &Replica, out: &mut OutputBuffer) {
        let height = statement.height;
        if height <= self.executed {
            return;
        }
        self.executed = height;

        let configuration = bft.chain().configuration_above(height.prev());
        let is_voter = configuration.voter(bft.me()).is_some();
        let mut own = None;
        // A replica that is catching up signs nothing for blocks that the others have left behind.
        if is_voter && bft.network_head().above(height) < WINDOW as u64 {
            let signed = statement.sign(self.service, &*self.signer);
            out.send_byzantine(&bft.peers(), &Message::Statement(Box::new(signed)));
            own = Some(signed.signature);
        }
        if is_awaited(&self.waiting, &replies) {
            let configuration = configuration.clone();
            self.unproven.insert(height, Unproven { statement, replies, configuration, own, wait: Wait::Statements });
            self.prove(height, out);
        }

        // A block that leaves the window gets a last chance, for which f+1 statements are enough.
        if self.unproven.len() > WINDOW
            && let Some((&oldest, block)) = self.unproven.iter_mut().next()
        {
            block.wait = Wait::Over;
            self.prove(oldest, out);
            self.unproven.remove(&oldest);
        }

        // Statements are of no use below the lowest block that may still need them.
        let lowest = self.unproven.keys().next().copied().unwrap_or(height.next());
        self.statements.retain(|_, statements| {
            *statements = statements.split_off(&lowest);
            !statements.is_empty()
        });
    }

    /// Records a member's statement, which may complete the proof of a block.
    pub fn on_statement(&mut self, from: Slot, signed: SignedStatement, bft: &Replica, out: &mut OutputBuffer) {
        let height = signed.statement.height;
        let Some(member) = bft.config().member(from) else { return };
        if member != signed.signature.signer.replica_id() {
            out.report_fault(from, Fault::WrongSigner);
            return;
        }
        let is_needed = height > self.executed || self.unproven.contains_key(&height);
        if !is_needed {
            return;
        }

        let statements = self.statements.entry(from).or_default();
        statements.insert(height, signed);
        if statements.len() > WINDOW {
            statements.pop_first();
        }
        self.prove(height, out);
    }

    /// Answers the clients of a block, if enough voters have signed the same statement as this replica.
    fn prove(&mut self, height: Height, out: &mut OutputBuffer) {
        let Some(Unproven { statement, replies, configuration, own, wait }) = self.unproven.get_mut(&height) else {
            return;
        };
        let of_voters = self.statements.iter().filter(|(slot, _)| configuration.voter(**slot).is_some());
        let at_height = of_voters.filter_map(|(_, by_height)| by_height.get(&height));
        let matching = at_height.filter(|signed| signed.statement == *statement).map(|signed| signed.signature);
        let mut signatures: Vec<Signature> = own.iter().copied().chain(matching).collect();

        let needed = if *wait == Wait::Over { configuration.liars_max() + 1 } else { configuration.quorum() };
        if signatures.len() < needed {
            if *wait == Wait::Statements && signatures.len() > configuration.liars_max() {
                *wait = Wait::Quorum { until: None };
            }
            return;
        }

        signatures.truncate(needed);
        signatures.sort_unstable_by_key(|signature| signature.signer);
        for (index, frame) in replies.frames().enumerate() {
            for ((_, token), _) in self.waiting.extract_if(clients_of(frame), |_, _| true) {
                for request in replies.recalled(index) {
                    out.mark_recalled(token, request);
                }
                out.answer_frame(token, Ok(replies.receipts(index, *statement, &signatures)));
            }
        }
        self.unproven.remove(&height);
    }
}

/// Returns the keys of [`Receipts::waiting`] that belong to a frame.
fn clients_of(frame: Digest) -> std::ops::RangeInclusive<(Digest, Token)> {
    (frame, Token(0))..=(frame, Token(u64::MAX))
}

/// Returns whether a client waits for any frame of a block.
fn is_awaited(waiting: &BTreeMap<(Digest, Token), Moment>, replies: &Replies) -> bool {
    replies.frames().any(|frame| waiting.range(clients_of(frame)).next().is_some())
}
