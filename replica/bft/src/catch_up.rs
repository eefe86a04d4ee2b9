//! Catching up with peers that are ahead.
//!
//! A certificate proves a block and a membership change, so a replica takes them from any peer. A snapshot has no
//! certificate. The host installs one only if f+1 voters of the newest proven epoch announce it.
//!
//! f+1 keys of an epoch that has ended may all be faulty. Unless a quorum of other voters confirms its epoch, a replica
//! therefore first waits for a correct peer to prove a later one. It cannot insist on that quorum: with f voters down,
//! the service needs this replica's vote.

use lockstep_consensus::{Chain, Moment, RestoredBlocks};
use lockstep_proof::{CertifiedBlock, EpochChange, ProofError, Verified};
use lockstep_types::{BlockRef, Configuration, Epoch, Height, LogTime, Slot};

use crate::journal::Note;
use crate::peers::Peer;
use crate::time::Ticks;
use crate::{EPOCHS_MAX, Fault, Message, Record, Replica, Status};

/// The microseconds between two replies with blocks to one peer. It bounds the reads that a faulty peer can cause.
const SERVE_PAUSE: u64 = 10_000;
/// The number of election timeouts for which a replica waits for membership changes before it fetches a snapshot.
const EPOCH_WAIT: u64 = 4;

/// The state of this replica's requests for blocks.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    /// The time from which blocks are requested. A peer that is just ahead is normal, so the first request waits.
    due_at: Option<Moment>,
    request: Option<Request>,
    /// The time since which this replica has needed a snapshot, and has learned of no membership change.
    needs_snapshot_since: Option<Moment>,
}

/// A request that has not been answered yet.
#[derive(Clone, Copy, Debug)]
struct Request {
    peer: Slot,
    sent_at: Moment,
    /// The local head at that time.
    after: Height,
}

impl CatchUp {
    pub fn on_progress(&mut self) {
        self.due_at = None;
    }
}

impl Replica {
    pub(crate) fn on_status(&mut self, from: Slot, status: Status) {
        let Some(peer) = self.peers.get_mut(from) else { return };
        let is_new = peer.status.replace(status).is_none();
        self.send_epochs(from, status.epoch);
        // The peer has connected, and may have restarted.
        if is_new {
            self.resend(from);
            let evidence: Vec<_> = self.evidence().map(|evidence| Message::Evidence(Box::new(*evidence))).collect();
            for message in evidence {
                self.send(from, message);
            }
        }
    }

    /// Sends a peer the changes from its newest `epoch` on, unless it has just been sent some.
    fn send_epochs(&mut self, to: Slot, epoch: Epoch) {
        let Some(peer) = self.peers.get_mut(to) else { return };
        if self.now < peer.epochs_at {
            return;
        }
        let changes = self.history.changes_from(epoch);
        let messages: Vec<Message> = if changes.is_empty() {
            // Damage may have left a gap in every replica's history, and no later certificate can be checked without
            // it. A peer that accepts a change passes it on to all. An imitation spoils only its own message.
            let offered = self.detached_epochs.iter().filter(|change| change.header.epoch == epoch);
            offered.map(|change| Message::Epochs(vec![change.clone()])).collect()
        } else {
            let count = changes.len().min(EPOCHS_MAX);
            vec![Message::Epochs(changes[..count].to_vec())]
        };
        if !messages.is_empty() {
            peer.epochs_at = self.now.plus(self.options.timeout);
        }
        for message in messages {
            self.send(to, message);
        }
    }

    /// Learns of a membership change that the host has obtained. A replica needs that if it knows none of the current
    /// members, because it accepts messages only from members.
    ///
    /// # Errors
    /// The change does not continue the known history.
    pub fn learn_epoch(&mut self, now: Moment, change: &Verified<EpochChange>) -> Result<(), ProofError> {
        self.now = now;
        self.extend_history(change)?;
        self.settle();
        Ok(())
    }

    /// Returns the candidate that a known membership change has decided. The votes for it may never arrive: a faulty
    /// voter can complete the certificate alone, and a voter that the change removes is no longer heard.
    pub(crate) fn decided_by_history(&self) -> Option<CertifiedBlock> {
        let unapplied_changes = self.history.changes_from(self.chain.newest().epoch());
        let EpochChange { header, certificate } = unapplied_changes.first()?;
        let hash = certificate.ballot.block?;
        let block = &self.voting.candidates.get(&hash)?.block;
        if block.header() != header {
            return None;
        }
        Some(CertifiedBlock { block: block.clone(), certificate: certificate.clone() })
    }

    /// Adds a membership change to the history. If it is new, this replica writes it and passes it on.
    pub(crate) fn extend_history(&mut self, change: &EpochChange) -> Result<(), ProofError> {
        if self.history.extend(change)? {
            self.persist_note(Note::Epoch(change.clone()));
            // A member that this change removes is still a peer, and should learn of it.
            self.broadcast(Message::Epochs(vec![change.clone()]));
            self.update_peers();
            self.catch_up.needs_snapshot_since = None;
        }
        Ok(())
    }

    pub(crate) fn on_epochs(&mut self, changes: &[EpochChange]) -> Result<(), Fault> {
        for change in changes {
            match self.extend_history(change) {
                Ok(()) => {}
                // The earlier changes follow the next status.
                Err(ProofError::Epoch { .. }) => break,
                Err(_) => return Err(Fault::BadCertificate),
            }
        }
        Ok(())
    }

    /// Commits fetched blocks. If they answer the open request, this also rates the peer as a source.
    pub(crate) fn on_blocks(&mut self, from: Slot, blocks: Vec<CertifiedBlock>) -> Result<(), Fault> {
        let height_before = self.voting.height;
        let request = self.catch_up.request.take_if(|request| request.peer == from);
        let last_height = blocks.last().map(|last| last.block.height()).unwrap_or_default();
        let timeout = self.block_timeout();
        let result = blocks.into_iter().try_for_each(|decided| self.on_block(decided));

        if let Some(request) = request
            && let Some(peer) = self.peers.get_mut(from)
        {
            // The voting may have decided some of the blocks in the meantime.
            let delivered = last_height.min(self.chain.head().height).above(request.after);
            let cost_per_block = self.now.since(request.sent_at).checked_div(delivered);
            match cost_per_block {
                Some(cost) if result.is_ok() => peer.fetch_cost = cost + 1,
                _ => peer.avoid(self.now, timeout),
            }
            // A replica that lagged by several blocks does not wait before its next request.
            let gained = self.voting.height.above(height_before);
            self.catch_up.due_at = if gained > 1 { Some(self.now) } else { None };
        }
        result
    }

    fn on_block(&mut self, decided: CertifiedBlock) -> Result<(), Fault> {
        let CertifiedBlock { block, certificate } = &decided;
        if block.height() != self.voting.height || !self.takes_decided_blocks() {
            return Ok(());
        }
        certificate.check_decides(block.header(), self.chain.newest()).map_err(|_| Fault::BadCertificate)?;
        // The certificate overrides every other rule. This fails only if more than f voters are faulty.
        self.check_header(block.header())?;
        for signed in certificate.votes() {
            self.check_for_conflicts(self.me, signed);
        }
        self.commit(decided);
        Ok(())
    }

    fn takes_decided_blocks(&self) -> bool {
        !self.writes.is_backlogged() && self.space.follows_quorum()
    }

    /// Returns the fastest peer that claims to have the next block and has not just failed to deliver.
    fn best_source(&self) -> Option<Slot> {
        let head = self.chain.head().height;
        let has_block = |(slot, peer): &(Slot, &Peer)| {
            let Some(status) = self.peers.live(*slot, self.now) else { return false };
            let is_avoided = self.now < peer.avoided_until;
            !is_avoided && status.base <= head && status.head > head
        };
        let (cheapest, _) = self.peers.iter().filter(has_block).min_by_key(|(_, peer)| peer.fetch_cost)?;
        Some(cheapest)
    }

    /// Requests blocks if a peer is ahead, and passes on the requests of peers that are behind.
    pub(crate) fn poll_catch_up(&mut self) {
        let now = self.now;
        let timeout = self.block_timeout();
        if let Some(request) = self.catch_up.request.take_if(|request| now.since(request.sent_at) >= timeout)
            && let Some(peer) = self.peers.get_mut(request.peer)
        {
            peer.avoid(now, timeout);
        }
        if !self.is_behind() {
            self.catch_up.needs_snapshot_since = None;
        } else if self.needs_snapshot() {
            self.catch_up.needs_snapshot_since.get_or_insert(now);
        }
        self.fetch_if_due();
        self.serve_requests();
    }

    /// Asks the best source for the blocks above the head, unless a request is open or the wait is not over.
    fn fetch_if_due(&mut self) {
        let may_fetch = self.catch_up.request.is_none() && self.takes_decided_blocks();
        let source = if may_fetch { self.best_source() } else { None };
        let Some(source) = source else {
            self.catch_up.due_at = None;
            return;
        };
        // The proposal that the others have decided may still be in transit to this replica.
        let wait = self.options.heartbeat / 4 + self.delay / 2;
        let due_at = *self.catch_up.due_at.get_or_insert(self.now.plus(wait));
        if self.now < due_at {
            return;
        }

        let after = self.chain.head().height;
        self.catch_up.request = Some(Request { peer: source, sent_at: self.now, after });
        self.catch_up.due_at = None;
        // Every peer gets another chance eventually, so that one that trickles blocks does not stay the best.
        for (_, peer) in self.peers.iter_mut() {
            peer.fetch_cost -= peer.fetch_cost.div_ceil(4);
        }
        self.send(source, Message::Fetch(after));
    }

    /// Asks the host to serve the peers whose pause is over. The request of a peer with an outdated release is dropped.
    fn serve_requests(&mut self) {
        for (slot, peer) in self.peers.iter_mut() {
            if self.now >= peer.blocks_at
                && let Some(after) = peer.requested.take()
                && !self.level.is_outdated(slot)
            {
                peer.blocks_at = self.now.plus(SERVE_PAUSE);
                self.out.serve.push((slot, after));
            }
        }
    }

    pub(crate) fn catch_up_deadline(&self) -> Option<Moment> {
        let serving = self.peers.iter().filter(|(_, peer)| peer.requested.is_some()).map(|(_, peer)| peer.blocks_at);
        let reply = self.catch_up.request.map(|request| request.sent_at.plus(self.block_timeout()));
        serving.chain(reply).chain(self.catch_up.due_at).min()
    }

    /// Returns true if f+1 voters, and therefore a correct one, claim a higher head.
    fn is_behind(&self) -> bool {
        let head = self.chain.head().height;
        let ahead = self.peers.live_voters(self.config(), self.now).filter(|status| status.head > head);
        ahead.count() > self.config().liars_max()
    }

    /// Returns true if f+1 voters of the newest known epoch may vouch for a snapshot.
    pub fn trusts_epoch(&self) -> bool {
        let configuration = self.config();
        let statuses = self.peers.live_voters(configuration, self.now);
        let confirmations = statuses.filter(|status| status.epoch == configuration.epoch()).count();
        if confirmations >= configuration.quorum() {
            return true;
        }
        let wait = self.block_timeout().saturating_mul(EPOCH_WAIT);
        self.catch_up.needs_snapshot_since.is_some_and(|since| self.now.since(since) >= wait)
    }

    /// Returns true if this replica is behind and cannot expect to get its next block from a log.
    pub fn needs_snapshot(&self) -> bool {
        let configuration = self.config();
        let head = self.chain.head().height;
        let compacted = self.peers.live_voters(configuration, self.now).filter(|status| status.base > head).count();
        // A voter of the genesis may have been removed and compromised since, so a new member waits for its own epoch.
        if configuration.member(self.me).is_none() {
            return false;
        }
        // One of f+1 voters that have compacted the next block is correct.
        if compacted > configuration.liars_max() {
            return true;
        }
        // Fewer may all lie, so they count only if no peer offers the block.
        compacted > 0 && self.is_behind() && self.best_source().is_none()
    }

    /// Moves the chain onto a snapshot that the host has installed, unless the chain has reached it in the meantime.
    pub fn on_installed(&mut self, now: Moment, block: BlockRef, log_time: LogTime, configuration: Configuration) {
        self.now = now;
        if block.height > self.chain.head().height {
            self.chain = Chain::above(block, log_time, configuration);
            self.persist(Record::Base(block));
            self.ticks = Ticks::new(now);
            self.on_leader_changed();
            self.start_height();
            self.checkpoint();
            self.settle();
        }
    }

    /// Extends the chain by decided blocks that damage to the log had cut off, and that the host has repaired.
    pub fn on_restored(&mut self, now: Moment, blocks: RestoredBlocks<CertifiedBlock>) {
        self.now = now;
        for (header, hash) in &blocks.headers {
            assert_eq!(header.height, self.chain.head().height.next(), "a restored block does not extend the chain");
            self.chain.put(header, *hash);
        }
        if !blocks.headers.is_empty() {
            // As after a start, nothing is known about the leader of the new head or about its clock.
            self.ticks = Ticks::new(now);
            self.on_leader_changed();
            self.start_height();
        }
        self.commit(blocks.last);
        self.settle();
    }

    /// Drops the blocks up to `height` from the chain. The host must not delete their records before all records that
    /// this call emits are durable.
    pub fn compact(&mut self, now: Moment, height: Height) {
        assert!(height <= self.writes.durable_height, "compaction at {height} exceeds the durable height");
        self.now = now;
        self.chain.compact(height);
        self.checkpoint();
    }
}
