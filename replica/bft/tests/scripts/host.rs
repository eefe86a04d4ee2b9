//! The disk, the clock and the network of the replica that a script drives.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_bft::{Effects, Message, Options, Record, Recovered, Replica, Status, verify_messages};
use lockstep_consensus::{Chain, Moment, RecordSeq};
use lockstep_proof::{AdminPin, Ballot, Body, Ed25519, Encoding, Frame, SecretKey, Signer};
use lockstep_types::council::Mandate;
use lockstep_types::{Block, Digest, FaultModel, FeatureLevel, Genesis, LogTime, ServiceId, Slot};

/// The admin's key has the number of no voter.
pub const ADMIN: Slot = Slot::new(100);
const OPTIONS: Options = Options {
    heartbeat: 100_000,
    timeout: 500_000,
    block_bytes: 64 << 10,
    permitted_level: lockstep_types::FeatureLevel::LATEST,
};

pub fn key(slot: Slot) -> SecretKey {
    SecretKey::from_seed([slot.get() as u8; 32])
}

pub struct Host {
    pub genesis: Genesis,
    pub replica: Replica,
    pub now: Moment,
    pub decided_at: Moment,
    /// The peers that send a status with every heartbeat.
    pub peers: BTreeMap<Slot, Status>,
    pub log: Vec<Record>,
    unsynced: Vec<(RecordSeq, Record)>,
    pub is_disk_paused: bool,
    pub is_execution_paused: bool,
    pub mandate: Mandate,
    pub shows_resends: bool,
    pub blocks: BTreeMap<String, Block>,
    pub frames: BTreeMap<String, Frame>,
    pub out: Vec<String>,
}

impl Host {
    pub fn new(me: Slot) -> Self {
        let slots = (1..=4).map(Slot::new);
        let genesis = Genesis {
            voters: slots.clone().map(|slot| key(slot).public_key().replica_id()).collect(),
            service: ServiceId::from_bytes([0; 16]),
            machine: "KeyValue".to_owned(),
            fault_model: FaultModel::Byzantine,
            snapshot_bytes: Genesis::SNAPSHOT_BYTES,
            sessions_max: 1,
            reply_bytes_max: 1,
        };
        let (genesis, now) = (AdminPin::seal(genesis, &key(ADMIN).public_key()), Moment::from_micros(1_000_000));
        let chain = Chain::new(genesis.configuration());
        Host {
            replica: Replica::start(&genesis, me, Arc::new(key(me)), OPTIONS, chain, Recovered::default(), now),
            genesis,
            now,
            decided_at: now,
            peers: slots.filter(|slot| *slot != me).map(|slot| (slot, Status::default())).collect(),
            log: Vec::new(),
            unsynced: Vec::new(),
            is_disk_paused: false,
            is_execution_paused: false,
            mandate: Mandate::Admin,
            shows_resends: false,
            blocks: BTreeMap::new(),
            frames: BTreeMap::new(),
            out: Vec::new(),
        }
    }

    /// Starts the replica again from its durable records. `recovered` describes any damage.
    pub fn restart(&mut self, mut recovered: Recovered) {
        let (mut chain, me) = (Chain::new(self.genesis.configuration()), self.replica.me());
        for record in self.log.clone() {
            match record {
                Record::Candidate(block) => recovered.candidates.push(block),
                Record::Commit(decided) => chain.put(decided.block.header(), decided.block.hash()),
                Record::Note(note) => recovered.note(note).unwrap(),
                Record::Base(_) => unreachable!("no script installs a snapshot"),
            }
        }
        self.unsynced.clear();
        self.replica = Replica::start(&self.genesis, me, Arc::new(key(me)), OPTIONS, chain, recovered, self.now);
        self.hear_peers();
    }

    pub fn wall(&self) -> LogTime {
        LogTime::from_millis(1_700_000_000_000 + self.now.as_micros() / 1_000)
    }

    pub fn receive(&mut self, from: Slot, message: &Message) {
        let verified = verify_messages(self.genesis.service, &Ed25519::default(), [message.encode()]).remove(0);
        self.replica.receive(self.now, from, verified.unwrap());
    }

    pub fn hear_peers(&mut self) {
        let (head, epoch) = (self.replica.chain().head().height, self.replica.config().epoch());
        for (peer, status) in self.peers.clone() {
            self.receive(peer, &Message::Status(Status { head, epoch, ..status }));
        }
    }

    /// Advances the clock from one deadline to the next, and marks each line of output with its time.
    pub fn wait(&mut self, milliseconds: u64) {
        let (start, end) = (self.now, self.now.plus(milliseconds * 1_000));
        while self.now < end {
            self.now = self.replica.deadline().max(self.now.plus(1_000)).min(end);
            let first = self.out.len();
            self.hear_peers();
            self.settle();
            let time = format!("{} ms: ", self.now.since(start) / 1_000);
            self.out[first..].iter_mut().for_each(|line| line.insert_str(0, &time));
        }
    }

    /// Polls the replica and carries out its effects until it writes no more.
    pub fn settle(&mut self) {
        for _ in 0..100 {
            if !self.is_execution_paused {
                self.replica.on_applied(self.replica.chain().head().height);
                self.replica.on_mandate(self.replica.chain().head().height, self.mandate);
            }
            self.replica.poll(self.now, self.wall());
            let Effects { send, persist, faults, serve, .. } = self.replica.take_effects();
            self.out.extend(faults.iter().map(|(peer, fault)| format!("blames {peer}: {}", fault.name())));
            self.out.extend(serve.iter().map(|(peer, _)| format!("serves {peer}")));
            send.iter().for_each(|(to, message)| self.print_message(to, message));
            persist.iter().for_each(|(_, record)| self.print_record(record));
            self.unsynced.extend(persist);
            let Some(&(last, _)) = self.unsynced.last().filter(|_| !self.is_disk_paused) else { return };
            self.log.extend(self.unsynced.drain(..).map(|(_, record)| record));
            self.replica.on_durable(self.now, last);
        }
        panic!("the replica does not become idle");
    }

    fn print_record(&mut self, record: &Record) {
        match record {
            Record::Candidate(block) if !self.blocks.values().any(|known| known == block) => {
                let name = format!("own{}", self.blocks.keys().filter(|name| name.starts_with("own")).count() + 1);
                let (header, body) = (block.header(), Body::from_bytes(block.body()).unwrap());
                let skew = header.log_time.as_millis().checked_signed_diff(self.wall().as_millis());
                let mut line =
                    format!("builds {name} view={} frames=[{}]", header.view, self.frame_names(&body.frames));
                line.extend(Body::tick_of(block.body()).map(|tick| format!(" tick={}", tick / 1_000)));
                let level = Body::level_of(block.body());
                line.extend((level > FeatureLevel::CLOCKS).then(|| format!(" level={level}")));
                line.extend(skew.filter(|skew| *skew != 0).map(|skew| format!(" skew={skew}")));
                line.extend(body.snapshot.then_some(" snapshot").into_iter().chain(header.change.map(|_| " change")));
                self.out.push(line);
                self.blocks.insert(name, block.clone());
            }
            Record::Commit(decided) => {
                self.decided_at = self.now;
                self.out.push(format!("decides {}", self.block_name(Some(decided.block.hash()))));
            }
            _ => {}
        }
    }

    fn print_message(&mut self, to: &[Slot], message: &Message) {
        let recipients = to.iter().map(Slot::to_string).collect::<Vec<_>>().join(",");
        let text = match message {
            Message::Frames { frames, .. } => format!("frames [{}]", self.frame_names(frames)),
            _ if to.len() == 1 && !self.shows_resends => return,
            Message::Proposal(proposal) => self.ballot(proposal.signed.ballot),
            Message::Ballots(all) => all.iter().map(|it| self.ballot(it.ballot)).collect::<Vec<_>>().join(", "),
            Message::Polka(polka) => format!("polka of {}", self.ballot(polka.ballot)),
            _ => return,
        };
        self.out.push(format!("→{} {text}", if to.len() == 1 { &recipients } else { "all" }));
    }

    fn ballot(&self, Ballot { step, round, block, valid_round, .. }: Ballot) -> String {
        let valid = valid_round.map_or(String::new(), |round| format!(" valid={round}"));
        format!("{step} {} round={round}{valid}", self.block_name(block))
    }

    fn block_name(&self, hash: Option<Digest>) -> &str {
        hash.map_or("nil", |hash| self.blocks.iter().find(|(_, it)| it.hash() == hash).map_or("?", |(name, _)| name))
    }

    fn frame_names(&self, frames: &[Frame]) -> String {
        let name = |frame: &Frame| self.frames.iter().find(|(_, known)| *known == frame).unwrap().0.as_str();
        frames.iter().map(name).collect::<Vec<_>>().join(",")
    }
}
