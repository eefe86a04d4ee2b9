//! Messages between replicas: what is looked up on the sender's disk, and what becomes of them on their way.

use lockstep_types::block::HEADER_BYTES_MAX;

use super::*;

/// A message that takes so long on its way, for its size alone, counts as slow.
const SLOW: Micros = 50_000;

impl World {
    /// A message leaves a replica.
    pub(super) fn send(&mut self, from: usize, to: usize, epoch: Epoch, message: PeerMessage) -> Result<(), Violation> {
        let process = self.hosts[from].process;
        let promised = self.checkers.sends(from, process, &message, &mut self.counters)?;
        if let Some(Promised::Lead(view)) = promised {
            self.checkers.begins(view, self.configs_for(view))?;
        }
        let acknowledges = matches!(promised, Some(Promised::Block(..)));
        let first = acknowledges && !std::mem::replace(&mut self.hosts[from].acknowledged, true);
        if let Some(promised) = promised {
            let one_in = match promised {
                Promised::Block(..) if !first => CHECK_ONE_IN,
                Promised::Block(..) | Promised::Timeout(..) | Promised::Lead(_) => match self.plan.scenario {
                    Scenario::Chaos | Scenario::Life => CHECK_RARE_ONE_IN,
                    Scenario::Short => CHECK_RARE_ONE_IN_SHORT,
                },
            };
            if self.random.below(one_in) == 0 {
                let copy = self.hosts[from].disk.synced_copy();
                let durable = self.checkers.replay(from, copy, &mut self.counters)?;
                self.checkers.check_promise(from, promised, &durable)?;
            }
        }
        match &message {
            PeerMessage::Forward { .. } => self.counters.add(Kind::Forwarded),
            PeerMessage::Consensus(Message::HeartbeatReply { view, .. }) => {
                self.checkers.stays(slot(from), *view, self.now);
            }
            PeerMessage::Chunk { bytes: Some(_), .. } => self.break_transfer(from, to),
            PeerMessage::Consensus(Message::PreCheck { view }) => self.asked[from] = view.round,
            PeerMessage::Consensus(Message::Timeout { view, .. }) if self.asked[from] == view.round => {
                self.asked[from] = 0;
                self.counters.add(Kind::PreCheck);
            }
            _ => {}
        }
        if self.phase == Phase::Chaos && self.random.below(BREAKS_ONE_IN) == 0 {
            self.break_stream(from, to);
        }
        let comes_once = self.comes_once(to, &message);
        if self.phase == Phase::Chaos && !comes_once && self.random.per_mille(self.plan.very_old) {
            self.counters.add(Kind::VeryOld);
            let delay = self.random.between(self.plan.second, 10 * self.plan.second);
            self.after(delay, Event::Deliver { from, to, sent: None, epoch, message: Box::new(message.clone()) });
        }
        if self.cut[from][to] || self.streams[from][to].until > self.now {
            self.counters.add(Kind::CutOff);
            if let PeerMessage::Forward { id, .. } = message
                && self.random.percent(50)
            {
                self.after(1_000, Event::Unsent { from, to, id, process });
            }
            return Ok(());
        }
        let sent = Some(self.now);
        let link = self.plan.peers.clone();
        if !comes_once && self.random.per_mille(link.duplicate) {
            self.counters.add(Kind::Duplicated);
            let at = self.now + travel(&link, &mut self.random, &mut self.counters).0;
            self.at(at, Event::Deliver { from, to, sent, epoch, message: Box::new(message.clone()) });
        }
        if self.random.per_mille(link.loss) {
            self.counters.add(Kind::Lost);
            return Ok(());
        }
        let (delay, overtaken) = travel(&link, &mut self.random, &mut self.counters);
        let takes = body_bytes(&message) * self.plan.slowness / 1024;
        self.count_if(takes >= SLOW, Kind::Slow);
        let busy = &mut self.peers_busy[from][to];
        let at = if overtaken { self.now + delay } else { (self.now + delay).max(*busy) + takes };
        if !overtaken {
            *busy = at;
        }
        self.at(at, Event::Deliver { from, to, sent, epoch, message: Box::new(message) });
        Ok(())
    }

    /// The stream of one replica to another breaks, with what is on it, and the next one is there a little later.
    fn break_stream(&mut self, from: usize, to: usize) {
        let until = self.now + self.random.between(2_000, 60_000);
        self.streams[from][to] = Broken { at: self.now, until };
        self.part(from, to);
    }

    /// The connection of one replica to another is gone, which that one notices a little later.
    pub(super) fn part(&mut self, from: usize, to: usize) {
        let (low, high) = self.plan.peers.latency;
        let delay = self.random.between(low, high);
        self.after(delay, Event::Parted { from, to });
    }
}

/// Bytes of what a message brings along: blocks, or a part of a snapshot. Forwarded requests hold nothing up: all else goes first.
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

/// How long a message travels, and whether later ones may overtake it.
pub(super) fn travel(link: &Link, random: &mut Random, counters: &mut Counters) -> (Micros, bool) {
    let (low, high) = link.latency;
    let delay = random.between(low, high);
    if random.per_mille(link.late) {
        counters.add(Kind::Late);
        return (delay + random.below(SECOND), true);
    }
    if random.per_mille(link.reorder) {
        counters.add(Kind::Reordered);
        return (delay + random.below(4 * high), true);
    }
    (delay, false)
}
