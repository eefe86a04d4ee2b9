//! The leader's side of a command: queued, proposed in a block, and answered when that block is applied.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use lockstep_types::caller::{for_older_release, without_caller};
use lockstep_types::command::{COMMAND_BYTES_MAX, is_leader_only, preferred_level, wanted_level};
use lockstep_types::limits::BLOCK_COMMANDS_MAX;
use lockstep_types::{BlockRef, FailureCode, FeatureLevel, Height, Invalid, Outcome, Slot, View, block, planted};

use super::pending::{PENDING_BYTES_MAX, PENDING_MAX, Pending};
use crate::client::{Answer, Token};
use crate::message::{ForwardResult, PeerMessage};
use crate::output::OutputBuffer;
use crate::space::Screened;

/// The size of the count that starts a block body, and of the length that precedes each command.
const PREFIX_BYTES: usize = 4;

/// The party that waits for the outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Submitter {
    /// A client of this replica.
    Client(Token),
    /// A peer that forwarded the command with this wire id.
    Peer(Slot, u64),
    /// The engine itself, which needs no answer.
    Internal,
}

/// The submitters of the commands in one block, in order.
#[derive(Debug)]
pub(crate) struct Proposal(Vec<Submitter>);

/// The commands that this replica has accepted as the leader.
#[derive(Debug)]
pub(super) struct Commands {
    /// The maximum size of a block body.
    block_bytes: usize,
    /// Commands that are not proposed yet, in order.
    queue: VecDeque<(Submitter, Bytes)>,
    queue_bytes: usize,
    /// Blocks that are proposed but not applied yet.
    proposed: BTreeMap<Height, (BlockRef, Proposal)>,
    /// The view of the last committed block at the last call of [`Self::retry_superseded`].
    committed_view: View,
    /// The forwarded commands in `queue` and `proposed`, to recognize duplicates.
    forwarded: BTreeSet<(Slot, u64)>,
}

impl Commands {
    pub fn new(block_bytes: usize) -> Self {
        Commands {
            block_bytes,
            queue: VecDeque::new(),
            queue_bytes: 0,
            proposed: BTreeMap::new(),
            committed_view: View::default(),
            forwarded: BTreeSet::new(),
        }
    }

    pub fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    #[inline]
    pub fn enqueue(&mut self, submitter: Submitter, command: Bytes) {
        self.queue_bytes += command.len();
        self.queue.push_back((submitter, command));
    }

    /// Queues a forwarded command, unless it is a duplicate or the queue is full.
    pub fn on_forward(&mut self, from: Slot, id: u64, command: Bytes, out: &mut OutputBuffer) {
        // The reply to the first copy also answers a duplicate. A correct peer never forwards an oversized command.
        if self.forwarded.contains(&(from, id)) || command.len() > COMMAND_BYTES_MAX {
            return;
        }
        // A feature level that no member supports would stall every replica.
        if is_leader_only(&command) {
            let result = ForwardResult::Outcome(Outcome::Invalid { reason: Invalid::Malformed });
            return out.send(from, PeerMessage::ForwardReply { id, result });
        }
        let is_full = self.queue_bytes + command.len() > PENDING_BYTES_MAX || self.queue.len() >= PENDING_MAX;
        if is_full {
            return out.send(from, PeerMessage::ForwardReply { id, result: ForwardResult::Overloaded });
        }
        self.forwarded.insert((from, id));
        self.enqueue(Submitter::Peer(from, id), command);
    }

    /// Iterates over the feature levels that the commands for the next block need.
    pub fn required_levels(&self) -> impl Iterator<Item = FeatureLevel> {
        self.queue
            .iter()
            .take(BLOCK_COMMANDS_MAX)
            .flat_map(|(_, command)| [wanted_level(command)].into_iter().chain(preferred_level(command)))
    }

    pub fn has_callers(&self) -> bool {
        self.queue.iter().any(|(_, command)| without_caller(command).len() < command.len())
    }

    pub fn next_block_bytes(&self) -> usize {
        self.queue_bytes.min(self.block_bytes)
    }

    /// Replaces or answers the queued commands that `screen` does not admit.
    pub fn screen(&mut self, screen: impl Fn(&Bytes) -> Screened, pending: &mut Pending, out: &mut OutputBuffer) {
        self.queue_bytes = 0;
        for (submitter, command) in std::mem::take(&mut self.queue) {
            match (screen(&command), submitter) {
                (Screened::Admit, _) | (_, Submitter::Internal) => self.enqueue(submitter, command),
                (Screened::Replace(refusal), _) => self.enqueue(submitter, refusal),
                (Screened::Fail, _) => {
                    self.answer(submitter, Outcome::Failed { failure: FailureCode::DiskFull.into() }, pending, out);
                }
                (Screened::Decline, Submitter::Client(token)) => pending.refuse_attempt(token, out),
                (Screened::Decline, Submitter::Peer(to, id)) => {
                    self.reply_to_peer(to, id, ForwardResult::Overloaded, out)
                }
            }
        }
    }

    /// Returns the body of a block with the leader's own `commands` and, if it `takes_queued`, as many queued commands
    /// as fit. They lose their callers unless it `keeps_callers`.
    pub fn next_proposal(
        &mut self,
        mut commands: Vec<Bytes>,
        takes_queued: bool,
        keeps_callers: bool,
    ) -> (Bytes, Proposal) {
        let own_count = commands.len();
        let mut submitters = vec![Submitter::Internal; own_count];
        let mut size = PREFIX_BYTES + commands.iter().map(|command| PREFIX_BYTES + command.len()).sum::<usize>();
        while takes_queued && let Some((_, command)) = self.queue.front() {
            size += PREFIX_BYTES + command.len();
            let is_full = size > self.block_bytes || commands.len() == BLOCK_COMMANDS_MAX;
            // The first queued command is taken whatever its size, so that it cannot block the queue.
            let has_taken_any = commands.len() > own_count;
            if is_full && has_taken_any {
                break;
            }
            let (submitter, command) = self.queue.pop_front().expect("the queue is not empty");
            self.queue_bytes -= command.len();
            let command = if keeps_callers { command } else { command.slice_ref(for_older_release(&command)) };
            commands.push(command);
            submitters.push(submitter);
        }
        (block::encode_body(&commands), Proposal(submitters))
    }

    pub fn on_proposed(&mut self, proposal: Proposal, block: BlockRef, pending: &mut Pending, out: &mut OutputBuffer) {
        // An existing entry is a block from an earlier view of this leader that has since been replaced.
        let replaced = self.proposed.insert(block.height, (block, proposal));
        if let Some((_, Proposal(submitters))) = replaced {
            self.decline(submitters, pending, out);
        }
    }

    /// Delivers the outcomes of an applied block, if it is the block that this replica proposed at that height.
    /// `recalled` holds the sorted positions of the commands whose outcome is the stored result of an idempotency key.
    pub fn on_applied(
        &mut self,
        block: BlockRef,
        outcomes: Vec<Outcome>,
        recalled: &[usize],
        pending: &mut Pending,
        out: &mut OutputBuffer,
    ) {
        let Some((proposed, Proposal(submitters))) = self.proposed.remove(&block.height) else { return };
        if proposed.hash != block.hash && !planted!("foreign-outcome") {
            return self.decline(submitters, pending, out);
        }
        for (index, (submitter, outcome)) in submitters.into_iter().zip(outcomes).enumerate() {
            let is_recalled = recalled.binary_search(&index).is_ok();
            if !is_recalled {
                self.answer(submitter, outcome, pending, out);
                continue;
            }
            match submitter {
                Submitter::Client(token) => pending.answer_recalled(token, outcome, out),
                Submitter::Peer(to, id) => self.reply_to_peer(to, id, ForwardResult::Recalled(outcome), out),
                Submitter::Internal => {}
            }
        }
    }

    #[inline]
    fn answer(&mut self, submitter: Submitter, outcome: Outcome, pending: &mut Pending, out: &mut OutputBuffer) {
        match submitter {
            Submitter::Client(token) => pending.answer(token, Answer::Outcome(outcome), out),
            Submitter::Peer(to, id) => self.reply_to_peer(to, id, ForwardResult::Outcome(outcome), out),
            Submitter::Internal => {}
        }
    }

    /// Reports an unknown outcome for the commands in all proposed blocks up to `height`.
    pub fn on_outcomes_lost(&mut self, height: Height, pending: &mut Pending, out: &mut OutputBuffer) {
        let above = self.proposed.split_off(&height.next());
        let lost = std::mem::replace(&mut self.proposed, above);
        for submitter in lost.into_values().flat_map(|(_, proposal)| proposal.0) {
            match submitter {
                Submitter::Client(token) => pending.abandon_attempt(token, out),
                Submitter::Peer(to, id) => self.reply_to_peer(to, id, ForwardResult::Unknown, out),
                Submitter::Internal => {}
            }
        }
    }

    /// Declines the blocks that can never commit because a later view has committed a block below them. Waiting for
    /// other blocks to take their heights could take indefinitely on an idle service.
    pub fn retry_superseded(&mut self, committed: BlockRef, pending: &mut Pending, out: &mut OutputBuffer) {
        if committed.view == self.committed_view {
            return;
        }
        self.committed_view = committed.view;

        let above = committed.height.next()..;
        let superseded = self.proposed.extract_if(above, |_, (block, _)| block.view < committed.view);
        let submitters: Vec<Submitter> = superseded.flat_map(|(_, (_, proposal))| proposal.0).collect();
        self.decline(submitters, pending, out);
    }

    /// Declines all queued commands, because this replica is not the leader.
    pub fn return_queued(&mut self, pending: &mut Pending, out: &mut OutputBuffer) {
        self.queue_bytes = 0;
        let queue = std::mem::take(&mut self.queue);
        self.decline(queue.into_iter().map(|(submitter, _)| submitter), pending, out);
    }

    /// Removes the queued commands whose clients have already been answered.
    pub fn drop_closed(&mut self, pending: &Pending) {
        self.queue.retain(|(submitter, command)| {
            let is_closed = matches!(submitter, Submitter::Client(token) if !pending.contains(*token));
            if is_closed {
                self.queue_bytes -= command.len();
            }
            !is_closed
        });
    }

    /// Tells the submitters that their attempts will never commit, so that they can safely retry.
    fn decline(
        &mut self,
        submitters: impl IntoIterator<Item = Submitter>,
        pending: &mut Pending,
        out: &mut OutputBuffer,
    ) {
        for submitter in submitters {
            match submitter {
                Submitter::Client(token) => pending.retry(token),
                Submitter::Peer(to, id) => self.reply_to_peer(to, id, ForwardResult::NotLeader, out),
                Submitter::Internal => {}
            }
        }
    }

    fn reply_to_peer(&mut self, to: Slot, id: u64, result: ForwardResult, out: &mut OutputBuffer) {
        self.forwarded.remove(&(to, id));
        out.send(to, PeerMessage::ForwardReply { id, result });
    }
}
