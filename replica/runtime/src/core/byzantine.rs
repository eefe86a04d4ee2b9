//! The parts of the core loop that only the Byzantine model has, apart from the clients' [frames](super::frames).

use std::collections::BTreeMap;

use lockstep_bft::Fault;
use lockstep_consensus::Moment;
use lockstep_engine::Status;
use lockstep_engine::log::ReadError;
use lockstep_proof::{CertifiedBlock, EpochChange, Evidence, Verified};
use lockstep_types::{Height, Slot};
use lockstep_wal::Disk;

use super::Core;
use super::queues::VerifiedBatch;
use super::rate_limit::RateLimit;

/// The rate limiter's state for each sender and each kind of fault.
pub(super) type FaultLog = BTreeMap<(Slot, Fault), RateLimit>;

/// Consecutive retained blocks, and the bounds of the log.
pub(crate) struct BlockPage {
    pub blocks: Vec<CertifiedBlock>,
    pub base: Height,
    pub head: Height,
}

impl<D: Disk> Core<D> {
    /// Passes a peer's verified messages to the engine, and counts the others against the peer.
    pub(super) fn handle_verified(&mut self, now: Moment, batch: VerifiedBatch) {
        for event in batch.events {
            match event {
                Ok(event) => self.conduct.handle(&mut self.engine, now, event),
                Err(fault) => self.record_fault(now, batch.from, fault),
            }
        }
    }

    /// Passes in membership changes, and applies them to the peer table at once.
    pub(super) fn learn_epochs(&mut self, now: Moment, changes: &[Verified<EpochChange>]) {
        for change in changes {
            // The changes continue an earlier copy of the history, so this fails only if more than f voters are faulty.
            if let Err(error) = self.engine.learn_epoch(now, change) {
                tracing::error!(%error, "failed to apply a certified membership change");
                break;
            }
        }
        if self.update_peers() {
            self.publish_status(now);
        }
    }

    pub(super) fn read_blocks(&mut self, now: Moment, after: Height) -> Result<BlockPage, ReadError> {
        let blocks = self.engine.certified_blocks(now, after)?;
        let status = self.engine.status(now);
        Ok(BlockPage { blocks, base: status.snapshots.log_begins_above, head: status.head })
    }

    /// Counts a refused message against its sender, and logs it unless a similar one was logged recently.
    pub(super) fn record_fault(&mut self, now: Moment, peer: Slot, fault: Fault) {
        self.metrics.byzantine.observe_fault(peer, fault);
        let limit = self.faults.entry((peer, fault)).or_default();
        let Some(suppressed) = limit.admit(now) else { return };
        let reason = fault.name();
        if fault.is_misconduct() {
            tracing::warn!(%peer, %reason, suppressed, "rejected a message that no correct replica sends");
        } else {
            tracing::info!(%peer, %reason, suppressed, "rejected a message; the cause may be overload or clock skew");
        }
    }
}

/// Logs the evidence that is new in `status`.
pub(super) fn log_evidence(before: &Status, status: &Status) {
    fn evidence(status: &Status) -> &[Evidence] {
        status.byzantine.as_ref().map_or(&[], |byzantine| &byzantine.evidence)
    }
    for new in evidence(status).iter().filter(|new| !evidence(before).contains(new)) {
        if let Some(member) = status.membership.newest.slot_of(new.offender()) {
            tracing::error!(%member, evidence = %new, "a member is provably faulty; replace it");
        }
    }
}
