//! The crash model, in which a replica believes any one member.
//!
//! A write passes through it like this:
//!
//! 1. The engine gives the request to `requests`. On the leader, that queues the command.
//! 2. [`propose`] packs the queued commands into a block and [steps](step) consensus, which emits the block as a log
//!    record and as messages to the followers. The same poll returns the messages and a log batch.
//! 3. The end of that batch and the followers' acknowledgements step consensus until the block is committed.
//! 4. The next poll starts a task that applies the block. Its outcomes go to `requests`, which replies to the client.

mod pacer;
mod propose;
mod rollback;
mod step;
mod throttle;

use lockstep_consensus::{Input, Moment, RecordSeq, Reject, Timing};
use lockstep_types::{Change, Epoch, Height, ReplicaId, Slot, View};
use lockstep_wal::Disk;

use super::Context;
use crate::consensus::{ConsensusView, CrashConsensus};
use crate::health::Health;
use crate::links::RequestTiming;
use crate::message::PeerMessage;
use crate::output::NEVER;
use crate::requests::Requests;
use crate::rollback::{BootReport, LostBlocks, Rollback, RollbackDetector};
use crate::ticker::Ticker;
use pacer::Pacer;
use step::HeldMessages;
use throttle::{LeaderTimes, Throttle};

/// The state that only the crash model has.
pub(crate) struct Crash {
    pub consensus: CrashConsensus,
    pub requests: Requests,
    pub(super) rollback: RollbackDetector,
    pub lost_blocks: LostBlocks,
    /// The log record after which a copied directory can be recorded as the original.
    origin_due: Option<RecordSeq>,
    ticker: Ticker,
    pacer: Pacer,
    throttle: Throttle,
    held: HeldMessages,
    /// The last committed height that this replica has announced as the leader, if it announces commits.
    announced: Option<Height>,
    /// The view that this replica last led.
    led_view: View,
    /// The last block of its log that may raise the feature level.
    last_raise: Height,
}

impl Crash {
    pub fn new(
        consensus: CrashConsensus,
        requests: Requests,
        rollback: RollbackDetector,
        window: u64,
        announces_commits: bool,
    ) -> Self {
        let announced = if announces_commits { Some(consensus.chain().head().height) } else { None };
        Crash {
            consensus,
            requests,
            rollback,
            ticker: Ticker::default(),
            pacer: Pacer::new(window),
            throttle: Throttle::default(),
            lost_blocks: LostBlocks::default(),
            origin_due: None,
            held: HeldMessages::default(),
            announced,
            led_view: View::default(),
            last_raise: Height::ZERO,
        }
    }

    pub fn set_timing(&mut self, consensus: Timing, requests: RequestTiming) {
        self.consensus.set_timing(consensus);
        self.requests.set_timing(requests);
        self.pacer.timing = requests;
    }

    /// Limits proposals to what the other voters can execute, given their reports.
    pub fn update_throttle(&mut self, now: Moment, health: &Health) {
        let block_time = health.report().block_time.unwrap_or(0);
        let own = LeaderTimes { block_time, round_trip: self.pacer.timing.distance };
        self.throttle.update(now, self.consensus.chain().head().height, health.peers(), own);
    }

    /// Dispatches requests and then proposes, so that they make it into this poll's block.
    pub fn poll(&mut self, now: Moment, cx: &mut Context<'_, impl Disk>) {
        self.requests.observe_level(cx.execution.summary().level);
        if let Some(read) = self.requests.poll(now, &self.consensus, cx.out) {
            self.step(now, Input::Read(read), cx);
        }
        self.propose(now, cx);
        self.announce_commit(now, cx);
    }

    /// The time of the earliest timer.
    pub fn deadline(&self, cx: &Context<'_, impl Disk>) -> Moment {
        let next_proposal = self.idle_tick_at(cx).unwrap_or(NEVER).min(self.pacer.deadline());
        self.consensus.deadline().min(self.requests.deadline()).min(self.rollback.deadline()).min(next_proposal)
    }

    /// Notes that a peer has sent a message. Returns false if its data was rolled back, or its chain is not the
    /// one that this replica has committed.
    #[inline]
    pub(super) fn hears(&mut self, now: Moment, from: Slot) -> bool {
        self.requests.on_heard(now, from);
        !self.rollback.distrusts(from) && !self.lost_blocks.has_forked()
    }

    /// Handles a message that is believed on its sender's word.
    pub fn on_message(
        &mut self,
        now: Moment,
        from: Slot,
        epoch: Epoch,
        message: PeerMessage,
        cx: &mut Context<'_, impl Disk>,
    ) {
        if !self.hears(now, from) {
            return;
        }
        match message {
            PeerMessage::Consensus(message) if self.is_of_another_chain(from, epoch, &message) => {}
            PeerMessage::Consensus(message) => {
                let stepped = self.step(now, Input::Receive { from, epoch, message }, cx);
                if let Some(reject) = stepped.rejected {
                    cx.out.report_rejected(from, reject);
                }
            }
            // Consensus checks the senders of its own messages. All other messages must come from a member too.
            _ if !self.consensus.accepts(from, epoch) => {}

            PeerMessage::Forward { id, command } => {
                self.requests.on_forward(from, id, command, &self.consensus, cx.out)
            }
            PeerMessage::ForwardReply { id, result } => self.requests.on_forward_reply(from, id, result, cx.out),
            PeerMessage::ReadIndex { id } => {
                if let Some(read) = self.requests.on_read_index(from, id) {
                    self.step(now, Input::Read(read), cx);
                }
            }
            PeerMessage::ReadIndexReply { id, height } => {
                self.requests.on_read_index_reply(now, from, id, height, &self.consensus, cx.out);
            }

            PeerMessage::PeerRecords(records) => {
                if let Some(check) = self.consensus.copy_check_mut() {
                    check.on_gossip(from, &records);
                }
                let distrusted = self.rollback.on_gossip(now, records, cx.log.watermark(), &self.consensus);
                self.discard_votes(now, distrusted, cx);
            }

            PeerMessage::Space(report) => cx.space.on_report(now, from, report, &self.consensus),
            // The engine routes the others to the shared components.
            _ => {}
        }
    }

    /// Proposes a membership change and returns the height of its block.
    pub fn change(
        &mut self,
        now: Moment,
        change: Change,
        expected: Epoch,
        cx: &mut Context<'_, impl Disk>,
    ) -> Result<Height, Reject> {
        let mut suspects = cx.divergence.suspects(self.consensus.me());
        suspects.extend(cx.snapshots.unconfirmed_peers(&self.consensus));
        let stepped = self.step(now, Input::Change { change, expected, suspects }, cx);
        match stepped.rejected {
            Some(reject) => Err(reject),
            None => Ok(stepped.proposed.expect("consensus either proposes or rejects a change").height),
        }
    }

    /// Checks a peer's boot report.
    pub fn admit_peer(
        &mut self,
        now: Moment,
        replica: ReplicaId,
        report: BootReport,
        cx: &mut Context<'_, impl Disk>,
    ) -> Result<(), Rollback> {
        let (admitted, distrusted) = self.rollback.admit(now, replica, report, &self.consensus);
        self.discard_votes(now, distrusted, cx);
        if admitted.is_ok() {
            self.requests.expect_election();
        }
        admitted
    }

    /// Runs the due work of the copy check, the lost blocks and the rollback detector.
    pub fn poll_rollback(&mut self, now: Moment, cx: &mut Context<'_, impl Disk>) {
        self.poll_copy_check(now, cx);
        self.lost_blocks.poll(now, self.rollback.doubt(), cx.out);
        let Some(gossip) = self.rollback.poll(now, cx.log.durable_watermark(), &self.consensus) else { return };
        for to in gossip.recipients {
            cx.out.send(to, PeerMessage::PeerRecords(gossip.records.clone()));
        }
    }

    /// Makes consensus discard the votes of members whose data was rolled back.
    fn discard_votes(&mut self, now: Moment, members: Vec<Slot>, cx: &mut Context<'_, impl Disk>) {
        for member in members {
            self.step(now, Input::RolledBack(member), cx);
        }
    }
}
