//! Routes events, peer messages and job results to the components that own them.

use lockstep_bft::Fault;
use lockstep_consensus::{Message, Moment};
use lockstep_proof::{Frame, Verified};
use lockstep_types::{AnnouncedLevels, Epoch, FeatureLevel, Slot, SnapshotRef};
use lockstep_wal::{BatchSeq, Disk};

use super::Engine;
use crate::client::{Answer, FrameRefusal, Operation, Refusal, Token};
use crate::consensus::ConsensusView;
use crate::execution::TaskDone;
use crate::jobs::{FileError, Job, JobDone};
use crate::log::copies::BlockId;
use crate::message::PeerMessage;
use crate::model::{Crash, Model, Notice};
use crate::snapshots::Audience;
use crate::space::Resources;

/// Something that happened outside the engine.
#[derive(Debug)]
pub enum Event {
    /// Time has passed.
    Tick,
    /// A peer sent a message. The engine validates its contents.
    Peer {
        /// The sender, as identified by the transport.
        from: Slot,
        /// The epoch of the sender's configuration.
        epoch: Epoch,
        /// The message.
        message: PeerMessage,
    },
    /// A peer sent a [`PeerMessage::Byzantine`], which the host has [verified](lockstep_bft::verify_messages).
    Verified {
        /// The sender. The transport has checked that it holds the key of the member in this slot.
        from: Slot,
        /// The message.
        message: Verified<lockstep_bft::Message>,
    },
    /// A client of a Byzantine service sent a frame. It is answered exactly once, in
    /// [`Output::receipts`](crate::Output::receipts).
    Frame {
        /// The identifier of the frame.
        token: Token,
        /// The frame.
        frame: Box<Verified<Frame>>,
        /// The time at which the client stops waiting.
        deadline: Moment,
    },
    /// A client sent a request. It is answered exactly once, in [`Output::replies`](crate::Output::replies).
    Request {
        /// The identifier of the request.
        token: Token,
        /// The requested operation.
        operation: Operation,
        /// The time at which the client stops waiting.
        deadline: Moment,
    },
    /// The clients of these reads have gone. Each read that is still pending is refused without being executed.
    Abandoned(Vec<Token>),
    /// This log batch is durable.
    Written(BatchSeq),
    /// A background job has finished.
    Job(JobDone),
    /// A [`Task`](crate::Task) has finished.
    Executed(TaskDone),
    /// This peer has connected, and has announced these feature levels.
    PeerConnected(Slot, AnnouncedLevels),
    /// The host can carry messages to this peer on the [express lane](crate::Lane::Express).
    ExpressOpened(Slot),
    /// The connection from this peer has closed, and all of its messages have been passed in.
    PeerDisconnected(Slot),
    /// A peer of the crash model has refused this replica, because a committed change has removed it.
    Dismissed,
    /// The host could not send the [`PeerMessage::Forward`] with this id to this peer.
    Unsent(Slot, u64),
    /// Leadership should be transferred to this voter. `None` selects the most up-to-date voter.
    HandOver(Option<Slot>),
    /// The host has measured its memory and its disk. It should do so several times a second.
    Measured(Resources),
    /// The host has tested the disk, which an idle log does not use.
    DiskTested {
        /// Whether a write has failed or hangs.
        has_failed: bool,
    },
}

/// The contents of a [`PeerMessage::Snapshots`].
struct Announcement {
    kept: Vec<SnapshotRef>,
    wants_reply: bool,
    wants_snapshot: bool,
}

impl<D: Disk> Engine<D> {
    /// Processes one event. Events must be passed in the order in which they happened.
    pub fn handle(&mut self, now: Moment, event: Event) {
        if self.own_rollback().is_some() {
            return;
        }
        match event {
            Event::Tick => self.notify(now, Notice::Tick),
            Event::Peer { from, epoch, message } => self.on_peer_message(now, from, epoch, message),
            Event::Verified { from, message } => {
                let was_for_repair = self.take_certified_reply(from, &message);
                if !was_for_repair && let (Model::Byzantine(byzantine), mut cx) = self.split() {
                    byzantine.on_verified(now, from, message, &mut cx);
                }
            }
            Event::Frame { token, frame, deadline } => match self.split() {
                (Model::Byzantine(byzantine), mut cx) => byzantine.on_frame(now, token, *frame, deadline, &mut cx),
                (Model::Crash(_), cx) => cx.out.answer_frame(token, Err(FrameRefusal::Unavailable)),
            },
            Event::Request {
                token,
                operation:
                    Operation::Read(_)
                    | Operation::ReadAs(_)
                    | Operation::Trace(_)
                    | Operation::Inspect(_)
                    | Operation::Barrier,
                ..
            } if let Some(refusal) = self.read_refusal() => {
                self.out.reply(token, Answer::Refused(refusal));
            }
            Event::Request { token, operation, deadline } => match &mut self.model {
                Model::Crash(Crash { requests, consensus, .. }) => {
                    requests.on_request(now, token, operation, deadline, consensus, &mut self.out);
                }
                Model::Byzantine(_) => {
                    self.out.reply(token, Answer::Refused(Refusal::NoLeader { never_proposed: true }));
                }
            },
            Event::Abandoned(reads) => {
                if let Some(requests) = self.model.requests() {
                    requests.on_abandoned(&reads, &mut self.out);
                }
            }
            Event::Written(batch) => {
                let durable = self.log.written(batch);
                self.snapshots.pace.on_synced(now);
                self.notify(now, Notice::Durable(durable));
            }
            Event::Job(done) => {
                if let Some(done) = self.execution.admit_job(done) {
                    self.on_job_done(now, done);
                }
            }
            Event::Executed(done) => self.on_executed(now, done),
            Event::PeerConnected(peer, levels) => self.on_peer_connected(now, peer, levels),
            Event::ExpressOpened(peer) => self.links.open(now, peer),
            Event::PeerDisconnected(peer) => {
                self.links.on_disconnected(peer);
                self.snapshots.on_peer_disconnected(peer);
                self.features.on_peer_disconnected(peer);
                self.block_repair.search.on_disconnected(peer);
                self.notify(now, Notice::Disconnected(peer));
            }
            Event::Dismissed => self.is_dismissed = true,
            Event::DiskTested { has_failed } => self.has_failed_disk_test = has_failed,
            Event::Unsent(to, id) => {
                if let Some(requests) = self.model.requests() {
                    requests.on_forward_failed(to, id);
                }
            }
            Event::HandOver(target) => self.notify(now, Notice::HandOver(target)),
            Event::Measured(resources) => {
                self.execution.memory_bytes = resources.memory_bytes;
                self.on_measured(now, resources);
            }
        }
    }

    fn on_peer_connected(&mut self, now: Moment, peer: Slot, levels: AnnouncedLevels) {
        self.features.on_peer_connected(peer, levels);
        if levels.supported < FeatureLevel::PROBES {
            // Such a release sends no probes.
            self.links.close(peer);
        }
        self.clock.report_now();
        self.snapshots.on_peer_connected(peer);
        self.block_repair.search.on_connected(peer);
        if !self.snapshots.has_way_in(self.served_above()) {
            // The peer may be the only one to know that a snapshot is agreed, and says so only in reply to a request.
            self.scrubber.request_snapshots(now);
        }
        if self.divergence.is_halted() {
            // The peer may have restarted from a snapshot that differs, and must not serve it.
            self.announce_snapshots(now, Audience::All);
        }
        match &mut self.model {
            Model::Crash(crash) => crash.requests.on_peer_connected(peer, levels.supported),
            Model::Byzantine(byzantine) => byzantine.on_connected(now, peer, levels),
        }
    }

    /// Routes a peer's message. The order of the arms matters, because a check of the sender covers only the arms
    /// below it.
    fn on_peer_message(&mut self, now: Moment, from: Slot, epoch: Epoch, message: PeerMessage) {
        if let PeerMessage::Consensus(Message::HandOver { view, next }) = &message
            && *view == self.model.view()
            && next.leader == self.model.me()
            && !self.is_byzantine()
        {
            self.health.on_appointed(from);
        }

        let out = &mut self.out;
        match message {
            // The receiver of these acts on the sender's word alone. A signed message counts only as `Event::Verified`.
            PeerMessage::Consensus(_)
            | PeerMessage::Forward { .. }
            | PeerMessage::ForwardReply { .. }
            | PeerMessage::ReadIndex { .. }
            | PeerMessage::ReadIndexReply { .. }
            | PeerMessage::PeerRecords(_)
            | PeerMessage::Space(_)
            | PeerMessage::Byzantine(_) => match self.split() {
                (Model::Crash(crash), mut cx) => crash.on_message(now, from, epoch, message, &mut cx),
                (Model::Byzantine(_), cx) => cx.out.report_fault(from, Fault::Malformed),
            },

            // A chain that lacks blocks may not show the current members, and a piece that its digest names needs no
            // trust in the sender. Only a replica that is known to be removed gets none.
            _ if self.model.config().is_removed(from) && !self.model.accepts(from, epoch) => {}
            PeerMessage::FetchChunk { digest } => self.snapshots.on_chunk_request(now, from, digest),
            PeerMessage::Chunk { digest, bytes } => self.snapshots.on_chunk(now, from, digest, bytes, out),
            PeerMessage::FetchBlock { height, hash } => self.block_repair.on_request(from, BlockId { height, hash }),
            PeerMessage::Block { hash, bytes } => self.on_block_reply(from, hash, bytes),
            PeerMessage::Offer { kept, agreed } => {
                if let Model::Crash(crash) = &self.model {
                    self.snapshots.on_offer(&agreed, &crash.consensus);
                } else if self.model.accepts(from, epoch) {
                    self.snapshots.on_untrusted_offer(from, &agreed, self.model.log_base());
                }
                let announcement = Announcement { kept, wants_reply: false, wants_snapshot: false };
                self.on_announcement(now, from, epoch, announcement);
            }
            PeerMessage::Snapshots { kept, wants_reply, wants_snapshot } => {
                self.on_announcement(now, from, epoch, Announcement { kept, wants_reply, wants_snapshot });
            }

            _ if !self.model.admits(now, from, epoch) => {}

            PeerMessage::Digests { generation, first, digests, acknowledged } => {
                self.divergence.on_digests(from, generation, first, &digests, acknowledged);
            }
            PeerMessage::FetchWrites { height } => self.divergence.on_writes_request(from, height, out),
            PeerMessage::Writes { height, writes } => self.divergence.on_writes(height, writes),

            PeerMessage::Probe(probe) => self.links.on_probe(now, from, probe),
            PeerMessage::Marker { sent, padding } => self.links.on_marker(now, from, sent, padding.len()),
            PeerMessage::Clock(time) => {
                self.clock.on_report(now, from, time, self.model.me(), self.model.config());
            }
        }
    }

    /// Handles a peer's list of its snapshots. A sender that the model does not admit gets at most an offer.
    fn on_announcement(&mut self, now: Moment, from: Slot, epoch: Epoch, announcement: Announcement) {
        let Announcement { kept, wants_reply, wants_snapshot } = announcement;
        let is_admitted = self.model.admits(now, from, epoch);
        if is_admitted {
            self.snapshots.on_announcement(from, kept, wants_reply, self.model.log_base(), &mut self.out);
        }

        // Even a sender that is not admitted may hold a snapshot that only this replica knows to be agreed.
        if wants_snapshot {
            self.snapshots.send_offer(from, &mut self.out);
        }
        if !is_admitted {
            return;
        }

        if wants_snapshot {
            self.propose_snapshot(now);
        }
        self.check_snapshots(now);
    }

    pub(super) fn on_job_done(&mut self, now: Moment, done: JobDone) {
        let out = &mut self.out;
        match done {
            // Taking a snapshot.
            JobDone::ChunkWritten(write) => self.snapshots.on_chunk_written(write),
            JobDone::Taken(snapshot, bases) => {
                if self.snapshots.on_taken(snapshot) {
                    self.spill.on_snapshot_taken(bases);
                    self.announce_snapshots(now, Audience::All);
                    self.check_snapshots(now);
                }
            }
            JobDone::NotTaken(error) => self.snapshots.on_write_failed(&error),

            // Transferring and loading snapshots.
            JobDone::ChunkRead { to, digest, bytes } => {
                if bytes.is_err() {
                    self.scrubber.request_snapshots(now);
                }
                self.snapshots.on_chunk_read(to, digest, bytes, out);
            }
            JobDone::ChunksStored(chunks, loading, stored) => {
                self.snapshots.on_chunks_stored(now, &chunks, *loading, stored)
            }
            JobDone::Installed(snapshot, executor) => self.on_snapshot_installed(now, snapshot, *executor),
            JobDone::NotInstalled(error) => {
                // The job may have removed the fence file before it failed.
                self.divergence.rewrite_fence(out);
                self.snapshots.on_install_failed(now, &error);
            }
            JobDone::Discarded => {}
            JobDone::Loaded(manifest, loaded) => self.on_snapshot_loaded(now, &manifest, loaded),
            JobDone::BaseStored(snapshot, stored) => self.on_base_stored(now, snapshot, stored),

            // Moving the state to the disk.
            JobDone::Compacted(level, Ok(compacted)) => {
                self.spill.on_compacted(level, compacted, self.execution.executor(), out);
            }
            JobDone::Compacted(level, Err(error)) => {
                self.snapshots.record_error(&error);
                self.spill.on_compaction_failed(now, level);
            }
            JobDone::WarmedUp(warm_up) => self.spill.on_warmed_up(warm_up),
            JobDone::CheckpointUpdated(result) => {
                let written = result.inspect_err(|error| self.snapshots.record_error(error)).ok();
                self.spill.checkpoints.on_changed(now, written, out);
            }
            JobDone::Indexed(rest) => self.indexer.on_indexed(rest, out),
            JobDone::PacksRemoved(packs, result) => {
                if self.record_failure(result) {
                    self.spill.on_removal_failed(now, packs);
                } else {
                    self.spill.on_removed(now);
                }
            }

            // Checking, repairing and removing files.
            JobDone::Checked(target, checked) => {
                if let Some(error) = self.scrubber.on_checked(now, target, checked, &self.log, &self.snapshots, out) {
                    self.snapshots.record_damage(&error);
                }
            }
            JobDone::Verified(damaged) => {
                if !damaged.is_empty() {
                    self.scrubber.request_snapshots(now);
                }
                self.snapshots.on_verified(&damaged);
            }
            JobDone::Repairing(repair) => out.start_job(Job::Repair(repair)),
            JobDone::Repaired(outcome) => self.snapshots.on_repaired(now, outcome),
            JobDone::CheckpointReopened(state) => self.on_checkpoint_reopened(now, state),
            JobDone::ChunkReplaced(digest, result) => {
                if self.snapshots.on_chunk_replaced(now, digest, result) {
                    self.divergence.on_snapshot_repaired(now);
                }
            }
            JobDone::BlocksChecked(lost, rest) => self.on_blocks_checked(&lost, rest),
            JobDone::BlockStored(block, result) => self.on_block_stored(now, &block, result),
            JobDone::Swept(swept) => self.snapshots.on_swept(now, swept, out),

            // Updating small files.
            JobDone::FenceUpdated(result) => {
                if self.record_failure(result) {
                    self.divergence.on_fence_update_failed(now);
                }
            }
            JobDone::RecoveryFinished(result) => {
                if self.record_failure(result) {
                    self.recovery.on_cleanup_failed(now, &self.log);
                }
            }
            JobDone::OptionalFileUpdated => {}
            JobDone::LostBlocksUpdated(result) => {
                let files = result.inspect_err(|error| self.snapshots.record_error(error)).ok();
                if let Model::Crash(crash) = &mut self.model {
                    crash.lost_blocks.on_job_done(now, files);
                }
            }
            JobDone::RoundsReserved(result) => {
                let failed = self.record_failure(result);
                self.log.reserver.done(now, !failed);
            }
        }
    }

    /// Returns whether `result` is an error, and records it if so. The snapshot status carries the last error of any
    /// background job.
    fn record_failure(&mut self, result: Result<(), FileError>) -> bool {
        result.inspect_err(|error| self.snapshots.record_error(error)).is_err()
    }
}
