//! Checks of execution digests and of divergence detection.
//!
//! A replica is *tainted* from the moment the simulator requests a bit flip in its state until it reports that the
//! state is correct again. Only a tainted replica may have a wrong digest.

use lockstep_engine::{Cause, DivergenceStatus};
use lockstep_machine::KeyValueWithFaults;

use super::*;

impl Checkers {
    /// Marks a replica as tainted. Returns false if it was tainted before, because the fault occurs only once per disk.
    pub fn taint(&mut self, replica: usize) -> bool {
        let history = &mut self.replicas[replica];
        history.tainted = !history.ever_tainted;
        history.ever_tainted = true;
        history.tainted
    }

    /// Returns whether a replica's state may be wrong.
    pub fn is_tainted(&self, replica: usize) -> bool {
        self.replicas[replica].tainted
    }

    /// Returns whether `digest` is the correct one for `applied`, at or above the height at which the replica's bit
    /// flipped.
    pub fn has_reconverged(&self, replica: usize, applied: Height, digest: Digest) -> bool {
        let Some(flipped) = self.replicas[replica].flipped else { return false };
        let Some(entry) = self.applied_at(applied) else { return false };
        flipped <= applied && entry.digest == Some(digest)
    }

    /// Returns whether a replica is or ever was tainted.
    pub fn was_tainted(&self, replica: usize) -> bool {
        self.replicas[replica].ever_tainted
    }

    /// Returns whether `digest` is correct for `height`. Also returns true if the correct digest is not known yet, or
    /// if the replica's disk may have been rolled back to a tainted state.
    pub fn agrees(&self, replica: usize, height: Height, digest: Digest) -> bool {
        let Some(entry) = self.applied_at(height) else { return true };
        let Some(correct) = entry.digest else { return true };
        digest == correct || self.replicas[replica].may_be_tainted_copy()
    }

    /// Checks the digest of a block that has been applied before, by this replica or another.
    pub(super) fn record_digest(
        &mut self,
        replica: usize,
        block: BlockRef,
        digest: Digest,
        counters: &mut Counters,
    ) -> Result<(), Violation> {
        let tainted = self.replicas[replica].tainted;
        let entry = &mut self.log[block.height.get() as usize - 1];
        let known = match entry.digest {
            Some(known) => known,
            None if tainted => {
                let position = entry.tainted_digests.iter().position(|(other, _)| *other == replica);
                let earlier = position.map(|position| entry.tainted_digests.swap_remove(position));
                entry.tainted_digests.push((replica, digest));
                let Some((_, earlier_digest)) = earlier else { return Ok(()) };
                // If a second execution gives a different digest, the first one was wrong.
                return self.compare_digest(replica, block, earlier_digest, digest, counters);
            }
            // This is the first untainted digest, against which the tainted ones can be judged.
            None => {
                entry.digest = Some(digest);
                for (other, other_digest) in std::mem::take(&mut entry.tainted_digests) {
                    self.compare_digest(other, block, other_digest, digest, counters)?;
                }
                return Ok(());
            }
        };
        self.compare_digest(replica, block, digest, known, counters)
    }

    /// Compares a digest with the correct one, and records where a tainted replica first differs.
    fn compare_digest(
        &mut self,
        replica: usize,
        block: BlockRef,
        digest: Digest,
        known: Digest,
        counters: &mut Counters,
    ) -> Result<(), Violation> {
        let history = &mut self.replicas[replica];
        require!(
            digest == known || history.tainted,
            "equal digest at equal height",
            "{} has digest {digest} at {block}, but the correct one is {known}",
            slot(replica)
        );
        if digest == known {
            return Ok(());
        }
        match history.flipped {
            Some(first) => history.flipped = Some(first.min(block.height)),
            None => {
                counters.add(Kind::BitFlip);
                history.flipped = Some(block.height);
            }
        }
        Ok(())
    }

    /// Checks that a replica's report of a resolved divergence names the right block and key. Clears the replica's
    /// taint if it was the one that diverged.
    pub fn check_divergence_report(&mut self, replica: usize, found: &DivergenceStatus) -> Result<(), Violation> {
        let me = slot(replica);
        let Cause::Differs { block: named_block, exact, key: named_key, peer } = &found.cause else {
            return Ok(());
        };
        // The wrong state was either this replica's or that of the peer it disagreed with.
        let key = |wrong: usize| KeyValueWithFaults::key(&slot(wrong).to_string(), false);
        // An inexact report names the block of the flip or a later one.
        let fits_block = |flipped: Height| if *exact { flipped == *named_block } else { flipped <= *named_block };
        let fits_report = |wrong: &usize| {
            let Some(history) = self.replicas.get(*wrong) else { return false };
            let fits_key = named_key.as_ref().is_none_or(|named| *named == key(*wrong));
            // The checker learns the height of a flip only from a second digest for the same block.
            history.ever_tainted && history.flipped.is_none_or(fits_block) && fits_key
        };
        // Both may be tainted: one replica's flip can be pending while it investigates the other's. Prefer the one
        // whose bit has flipped.
        let has_flipped = |wrong: &usize| self.replicas[*wrong].flipped.is_some();
        let suspects: Vec<usize> = [replica, index_of(*peer)].into_iter().filter(fits_report).collect();
        let wrong = suspects.iter().copied().find(has_flipped).or(suspects.first().copied());
        require!(
            wrong.is_some(),
            "divergence reports name the block and key",
            "{me} reports {found}, but neither replica's bit flipped there"
        );
        if wrong == Some(replica) {
            let height = self.height();
            let history = &mut self.replicas[replica];
            history.tainted = false;
            history.repaired_at = height;
            for entry in &mut self.log {
                entry.tainted_digests.retain(|(other, _)| *other != replica);
            }
        }
        Ok(())
    }
}

fn index_of(slot: Slot) -> usize {
    slot.get() as usize - 1
}
