//! The network between replicas. This module checks each outgoing message, then delivers, delays, duplicates or drops
//! it.

use lockstep_types::block::HEADER_BYTES_MAX;

use super::*;

/// The transmission time from which a message counts as slow.
const SLOW: Micros = 50_000;

impl World {
    /// Sends a message from one replica to another.
    pub(super) fn send(
        &mut self,
        from: usize,
        Outgoing { to, epoch, message, lane }: Outgoing,
    ) -> Result<(), Violation> {
        let to = index(to);
        let process = self.hosts[from].process;
        let obligation = self.checkers.on_send(from, process, &message, &mut self.counters)?;
        if let Some(obligation) = obligation {
            self.check_obligation(from, obligation)?;
        }
        if let PeerMessage::Consensus(Message::Timeout { view, fenced: true, .. }) = &message {
            self.hosts[from].fenced_vote = Some(*view);
        }
        match &message {
            PeerMessage::Forward { .. } => self.counters.add(Kind::Forwarded),
            PeerMessage::Consensus(Message::HeartbeatReply { view, .. }) => {
                self.checkers.on_heartbeat_reply(slot(from), *view, self.now);
            }
            PeerMessage::Chunk { bytes: Some(_), .. } => self.break_transfer(from, to),
            PeerMessage::Consensus(Message::PreCheck { view }) => self.pre_vote_rounds[from] = view.round,
            PeerMessage::Consensus(Message::Timeout { view, .. }) if self.pre_vote_rounds[from] == view.round => {
                self.pre_vote_rounds[from] = 0;
                self.counters.add(Kind::PreVote);
            }
            _ => {}
        }
        if self.phase == Phase::Chaos && self.random.below(BREAKS_ONE_IN) == 0 && !self.plan.is_calm() {
            self.break_stream(from, to);
        }
        let is_at_most_once = self.is_at_most_once(to, &message);
        if self.phase == Phase::Chaos && !is_at_most_once && self.random.per_mille(self.plan.very_old) {
            self.counters.add(Kind::VeryOld);
            let delay = self.random.between(self.plan.second, 10 * self.plan.second);
            self.after(delay, Event::Deliver { from, to, sent: None, epoch, message: Box::new(message.clone()) });
        }
        if self.cut[from][to] || self.streams[from][to].until > self.now {
            self.counters.add(Kind::LostToPartition);
            if let PeerMessage::Forward { id, .. } = message
                && self.random.percent(50)
            {
                self.after(1_000, Event::Unsent { from, to, id, process });
            }
            return Ok(());
        }
        let sent = Some(self.now);
        let link = self.plan.peer_links.clone();
        if !is_at_most_once && self.random.per_mille(link.duplicate) {
            self.counters.add(Kind::Duplicated);
            let (delay, _) = travel(&link, &mut self.random, &mut self.counters);
            let at = self.now + self.plan.round_trip / 2 + delay;
            self.at(at, Event::Deliver { from, to, sent, epoch, message: Box::new(message.clone()) });
        }
        if self.random.per_mille(link.loss) {
            self.counters.add(Kind::Lost);
            return Ok(());
        }
        let (delay, overtaken) = travel(&link, &mut self.random, &mut self.counters);
        let delay = delay + self.plan.round_trip / 2;
        let transmission = body_bytes(&message) * self.plan.micros_per_kib / 1024;
        self.count_if(transmission >= SLOW, Kind::Slow);
        let busy = self.peer_arrivals.entry((from, to, lane)).or_default();
        let mut at = self.now + delay;
        // A message that keeps its place waits for the earlier ones of its lane, and holds up the later ones.
        if !overtaken {
            at = at.max(*busy) + transmission;
            *busy = at;
        }
        self.at(at, Event::Deliver { from, to, sent, epoch, message: Box::new(message) });
        Ok(())
    }

    /// Checks that a new view has a quorum. For a sample of the messages, also checks that the sender's disk holds what
    /// the message promises.
    fn check_obligation(&mut self, from: usize, obligation: Obligation) -> Result<(), Violation> {
        let is_rare = match obligation {
            Obligation::Lead(view) => {
                self.checkers.check_view_start(view, self.configs_for(view))?;
                true
            }
            Obligation::Timeout(..) => true,
            Obligation::Block(..) => {
                let is_first_of_process = !self.hosts[from].acknowledged;
                self.hosts[from].acknowledged = true;
                is_first_of_process
            }
        };
        let one_in = match self.plan.scenario {
            _ if !is_rare => CHECK_ONE_IN,
            Scenario::Short => CHECK_RARE_ONE_IN_SHORT,
            _ => CHECK_RARE_ONE_IN,
        };
        if self.random.below(one_in) != 0 {
            return Ok(());
        }
        let copy = self.hosts[from].disk.synced_copy();
        let durable = self.checkers.replay(from, copy, &mut self.counters)?;
        self.checkers.check_obligation(from, obligation, &durable)
    }

    /// Breaks a peer stream. Messages in flight are lost, and the stream reconnects after a short delay.
    fn break_stream(&mut self, from: usize, to: usize) {
        let until = self.now + self.random.between(2_000, 60_000);
        self.streams[from][to] = StreamBreak { at: self.now, until };
        self.disconnect(from, to);
    }

    /// Notifies `to`, after the link's latency, that its connection from `from` has closed.
    pub(super) fn disconnect(&mut self, from: usize, to: usize) {
        let (low, high) = self.plan.peer_links.latency;
        let delay = self.random.between(low, high) + self.plan.round_trip / 2;
        self.after(delay, Event::PeerDisconnected { from, to });
    }
}

/// Returns the size of the blocks or the snapshot chunk in a message. Forwarded requests do not count, because all
/// other traffic has priority over them.
fn body_bytes(message: &PeerMessage) -> u64 {
    let bytes = match message {
        PeerMessage::Consensus(Message::Propose { block, .. }) => block.body().len(),
        PeerMessage::Consensus(Message::Fetched { blocks: Ok(blocks), .. }) => {
            blocks.iter().map(|block| HEADER_BYTES_MAX + block.body().len()).sum()
        }
        PeerMessage::Chunk { bytes: Some(bytes), .. } => bytes.len(),
        _ => 0,
    };
    bytes as u64
}

/// Returns the delay of a message, and whether later messages may overtake it.
pub(crate) fn travel(link: &Link, random: &mut Random, counters: &mut Counters) -> (Micros, bool) {
    let (low, high) = link.latency;
    let delay = random.between(low, high);
    if random.per_mille(link.late) {
        counters.add(Kind::Delayed);
        return (delay + random.below(SECOND), true);
    }
    if random.per_mille(link.reorder) {
        counters.add(Kind::Reordered);
        return (delay + random.below(4 * high), true);
    }
    (delay, false)
}
