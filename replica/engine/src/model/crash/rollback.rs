//! Connects consensus to the components for copied directories and lost blocks.

use lockstep_consensus::{Message, Moment, Record, RecordSeq};
use lockstep_types::{BlockRef, Epoch, Genesis, Slot, planted};
use lockstep_wal::Disk;

use super::Crash;
use crate::consensus::ConsensusView;
use crate::damage::Damage;
use crate::jobs::Job;
use crate::log::Log;
use crate::model::Context;
use crate::rollback::{CopyCheck, LostBlocks, RollbackStatus, origin};

impl Crash {
    /// Finds out whether the directory is a copy, and which files with lost blocks it has. This must precede the first
    /// step of consensus. Returns the damage that it has repaired.
    pub fn examine_directory(
        &mut self,
        disk: &impl Disk,
        files: &[String],
        genesis: &Genesis,
        log: &Log<impl Disk>,
    ) -> Option<Damage> {
        let is_key_value = genesis.machine.starts_with("KeyValue");
        self.lost_blocks = LostBlocks::new(log, self.rollback.records(), files, is_key_value, &self.consensus);
        let is_copy = origin::is_copy(disk);
        if is_copy == Ok(true) && !planted!("copy-votes") {
            self.consensus.start_copy_check();
        } else {
            // A replica must start on a full disk. It then keeps the file of its last start.
            let _ = origin::record(disk);
        }
        is_copy.err()
    }

    pub fn rollback_status(&self) -> RollbackStatus {
        let unheard = |check: &CopyCheck| check.unheard(&self.rollback.rolled_back(&self.consensus), &self.consensus);
        RollbackStatus {
            copy_awaits: self.consensus.copy_check().map(unheard),
            lost_block_files: self.lost_blocks.files(),
            has_forked: self.lost_blocks.has_forked(),
        }
    }

    /// Lets a replica on a copied directory vote once it has lost nothing.
    pub(super) fn poll_copy_check(&mut self, now: Moment, cx: &mut Context<'_, impl Disk>) {
        if let Some(check) = self.consensus.copy_check() {
            let rolled_back = self.rollback.rolled_back(&self.consensus);
            let conclusion = check.conclude(self.requests.lowest_read_index(), &rolled_back, &self.consensus);
            if let Some(voted) = conclusion {
                let resume = self.consensus.end_copy_check(voted);
                self.step(now, resume, cx);
                self.origin_due = Some(cx.log.queued());
            }
        }
        // Until the log has all that the check has brought, a restart must repeat it.
        if self.origin_due.is_some_and(|record| record <= cx.log.durable()) {
            self.origin_due = None;
            cx.out.start_job(Job::RecordOrigin);
        }
    }

    /// Returns whether a member's message shows that the service has lost blocks that this replica has committed.
    #[inline]
    pub(super) fn is_of_another_chain(&mut self, from: Slot, epoch: Epoch, message: &Message) -> bool {
        let has_forked = self.lost_blocks.shows_fork(message, &self.consensus) && self.consensus.accepts(from, epoch);
        if has_forked {
            self.lost_blocks.on_fork(self.consensus.committed());
        }
        has_forked
    }

    /// Examines the blocks that the records of a step replace. `old_head` is the head before that step, which the log
    /// must still have.
    #[inline]
    pub(super) fn check_replaced(
        &mut self,
        now: Moment,
        old_head: BlockRef,
        records: &[(RecordSeq, Record)],
        log: &Log<impl Disk>,
    ) {
        let lowest = records.iter().find_map(|(_, record)| match record {
            Record::Block(block) => Some(block.height()),
            Record::Base(_) | Record::HardState(_) => None,
        });
        let Some(lowest) = lowest else { return };
        if lowest > old_head.height {
            return;
        }
        // The engine has called `check_dropped` for the blocks that an installed snapshot replaces.
        let is_installed = records.iter().any(|(_, record)| matches!(record, Record::Base(_)));
        if !is_installed {
            self.lost_blocks.on_replacing(now, lowest..=old_head.height, self.rollback.doubt(), log);
        }
    }

    /// Examines the detached blocks before the log forgets them.
    pub fn check_detached(&mut self, now: Moment, log: &Log<impl Disk>) {
        let replaced = log.replaced_detached(self.consensus.chain());
        self.lost_blocks.on_detached_replaced(now, replaced, self.rollback.doubt());
    }

    /// Examines the log before the snapshot of `block` replaces it.
    pub fn check_dropped(&mut self, block: BlockRef, log: &Log<impl Disk>) {
        self.lost_blocks.on_installing(block, self.rollback.doubt(), &self.consensus, log);
    }
}
