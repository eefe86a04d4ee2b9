//! The frames that wait for a block, and the detection of a leader that leaves them out.
//!
//! A replica sends each new frame to the leader only. If the frame stays pending, the replica *relays* it to all
//! voters. Only then does it expect a block, so a frame that the leader never got cannot depose it. Any admitted frame
//! can go into a block, whatever the state of its session, so a bad client cannot depose a correct leader either.
//!
//! The life of a small frame that no block includes, with the time in propose timeouts:
//!
//! ```text
//! 0          It arrives, and goes to the leader.
//! 1/4 to 1   It is relayed to all voters: early if no blocks are being decided, and otherwise late.
//! 2 later    It is overdue. This voter objects to a block of round 0 that omits it although it had space.
//! 30         It expires.
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_proof::{Body, Frame, PublicKey};
use lockstep_types::council::Mandate;
use lockstep_types::limits::BLOCK_COMMANDS_MAX;
use lockstep_types::{Block, Digest, Height, Slot};

use crate::{Fault, Message, Replica};

/// The memory for the frames of this replica's clients. A peer gets twice as much, because it also relays for others.
const SHARE_BYTES: usize = 8 << 20;
/// The approximate memory of a pending frame and of each of its requests, apart from their content.
const FRAME_OVERHEAD: usize = 512;
const REQUEST_OVERHEAD: usize = 32;
/// The number of included frames that are remembered, so that a late relay does not add them again.
const RECENT_MAX: usize = 16_384;
/// The bytes of a body that are not frames: their count, the tick, the feature level and the snapshot marker.
const BODY_OVERHEAD: usize = 29;

/// The number of blocks by which a replica may lag and still submit frames of its own.
const LAG_MAX: u64 = 8;

// These times are in units of the propose timeout.
/// A relayed frame is overdue after this time, if a block had space for it.
const OVERDUE: u64 = 2;
/// Full blocks excuse a leader for this time in total, because it can fill them with replays. A limit for each frame
/// would let it hold every request back until its client gives up. Under real overload, the voters take turns to lead.
const EXCUSED_MAX: u64 = 4;
/// A leader earns its excuse back this many times more slowly than it uses it.
const EXCUSE_RECOVERY: u64 = 16;
/// A frame is dropped after this time. Its client has long since sent a new one.
const EXPIRY: u64 = 30;
/// A relay waits longer by one such time for this many bytes of the frame, because copies of large frames would congest
/// a link that is merely slow. The time grows in steps.
const BYTES_PER_TIMEOUT: usize = 512 << 10;
const STEPS: usize = 16;
/// On a slow network, the earlier frames count too, with their size divided by this.
const AHEAD_DIVISOR: usize = 4;

/// The reason why a replica does not take a frame. It is only a hint for the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotAdmitted {
    /// The frame's key is not authorized, as far as this replica knows.
    Unauthorized,
    /// The replica has too many pending frames, or the frame does not fit into a block.
    Overloaded,
    /// The replica's disk has no space for the frame.
    DiskFull,
}

#[derive(Debug)]
struct Pending {
    frame: Frame,
    source: Slot,
    arrived_at: Moment,
    /// The last proposer to which this replica sent the frame, and when.
    sent: Option<(Slot, Moment)>,
    relayed_at: Option<Moment>,
    /// The bytes of the frames behind which this one waits.
    ahead: usize,
}

/// The pending frames in the order of their arrival, which keeps the requests of a session in order.
#[derive(Debug)]
pub(crate) struct Mempool {
    /// The propose timeout.
    pub timeout: u64,
    queue: BTreeMap<u64, Pending>,
    /// The key in `queue` of each frame, by the frame's id.
    positions: BTreeMap<Digest, u64>,
    next_position: u64,
    /// The positions of the relayed frames, in the order of their relay.
    relayed: BTreeSet<(Moment, u64)>,
    /// The memory that the frames from each source use.
    shares: BTreeMap<Slot, usize>,
    /// The height that last included each recent frame, and the same entries in order.
    included: BTreeMap<Digest, Height>,
    included_order: VecDeque<(Digest, Height)>,
    /// The time since which the current leader has led. It is not blamed for its predecessors.
    leader_since: Moment,
    /// The microseconds for which the current leader has left overdue frames pending, as of `excused_at`.
    excused: u64,
    excused_at: Moment,
    /// The position of the first frame that has not been sent to `sent_to`.
    unsent: u64,
    sent_to: Option<Slot>,
    /// The time of the next search for frames to relay, to repeat or to drop.
    scan_at: Moment,
}

/// Returns the approximate memory that a frame takes while it is pending.
fn memory(frame: &Frame) -> usize {
    FRAME_OVERHEAD + frame.as_bytes().len() + REQUEST_OVERHEAD * frame.requests().len()
}

impl Mempool {
    pub fn new(now: Moment, timeout: u64) -> Self {
        Mempool {
            timeout,
            queue: BTreeMap::new(),
            positions: BTreeMap::new(),
            next_position: 0,
            relayed: BTreeSet::new(),
            shares: BTreeMap::new(),
            included: BTreeMap::new(),
            included_order: VecDeque::new(),
            leader_since: now,
            excused: 0,
            excused_at: now,
            unsent: 0,
            sent_to: None,
            scan_at: now,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.shares.values().sum()
    }

    pub fn has_relayed(&self) -> bool {
        !self.relayed.is_empty()
    }

    /// Checks that the indexes and the shares describe exactly the pending frames.
    pub fn assert_invariants(&self) {
        let mut shares = self.shares.clone();
        let mut relayed = BTreeSet::new();
        for (position, pending) in &self.queue {
            assert_eq!(self.positions.get(&pending.frame.id()), Some(position), "a frame is not indexed");
            *shares.get_mut(&pending.source).expect("each source has a share") -= memory(&pending.frame);
            if let Some(relayed_at) = pending.relayed_at {
                relayed.insert((relayed_at, *position));
            }
        }
        assert_eq!(self.positions.len(), self.queue.len(), "a removed frame is still indexed");
        assert!(shares.values().all(|rest| *rest == 0), "removed frames still take {shares:?}");
        assert_eq!(relayed, self.relayed, "the relayed frames are not those that are marked");
        assert!(self.included.len() <= self.included_order.len(), "an included frame would never be forgotten");
    }

    fn relayed_frames(&self) -> impl Iterator<Item = &Pending> {
        self.relayed.iter().map(|(_, position)| &self.queue[position])
    }

    pub fn deadline(&self) -> Option<Moment> {
        if self.is_empty() { None } else { Some(self.scan_at) }
    }

    /// Adds a frame that waits behind `ahead` bytes.
    fn insert(
        &mut self,
        now: Moment,
        source: Slot,
        frame: Frame,
        share_max: usize,
        ahead: usize,
    ) -> Result<(), NotAdmitted> {
        if self.positions.contains_key(&frame.id()) {
            return Ok(());
        }
        let share = self.shares.entry(source).or_default();
        if *share + memory(&frame) > share_max {
            return Err(NotAdmitted::Overloaded);
        }
        *share += memory(&frame);
        self.positions.insert(frame.id(), self.next_position);
        let pending = Pending { frame, source, arrived_at: now, sent: None, relayed_at: None, ahead };
        self.queue.insert(self.next_position, pending);
        self.next_position += 1;
        Ok(())
    }

    fn remove(&mut self, id: Digest) {
        let Some(position) = self.positions.remove(&id) else { return };
        let Some(pending) = self.queue.remove(&position) else { return };
        if let Some(relayed_at) = pending.relayed_at {
            self.relayed.remove(&(relayed_at, position));
        }
        *self.shares.entry(pending.source).or_default() -= memory(&pending.frame);
    }

    pub fn discard(&mut self, is_unwanted: impl Fn(&Frame) -> bool) {
        let frames = self.queue.values().map(|pending| &pending.frame);
        let unwanted: Vec<Digest> = frames.filter(|frame| is_unwanted(frame)).map(Frame::id).collect();
        for id in unwanted {
            self.remove(id);
        }
    }

    /// Stops blaming the leader for any delay so far.
    pub fn forgive(&mut self, now: Moment) {
        self.leader_since = now;
        self.excused = 0;
    }

    /// Returns the microseconds for which a frame has been overdue.
    fn overdue_for(&self, now: Moment, pending: &Pending) -> u64 {
        let Some(relayed_at) = pending.relayed_at else { return 0 };
        let expected_since = relayed_at.max(self.leader_since);
        let due_at = expected_since.plus(self.timeout.saturating_mul(OVERDUE));
        now.since(due_at)
    }

    /// Returns the microseconds that the leader has used of its excuse (see [`EXCUSED_MAX`]). They grow while a frame
    /// is overdue, and shrink slowly while none is.
    fn excused(&self, now: Moment) -> u64 {
        let elapsed = now.since(self.excused_at);
        let late = match self.relayed_frames().next() {
            Some(oldest) => self.overdue_for(now, oldest).min(elapsed),
            None => 0,
        };
        let earned_back = (elapsed - late) / EXCUSE_RECOVERY;
        self.excused.saturating_sub(earned_back).saturating_add(late)
    }

    pub fn on_decided(&mut self, now: Moment, height: Height, body: &Body) {
        self.excused = self.excused(now).min(self.timeout.saturating_mul(EXCUSED_MAX));
        self.excused_at = now;

        for id in body.frames.iter().map(Frame::id) {
            self.remove(id);
            self.included.insert(id, height);
            self.included_order.push_back((id, height));
        }

        let surplus = self.included_order.len().saturating_sub(RECENT_MAX);
        for (id, height) in self.included_order.drain(..surplus) {
            // A frame that a later block has included again is remembered for that block.
            if self.included.get(&id) == Some(&height) {
                self.included.remove(&id);
            }
        }
    }

    /// Returns the oldest frames that fit into a block. A frame that `stands_alone` gets a block of its own.
    pub fn select(&self, block_bytes: usize, stands_alone: impl Fn(&Frame) -> bool) -> Vec<Frame> {
        let mut frames = Vec::new();
        let mut bytes = BODY_OVERHEAD;
        let mut requests = 0;
        for Pending { frame, .. } in self.queue.values() {
            // A body stores four bytes of length before each frame.
            bytes += 4 + frame.as_bytes().len();
            requests += frame.requests().len();
            // Three entries are left for the tick, the feature level and the snapshot marker.
            let is_out_of_entries = frames.len() + 3 == BLOCK_COMMANDS_MAX;
            if bytes > block_bytes || requests > BLOCK_COMMANDS_MAX || is_out_of_entries {
                break;
            }
            if stands_alone(frame) {
                return if frames.is_empty() { vec![frame.clone()] } else { frames };
            }
            frames.push(frame.clone());
        }
        frames
    }

    /// Returns true if a correct leader may have had no space for another frame.
    pub fn is_full_block(&self, block: &Block, body: &Body, block_bytes: usize) -> bool {
        block.body().len() > block_bytes / 4 || body.requests() > BLOCK_COMMANDS_MAX / 2
    }

    /// Returns true if a new block omits a frame that is overdue.
    pub fn is_censored(&self, now: Moment, body: &Body, is_full: bool) -> bool {
        let has_excuse = self.excused(now) < self.timeout.saturating_mul(EXCUSED_MAX);
        if is_full && has_excuse {
            return false;
        }
        let is_overdue = |pending: &&Pending| self.overdue_for(now, pending) > 0;
        let mut overdue: BTreeSet<Digest> =
            self.relayed_frames().take_while(is_overdue).map(|pending| pending.frame.id()).collect();
        for frame in &body.frames {
            overdue.remove(&frame.id());
        }
        !overdue.is_empty()
    }

    /// Returns the frames that `proposer` has not been sent yet.
    fn take_unsent(&mut self, now: Moment, proposer: Slot) -> Vec<Frame> {
        if self.sent_to != Some(proposer) {
            // Another proposer gets all pending frames.
            self.sent_to = Some(proposer);
            self.unsent = 0;
        }
        let mut frames = Vec::new();
        for (_, pending) in self.queue.range_mut(self.unsent..) {
            pending.sent = Some((proposer, now));
            if pending.source != proposer {
                frames.push(pending.frame.clone());
            }
        }
        self.unsent = self.next_position;
        frames
    }

    /// Drops expired frames. Returns the frames to relay to all voters, and those to send to the proposer again.
    ///
    /// `progress_at` is the last time at which the voting made progress. `is_slow` is true on a slow network.
    fn scan(&mut self, now: Moment, progress_at: Moment, is_slow: bool) -> (Vec<Frame>, Vec<Frame>) {
        let timeout = self.timeout;
        self.scan_at = now.plus(timeout / 8);
        let is_expired = |pending: &&Pending| now.since(pending.arrived_at) > timeout.saturating_mul(EXPIRY);
        let expired: BTreeSet<Digest> =
            self.queue.values().take_while(is_expired).map(|pending| pending.frame.id()).collect();
        for id in expired {
            self.remove(id);
        }

        let mut relay = Vec::new();
        let mut repeat = Vec::new();
        for (position, pending) in &mut self.queue {
            // The time that the frame may need to reach the leader does not count as waiting.
            let ahead = if is_slow { pending.ahead / AHEAD_DIVISOR } else { 0 };
            let steps = (pending.frame.as_bytes().len() + ahead) / (BYTES_PER_TIMEOUT / STEPS);
            let transfer = (timeout / STEPS as u64).saturating_mul(steps as u64);
            let waited = |since: Moment| now.since(since.plus(transfer));

            // While blocks are being decided, a frame is probably in one of them or queued behind them.
            let is_stuck = waited(pending.arrived_at.max(progress_at)) >= timeout / 4;
            let is_overdue = waited(pending.arrived_at) >= timeout;
            if pending.relayed_at.is_none() && (is_stuck || is_overdue) {
                pending.relayed_at = Some(now);
                self.relayed.insert((now, *position));
                relay.push(pending.frame.clone());
            } else if let Some((_, sent_at)) = &mut pending.sent
                && pending.relayed_at.is_some_and(|at| waited(at.max(*sent_at)) >= timeout)
            {
                *sent_at = now;
                repeat.push(pending.frame.clone());
            }
        }
        (relay, repeat)
    }
}

impl Replica {
    fn is_authorized(&self, frame: &Frame) -> bool {
        let key = &frame.signer();
        self.client_keys.contains(key)
            || self.is_admin(key)
            || self.config().slot_of(key.replica_id()).is_some()
            || (self.admin.is_seated_by(key, frame.requests()) && self.mandate == Mandate::Admin)
    }

    /// Sets the keys whose frames are admitted, apart from those of the admin and the members.
    pub fn set_client_keys(&mut self, keys: BTreeSet<PublicKey>) {
        self.client_keys = keys;
        let frames = self.mempool.queue.values().map(|pending| &pending.frame);
        let revoked: Vec<Digest> = frames.filter(|frame| !self.is_authorized(frame)).map(Frame::id).collect();
        for id in revoked {
            self.mempool.remove(id);
        }
    }

    /// Returns true if there is a leader, and `height` is close to the network's head.
    pub(crate) fn is_current(&self, height: Height) -> bool {
        self.leader().is_some() && self.network_head().above(height) <= LAG_MAX
    }

    /// Submits a request about this replica, such as its capacity, unless it has just submitted one or lags. The host
    /// repeats this until the request is executed.
    pub fn submit_report(&mut self, now: Moment, request: Bytes) {
        self.now = now;
        if now < self.report_at || !self.is_current(self.applied) {
            return;
        }
        self.report_at = now.plus(self.block_timeout().saturating_mul(2));
        // A report is executed above this height, so the next one has a higher number, even after a restart.
        let sequence = self.voting.height.get();
        let frame = Frame::sign(self.service, &*self.signer, [0; 16], sequence, &[request]).expect("a report is small");
        let _ = self.admit(self.me, frame);
    }

    /// Adds a frame to the mempool. `source` is the peer that sent it, or this replica for its own clients' frames.
    pub(crate) fn admit(&mut self, source: Slot, frame: Frame) -> Result<(), NotAdmitted> {
        if !self.is_authorized(&frame) {
            return Err(NotAdmitted::Unauthorized);
        }
        if BODY_OVERHEAD + 4 + frame.as_bytes().len() > self.options.block_bytes {
            return Err(NotAdmitted::Overloaded);
        }
        if self.space.refuses(&frame) {
            return Err(NotAdmitted::DiskFull);
        }

        let share_max = if source == self.me { SHARE_BYTES } else { 2 * SHARE_BYTES };
        // A faulty leader must not be able to postpone a relay by sending frames of its own.
        let ahead = if self.chain.head().view.leader == self.me {
            self.mempool.bytes()
        } else if source == self.me {
            self.mempool.shares.get(&source).copied().unwrap_or(0)
        } else {
            0
        };
        self.mempool.insert(self.now, source, frame, share_max, ahead)
    }

    /// Handles frames that were pending on a peer whose head was `head`.
    pub(crate) fn on_frames(&mut self, from: Slot, head: Height, frames: Vec<Frame>) -> Result<(), Fault> {
        let mut result = Ok(());
        for frame in frames {
            let is_known = self.mempool.positions.contains_key(&frame.id())
                || self.mempool.included.get(&frame.id()).is_some_and(|height| *height > head);
            if is_known {
                continue;
            }
            // A frame that was decoded from a message would keep the whole message in memory.
            let copy = Frame::from_bytes(frame.as_bytes().to_vec().into()).expect("the frame was decoded before");
            // Other refusals are not the peer's fault. A correct peer may know of a new key before this replica does.
            if self.admit(from, copy) == Err(NotAdmitted::Overloaded) {
                result = Err(Fault::Flood);
            }
        }
        result
    }

    /// Sends new frames to the proposer, and relays those that have been pending for a while.
    pub(crate) fn spread_frames(&mut self) {
        let proposer = self.proposer(self.voting.round());
        let mut for_proposer = self.mempool.take_unsent(self.now, proposer);
        if self.mempool.deadline().is_some_and(|at| self.now >= at) {
            let is_voting = self.voting.proposals(self.voting.round()).next().is_some();
            let progress_at = if is_voting { self.now } else { self.demand.decided_at };
            let is_slow = self.delay > 0;
            let (relay, repeat) = self.mempool.scan(self.now, progress_at, is_slow);
            let voters = self.chain.newest().voters().keys().copied().collect();
            self.send_frames(voters, relay);
            // A leader that waits for space has not lost the frames.
            if !self.space.is_exhausted() {
                // The repeated frames go before the new ones.
                for_proposer.splice(..0, repeat);
            }
        }
        self.send_frames(vec![proposer], for_proposer);
    }

    /// Sends frames in messages that are no larger than a block.
    fn send_frames(&mut self, mut to: Vec<Slot>, mut frames: Vec<Frame>) {
        to.retain(|peer| *peer != self.me);
        while !frames.is_empty() && !to.is_empty() {
            let mut bytes = 0;
            let mut count: usize = 0;
            for frame in &frames {
                bytes += FRAME_OVERHEAD + frame.as_bytes().len();
                if bytes > self.options.block_bytes {
                    break;
                }
                count += 1;
            }
            // A frame that exceeds the limit by itself goes alone.
            let rest = frames.split_off(count.max(1));
            self.out.send.push((to.clone(), Message::Frames { head: self.chain.head().height, frames }));
            frames = rest;
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_proof::SecretKey;
    use lockstep_types::ServiceId;

    use super::*;

    #[test]
    fn leader_is_blamed_only_for_frames_that_were_overdue_while_it_led() {
        let at = |timeouts: u64| Moment::from_micros(timeouts * 1000 + 1);
        let (service, key) = (ServiceId::from_bytes([1; 16]), SecretKey::from_seed([1; 32]));
        let frame = Frame::sign(service, &key, [0; 16], 0, &["request".into()]).unwrap();
        let (with, without) = (Body { frames: vec![frame.clone()], ..Body::default() }, Body::default());
        let mut mempool = Mempool::new(Moment::from_micros(0), 1000);
        mempool.insert(at(0), Slot::new(1), frame, SHARE_BYTES, 0).unwrap();
        assert!(!mempool.is_censored(at(25), &without, false), "the leader may never have received the frame");

        mempool.queue.values_mut().for_each(|pending| pending.relayed_at = Some(Moment::from_micros(0)));
        mempool.relayed.insert((Moment::from_micros(0), 0));
        assert!(!mempool.is_censored(at(OVERDUE - 1), &without, false));
        assert!(mempool.is_censored(at(OVERDUE), &without, false));
        assert!(!mempool.is_censored(at(OVERDUE), &with, false));
        // Full blocks excuse the leader only for a while.
        assert!(!mempool.is_censored(at(OVERDUE), &without, true));
        assert!(mempool.is_censored(at(OVERDUE + EXCUSED_MAX), &without, true));

        mempool.forgive(at(20));
        assert!(!mempool.is_censored(at(21), &without, false));
    }
}
