//! The Byzantine model, in which a replica believes no single member.
//!
//! A request passes through it like this:
//!
//! 1. The host verifies a client's frame and passes it in. Consensus spreads it, and `receipts` remembers its client.
//! 2. The voters decide a block with the frame. Their messages arrive verified, too.
//! 3. A task executes the block. `receipts` signs a statement about it, and sends that to the other members.
//! 4. Once a quorum of statements match, the replica that has the client returns the receipts.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_bft::{Effects, LogSpace, Message, NotAdmitted, Replica, Timing};
use lockstep_consensus::{Moment, RestoredBlocks, Serve};
use lockstep_machine::{AwaitedCode, Executor, try_reading};
use lockstep_proof::{CertifiedBlock, EpochChange, Frame, ProofError, Replies, Request, Verified};
use lockstep_types::{AnnouncedLevels, Block, Capacity, Digest, Height, Slot};
use lockstep_wal::Disk;

use super::{Context, Notice};
use crate::client::{FrameRefusal, Token};
use crate::consensus::ByzantineConsensus;
use crate::health::HealthReport;
use crate::output::OutputBuffer;
use crate::receipts::Receipts;
use crate::rollback::BootReport;
use crate::space::{FrameScreen, SpaceReport};
use crate::ticker;

/// The number of blocks by which the execution of a healthy replica follows the decisions of a busy service.
const NORMAL_LAG: u64 = 2;

/// The state that only the Byzantine model has.
pub(crate) struct Byzantine {
    pub(super) consensus: ByzantineConsensus,
    receipts: Receipts,
    boot_report: BootReport,
    /// The revision of the client keys that consensus has.
    keys_revision: (u64, u64),
    /// This replica's last executed capacity report. It is a copy, because a task may have the state.
    capacity: Option<Capacity>,
    /// The code that a council wants activated, until this replica's report about it is executed.
    awaited: Option<AwaitedCode>,
}

impl Byzantine {
    pub fn new(consensus: ByzantineConsensus, receipts: Receipts, boot_report: BootReport) -> Self {
        Byzantine { consensus, receipts, boot_report, keys_revision: (0, 0), capacity: None, awaited: None }
    }

    pub fn replica(&self) -> &Replica {
        &self.consensus.replica
    }

    /// The number of frames whose clients wait for receipts.
    pub fn waiting(&self) -> usize {
        self.receipts.waiting()
    }

    /// The time of the earliest timer.
    pub fn deadline(&self) -> Moment {
        self.replica().deadline().min(self.receipts.deadline())
    }

    pub fn notify(&mut self, now: Moment, notice: Notice, cx: &mut Context<'_, impl Disk>) {
        let moves_base = matches!(notice, Notice::Installed { .. } | Notice::Compact(_));
        let bft = &mut self.consensus.replica;
        match notice {
            Notice::Durable(seq) => bft.on_durable(now, seq),
            Notice::Applied { height, .. } => {
                if let Some(state) = cx.execution.executor() {
                    // After a fault, the engine replaces the state and reports that one.
                    let _ = try_reading(|| self.read_state(state));
                }
                self.consensus.replica.on_applied(height);
            }
            Notice::Offer(offer) => self.consensus.offer = offer,
            Notice::Installed { snapshot, log_time, configuration } => {
                bft.on_installed(now, snapshot.block, log_time, configuration);
            }
            Notice::Restored { blocks, certificate, committed: _ } => {
                let certificate = certificate.expect("a decided block has a certificate");
                let last = CertifiedBlock { block: blocks.last, certificate };
                bft.on_restored(now, RestoredBlocks { headers: blocks.headers, last });
            }
            Notice::Fence(is_fenced) => bft.set_fenced(is_fenced),
            Notice::Disconnected(peer) => bft.on_disconnected(peer),
            Notice::Compact(height) => bft.compact(now, height),
            // The order of the proposers is fixed, so the target cannot be chosen.
            Notice::HandOver(_) => bft.hand_over(),
            // Each poll runs the timers, and checks whether a snapshot is still needed.
            Notice::Tick | Notice::InstallFailed | Notice::BaseUnlogged => {}
        }
        self.apply_effects(cx);
        if moves_base {
            // The old segments stay until the notes that consensus has just repeated are durable.
            cx.log.hold_compaction();
        }
    }

    /// Tells consensus the feature level and the mandate, and which keys are authorized if that may have changed. The
    /// same revision covers the awaited code.
    fn read_state(&mut self, state: &Executor) {
        let bft = &mut self.consensus.replica;
        let own_id = bft.config().member(bft.me());
        self.capacity = own_id.and_then(|replica| state.capacity_report(replica));
        bft.on_level(state.feature_level());
        bft.on_mandate(state.applied(), state.mandate());

        let revision = state.keys_revision();
        if self.awaited.is_some() && state.has_compiled(bft.me()) {
            self.awaited = None;
        }
        if self.keys_revision != revision {
            let is_voter = bft.config().voter(bft.me()).is_some();
            self.awaited = if is_voter { state.awaited_code(bft.me()) } else { None };
            bft.set_client_keys(state.client_keys().collect());
            self.keys_revision = revision;
        }
    }

    pub fn set_timing(&mut self, timing: Timing) {
        self.consensus.replica.set_timing(timing);
    }

    /// Notes whether this replica should decline to lead, and what the other voters report.
    pub fn set_health(&mut self, declines: bool, peers: &BTreeMap<Slot, Option<HealthReport>>) {
        let bft = &mut self.consensus.replica;
        let mut unheard_by: BTreeMap<Slot, Vec<Slot>> = BTreeMap::new();
        for (peer, report) in peers {
            let Some(report) = report else { continue };
            for voter in report.unheard.among(bft.config()) {
                if voter != *peer {
                    unheard_by.entry(voter).or_default().push(*peer);
                }
            }
        }
        bft.set_broken_links(unheard_by);
        bft.set_degraded(declines);
    }

    pub fn on_connected(&mut self, now: Moment, peer: Slot, levels: AnnouncedLevels) {
        self.consensus.replica.on_connected(now, peer, levels);
    }

    pub fn on_executed(&mut self, block: &Block, digest: Digest, replies: Replies, out: &mut OutputBuffer) {
        let statement = replies.statement(block, digest);
        self.receipts.on_executed(statement, replies, &self.consensus.replica, out);
    }

    /// Limits the frames to this replica's own disk, and has a changed capacity or a finished compilation reported.
    pub fn on_measured(&mut self, now: Moment, report: &SpaceReport, space: LogSpace, cx: &Context<'_, impl Disk>) {
        let bft = &mut self.consensus.replica;
        let machine = &cx.snapshots.spec().machine;
        bft.set_log_space(space, Arc::new(FrameScreen(Arc::clone(machine))));

        let capacity = report.to_signed(self.capacity, cx.execution.summary());
        if Some(capacity) != self.capacity {
            bft.submit_report(now, Request::ReportCapacity(capacity).encode());
        }

        let Some(AwaitedCode { code, active_limits, report: compiled }) = &self.awaited else { return };
        let shortage = cx.execution.memory_bytes.and_then(|bytes| code.limits.new_shortage(*active_limits, bytes));
        if shortage.is_none() && machine.is_compiled(code) {
            bft.submit_report(now, compiled.encode());
        }
    }

    pub fn learn_epoch(
        &mut self,
        now: Moment,
        change: &Verified<EpochChange>,
        cx: &mut Context<'_, impl Disk>,
    ) -> Result<(), ProofError> {
        let learned = self.consensus.replica.learn_epoch(now, change);
        self.apply_effects(cx);
        learned
    }

    /// Puts a marker into this leader's next block.
    pub fn request_snapshot(&mut self) {
        self.consensus.replica.request_snapshot();
    }

    /// Logs the membership changes again, so that they survive the next compaction.
    pub fn repeat_history(&mut self, cx: &mut Context<'_, impl Disk>) {
        let before = cx.log.queued();
        self.consensus.replica.repeat_history();
        self.apply_effects(cx);
        cx.log.on_history_repeated(before);
    }

    /// Submits a client's frame to consensus and waits for its receipts, or refuses it.
    pub fn on_frame(
        &mut self,
        now: Moment,
        token: Token,
        frame: Verified<Frame>,
        deadline: Moment,
        cx: &mut Context<'_, impl Disk>,
    ) {
        if cx.divergence.is_fenced() {
            return cx.out.answer_frame(token, Err(FrameRefusal::Unavailable));
        }
        let bft = &mut self.consensus.replica;
        let id = frame.id();
        let lag = bft.network_head().above(cx.execution.applied());
        match bft.submit(now, frame) {
            Ok(()) => self.receipts.wait(now, id, token, deadline),
            Err(refusal) => {
                let refusal = match refusal {
                    // A replica that lags may not have seen the key yet.
                    NotAdmitted::Unauthorized if lag > NORMAL_LAG => FrameRefusal::Unavailable,
                    NotAdmitted::Unauthorized => FrameRefusal::Unauthorized,
                    NotAdmitted::Overloaded | NotAdmitted::DiskFull => FrameRefusal::Overloaded,
                };
                cx.out.answer_frame(token, Err(refusal));
            }
        }
    }

    pub fn on_verified(
        &mut self,
        now: Moment,
        from: Slot,
        message: Verified<Message>,
        cx: &mut Context<'_, impl Disk>,
    ) {
        let bft = &mut self.consensus.replica;
        match &*message {
            Message::Statement(statement) => self.receipts.on_statement(from, **statement, bft, cx.out),
            _ => bft.receive(now, from, message),
        }
        self.apply_effects(cx);
    }

    /// Runs the due work of consensus and of the receipts.
    pub fn poll(&mut self, now: Moment, cx: &mut Context<'_, impl Disk>) {
        let bft = &mut self.consensus.replica;
        let state = cx.execution.summary();
        // Blocks that are not applied yet may change the timers.
        let is_caught_up = state.applied == bft.chain().head().height;
        let next_timer = if is_caught_up { state.next_timer } else { None };
        bft.set_tick(next_timer.map(ticker::idle_pause));
        let clock = cx.clock.read(now);
        bft.set_clock_disputed(clock.is_disputed);

        if cx.execution.lacks_floor()
            && let Some(floor) = self.find_floor(now, cx)
        {
            cx.execution.set_floor(floor);
        }

        self.consensus.replica.poll(now, clock.time);
        self.receipts.poll(now, cx.out);
        self.apply_effects(cx);
    }

    /// Returns a height that includes every state that clients may have seen at this replica's address, once one is
    /// known.
    fn find_floor(&mut self, now: Moment, cx: &Context<'_, impl Disk>) -> Option<Height> {
        let bft = &mut self.consensus.replica;
        let BootReport { boot, nonce, .. } = self.boot_report;
        // At its first start, a voter of the genesis has no past, not even that of a member which it replaces.
        let has_no_past = boot == 1 && cx.snapshots.spec().genesis.configuration().voter(bft.me()).is_some();
        if has_no_past {
            return if bft.leader().is_some() { Some(bft.network_head()) } else { None };
        }
        // No earlier process of this replica may have used the barrier's nonce.
        let barrier_nonce = (u128::from(boot) << 64) | u128::from(nonce);
        bft.barrier(now, barrier_nonce.to_be_bytes())
    }

    fn apply_effects(&mut self, cx: &mut Context<'_, impl Disk>) {
        let bft = &mut self.consensus.replica;
        let Effects { send, persist, serve, faults } = bft.take_effects();
        cx.out.set_epoch(bft.config().epoch());
        for (recipients, message) in &send {
            cx.out.send_byzantine(recipients, message);
        }
        for (seq, record) in persist {
            cx.log.push_byzantine(seq, record);
        }
        let committed = bft.chain().head();
        for (to, after) in serve {
            cx.to_serve.push_back(Serve { to, after, upto: committed.height, committed });
        }
        for (from, fault) in faults {
            cx.out.report_fault(from, fault);
        }
    }
}
