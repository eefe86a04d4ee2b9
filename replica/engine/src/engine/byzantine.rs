//! The path of a request in the Byzantine model, and the effects of Byzantine consensus.
//!
//! 1. The host verifies a client's frame and passes it in. Consensus spreads it, and `receipts` remembers its client.
//! 2. The voters decide a block with the frame. Their messages arrive verified, too.
//! 3. A task executes the block. `receipts` signs a statement about it, and sends that to the other members.
//! 4. Once a quorum of statements match, the replica that has the client returns the receipts.

use lockstep_bft::{BLOCKS_MAX, Effects, Message, NotAdmitted};
use lockstep_consensus::{Moment, Serve};
use lockstep_proof::{CertifiedBlock, EpochChange, Frame, History, ProofError, Verified};
use lockstep_types::{Capacity, Height, Slot};
use lockstep_wal::Disk;

use super::Engine;
use crate::client::{FrameRefusal, Token};
use crate::consensus::ConsensusView;
use crate::log::ReadError;
use crate::rollback::BootReport;
use crate::ticker;

/// The number of blocks by which the execution of a healthy replica follows the decisions of a busy service.
const NORMAL_LAG: u64 = 2;

/// What the engine remembers of a Byzantine service's state, because a task may have the state itself.
#[derive(Debug, Default)]
pub(super) struct SignedState {
    /// The admin sequence number of the state whose client keys consensus has.
    admin_sequence: u64,
    /// This replica's last executed capacity report.
    pub capacity: Option<Capacity>,
}

impl<D: Disk> Engine<D> {
    /// Returns true if the service has the Byzantine fault model.
    pub fn is_byzantine(&self) -> bool {
        self.receipts.is_some()
    }

    /// Returns the certificates of all membership changes, in the Byzantine model.
    pub fn history(&self) -> Option<&History> {
        self.consensus.bft().map(lockstep_bft::Replica::history)
    }

    /// Passes in a membership change that the host has obtained. It does nothing in the crash model.
    ///
    /// # Errors
    /// The change does not continue [`Engine::history`].
    pub fn learn_epoch(&mut self, now: Moment, change: &Verified<EpochChange>) -> Result<(), ProofError> {
        let learned = self.consensus.bft_mut().map_or(Ok(()), |bft| bft.learn_epoch(now, change));
        self.apply_byzantine_effects();
        learned
    }

    /// Reads about a megabyte of the blocks above `after`. Returns none if the first one is compacted, undecided or
    /// unreadable, or in the crash model.
    ///
    /// # Errors
    /// The log cannot be read. The process must stop.
    pub fn certified_blocks(&mut self, now: Moment, after: Height) -> Result<Vec<CertifiedBlock>, ReadError> {
        let head = self.consensus.chain().head().height;
        if !self.is_byzantine() || !(self.consensus.log_base()..head).contains(&after) {
            return Ok(Vec::new());
        }
        let mut certified = Vec::new();
        for block in self.read_blocks(now, after, head.min(after.plus(BLOCKS_MAX as u64)))? {
            // Damage to a later block may have made the replica compact its log.
            if block.height() <= self.consensus.log_base() {
                break;
            }
            match self.log.certificate(block.height()) {
                Ok(certificate) => certified.push(CertifiedBlock { block, certificate }),
                Err(error) => {
                    self.on_unreadable_block(now, block.height(), &error);
                    break;
                }
            }
        }
        Ok(certified)
    }

    /// Answers a peer's request for blocks.
    pub(super) fn serve_certified(&mut self, now: Moment, to: Slot, after: Height) -> Result<(), ReadError> {
        let blocks = self.certified_blocks(now, after)?;
        self.outbox.send_byzantine(&[to], &Message::Blocks(blocks));
        Ok(())
    }

    pub(super) fn on_frame(&mut self, now: Moment, token: Token, frame: Verified<Frame>, deadline: Moment) {
        let is_available = !self.divergence.is_fenced();
        let Some((bft, receipts)) = self.consensus.bft_mut().zip(self.receipts.as_mut()).filter(|_| is_available)
        else {
            return self.outbox.answer_frame(token, Err(FrameRefusal::Unavailable));
        };
        let (id, lag) = (frame.id(), bft.network_head().above(self.execution.applied()));
        match bft.submit(now, frame) {
            Ok(()) => receipts.wait(now, id, token, deadline),
            Err(refusal) => {
                let refusal = match refusal {
                    // A replica that lags may not have seen the key yet.
                    NotAdmitted::Unauthorized if lag > NORMAL_LAG => FrameRefusal::Unavailable,
                    NotAdmitted::Unauthorized => FrameRefusal::Unauthorized,
                    NotAdmitted::Overloaded | NotAdmitted::DiskFull => FrameRefusal::Overloaded,
                };
                self.outbox.answer_frame(token, Err(refusal));
            }
        }
    }

    pub(super) fn on_verified(&mut self, now: Moment, from: Slot, message: Verified<Message>) {
        let Some((bft, receipts)) = self.consensus.bft_mut().zip(self.receipts.as_mut()) else { return };
        match &*message {
            Message::Statement(statement) => receipts.on_statement(from, **statement, bft, &mut self.outbox),
            _ => bft.receive(now, from, message),
        }
        self.apply_byzantine_effects();
    }

    /// Runs the due work of consensus and of the receipts.
    pub(super) fn poll_byzantine(&mut self, now: Moment) {
        let Some((bft, receipts)) = self.consensus.bft_mut().zip(self.receipts.as_mut()) else { return };
        let state = self.execution.summary();
        bft.set_tick(state.next_timer.filter(|_| state.applied == bft.chain().head().height).map(ticker::idle_pause));
        let clock = self.clock.read(now);
        bft.set_clock_disputed(clock.is_disputed);
        if self.execution.lacks_floor() {
            let BootReport { boot, nonce, .. } = self.rollback.own_report();
            // At its first start, a voter of the genesis has no past, not even that of a member which it replaces.
            let floor = if boot == 1 && self.snapshots.spec().genesis.configuration().voter(bft.me()).is_some() {
                bft.leader().map(|_| bft.network_head())
            } else {
                bft.barrier(now, (u128::from(boot) << 64 | u128::from(nonce)).to_be_bytes())
            };
            floor.into_iter().for_each(|height| self.execution.set_floor(height));
        }
        bft.poll(now, clock.time);
        receipts.poll(now, &mut self.outbox);
        self.apply_byzantine_effects();
    }

    /// Reads the [`SignedState`], and tells consensus which keys are authorized if that may have changed.
    pub(super) fn update_signed_state(&mut self) {
        if let Some((bft, executor)) = self.consensus.bft_mut().zip(self.execution.executor()) {
            self.signed_state.capacity = bft.config().member(bft.me()).and_then(|me| executor.capacity_report(me));
            bft.on_level(executor.feature_level());
            let sequence = executor.admin_sequence();
            if std::mem::replace(&mut self.signed_state.admin_sequence, sequence) != sequence {
                bft.set_client_keys(executor.client_keys().collect());
            }
        }
    }

    pub(super) fn apply_byzantine_effects(&mut self) {
        let Some(bft) = self.consensus.bft_mut() else { return };
        let Effects { send, persist, serve, faults } = bft.take_effects();
        self.outbox.set_epoch(bft.config().epoch());
        send.iter().for_each(|(recipients, message)| self.outbox.send_byzantine(recipients, message));
        persist.into_iter().for_each(|(seq, record)| self.log.push_byzantine(seq, record));
        let committed = bft.chain().head();
        self.to_serve.extend(serve.into_iter().map(|(to, after)| Serve {
            to,
            after,
            upto: committed.height,
            committed,
        }));
        faults.into_iter().for_each(|(from, fault)| self.outbox.report_fault(from, fault));
    }

    /// Keeps the old segments until the notes that consensus has just repeated are durable.
    pub(super) fn protect_checkpoint(&mut self) {
        if self.is_byzantine() {
            self.log.hold_compaction();
        }
    }

    pub(super) fn needs_vouched_snapshot(&self) -> bool {
        self.consensus.bft().is_some_and(|bft| bft.needs_snapshot() && bft.trusts_epoch())
    }
}
