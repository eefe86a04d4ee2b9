//! Adding fetched blocks to the chain (`docs/internals/protocol.md#catch-up`).
//!
//! Blocks that extend the head are appended at once. Blocks that branch off below the head are staged in memory until
//! they outrank the head, and only then replace the diverged suffix. Truncating earlier would lower the rank that this
//! replica reports in its votes.

use alloc::vec::Vec;

use lockstep_types::{Block, BlockRef, Slot};

use crate::effects::{Effects, Moment};
use crate::reject::Reject;
use crate::replica::Replica;

/// The maximum number of staged blocks. An uncommitted suffix spans at most one window plus one block per failed view,
/// and the search for a common anchor overshoots by at most that length again. A longer branch is discarded and fetched
/// again.
const STAGED_MAX: usize = 4096;

impl Replica {
    /// Appends or stages the blocks that connect to the chain or to the staged branch. `awaited` is false if the reply
    /// does not match the outstanding request, which is common on a slow link.
    pub(crate) fn accept_blocks(
        &mut self,
        now: Moment,
        from: Slot,
        mut blocks: Vec<Block>,
        awaited: bool,
        out: &mut Effects,
    ) -> Result<(), Reject> {
        self.drop_orphaned_branch();
        let catch_up = self.catch_up.as_ref().expect("checked by the caller");
        let staged = &catch_up.staged;
        let is_known = |block: &Block| {
            self.chain.holds(block.reference()) || staged.iter().any(|known| known.hash() == block.hash())
        };
        // Skip the blocks that this replica already has.
        let new = blocks.split_off(blocks.iter().position(|block| !is_known(block)).unwrap_or(blocks.len()));
        let Some(first) = new.first() else {
            let common = blocks.last().expect("the reply is not empty").reference();
            return self.skip_known_blocks(now, from, common, awaited);
        };
        // Find the block of the local chain from which the new blocks branch off.
        let (height, parent) = (first.height(), first.header().parent);
        let extends_staged = staged.last().is_some_and(|last| last.height() == height.prev() && last.hash() == parent);
        let anchor = match extends_staged {
            true => catch_up.base,
            false => self.chain.at(height.prev()).filter(|own| own.hash == parent),
        };
        let valid = anchor.map_or(Vec::new(), |anchor| self.valid_prefix(anchor, extends_staged, new));
        // Committed blocks are never replaced.
        let below = anchor.is_some_and(|anchor| anchor.height < self.committed.height);
        let Some((anchor, last)) = anchor.zip(valid.last().map(Block::reference)).filter(|_| !below) else {
            if !awaited {
                return Err(Reject::Unexpected);
            }
            // Either the peer is faulty, or a block committed since the request conflicts with a deposed leader's
            // chain.
            self.restart_fetch(now);
            let committed = self.committed.height;
            return Err(if below {
                Reject::BelowCommitted { height, committed }
            } else {
                Reject::InvalidBlock { height }
            });
        };
        let head = self.chain.head();
        let catch_up = self.catch_up.as_mut().expect("checked by the caller");
        catch_up.switch_to(from, now);
        catch_up.offered = None;
        catch_up.unanswered = catch_up.unanswered.saturating_sub(1);
        if !extends_staged {
            catch_up.staged.clear();
        }
        catch_up.staged.extend(valid);
        catch_up.base = Some(anchor);
        // Blocks from a late reply are appended as well, even if they lead to an abandoned tip. On a slow link every
        // reply may be late.
        if anchor == head || last.rank() > head.rank() {
            catch_up.base = None;
            for block in core::mem::take(&mut catch_up.staged) {
                // Some of the blocks may have arrived in proposals since they were staged.
                if !self.chain.holds(block.reference()) {
                    self.append(now, block, out);
                }
            }
        } else if catch_up.staged.len() > STAGED_MAX {
            self.restart_fetch(now);
        }
        Ok(())
    }

    /// Returns the longest prefix of `blocks` that validly extends `anchor`, or the staged branch if `from_staged` is
    /// set.
    fn valid_prefix(&self, anchor: BlockRef, from_staged: bool, blocks: Vec<Block>) -> Vec<Block> {
        let staged = self.catch_up.as_ref().filter(|_| from_staged).map_or(&[][..], |catch_up| &catch_up.staged);
        let mut configuration = self.chain.configuration_above(anchor.height).clone();
        for change in staged.iter().filter_map(|block| block.header().change) {
            configuration = configuration.apply(&change).expect("checked when it was staged");
        }
        let mut last = staged.last().map_or(anchor, Block::reference);
        let mut valid = Vec::new();
        for block in blocks {
            let chains = block.header().parent == last.hash
                && block.height() == last.height.next()
                && block.view() >= last.view
                // A fetched block must not move this replica into a new view. Only a leader or a quorum does that.
                && block.view() <= self.view;
            match self.configuration_after(&configuration, &block) {
                Some(next) if chains => configuration = next.unwrap_or(configuration),
                Some(_) | None => break,
            }
            last = block.reference();
            valid.push(block);
        }
        valid
    }

    /// Handles a reply whose blocks, up to `common`, are all known. The search for an anchor stepped back too far, or
    /// the blocks arrived from elsewhere. The next request starts above `common`.
    fn skip_known_blocks(&mut self, now: Moment, from: Slot, common: BlockRef, awaited: bool) -> Result<(), Reject> {
        let (holds, head) = (self.chain.holds(common), self.chain.head());
        let catch_up = self.catch_up.as_mut().expect("checked by the caller");
        if awaited && common == head && head.height >= catch_up.tip.height {
            // This peer's chain includes the local head, so it does not lead to the tip.
            self.restart_fetch(now);
            return Ok(());
        }
        let is_higher = holds && catch_up.base.is_some_and(|base| base.height < common.height);
        if !awaited && !is_higher {
            return Err(Reject::Unexpected);
        }
        if is_higher && catch_up.staged.is_empty() {
            catch_up.base = Some(common).filter(|common| *common != head);
        }
        catch_up.switch_to(from, now);
        Ok(())
    }

    /// Discards the staged blocks and starts over from the head with the next peer.
    pub(crate) fn restart_fetch(&mut self, now: Moment) {
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.staged.clear();
        }
        self.try_next_peer(now);
    }

    /// Discards the staged blocks if the block from which they branch off is no longer on the chain.
    pub(crate) fn drop_orphaned_branch(&mut self) {
        if let Some(catch_up) = &mut self.catch_up
            && catch_up.base.is_some_and(|base| !self.chain.holds(base))
        {
            catch_up.clear_staged();
        }
    }
}
