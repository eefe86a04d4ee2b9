//! What a quorum must have said before a view begins, a block is committed or a read is answered, counted by code of our own from
//! what left the replicas.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_types::{BlockRef, Configuration, Height, Slot, View};

use super::{Checkers, Violation, require};
use crate::Micros;

/// What replicas have said to leaders.
#[derive(Debug, Default)]
pub(super) struct Said {
    /// Who sent a Timeout for a view.
    left: BTreeMap<View, BTreeSet<Slot>>,
    /// The highest block of a view that each acknowledged in that very view.
    acknowledged: BTreeMap<View, BTreeMap<Slot, Height>>,
    /// When each last said that it is still in a view.
    stayed: BTreeMap<View, BTreeMap<Slot, Micros>>,
    /// The highest block that is known to be committed.
    decided: Option<BlockRef>,
    /// Each height that was the highest, and the view that committed it at the latest.
    decided_in: BTreeMap<Height, View>,
}

impl Said {
    pub fn leaves(&mut self, slot: Slot, view: View) {
        self.left.entry(view).or_default().insert(slot);
    }

    pub fn acknowledges(&mut self, slot: Slot, view: View, height: Height) {
        let highest = self.acknowledged.entry(view).or_default().entry(slot).or_default();
        *highest = height.max(*highest);
    }
}

impl Checkers {
    /// The highest block that is known to be committed.
    pub fn decided(&self) -> BlockRef {
        self.said.decided.unwrap_or(BlockRef::GENESIS)
    }

    /// The view by which this height was committed, if it is.
    pub(super) fn decided_in(&self, height: Height) -> Option<View> {
        self.said.decided_in.range(height..).next().map(|(_, view)| *view)
    }

    /// How many later views had a leader.
    pub fn views_led_above(&self, view: View) -> usize {
        self.leaders.keys().filter(|led| **led > view).count()
    }

    /// A view begins: its leader and those who left for it are a majority of one of these configurations.
    pub fn begins<'a>(
        &self,
        view: View,
        mut configs: impl Iterator<Item = &'a Configuration>,
    ) -> Result<(), Violation> {
        let mut left = self.said.left.get(&view).cloned().unwrap_or_default();
        left.insert(view.leader);
        require!(
            configs.any(|config| is_majority(config, &left)),
            "a view begins with a quorum",
            "{view} begins, and only {left:?} left for it"
        );
        Ok(())
    }

    /// A replica answers a heartbeat.
    pub fn stays(&mut self, slot: Slot, view: View, now: Micros) {
        self.said.stayed.entry(view).or_default().insert(slot, now);
    }

    /// A read is answered that came at `since`, to a replica in `view`. Since then a majority of one of these configurations was still
    /// in that view, or in a later one (Raft thesis §6.4). An answer without that is right by luck, as nearly all are.
    pub fn confirms<'a>(
        &self,
        since: Micros,
        view: View,
        mut configs: impl Iterator<Item = &'a Configuration>,
    ) -> Result<(), Violation> {
        let has_confirmed = |config: &Configuration| {
            let mut views = self.said.stayed.range(view..).rev();
            config.voters().len() == 1
                || views.any(|(view, stayed)| {
                    let confirmed = stayed.iter().filter(|(_, at)| **at >= since).map(|(slot, _)| *slot);
                    is_majority(config, &confirmed.chain([view.leader]).collect())
                })
        };
        require!(
            configs.any(has_confirmed),
            "a quorum confirms a read",
            "a read that came at {since} µs, in view {view}, is answered, and no quorum has answered a heartbeat since"
        );
        Ok(())
    }

    /// A block is known to be committed. Returns whether it is the highest so far: then a majority acknowledged it, or one above
    /// it, in the view in which that was proposed. The leader says so to itself.
    pub fn decides(&mut self, block: BlockRef, config: &Configuration) -> Result<bool, Violation> {
        if block.height <= self.decided().height {
            return Ok(false);
        }
        self.said.decided = Some(block);
        let alone = is_majority(config, &BTreeSet::from([block.view.leader]));
        let counted = self.said.acknowledged.range(block.view..).rfind(|(view, heights)| {
            let reached = heights.iter().filter(|(_, height)| **height >= block.height).map(|(slot, _)| *slot);
            is_majority(config, &reached.chain([view.leader]).collect())
        });
        require!(
            alone || counted.is_some(),
            "a quorum commits",
            "{block} is committed, and no quorum of {config} acknowledged it in its own view or a block above it in that one's"
        );
        self.said.decided_in.insert(block.height, counted.map_or(block.view, |(view, _)| *view));
        Ok(true)
    }
}

/// More than half of the voters.
pub(super) fn is_majority(config: &Configuration, slots: &BTreeSet<Slot>) -> bool {
    let voters = config.voters();
    2 * voters.keys().filter(|slot| slots.contains(slot)).count() > voters.len()
}
