//! Catch-up: fetching missing blocks from any peer (`docs/internals/protocol.md#catch-up`; Viewstamped Replication
//! Revisited §5.2).
//!
//! In Raft the leader repairs each follower's log. Here the lagging replica pulls, preferably from another follower. It
//! names a block that it has (the anchor) and the block that it wants to reach (the tip). A peer that has the tip sends
//! the blocks after the anchor. Any other peer sends only committed blocks. Each block contains its parent's hash, so
//! the receiver can verify what it gets. One peer is asked at a time, and the next one if that peer is silent or has
//! nothing.
//!
//! If the peer has a different block at the anchor's height, the local suffix has diverged. The replica then moves the
//! anchor back, twice as far each time but never below its commit pointer, until both chains contain it. It keeps its
//! suffix until the fetched blocks outrank it (see `staging`). A power cut during the replacement may leave the replica
//! with a lower rank. That is safe: the dropped blocks can never commit, because a certificate or a commit supports the
//! tip.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use lockstep_types::{Block, BlockRef, Digest, Height, Slot, SnapshotRef, View};

use crate::effects::{Effects, Moment, Serve};
use crate::follower::FollowerState;
use crate::message::{FetchRefusal, Message};
use crate::planted::inject;
use crate::reject::Reject;
use crate::replica::{Replica, Role, Timing};

/// Fetching pauses while more than this many windows of blocks wait for the disk, so that a hung disk cannot exhaust
/// memory.
const UNSYNCED_WINDOWS: u64 = 16;

/// The maximum number of times that the request timeout doubles. It doubles whenever every peer has timed out, because
/// more requests would only add to the congestion of a slow link.
const BACKOFF_DOUBLINGS_MAX: usize = 4;

/// A catch-up in progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CatchUp {
    /// The block to reach.
    pub tip: BlockRef,
    /// The block of the local chain at which the tip's chain branches off, if that is below the head.
    pub base: Option<BlockRef>,
    /// The fetched blocks above `base`. They are held here until they outrank the head.
    pub staged: Vec<Block>,
    /// The peer to ask.
    pub peer: Slot,
    /// The anchor height of the outstanding request.
    pub requested: Option<Height>,
    /// The number of requests that timed out, minus the replies that brought new blocks. It drives the backoff.
    /// Refusals count only if they arrive in time, so the search for an anchor depends on a long enough timeout.
    pub unanswered: usize,
    /// The snapshot that a follower offered instead of blocks, and that follower. It is kept while the leader is asked,
    /// because the leader retains more log for lagging peers.
    pub offered: Option<(Slot, SnapshotRef)>,
    /// The time of the next request. If a request is still outstanding then, the next peer is asked.
    pub retry_at: Moment,
    /// On a nominated leader, the time at which it stops fetching and nominates another voter.
    pub yield_at: Option<Moment>,
    /// The last peer that announced a higher chain. It may be a member that this replica does not know yet.
    pub announcer: Slot,
}

impl CatchUp {
    fn new(tip: BlockRef, peer: Slot, now: Moment) -> Self {
        CatchUp {
            tip,
            base: None,
            staged: Vec::new(),
            peer,
            requested: None,
            unanswered: 0,
            offered: None,
            retry_at: now,
            yield_at: None,
            announcer: peer,
        }
    }

    pub fn deadline(&self, timing: &Timing) -> Moment {
        self.next_request_at(timing).min(self.yield_at.unwrap_or(Moment::NEVER))
    }

    /// The peer's delay is added only here, because it grows while a large reply is in transit.
    fn next_request_at(&self, timing: &Timing) -> Moment {
        let delay = if self.requested.is_some() { timing.delay(self.peer) } else { 0 };
        self.retry_at.plus(delay)
    }

    /// Discards the staged blocks, so that the next request starts from the head.
    pub fn clear_staged(&mut self) {
        self.staged.clear();
        self.base = None;
    }

    /// Schedules an immediate request to `peer`.
    pub fn switch_to(&mut self, peer: Slot, now: Moment) {
        self.peer = peer;
        self.requested = None;
        self.retry_at = now;
    }
}

impl Replica {
    /// Starts fetching the chain that ends at `tip`. The caller must trust the tip: it comes from the current leader,
    /// is the highest rank in a certificate, or is committed.
    pub(crate) fn catch_up_to(&mut self, now: Moment, tip: BlockRef, out: &mut Effects) {
        self.catch_up_from(now, self.source_of(tip), tip, out);
    }

    /// Like [`Self::catch_up_to`], and asks `peer` first. A catch-up in progress keeps its peer, and only aims higher.
    fn catch_up_from(&mut self, now: Moment, peer: Slot, tip: BlockRef, out: &mut Effects) {
        if !self.lacks(tip) {
            return;
        }
        if let Some(catch_up) = &mut self.catch_up {
            if tip.rank() > catch_up.tip.rank() {
                catch_up.tip = tip;
            }
            return;
        }

        // The service is unavailable while a nominated leader fetches, so limit both the distance and the time.
        let is_nominee = matches!(self.role, Role::Candidate(_)) && self.view.leader == self.me;
        if is_nominee && tip.height.above(self.chain.head().height) > self.options.lead_lag {
            self.yield_nomination(now, peer, out);
            return;
        }
        let yield_at = if is_nominee { Some(now.plus(self.timing.election)) } else { None };
        self.catch_up = Some(CatchUp { yield_at, ..CatchUp::new(tip, peer, now) });
        self.request_blocks(now, out);
    }

    /// Returns the replicas that may have blocks. Besides the known peers, these are the senders of votes, the
    /// announcer and the leader, any of which may have joined while this replica was away.
    fn sources(&self) -> BTreeSet<Slot> {
        let mut sources = self.peers();
        sources.extend(self.catch_up.as_ref().map(|catch_up| catch_up.announcer));
        sources.extend(self.peer_votes.keys().copied());
        if let Role::Follower(FollowerState { heard_at: Some(_), .. }) = &self.role {
            sources.insert(self.view.leader);
        }
        sources.remove(&self.me);
        sources
    }

    /// Selects the first peer to ask: one whose vote named `tip`, or else preferably one that is not the leader.
    ///
    /// A replica that has voted for the view and lacks its no-op asks the leader. The no-op may need its
    /// acknowledgement, and the other peer may be the previous leader, whose silence caused the view change.
    fn source_of(&self, tip: BlockRef) -> Slot {
        let mut sources = self.sources();
        // A peer with a handicap may be slow to serve blocks too.
        if sources.iter().any(|slot| self.timing.handicap(*slot) == 0) {
            sources.retain(|slot| self.timing.handicap(*slot) == 0);
        }

        if let Some((voter, _)) = self.peer_votes.iter().find(|(_, (_, rank))| *rank == tip) {
            return *voter;
        }
        let is_starting = self.chain.head().view < self.view && self.vote.is_some_and(|(voted, _)| voted == self.view);
        if is_starting && let Some(leader) = self.leader() {
            return leader;
        }
        let non_leader = sources.iter().copied().find(|slot| *slot != self.view.leader);
        if let Some(peer) = non_leader {
            return peer;
        }
        sources.first().copied().unwrap_or(self.me)
    }

    /// Returns true if so many blocks wait for the disk that fetching must pause.
    pub(crate) fn is_disk_behind(&self) -> bool {
        self.unsynced.len() as u64 > UNSYNCED_WINDOWS * self.options.window
    }

    /// Ends the pause of a catch-up that waited for the disk. One reply of small blocks can cause such a pause, so
    /// waiting for the retry timer would limit the rate to one reply per heartbeat.
    pub(crate) fn resume_catch_up(&mut self, now: Moment, out: &mut Effects) {
        if let Some(catch_up) = &mut self.catch_up
            && catch_up.requested.is_none()
        {
            catch_up.retry_at = now;
            self.continue_catch_up(now, out);
        }
    }

    /// Asks the current peer for the blocks above the anchor, unless fetching is paused.
    fn request_blocks(&mut self, now: Moment, out: &mut Effects) {
        self.drop_orphaned_branch();
        let head = self.chain.head();
        let source_count = self.sources().len().max(1);
        let disk_is_behind = self.is_disk_behind();
        let Some(catch_up) = &mut self.catch_up else { return };
        // While a snapshot is being installed, peers would only offer it again.
        if disk_is_behind || self.installing.is_some() {
            catch_up.retry_at = now.plus(self.options.heartbeat);
            return;
        }

        if catch_up.staged.last().is_some_and(|last| last.height() >= catch_up.tip.height) {
            // The staged blocks have passed the tip's height without reaching it, so they belong to an abandoned view.
            catch_up.clear_staged();
        }
        if catch_up.base.is_none() && head.height >= catch_up.tip.height {
            // The local chain has diverged at or below the tip's height. Anchor below the tip, because the peer may
            // have nothing above it.
            let below_tip = catch_up.tip.height.prev().max(self.committed.height);
            catch_up.base = self.chain.at(below_tip);
        }
        let anchor = match catch_up.staged.last() {
            Some(last_staged) => last_staged.reference(),
            None => catch_up.base.unwrap_or(head),
        };

        let doublings = (catch_up.unanswered / source_count).min(BACKOFF_DOUBLINGS_MAX);
        let timeout = (4 * self.options.heartbeat) << doublings;
        catch_up.requested = Some(anchor.height);
        catch_up.retry_at = now.plus(timeout);
        let peer = catch_up.peer;
        let tip = catch_up.tip;
        self.send(out, peer, Message::Fetch { after: anchor.height, anchor: anchor.hash, tip });
    }

    /// Moves on from a peer that has nothing useful. Unless blocks are staged, the next request starts from the head.
    pub(crate) fn try_next_peer(&mut self, now: Moment) {
        if let Some(catch_up) = &mut self.catch_up
            && catch_up.staged.is_empty()
        {
            catch_up.base = None;
        }
        self.rotate_peer(now);
    }

    /// Schedules a request to the next peer in slot order, after a short pause.
    fn rotate_peer(&mut self, now: Moment) {
        let sources = self.sources();
        let Some(catch_up) = &mut self.catch_up else { return };
        catch_up.requested = None;
        catch_up.retry_at = now.plus(self.options.heartbeat / 4);
        let after = Slot::new(catch_up.peer.get().saturating_add(1));
        if let Some(next) = sources.range(after..).next().or_else(|| sources.first()) {
            catch_up.peer = *next;
        }
    }

    pub(crate) fn tick_catch_up(&mut self, now: Moment, out: &mut Effects) {
        let Some(catch_up) = &self.catch_up else { return };
        if catch_up.yield_at.is_some_and(|yield_at| now >= yield_at) {
            let source = self.source_of(catch_up.tip);
            self.yield_nomination(now, source, out);
        } else if self.has_caught_up() {
            self.continue_catch_up(now, out);
        } else if now >= catch_up.next_request_at(&self.timing) {
            if catch_up.requested.is_some() {
                // The request timed out. Keep the anchor, since the search for it is still valid.
                self.rotate_peer(now);
                if let Some(catch_up) = &mut self.catch_up {
                    catch_up.unanswered = catch_up.unanswered.saturating_add(1);
                }
            }
            self.request_blocks(now, out);
        }
    }

    /// Serves a peer's request for blocks.
    pub(crate) fn on_fetch(&self, from: Slot, after: Height, anchor: Digest, tip: BlockRef, out: &mut Effects) {
        let committed = self.known_committed();
        // Uncommitted blocks are served only if they lead to the tip that the peer wants.
        let upto = if self.chain.holds(tip) { tip.height } else { committed.height };
        let refusal = match (self.chain.at(after), self.offer) {
            (Some(own), _) if own.hash != anchor => FetchRefusal::Diverged,
            (Some(_), _) if upto > after => {
                out.serve.push(Serve { to: from, after, upto, committed });
                return;
            }
            // A snapshot is useful only if the local log continues from it.
            (None, Some(snapshot))
                if after < self.chain.base().height
                    && self.chain.at(snapshot.block.height).is_some()
                    && !self.fenced =>
            {
                FetchRefusal::Compacted { snapshot }
            }
            (Some(_) | None, _) => FetchRefusal::Nothing,
        };
        let fetched = Message::Fetched { after, blocks: Err(refusal), committed };
        self.send(out, from, fetched);
    }

    /// Handles a peer's reply to a request for the blocks above `after`. The reply may be late.
    pub(crate) fn on_fetched(
        &mut self,
        now: Moment,
        from: Slot,
        after: Height,
        blocks: Result<Vec<Block>, FetchRefusal>,
        committed: BlockRef,
        out: &mut Effects,
    ) -> Result<(), Reject> {
        let last = match &blocks {
            Ok(blocks) => blocks.last().map(Block::reference),
            Err(_) => None,
        };
        let leads = matches!(self.role, Role::Leader(_));
        let starts_catch_up = self.catch_up.is_none() && !leads && last.is_some_and(|last| self.lacks(last));
        if starts_catch_up && let Some(last) = last {
            // The request was made in an earlier view. Use the blocks anyway: if the link is slower than the view
            // changes, every reply arrives that late.
            self.catch_up = Some(CatchUp::new(last, from, now));
        }
        let awaited = match &mut self.catch_up {
            Some(catch_up) if catch_up.peer == from && catch_up.requested == Some(after) => {
                catch_up.requested = None;
                true
            }
            // Blocks can be verified without the request. On a slow link they may always arrive after the timeout.
            Some(_) if last.is_some() => false,
            Some(_) | None => return Err(Reject::Unexpected),
        };

        match blocks {
            Ok(blocks) if !blocks.is_empty() => {
                if let Err(reject) = self.accept_blocks(now, from, blocks, awaited, out) {
                    // A catch-up that only this reply has started ends with it.
                    if starts_catch_up {
                        self.catch_up = None;
                    }
                    return Err(reject);
                }
            }
            Err(FetchRefusal::Diverged) => self.step_back(now, after),
            Err(FetchRefusal::Compacted { snapshot }) => self.on_offer(now, from, after, snapshot, out),
            Ok(_) | Err(FetchRefusal::Nothing) => self.try_next_peer(now),
        }
        self.commit_to(committed, out);
        self.continue_catch_up(now, out);
        self.acknowledge(out);
        Ok(())
    }

    fn has_caught_up(&self) -> bool {
        self.catch_up.as_ref().is_some_and(|catch_up| !self.lacks(catch_up.tip))
    }

    /// Returns true if `tip` is worth fetching: it is not on the chain, is above the commit pointer, and outranks the
    /// head.
    fn lacks(&self, tip: BlockRef) -> bool {
        !self.chain.holds(tip) && tip.height > self.committed.height && tip.rank() > self.chain.head().rank()
    }

    /// Ends the catch-up if the tip has been reached, and otherwise requests more blocks.
    pub(crate) fn continue_catch_up(&mut self, now: Moment, out: &mut Effects) {
        if self.catch_up.as_ref().is_some_and(|catch_up| catch_up.base.is_none()) {
            // Proposals that arrived during the catch-up need not be fetched.
            self.append_buffered(now, out);
        }
        if self.has_caught_up() {
            self.catch_up = None;
            self.try_to_lead(now, out);
        } else if let Some(catch_up) = &self.catch_up
            && catch_up.requested.is_none()
            && catch_up.retry_at <= now
        {
            self.request_blocks(now, out);
        }
    }

    /// Moves the anchor down after a peer reported a different block at height `refused`. The distance doubles each
    /// time.
    fn step_back(&mut self, now: Moment, refused: Height) {
        inject!(planted!("never-steps-back"), return self.try_next_peer(now));
        let head = self.chain.head().height;
        match &mut self.catch_up {
            Some(catch_up) if catch_up.staged.is_empty() && refused > self.committed.height => {
                // The anchors lie 0, 1, 3, 7 and so on below the first one, but never below the commit pointer.
                let first_anchor = head.min(catch_up.tip.height.prev());
                let distance = 2 * first_anchor.above(refused) + 1;
                let stepped_back = Height::new(first_anchor.get().saturating_sub(distance));
                let height = stepped_back.min(refused.prev()).max(self.committed.height);
                catch_up.base = self.chain.at(height);
                catch_up.retry_at = now;
            }
            // The peer's chain lacks even a committed or staged block. Either the peer is behind, or the staged blocks
            // came from a late reply for another tip.
            Some(_) => self.restart_fetch(now),
            None => {}
        }
    }

    /// Adopts a peer's view and fetches its committed blocks while the leader is unreachable. This is safe because a
    /// committed block is on every later chain. Nothing is acknowledged until a leader is heard.
    pub(crate) fn learn_committed(
        &mut self,
        now: Moment,
        from: Slot,
        ahead: bool,
        current: View,
        committed: BlockRef,
        out: &mut Effects,
    ) {
        // A peer with a newer epoch may follow a leader that this replica does not know as a voter.
        let may_follow = || current.leader != self.me && (ahead || self.is_active_voter(current.leader));
        if current > self.view && may_follow() {
            self.view = current;
            self.become_follower(now, out);
        }
        self.commit_to(committed, out);
        if committed.height > self.committed.height && committed.view <= self.view {
            self.catch_up_from(now, from, committed, out);
        }
    }

    /// Fetches the chain that `from` announced, if its head `rank` outranks the local head.
    ///
    /// A replica uses this when it has missed membership changes or lost blocks, and cannot wait for a leader. A chain
    /// of higher rank contains every committed block of the local chain, and fetching it commits this replica to
    /// nothing.
    pub(crate) fn fetch_higher_chain(&mut self, now: Moment, from: Slot, rank: BlockRef, out: &mut Effects) {
        // A view of this replica cannot have blocks before this replica has entered it.
        let impossible = rank.view > self.view && rank.view.leader == self.me;
        if rank.rank() <= self.chain.head().rank() || impossible {
            return;
        }
        if rank.view > self.view {
            self.view = rank.view;
            self.become_follower(now, out);
        }

        // A leader announces blocks before they are durable, so the current tip may have been lost in a crash. Aim for
        // the chain that a peer is known to have; the next leader announces the rest. Do not switch peers, though:
        // `from` may keep announcing its chain while it receives no requests.
        let aims_higher = |catch_up: &CatchUp| catch_up.yield_at.is_none() && catch_up.tip.rank() > rank.rank();
        if let Some(catch_up) = &mut self.catch_up
            && aims_higher(catch_up)
        {
            catch_up.tip = rank;
            if catch_up.staged.last().is_some_and(|last| last.reference().rank() > rank.rank()) {
                catch_up.clear_staged();
            }
        }
        self.catch_up_from(now, from, rank, out);
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.announcer = from;
        }
    }
}
