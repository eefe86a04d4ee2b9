//! Adding fetched blocks to the chain (`docs/internals/protocol.md#catch-up`).
//!
//! Blocks that extend the head are appended at once. Blocks that branch off below the head are staged in memory until
//! they outrank the head, and only then replace the diverged suffix. Truncating earlier would lower the rank that this
//! replica reports in its votes.
//!
//! In this example, a block is written as height@view, and both chains contain block 5:
//!
//! ```text
//! local chain     reply           outcome
//! 5@1.1 6@3.1     6@2.2 7@2.2     Both are staged, because 7@2.2 ranks below the head.
//! 5@1.1 6@3.1     8@4.2           8@4.2 outranks the head, so the three blocks replace 6@3.1.
//! ```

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

        // Skip the blocks that this replica already has.
        let is_known = |block: &Block| {
            self.chain.holds(block.reference()) || staged.iter().any(|known| known.hash() == block.hash())
        };
        let known_count = blocks.iter().take_while(|block| is_known(block)).count();
        let new = blocks.split_off(known_count);
        let Some(first) = new.first() else {
            let common = blocks.last().expect("the reply is not empty").reference();
            return self.skip_known_blocks(now, from, common, awaited);
        };

        // Find the block of the local chain from which the new blocks branch off.
        let height = first.height();
        let parent = first.header().parent;
        let extends_staged = staged.last().is_some_and(|last| last.height() == height.prev() && last.hash() == parent);
        let anchor = match extends_staged {
            true => catch_up.base,
            false => self.chain.at(height.prev()).filter(|own| own.hash == parent),
        };
        let valid = match anchor {
            Some(anchor) => self.valid_prefix(anchor, extends_staged, new),
            None => Vec::new(),
        };

        // The reply is usable if it has a valid block above an anchor. Committed blocks are never replaced.
        let replaces_committed = anchor.is_some_and(|anchor| anchor.height < self.committed.height);
        let last_usable = if replaces_committed { None } else { valid.last().map(Block::reference) };
        let (Some(anchor), Some(last)) = (anchor, last_usable) else {
            if !awaited {
                return Err(Reject::Unexpected);
            }
            // Either the peer is faulty, or a block committed since the request conflicts with a deposed leader's
            // chain.
            self.restart_fetch(now);
            let committed = self.committed.height;
            if replaces_committed {
                return Err(Reject::BelowCommitted { height, committed });
            }
            return Err(Reject::InvalidBlock { height });
        };

        // Stage the blocks, and ask the same peer for more.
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
        let staged: &[Block] = match &self.catch_up {
            Some(catch_up) if from_staged => &catch_up.staged,
            _ => &[],
        };
        let mut configuration = self.chain.configuration_above(anchor.height).clone();
        for change in staged.iter().filter_map(|block| block.header().change) {
            configuration = configuration.apply(&change).expect("checked when it was staged");
        }

        let mut last = staged.last().map_or(anchor, Block::reference);
        let mut valid = Vec::new();
        for block in blocks {
            let continues_chain = block.header().parent == last.hash
                && block.height() == last.height.next()
                && block.view() >= last.view
                // A fetched block must not move this replica into a new view. Only a leader or a quorum does that.
                && block.view() <= self.view;
            let Some(changed) = self.configuration_after(&configuration, &block) else { break };
            if !continues_chain {
                break;
            }
            if let Some(next) = changed {
                configuration = next;
            }
            last = block.reference();
            valid.push(block);
        }
        valid
    }

    /// Handles a reply whose blocks, up to `common`, are all known. The search for an anchor stepped back too far, or
    /// the blocks arrived from elsewhere. The next request starts above `common`.
    fn skip_known_blocks(&mut self, now: Moment, from: Slot, common: BlockRef, awaited: bool) -> Result<(), Reject> {
        let holds = self.chain.holds(common);
        let head = self.chain.head();
        let catch_up = self.catch_up.as_mut().expect("checked by the caller");
        if awaited && common == head && head.height >= catch_up.tip.height {
            // This peer's chain includes the local head, so it does not lead to the tip.
            self.restart_fetch(now);
            return Ok(());
        }
        let raises_anchor = holds && catch_up.base.is_some_and(|base| base.height < common.height);
        if !awaited && !raises_anchor {
            return Err(Reject::Unexpected);
        }
        if raises_anchor && catch_up.staged.is_empty() {
            // Without a base, the next request starts from the head.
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
