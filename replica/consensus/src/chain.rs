//! The in-memory index of a replica's log: a reference to each block, and the configurations that the blocks put in
//! force. The host stores the block bodies.

use alloc::vec::Vec;

use lockstep_types::{BlockHeader, BlockRef, Configuration, Digest, Height, LogTime};

use crate::planted::inject;

/// References to all blocks from the base to the head. The base is the genesis, or the block of a durable snapshot
/// below which the log was compacted.
///
/// A membership change at height h is in force above h. Truncating the chain undoes the changes in the removed blocks.
///
/// Heights are consecutive, views never decrease along the chain, and the base is committed.
///
/// For example, with a snapshot at height 10 and a membership change at height 12:
///
/// ```text
/// height        10 (base)  11   12   13   14   15 (head)
/// view          1.1        1.1  1.1  2.3  2.3  2.3
/// epoch         1          1    1    2    2    2
///
/// changes       [(12, the configuration of epoch 2)]
/// view_starts   [10, 13]
/// ```
///
/// Block 14 [proves](Self::proves) that the change is committed, because it is the second block of a later view.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Chain {
    base: BlockRef,
    /// The configuration in force above the base.
    configuration: Configuration,
    /// The height of the change that created `configuration`, or the height of the base if that is unknown.
    since: Height,
    /// True if the compacted blocks proved that change to be committed. See [`Self::proves`].
    was_proved: bool,
    /// The blocks above the base, in order.
    blocks: Vec<BlockRef>,
    /// The height of each change above the base, and the resulting configuration.
    changes: Vec<(Height, Configuration)>,
    /// The height of the first block of each view, lowest first. The first entry is the height of the base.
    view_starts: Vec<Height>,
    /// The log time of the head.
    log_time: LogTime,
}

impl Chain {
    /// Returns the empty chain of a new service.
    pub fn new(genesis: Configuration) -> Self {
        Chain { was_proved: true, ..Chain::above(BlockRef::GENESIS, LogTime::default(), genesis) }
    }

    /// Returns an empty chain above `base`, which has the given log time. `configuration` is in force above it.
    pub fn above(base: BlockRef, log_time: LogTime, configuration: Configuration) -> Self {
        let view_starts = Vec::from([base.height]);
        let blocks = Vec::new();
        let changes = Vec::new();
        Chain { base, configuration, since: base.height, was_proved: false, blocks, changes, view_starts, log_time }
    }

    /// Returns the lowest block, or [`BlockRef::GENESIS`].
    pub fn base(&self) -> BlockRef {
        self.base
    }

    /// Returns the last block, or the base if there is no block above it.
    pub fn head(&self) -> BlockRef {
        self.blocks.last().copied().unwrap_or(self.base)
    }

    /// Returns the log time of the head, or zero before the first block.
    pub fn log_time(&self) -> LogTime {
        self.log_time
    }

    /// Returns the block at `height`, or `None` if the height is below the base or above the head.
    pub fn at(&self, height: Height) -> Option<BlockRef> {
        if height == self.base.height {
            return Some(self.base);
        }
        let index = height.get().checked_sub(self.base.height.get() + 1)?;
        let index = usize::try_from(index).ok()?;
        self.blocks.get(index).copied()
    }

    /// Returns true if `block` is on the chain.
    pub fn holds(&self, block: BlockRef) -> bool {
        self.holds_hash(block.height, block.hash)
    }

    /// Returns true if the block at `height` has this hash.
    pub fn holds_hash(&self, height: Height, hash: Digest) -> bool {
        self.at(height).is_some_and(|own| own.hash == hash)
    }

    /// Returns the configuration in force directly above `height`. Lower heights than the base get the base's
    /// configuration.
    pub fn configuration_above(&self, height: Height) -> &Configuration {
        let (_, configuration) = self.configurations_above(height).next().expect("a chain always has a configuration");
        configuration
    }

    /// Returns the configuration in force above the head.
    pub fn newest(&self) -> &Configuration {
        self.changes.last().map_or(&self.configuration, |(_, configuration)| configuration)
    }

    /// Returns the height of the newest change. If there is none above the base, the result is at most the base's
    /// height.
    pub fn newest_since(&self) -> Height {
        self.changes.last().map_or(self.since, |(height, _)| *height)
    }

    /// Returns the configurations from the one in force directly above `height` to the newest. Each comes with the
    /// height of its change, or the height of the base if that is unknown.
    pub fn configurations_above(&self, height: Height) -> impl Iterator<Item = (Height, &Configuration)> {
        // The last change at or below `height` is in force there. Without one, the base's configuration is.
        let passed = self.changes.partition_point(|(change, _)| *change <= height);
        let base = if passed == 0 { Some((self.since, &self.configuration)) } else { None };
        let changes = &self.changes[passed.saturating_sub(1)..];
        base.into_iter().chain(changes.iter().map(|(height, configuration)| (*height, configuration)))
    }

    /// Returns true if the blocks up to `upto` are enough to prove that the change at `height` is committed.
    ///
    /// The commit pointer is not persisted. After all replicas restart, this proof is what lets them elect a leader
    /// without the votes of members that were removed long ago. It takes one of two forms:
    ///
    /// - The next block has the same view as the change. A leader proposes nothing above its own change until that
    ///   change is committed.
    /// - A view that starts above the change has a second block. A leader proposes nothing above its no-op until the
    ///   no-op is committed, which commits all lower blocks.
    pub fn proves(&self, height: Height, upto: Height) -> bool {
        let own_view = |low: Height| match (self.at(low), self.at(low.next())) {
            (Some(change), Some(above)) => above.height <= upto && above.view == change.view,
            (Some(_) | None, _) => false,
        };

        // Visit the views that start above the change, newest first. `end` is the last height of each, up to `upto`.
        let mut second_block = false;
        let mut end = upto.min(self.head().height);
        for start in self.view_starts.iter().rev().take_while(|start| **start > height) {
            let longer = end > *start;
            if longer {
                second_block = true;
                break;
            }
            end = end.min(start.prev());
        }
        let is_proved_by_base = self.was_proved && height <= self.base.height;
        second_block || own_view(height) || is_proved_by_base
    }

    /// Returns the height of the newest change that the blocks up to `upto` prove to be committed, or the height of the
    /// base if there is none.
    pub fn proved(&self, upto: Height) -> Height {
        let proved = self.changes.iter().rev().find(|(height, _)| self.proves(*height, upto));
        proved.map_or(self.base.height, |(height, _)| *height)
    }

    /// Returns true if the header's epoch and change are valid for the configuration in force at its height.
    pub fn admits(&self, header: &BlockHeader) -> bool {
        admits(self.configuration_above(header.height.prev()), header)
    }

    /// Puts a block at its height, truncating any blocks at that height and above.
    ///
    /// # Panics
    /// If the parent is not on the chain, the view is lower than the parent's, or the change is invalid. Callers must
    /// validate blocks from peers first.
    pub fn put(&mut self, header: &BlockHeader, hash: Digest) {
        let below = header.height.prev();
        let parent = self.at(below).expect("the parent is on the chain");
        assert!(
            header.height > Height::ZERO && parent.hash == header.parent && parent.view <= header.view,
            "block {}@{} does not extend {parent}",
            header.height,
            header.view
        );

        let kept = usize::try_from(below.above(self.base.height)).expect("a chain fits in memory");
        self.blocks.truncate(kept);
        // Undo the membership changes in the truncated blocks.
        let kept_changes = self.changes.partition_point(|(height, _)| *height <= below);
        inject!(planted!("replaced-change-stays"), kept_changes = self.changes.len());
        self.changes.truncate(kept_changes);
        let kept_views = self.view_starts.partition_point(|start| *start <= below);
        self.view_starts.truncate(kept_views);

        if let Some(change) = header.change {
            let next = self.newest().apply(&change);
            let next = next.unwrap_or_else(|error| panic!("{change} at {}: {error}", header.height));
            self.changes.push((header.height, next));
        }
        if parent.view != header.view {
            self.view_starts.push(header.height);
        }
        self.blocks.push(BlockRef { view: header.view, height: header.height, hash });
        self.log_time = header.log_time;
    }

    /// Drops the blocks below `height`, which becomes the base. Does nothing if the base is already that high.
    ///
    /// # Panics
    /// If `height` is above the head.
    pub fn compact(&mut self, height: Height) {
        if height <= self.base.height {
            return;
        }
        let base = self.at(height).expect("the new base is on the chain");
        let (since, configuration) =
            self.configurations_above(height).next().expect("a chain always has a configuration");
        self.configuration = configuration.clone();
        self.since = since;
        // The proof of the change may be among the dropped blocks, so record its result.
        self.was_proved = self.proves(since, height);

        self.base = base;
        let dropped = self.blocks.iter().take_while(|block| block.height <= height).count();
        self.blocks.drain(..dropped);
        self.changes.retain(|(change, _)| *change > height);
        self.view_starts.retain(|start| *start > height);
        self.view_starts.insert(0, height);
    }
}

/// Returns true if the header has the epoch of `configuration`, and its change, if any, can be applied to it.
pub(crate) fn admits(configuration: &Configuration, header: &BlockHeader) -> bool {
    if header.epoch != configuration.epoch() {
        return false;
    }
    let Some(change) = header.change else { return true };
    configuration.apply(&change).is_ok()
}
