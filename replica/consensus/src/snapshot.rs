//! Snapshots as consensus sees them: accepting an offer, installing a snapshot and compacting the chain
//! (`docs/internals/protocol.md#snapshots`).
//!
//! The host creates, transfers and stores snapshots. The core only knows a snapshot's block, which is always committed.
//! A peer that has compacted the requested blocks offers a snapshot instead. The core asks the host to install it, and
//! then continues the catch-up from its block.

use lockstep_types::{Configuration, Height, LogTime, Slot, SnapshotRef};

use crate::chain::Chain;
use crate::effects::{Effects, Moment, Record};
use crate::follower::FollowerState;
use crate::replica::{Replica, Role};

impl Replica {
    /// Handles a peer's offer of a snapshot in place of compacted blocks.
    pub(crate) fn on_offer(
        &mut self,
        now: Moment,
        from: Slot,
        after: Height,
        snapshot: SnapshotRef,
        out: &mut Effects,
    ) {
        self.commit_to(snapshot.block, out);
        if self.chain.holds(snapshot.block) && snapshot.block.height > after {
            // The chain already contains the snapshot's block, so fetch the log from there.
            if let Some(catch_up) = &mut self.catch_up {
                catch_up.staged.clear();
                catch_up.base = Some(snapshot.block);
                catch_up.retry_at = now;
            }
        } else if snapshot.block.height <= self.committed.height {
            self.try_next_peer(now);
        } else if matches!(self.role, Role::Candidate(_)) && self.view.leader == self.me {
            // Installing a snapshot takes too long for a nominated leader.
            self.yield_nomination(now, from, out);
        } else if self.installing.is_none() && !self.tries_leader_first(now, from, snapshot) {
            // Spare the leader if a follower has offered the same snapshot.
            let offered = self.catch_up.as_mut().and_then(|catch_up| catch_up.offered.take());
            let source = match offered {
                Some((follower, earlier_offer)) if earlier_offer == snapshot => follower,
                _ => from,
            };
            if let Some(catch_up) = &mut self.catch_up {
                catch_up.peer = source;
            }
            self.installing = Some(snapshot);
            out.install = Some((source, snapshot));
        }
    }

    /// Asks the leader for the blocks, once, before accepting a follower's snapshot. Returns true if it does so. A
    /// snapshot is expensive to fetch, and under load it may be outdated by the time it is installed.
    fn tries_leader_first(&mut self, now: Moment, from: Slot, snapshot: SnapshotRef) -> bool {
        let has_leader = matches!(&self.role, Role::Follower(FollowerState { heard_at: Some(_), .. }));
        let leader = self.view.leader;
        match &mut self.catch_up {
            Some(catch_up) if has_leader && leader != from && catch_up.offered.is_none() => {
                catch_up.offered = Some((from, snapshot));
                catch_up.peer = leader;
                catch_up.retry_at = now;
                true
            }
            Some(_) | None => false,
        }
    }

    /// Moves the chain onto a snapshot that the host has installed.
    pub(crate) fn on_installed(
        &mut self,
        now: Moment,
        snapshot: SnapshotRef,
        log_time: LogTime,
        configuration: Configuration,
        out: &mut Effects,
    ) {
        self.installing = None;
        // Only snapshots that a quorum agrees on are offered. Offer this one too, for peers that know no other source.
        self.offer = self.offer.max(Some(snapshot));

        let block = snapshot.block;
        if self.chain.holds(block) {
            // Keep the blocks above the snapshot. They may have been acknowledged
            // (counterexample "vote-after-install").
            self.commit_to(block, out);
        } else if block.height > self.committed.height {
            // The chain is behind this committed block or conflicts with it. A conflicting suffix was never committed,
            // even if its view is later than the block's. A leader that lacks a committed block has been replaced, and
            // steps down.
            let leads = matches!(self.role, Role::Leader(_));
            assert!(!leads || block.view != self.view, "a leader of {} lacks its own block {block}", self.view);
            self.chain = Chain::above(block, log_time, configuration);
            self.unsynced.clear();
            self.base_record = self.persist(Record::Base(block), out);
            self.head_since = now;
            self.committed = block;
            out.committed = Some(block);
            if block.view > self.view || leads {
                self.view = self.view.max(block.view);
                self.become_follower(now, out);
            }
        }

        if let Some(catch_up) = &mut self.catch_up {
            catch_up.requested = None;
            catch_up.retry_at = now;
        }
        self.continue_catch_up(now, out);
        self.acknowledge(out);
    }

    /// Writes the record that an interrupted installation has left out, so that acknowledgements wait for it.
    pub(crate) fn log_base(&mut self, out: &mut Effects) {
        let base = self.chain.base();
        if self.chain.head() == base {
            self.base_record = self.persist(Record::Base(base), out);
        }
    }

    /// Compacts the chain below a height that a durable snapshot covers.
    pub(crate) fn compact(&mut self, height: Height) {
        let limit = if self.fenced { self.committed.height } else { self.applied.0 };
        assert!(
            height <= limit && height <= self.durable_height(),
            "compaction at {height} exceeds the limit {limit} or the durable height {}",
            self.durable_height()
        );
        self.chain.compact(height);
    }
}
