//! The state of one replica, and the events that its host passes to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_consensus::{Chain, Moment, RecordSeq};
use lockstep_proof::{AdminPin, EpochChange, Evidence, Frame, History, PublicKey, Signer, Verified};
use lockstep_types::council::Mandate;
use lockstep_types::limits::BLOCK_BYTES_MAX;
use lockstep_types::{Epoch, FeatureLevel, Genesis, Height, LogTime, ReplicaId, ServiceId, Slot};

use crate::ballots::Ballots;
use crate::barrier::Barrier;
use crate::catch_up::CatchUp;
use crate::journal::WriteQueue;
use crate::level::Level;
use crate::mempool::Mempool;
use crate::peers::Peers;
use crate::proposer::{self, Demand};
use crate::space::Space;
use crate::time::Ticks;
use crate::voting::Voting;
use crate::{Effects, Fault, Message, NotAdmitted, Recovered, Status};

/// The timeouts and limits of a replica. Times are in microseconds.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The interval between two status messages.
    pub heartbeat: u64,
    /// The time that a voter waits for a proposal in round 0, and the silence after which a peer counts as gone.
    pub timeout: u64,
    /// The maximum size of a block body. It must be the same on all replicas.
    pub block_bytes: usize,
    /// The highest feature level for which this replica counts among the members that are ready for it.
    pub permitted_level: FeatureLevel,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            heartbeat: 100_000,
            timeout: 500_000,
            block_bytes: BLOCK_BYTES_MAX,
            permitted_level: FeatureLevel::LATEST,
        }
    }
}

/// The microseconds that the host adapts to the network. A faulty peer must not be able to raise them at will.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The silence after which a peer counts as gone.
    pub silence: u64,
    /// The time that is added to [`Options::timeout`] wherever a replica waits for a block or a frame.
    pub delay: u64,
}

/// The consensus state of one member of a Byzantine service. Its chain holds only decided blocks.
#[derive(Debug)]
pub struct Replica {
    pub(crate) service: ServiceId,
    pub(crate) admin: AdminPin,
    /// The newest known mandate.
    pub(crate) mandate: Mandate,
    /// The height after which `mandate` holds.
    pub(crate) mandate_height: Height,
    pub(crate) me: Slot,
    pub(crate) key: PublicKey,
    pub(crate) signer: Arc<dyn Signer>,
    pub(crate) options: Options,
    /// See [`Timing::delay`].
    pub(crate) delay: u64,

    /// The time of the event that is being handled.
    pub(crate) now: Moment,
    pub(crate) started_at: Moment,
    /// The last reading of the wall clock, and when it was taken.
    clock: Option<(Moment, LogTime)>,
    pub(crate) is_clock_disputed: bool,
    pub(crate) ticks: Ticks,
    pub(crate) level: Level,
    /// The time at which this replica next broadcasts its status.
    status_at: Moment,
    /// The earliest time for the next report about this replica.
    pub(crate) report_at: Moment,

    pub(crate) chain: Chain,
    /// The proven configurations, which may be newer than the chain's.
    pub(crate) history: History,
    /// The changes that a damaged log had above a gap in the history. They count only once a peer has verified them.
    pub(crate) detached_epochs: Vec<EpochChange>,
    pub(crate) voting: Voting,
    /// The ballots of the previous height, against which late ones are compared.
    pub(crate) previous: Ballots,
    pub(crate) evidence: BTreeMap<ReplicaId, Evidence>,
    pub(crate) mempool: Mempool,
    pub(crate) barrier: Barrier,
    pub(crate) demand: Demand,
    pub(crate) peers: Peers,
    /// For each voter, the others that do not hear it.
    pub(crate) unheard_by: BTreeMap<Slot, Vec<Slot>>,
    pub(crate) catch_up: CatchUp,
    pub(crate) writes: WriteQueue,
    pub(crate) space: Space,
    /// What was saved from a damaged log, until the chain has reached it.
    pub(crate) saved: Option<Recovered>,

    /// The highest height at which this replica may have signed ballots that it no longer has.
    pub(crate) silent_through: Height,
    /// If damage to the log has made that height unknown, the lowest upper bound for it so far. Otherwise zero.
    pub(crate) lost_through: Height,
    pub(crate) client_keys: BTreeSet<PublicKey>,
    pub(crate) applied: Height,
    pub(crate) is_fenced: bool,
    /// This replica declines to lead, because other voters are much quicker.
    is_degraded: bool,
    /// This replica declines to lead until another one has taken over.
    is_handing_over: bool,

    pub(crate) out: Effects,
}

impl Replica {
    /// Starts a replica from its durable state.
    ///
    /// # Panics
    /// If the genesis is not Byzantine.
    pub fn start(
        genesis: &Genesis,
        me: Slot,
        signer: Arc<dyn Signer>,
        options: Options,
        chain: Chain,
        recovered: Recovered,
        now: Moment,
    ) -> Self {
        let mut history = History::new(genesis);
        for change in recovered.epochs.values() {
            // After damage to the log, the changes may have a gap. Peers supply the rest.
            if history.extend(change).is_err() {
                break;
            }
        }
        let logged_epochs = recovered.epochs.values().chain(&recovered.unproven_epochs);
        let is_detached = |change: &&EpochChange| change.header.epoch >= history.newest().epoch();
        let detached_epochs = logged_epochs.filter(is_detached).cloned().collect();

        let head = chain.head().height;
        let (silent_through, lost_through) = match recovered.incomplete_through() {
            Some(height) => (height, Height::ZERO),
            // Ballots may be missing at any height, until `estimate_lost_height` finds a bound.
            None => (Height::ZERO, Height::new(u64::MAX)),
        };
        let is_founder = head == Height::ZERO && recovered.damage.is_none() && chain.newest().voter(me).is_some();

        let mut replica = Replica {
            service: genesis.service,
            admin: AdminPin::of(genesis).expect("the genesis is Byzantine"),
            mandate: Mandate::Admin,
            mandate_height: Height::ZERO,
            me,
            key: signer.public_key(),
            signer,
            options,
            delay: 0,
            now,
            started_at: now,
            clock: None,
            is_clock_disputed: false,
            ticks: Ticks::new(now),
            level: Level::new(recovered.level, is_founder),
            status_at: now,
            report_at: now,
            voting: Voting::new(now, head.next(), chain.newest(), me, proposer::proposer(&chain, 0)),
            chain,
            history,
            detached_epochs,
            previous: Ballots::default(),
            evidence: recovered.evidence.iter().map(|evidence| (evidence.offender(), *evidence)).collect(),
            mempool: Mempool::new(now, options.timeout),
            barrier: Barrier::default(),
            demand: Demand::new(now),
            peers: Peers::new(options.timeout),
            unheard_by: BTreeMap::new(),
            catch_up: CatchUp::default(),
            writes: WriteQueue::new(head),
            space: Space::default(),
            saved: None,
            silent_through,
            lost_through,
            client_keys: BTreeSet::new(),
            applied: Height::ZERO,
            is_fenced: false,
            is_degraded: false,
            is_handing_over: false,
            out: Effects::default(),
        };
        replica.update_peers();
        replica.resume(recovered);
        replica.settle();
        replica
    }

    /// Takes the work that has accumulated for the host.
    pub fn take_effects(&mut self) -> Effects {
        std::mem::take(&mut self.out)
    }

    /// Runs timers, spreads frames and proposes. The host calls this after each batch of events, and at the
    /// [deadline](Self::deadline).
    pub fn poll(&mut self, now: Moment, wall: LogTime) {
        self.now = now;
        self.clock = Some((now, wall));
        self.estimate_lost_height();

        // An expired timer can start a round in which this replica proposes, so repeat until none has expired.
        loop {
            self.poll_space();
            self.build_block();
            self.settle();
            if !self.expire_timer() {
                break;
            }
            self.settle();
        }

        self.spread_frames();
        self.resend_if_due();
        self.poll_catch_up();
        if now >= self.status_at {
            self.status_at = now.plus(self.options.heartbeat);
            self.broadcast(Message::Status(Status {
                head: self.chain.head().height,
                base: self.chain.base().height,
                epoch: self.history.newest().epoch(),
                declines: self.declines(),
                wants_block: self.is_recovering(),
            }));
        }
    }

    /// Returns the latest time for the next poll.
    pub fn deadline(&self) -> Moment {
        let timers = [self.pacemaker_deadline(), self.mempool.deadline(), self.catch_up_deadline()];
        timers.into_iter().flatten().fold(self.status_at, Moment::min)
    }

    /// Handles a message from a member. The transport must have checked that the sender has the key of slot `from`.
    pub fn receive(&mut self, now: Moment, from: Slot, message: Verified<Message>) {
        self.now = now;
        let Some(peer) = self.peers.get_mut(from) else { return };
        peer.heard_at = Some(now);

        let message = message.into_inner();
        let handled = if let Some(height) = message.voting_height() {
            // A peer that votes on a height has decided the one below it.
            if let Some(status) = &mut peer.status {
                status.head = status.head.max(height.prev());
            }
            self.on_voting_message(from, height, message)
        } else {
            match message {
                Message::Frames { head, frames } => self.on_frames(from, head, frames),
                Message::Blocks(blocks) => self.on_blocks(from, blocks),
                Message::Epochs(changes) => self.on_epochs(&changes),
                Message::Fetch(after) => {
                    peer.requested = Some(after);
                    Ok(())
                }
                Message::Status(status) => {
                    self.on_status(from, status);
                    Ok(())
                }
                Message::Evidence(evidence) => {
                    self.add_evidence(*evidence);
                    Ok(())
                }
                _ => Ok(()),
            }
        };
        self.report(from, handled);
        self.settle();
    }

    /// Accepts a client's frame for a future block.
    ///
    /// # Errors
    /// See [`NotAdmitted`].
    pub fn submit(&mut self, now: Moment, frame: Verified<Frame>) -> Result<(), NotAdmitted> {
        self.now = now;
        self.admit(self.me, frame.into_inner())
    }

    /// Notes that all records up to `seq` are durable, and sends the ballots that waited for them.
    pub fn on_durable(&mut self, now: Moment, seq: RecordSeq) {
        self.now = now;
        let ballots: Vec<_> = self.voting.journal.own_between(self.writes.durable, seq).collect();
        self.writes.on_durable(seq);
        for signed in ballots {
            self.publish(signed);
        }
        self.settle();
    }

    /// Notes that the connection from a member has closed. Nobody waits for its proposals until it is back.
    pub fn on_disconnected(&mut self, slot: Slot) {
        if let Some(peer) = self.peers.get_mut(slot) {
            peer.heard_at = None;
            peer.status = None;
            peer.has_disconnected = true;
        }
    }

    /// Adapts the timeouts to the network.
    pub fn set_timing(&mut self, Timing { silence, delay }: Timing) {
        self.peers.timeout = silence;
        self.delay = delay;
        self.mempool.timeout = self.block_timeout();
    }

    /// Returns the time within which a block should arrive.
    pub(crate) fn block_timeout(&self) -> u64 {
        self.options.timeout.saturating_add(self.delay)
    }

    /// Notes the last height that the host has executed.
    pub fn on_applied(&mut self, height: Height) {
        self.applied = height;
    }

    /// Sets the microseconds after the last block at which the state machine needs another one for a timer.
    pub fn set_tick(&mut self, pause: Option<u64>) {
        self.demand.tick_after = pause;
    }

    /// Sets whether the voters' wall clocks differ so much that no quorum would accept this replica's time.
    pub fn set_clock_disputed(&mut self, is_disputed: bool) {
        self.is_clock_disputed = is_disputed;
    }

    /// Makes this replica's next block a snapshot point.
    pub fn request_snapshot(&mut self) {
        self.demand.snapshot = true;
    }

    /// Sets whether this replica cannot execute blocks. It then still votes, but declines to lead.
    pub fn set_fenced(&mut self, is_fenced: bool) {
        self.is_fenced = is_fenced;
        // The status tells the peers whether this replica declines, so the next poll sends one.
        self.status_at = self.now;
    }

    /// Sets whether this replica declines to lead because it is slow. The host must know of a correct voter that does
    /// not.
    pub fn set_degraded(&mut self, is_degraded: bool) {
        self.is_degraded = is_degraded;
    }

    /// Makes a leader decline to propose, so that the next voter takes over.
    pub fn hand_over(&mut self) {
        if self.proposer(0) == self.me {
            self.is_handing_over = true;
            self.status_at = self.now;
        }
    }

    pub(crate) fn on_leader_changed(&mut self) {
        self.is_handing_over = false;
        self.mempool.forgive(self.now);
    }

    /// Returns true if this replica does not propose new blocks, even when it is its turn.
    pub(crate) fn declines(&self) -> bool {
        self.is_fenced || self.is_degraded || self.is_handing_over || !self.may_sign()
    }

    /// Returns true if this replica is a voter at the current height, and has all ballots that it signed there.
    pub(crate) fn may_sign(&self) -> bool {
        // The slot came from whoever made this replica join, and may be another's.
        self.chain.newest().voter(self.me) == Some(self.key.replica_id()) && !self.is_recovering()
    }

    /// Replaces a height that was lost with an upper bound, once a quorum of the other voters has reported.
    ///
    /// This replica has voted at most one above its last decided height. One correct voter in any quorum voted for that
    /// block, and so is at most one below it. The bound is therefore two above the highest head in a quorum.
    fn estimate_lost_height(&mut self) {
        if self.voting.height > self.lost_through {
            return;
        }
        // A voter that is recovering too may have lost blocks, so its head can be far below the heights of its votes.
        let intact_voters = self.peers.live_voters(self.config(), self.now).filter(|status| !status.wants_block);
        let mut heads: Vec<Height> = intact_voters.map(|status| status.head).collect();
        heads.sort_unstable();
        // Of all quorums, the one with the lowest heads gives the tightest bound.
        let Some(&highest_in_quorum) = heads.get(self.config().quorum() - 1) else { return };

        // The voters after a membership change need not have voted for that change, so its height counts too.
        let changed_at = self.history.changes_from(Epoch::FIRST).last().map(|change| change.header.height);
        let highest = self.chain.head().height.max(highest_in_quorum).max(changed_at.unwrap_or_default());
        // A liar in the first quorum can inflate the bound, so later reports may lower it.
        self.lost_through = self.lost_through.min(highest.plus(2));
    }

    /// Returns the last reading of the wall clock plus the time since then, or `None` before the first poll.
    pub(crate) fn wall(&self) -> Option<LogTime> {
        let (read_at, reading) = self.clock?;
        let elapsed_ms = self.now.since(read_at) / 1000;
        Some(LogTime::from_millis(reading.as_millis().saturating_add(elapsed_ms)))
    }

    pub(crate) fn update_peers(&mut self) {
        let configuration = self.config().clone();
        self.peers.update(self.me, &configuration);
    }

    pub(crate) fn send(&mut self, to: Slot, message: Message) {
        self.out.send.push((vec![to], message));
    }

    pub(crate) fn broadcast(&mut self, message: Message) {
        self.out.send.push((self.peers.slots(), message));
    }

    /// Tells the host if a peer's message was refused.
    pub(crate) fn report(&mut self, from: Slot, handled: Result<(), Fault>) {
        if let Err(fault) = handled {
            self.out.faults.push((from, fault));
        }
    }
}
