//! The follower: accepting a leader's blocks and acknowledging them (`docs/internals/protocol.md#replication`).
//!
//! A follower accepts messages from the leader of its current view or of a higher one. It appends a proposed block if
//! the parent is on its chain. The parent's hash covers the whole history, so this check does the job of Raft's
//! prevLogIndex and prevLogTerm. A block of a later view replaces any uncommitted blocks at its height and above. If
//! the parent is missing, the follower buffers the proposal and fetches the gap.
//!
//! An acknowledgement names the follower's head and is sent only when that block is durable.

use alloc::collections::BTreeMap;

use lockstep_types::{Block, BlockRef, Height, Slot, View};

use crate::effects::{Effects, Moment};
use crate::leader::PUSH_BYTES_MAX;
use crate::message::Message;
use crate::planted::{inject, invariant};
use crate::pre_vote::PreVote;
use crate::reject::Reject;
use crate::replica::{Replica, Role};

/// The maximum number of proposals buffered above a gap, in windows.
const BUFFER_WINDOWS: u64 = 4;

/// The state of a follower. The view may not have a leader yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FollowerState {
    /// The time when the replica became a follower in this view.
    pub since: Moment,
    /// The time of the last message from the leader of this view.
    pub heard_at: Option<Moment>,
    /// The time when the leader's connection closed. Cleared by the leader's next message.
    pub disconnected_at: Option<Moment>,
    /// The highest block that the leader has announced.
    pub leader_head: Option<BlockRef>,
    /// Proposals of this view whose parents are missing.
    pub buffered: BTreeMap<Height, Block>,
    /// The pre-vote in progress while the leader is silent.
    pub pre_vote: Option<PreVote>,
}

impl FollowerState {
    /// Returns the state of a follower that has not heard from a leader.
    pub fn new(now: Moment) -> Self {
        FollowerState {
            since: now,
            heard_at: None,
            disconnected_at: None,
            leader_head: None,
            buffered: BTreeMap::new(),
            pre_vote: None,
        }
    }

    /// Returns whether another proposal fits above the gap, given the configured and the current window.
    fn may_buffer(&self, configured: u64, window: u64) -> bool {
        let count = self.buffered.len() as u64;
        if count < BUFFER_WINDOWS * configured {
            return true;
        }
        if count >= BUFFER_WINDOWS * window {
            return false;
        }
        // Above the configured window, the size of the proposals counts too.
        let bytes: u64 = self.buffered.values().map(|block| block.body().len() as u64).sum();
        bytes < PUSH_BYTES_MAX
    }

    /// Returns the start of the election timeout: the leader's last message, or else the start of following.
    pub fn last_contact(&self) -> Moment {
        self.heard_at.unwrap_or(self.since)
    }
}

impl Replica {
    /// Accepts `from` as the leader of `view`, or rejects its message. On success this replica is a follower in `view`.
    pub(crate) fn follow(&mut self, now: Moment, from: Slot, view: View, out: &mut Effects) -> Result<(), Reject> {
        // This check enforces the replica's vote: it never helps the leader of a lower view to commit
        // (counterexample "stale-view").
        let stale = view < self.view;
        inject!(planted!("lower-view-obeyed"), stale = false);
        if stale {
            return Err(Reject::StaleView { received: view, current: self.view });
        }
        if view.leader != from {
            return Err(Reject::WrongLeader { view, from });
        }
        match &mut self.role {
            Role::Follower(follower) if self.view == view => {
                follower.heard_at = Some(now);
                follower.disconnected_at = None;
                follower.pre_vote = None;
            }
            Role::Follower(_) | Role::Candidate(_) | Role::Leader(_) => {
                assert!(
                    !(view == self.view && matches!(self.role, Role::Leader(_))),
                    "both {from} and this replica lead view {view}"
                );
                self.view = view;
                self.become_follower(now, out);
                if let Role::Follower(follower) = &mut self.role {
                    follower.heard_at = Some(now);
                }
            }
        }
        Ok(())
    }

    /// Becomes a follower in the current view, without a known leader.
    pub(crate) fn become_follower(&mut self, now: Moment, out: &mut Effects) {
        self.fail_reads(out);
        self.catch_up = None;
        self.role = Role::Follower(FollowerState::new(now));
    }

    pub(crate) fn on_propose(
        &mut self,
        now: Moment,
        from: Slot,
        view: View,
        block: Block,
        committed: BlockRef,
        out: &mut Effects,
    ) -> Result<(), Reject> {
        self.follow(now, from, view, out)?;

        let height = block.height();
        let has_parent = self.chain.holds_hash(height.prev(), block.header().parent);
        // The epoch can be checked only if the parent is present. A buffered block is checked when it is appended.
        let fits = block.view() == view && height > Height::ZERO && (!has_parent || self.is_valid(&block));
        if !fits {
            return Err(Reject::InvalidBlock { height });
        }

        // A duplicate must not be appended again. That would truncate later blocks that are already acknowledged.
        let duplicate = self.chain.at(height).filter(|own| own.view == view);
        inject!(planted!("repeat-truncates"), duplicate = None);
        if let Some(own) = duplicate {
            // A different block means that the leader or the local disk has violated the basis of the protocol.
            assert!(own.hash == block.hash(), "two blocks at {height} in view {view}");
            self.commit_to(committed, out);
            return Ok(());
        }
        if height <= self.committed.height {
            return Err(Reject::BelowCommitted { height, committed: self.committed.height });
        }

        self.note_leader_head(block.reference());
        if has_parent {
            self.append(now, block, out);
            self.append_buffered(now, out);
            self.acknowledge(out);
        } else {
            let tip = block.reference();
            if let Role::Follower(follower) = &mut self.role
                && follower.may_buffer(self.options.window, self.timing.window)
            {
                follower.buffered.insert(height, block);
            }
            self.catch_up_to(now, tip, out);
        }
        self.commit_to(committed, out);
        Ok(())
    }

    pub(crate) fn on_heartbeat(
        &mut self,
        now: Moment,
        from: Slot,
        view: View,
        head: BlockRef,
        committed: BlockRef,
        out: &mut Effects,
    ) -> Result<(), Reject> {
        // A heartbeat from a lower view is rejected below. But its sender can readmit this replica only if it learns of
        // this replica's vote.
        if view < self.view && self.is_locked_out() {
            let (_, timeout) = self.vote_message().expect("a locked-out replica has voted");
            self.send(out, from, timeout);
        } else if view < self.view && self.recovery_target.is_some() && !self.sends_pre_votes() {
            // This replica lost its own promotion to disk damage. It sends no pre-votes, and may not repeat its vote
            // while it is recovering, so the heartbeat is its only pointer to the lost blocks.
            self.learn_committed(now, from, false, view, committed, out);
        } else {
            self.send_vote_to_unknown_peer(from, view, out);
        }
        self.follow(now, from, view, out)?;
        self.note_leader_head(head.max(committed));
        if !self.chain.holds(head) {
            self.catch_up_to(now, head, out);
        }
        Ok(())
    }

    fn note_leader_head(&mut self, head: BlockRef) {
        if let Role::Follower(follower) = &mut self.role {
            follower.leader_head = follower.leader_head.max(Some(head));
        }
    }

    /// Appends the buffered proposals that now extend the head.
    pub(crate) fn append_buffered(&mut self, now: Moment, out: &mut Effects) {
        loop {
            let head = self.chain.head();
            let Role::Follower(follower) = &mut self.role else { return };
            // Proposals at or below the head are obsolete.
            let next_height = head.height.next();
            follower.buffered = follower.buffered.split_off(&next_height);

            let Some(block) = follower.buffered.remove(&next_height) else { return };
            if block.header().parent != head.hash || !self.is_valid(&block) {
                return;
            }
            self.append(now, block, out);
        }
    }

    /// Acknowledges the head to the leader once it is durable. Does nothing unless this replica follows a known leader.
    pub(crate) fn acknowledge(&self, out: &mut Effects) {
        let Role::Follower(FollowerState { heard_at: Some(_), .. }) = &self.role else { return };
        invariant!(self.vote.is_none_or(|(voted, _)| voted <= self.view), "acknowledgement below the voted view");
        let head = self.chain.head();
        let (applied, digest) = self.applied;
        let ack = Message::Ack { view: self.view, height: head.height, hash: head.hash, applied, digest };
        self.send_after(out, self.head_record(), self.view.leader, ack);
    }

    /// Repeats a lost acknowledgement. `known` is the acknowledged height according to the leader.
    pub(crate) fn acknowledge_again(&self, known: Height, out: &mut Effects) {
        if known < self.durable_height() {
            self.acknowledge(out);
        }
    }

    /// Returns true if the block is valid for this service and for the configuration in force at its height.
    fn is_valid(&self, block: &Block) -> bool {
        let configuration = self.chain.configuration_above(block.height().prev());
        self.configuration_after(configuration, block).is_some()
    }

    /// Advances the commit pointer to `block` if that block is on the chain.
    pub(crate) fn commit_to(&mut self, block: BlockRef, out: &mut Effects) {
        inject!(planted!("commit-by-height"), block = self.chain.at(block.height).unwrap_or(block));
        // The hash must match. The local block at that height may belong to a diverged suffix and must never be applied
        // (counterexample "stale-view").
        if block.height > self.committed.height && self.chain.holds(block) {
            self.committed = self.chain.at(block.height).expect("the chain holds it");
            out.committed = Some(self.committed);
        }
    }
}
