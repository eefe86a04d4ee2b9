//! Quorum checks for new views, commits and reads. The checker counts the messages that replicas have sent,
//! independently of the consensus core.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_types::{BlockRef, Configuration, Height, Slot, View};

use super::{Checkers, Violation, require};
use crate::Micros;

/// The votes, acknowledgements and heartbeat replies that replicas have sent.
#[derive(Debug, Default)]
pub(super) struct QuorumEvidence {
    /// The senders of Timeout votes for each view.
    voters: BTreeMap<View, BTreeSet<Slot>>,
    /// For each view, the highest block of that view that each replica acknowledged in that same view.
    acknowledged: BTreeMap<View, BTreeMap<Slot, Height>>,
    /// For each view, the time of each replica's last heartbeat reply.
    heartbeat_replies: BTreeMap<View, BTreeMap<Slot, Micros>>,
    /// The views whose leaders have reported that role. A leader without peers sends no message that would show it.
    led: BTreeSet<View>,
    /// The highest block that is known to be committed.
    decided: Option<BlockRef>,
    /// Each value that the highest committed height has had, with the latest view that can have committed it.
    decided_in: BTreeMap<Height, View>,
}

impl QuorumEvidence {
    pub fn record_timeout(&mut self, slot: Slot, view: View) {
        self.voters.entry(view).or_default().insert(slot);
    }

    pub fn record_leadership(&mut self, view: View) {
        self.led.insert(view);
    }

    pub fn record_ack(&mut self, slot: Slot, view: View, height: Height) {
        let highest = self.acknowledged.entry(view).or_default().entry(slot).or_default();
        *highest = height.max(*highest);
    }
}

impl Checkers {
    /// Returns the highest block that is known to be committed.
    pub fn decided(&self) -> BlockRef {
        self.evidence.decided.unwrap_or(BlockRef::GENESIS)
    }

    /// Returns the latest view that can have committed a height, or `None` if the height is not committed.
    pub(super) fn decided_in(&self, height: Height) -> Option<View> {
        self.evidence.decided_in.range(height..).next().map(|(_, view)| *view)
    }

    /// Returns the number of views above `view` that have had a leader.
    pub fn views_led_above(&self, view: View) -> usize {
        self.leaders.keys().filter(|led| **led > view).count()
    }

    /// Checks that the leader of a new view and the replicas that voted for it form a majority of one of `configs`.
    pub fn check_view_start<'a>(
        &self,
        view: View,
        mut configs: impl Iterator<Item = &'a Configuration>,
    ) -> Result<(), Violation> {
        let mut voters = self.evidence.voters.get(&view).cloned().unwrap_or_default();
        voters.insert(view.leader);
        require!(
            configs.any(|config| is_majority(config, &voters)),
            "a view begins with a quorum",
            "view {view} begins with votes from only {voters:?}"
        );
        Ok(())
    }

    /// Records a heartbeat reply.
    pub fn on_heartbeat_reply(&mut self, slot: Slot, view: View, now: Micros) {
        self.evidence.heartbeat_replies.entry(view).or_default().insert(slot, now);
    }

    /// Checks a read that arrived at time `since` at a replica in `view`. A majority of one of `configs` must have
    /// answered a heartbeat of that view or a later one since then (Raft thesis §6.4).
    ///
    /// An unconfirmed read nearly always returns the right value anyway, so checking only the value would rarely find a
    /// bug.
    pub fn check_read_quorum<'a>(
        &self,
        since: Micros,
        view: View,
        mut configs: impl Iterator<Item = &'a Configuration>,
    ) -> Result<(), Violation> {
        let has_confirmed = |config: &Configuration| {
            // A single voter is a majority without any reply, provided that it has led this view or a later one.
            let mut led_views = self.evidence.led.range(view..);
            if led_views.any(|led| is_majority(config, &BTreeSet::from([led.leader]))) {
                return true;
            }
            for (view, replies) in self.evidence.heartbeat_replies.range(view..).rev() {
                let recent = replies.iter().filter(|(_, at)| **at >= since);
                let mut confirmed: BTreeSet<Slot> = recent.map(|(slot, _)| *slot).collect();
                // The leader does not reply to its own heartbeat.
                confirmed.insert(view.leader);
                if is_majority(config, &confirmed) {
                    return true;
                }
            }
            false
        };
        require!(
            configs.any(has_confirmed),
            "a quorum confirms a read",
            "a read that arrived at {since} µs in view {view} is answered, but no quorum has answered a heartbeat since"
        );
        Ok(())
    }

    /// Checks a committed block and returns whether it is the highest so far. If it is, a majority must have
    /// acknowledged it, or a block above it, in the view that proposed that block. The leader counts without sending a
    /// message.
    pub fn check_commit_quorum(&mut self, block: BlockRef, config: &Configuration) -> Result<bool, Violation> {
        if block.height <= self.decided().height {
            return Ok(false);
        }
        self.evidence.decided = Some(block);
        let is_leader_enough = is_majority(config, &BTreeSet::from([block.view.leader]));
        let latest_quorum = self.evidence.acknowledged.range(block.view..).rfind(|(view, heights)| {
            let reached = heights.iter().filter(|(_, height)| **height >= block.height);
            let mut holders: BTreeSet<Slot> = reached.map(|(slot, _)| *slot).collect();
            holders.insert(view.leader);
            is_majority(config, &holders)
        });
        require!(
            is_leader_enough || latest_quorum.is_some(),
            "a quorum commits",
            "{block} is committed, but no quorum of {config} acknowledged it or a later block in that block's own view"
        );
        let decided_in = latest_quorum.map_or(block.view, |(view, _)| *view);
        self.evidence.decided_in.insert(block.height, decided_in);
        Ok(true)
    }
}

/// Returns whether `slots` contains more than half of the voters.
pub(super) fn is_majority(config: &Configuration, slots: &BTreeSet<Slot>) -> bool {
    let voters = config.voters();
    let votes = voters.keys().filter(|slot| slots.contains(slot)).count();
    2 * votes > voters.len()
}
