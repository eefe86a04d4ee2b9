//! One replica with its disk and its clock, as the search holds it, and what it ever said or knew: the checks stand on that.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};

use lockstep_consensus::{
    Effects, Envelope, Input, Message, Moment, Options, Promise, Record, RecordSeq, Recovered, Replica, RoleName,
};
use lockstep_types::block::encode_body;
use lockstep_types::{
    Block, BlockRef, Change, Configuration, Digest, FaultModel, Genesis, Height, LogTime, ReplicaId, ServiceId, Slot,
    View,
};

const SERVICE: ServiceId = ServiceId::from_bytes([7; 16]);

/// No other number of a replica's state is as high, so a hasher can tell a moment when it meets one.
const FIRST_MOMENT: u64 = 1 << 40;

/// What a host does wrong, for the tests of the search itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    /// Sends what a record promises before the disk has it.
    Hasty,
    /// Finds the blocks after a power cut, and not the promises.
    Forgetful,
}

/// What all hosts of a search share.
#[derive(Debug)]
pub struct Setting {
    pub genesis: Configuration,
    pub options: Options,
    pub fault: Fault,
}

impl Setting {
    pub fn new(voters: u8, fault: Fault) -> Self {
        let genesis = Genesis {
            service: SERVICE,
            fault_model: FaultModel::Crash,
            voters: (1..=voters).map(|number| ReplicaId::from_bytes([number; 16])).collect(),
            machine: "KeyValue".into(),
            sessions_max: 1,
            reply_bytes_max: 1,
            snapshot_bytes: Genesis::SNAPSHOT_BYTES,
        };
        // A disk takes as long as it likes: nobody hands over because of it.
        let options = Options { slow_disk: FIRST_MOMENT / 2, ..Options::default() };
        Setting { genesis: genesis.configuration(), options, fault }
    }
}

/// What happens to one replica, beside messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    /// All that is queued is on the disk, and the replica learns it.
    Sync,
    /// The power fails when the disk has only this many of the queued records, and comes back.
    PowerCut(u8),
    /// A request.
    Propose(u8),
    /// It is asked to take a standby in.
    AddStandby,
    /// It is asked to give that one a vote.
    Promote(Slot),
    /// Nobody was heard for so long that every timer runs out.
    Silence,
    /// The connection to the leader broke.
    Part,
    /// Time passes until the next timer.
    Timer,
}

/// What a restart finds: every block on top of the one before, and the newest promise of each kind.
#[derive(Clone, Debug, Default, Hash)]
struct Disk {
    blocks: Vec<Block>,
    timeout: Option<View>,
    lead: Option<View>,
}

impl Disk {
    fn write(&mut self, record: &Record) {
        match record {
            Record::Block(block) => {
                self.blocks.truncate(block.height().prev().get() as usize);
                self.blocks.push(block.clone());
            }
            Record::Promise(Promise::Timeout(view)) => self.timeout = self.timeout.max(Some(*view)),
            Record::Promise(Promise::Lead(view)) => self.lead = self.lead.max(Some(*view)),
            Record::Base(block) => unreachable!("no snapshots here, and yet {block}"),
        }
    }
}

/// A block that a leader sent out in its own view, and the voters of each configuration on the way to it.
#[derive(Clone, Debug, Hash)]
pub struct Proposed {
    pub block: BlockRef,
    pub electorates: Vec<BTreeSet<Slot>>,
}

#[derive(Clone, Debug)]
pub struct Host {
    pub core: Replica,
    clock: Moment,
    disk: Disk,
    queued: Vec<(RecordSeq, Record)>,
    promised: Vec<(RecordSeq, Envelope)>,
    durable: RecordSeq,
    /// The newest question for blocks, while no answer came: older ones change nothing any more.
    asked: Option<Envelope>,
    /// All that it ever knew to be committed, from height 1 on. A power cut does not take this, nor what follows.
    pub committed: Vec<BlockRef>,
    /// The highest block that it committed as the leader of each view.
    pub decided: BTreeMap<View, BlockRef>,
    /// All that it ever sent out as a leader.
    pub proposed: Vec<Proposed>,
    /// What it ever acknowledged, in the view in which it did. What lies below of the same view is covered.
    pub acknowledged: BTreeSet<BlockRef>,
    /// The rule that it broke.
    pub wrong: Option<String>,
}

impl Host {
    pub fn new(slot: Slot, setting: &Setting) -> Self {
        let clock = Moment::from_micros(FIRST_MOMENT);
        let recovered = Recovered::new(setting.genesis.clone());
        Host {
            core: Replica::start(SERVICE, slot, setting.options.clone(), recovered, clock),
            clock,
            disk: Disk::default(),
            queued: Vec::new(),
            promised: Vec::new(),
            durable: RecordSeq::ZERO,
            asked: None,
            committed: Vec::new(),
            decided: BTreeMap::new(),
            proposed: Vec::new(),
            acknowledged: BTreeSet::new(),
            wrong: None,
        }
    }

    /// The question for blocks whose answer it waits for.
    pub fn asked(&self) -> Option<&Envelope> {
        self.asked.as_ref()
    }

    /// How many records wait for the disk.
    pub fn queued(&self) -> usize {
        self.queued.len()
    }

    /// Takes a message, and returns what it sends.
    pub fn receive(&mut self, (from, envelope): (Slot, Envelope), setting: &Setting) -> Vec<Envelope> {
        let (Envelope { epoch, message, .. }, mut out) = (envelope, Vec::new());
        let answer = matches!(message, Message::Fetched { .. });
        self.asked = self.asked.take().filter(|_| !answer);
        self.step(Input::Receive { from, epoch, message }, setting, &mut out);
        // A peer had nothing: the next one is asked after a moment.
        if answer && self.asked.is_none() && self.core.deadline().since(self.clock) <= setting.options.heartbeat / 4 {
            self.clock = self.clock.max(self.core.deadline());
            self.step(Input::Tick, setting, &mut out);
        }
        out
    }

    /// The same of an event.
    pub fn take(&mut self, event: Event, setting: &Setting) -> Vec<Envelope> {
        let mut out = Vec::new();
        let mut step = |host: &mut Host, input| host.step(input, setting, &mut out);
        let expected = self.core.config().epoch();
        let change = |change| Input::Change { change, expected, doubted: BTreeSet::new() };
        match event {
            Event::Sync => {
                let Some((last, _)) = self.queued.last() else { return out };
                self.durable = *last;
                self.write(usize::MAX);
                for (_, envelope) in std::mem::take(&mut self.promised) {
                    self.say(envelope, &mut out);
                }
                self.step(Input::Durable(self.durable), setting, &mut out);
            }
            Event::PowerCut(kept) => {
                self.write(kept.into());
                self.restart(setting);
                self.step(Input::Tick, setting, &mut out);
            }
            Event::Propose(number) => {
                let body = encode_body(&[vec![number].into()]);
                step(self, Input::Propose { body, wall: LogTime::from_millis(1) });
            }
            Event::AddStandby => step(self, change(Change::AddStandby { replica: ReplicaId::from_bytes([3; 16]) })),
            Event::Promote(slot) => step(self, change(Change::Promote { slot })),
            Event::Silence => {
                self.clock = self.clock.plus(2 * setting.options.election);
                step(self, Input::Tick);
            }
            Event::Part => step(self, Input::Parted(self.core.view().leader)),
            Event::Timer => {
                self.clock = self.clock.max(self.core.deadline());
                step(self, Input::Tick);
            }
        }
        out
    }

    fn write(&mut self, records: usize) {
        let records = records.min(self.queued.len());
        for (_, record) in self.queued.drain(..records) {
            self.disk.write(&record);
            // A leader's own block counts as acknowledged by it from now on, unless it left that view and had it back from others.
            if let Record::Block(block) = &record
                && block.view().leader == self.core.me()
                && self.disk.timeout <= Some(block.view())
            {
                self.acknowledged.insert(block.reference());
            }
        }
    }

    fn restart(&mut self, setting: &Setting) {
        let mut recovered = Recovered::new(setting.genesis.clone());
        if setting.fault == Fault::Forgetful {
            (self.disk.timeout, self.disk.lead) = (None, None);
        }
        for block in &self.disk.blocks {
            assert!(recovered.block(block.header(), block.hash()), "the log holds a chain");
        }
        self.disk.timeout.into_iter().for_each(|view| recovered.promise(Promise::Timeout(view)));
        self.disk.lead.into_iter().for_each(|view| recovered.promise(Promise::Lead(view)));
        self.core = Replica::start(SERVICE, self.core.me(), setting.options.clone(), recovered, self.clock);
        self.queued.clear();
        self.promised.clear();
        self.durable = RecordSeq::ZERO;
        self.asked = None;
    }

    fn step(&mut self, input: Input, setting: &Setting, out: &mut Vec<Envelope>) {
        let view = self.core.view();
        let Effects { send, persist, send_after, serve, .. } = self.core.step(self.clock, input);
        self.asked = self.asked.take().filter(|_| self.core.view() == view);
        self.queued.extend(persist);
        for envelope in send {
            self.say(envelope, out);
        }
        for (seq, envelope) in send_after {
            if seq <= self.durable || setting.fault == Fault::Hasty {
                self.say(envelope, out);
            } else if !self.promised.iter().any(|(_, waiting)| *waiting == envelope) {
                // The network repeats it anyway.
                self.promised.push((seq, envelope));
            }
        }
        for serve in serve {
            let wanted = |block: &Block| block.height() > serve.after && block.height() <= serve.upto;
            let blocks = self.log().into_iter().filter(wanted).collect();
            let message = Message::Fetched { after: serve.after, blocks: Ok(blocks), committed: serve.committed };
            out.push(Envelope { to: serve.to, epoch: self.core.config().epoch(), message });
        }
        self.note_commits();
    }

    /// The chain with its blocks, on the disk or on its way there.
    fn log(&self) -> Vec<Block> {
        let mut disk = self.disk.clone();
        self.queued.iter().for_each(|(_, record)| disk.write(record));
        disk.blocks
    }

    fn say(&mut self, envelope: Envelope, out: &mut Vec<Envelope>) {
        match &envelope.message {
            Message::Ack { view, height, hash, .. } => {
                // One says no less by having said it in two steps.
                self.acknowledged.retain(|other| other.view != *view || other.height > *height);
                self.acknowledged.insert(BlockRef { view: *view, height: *height, hash: *hash });
            }
            Message::Propose { block, .. } => self.note_proposal(block),
            Message::Fetch { .. } => {
                self.asked = Some(envelope);
                return;
            }
            _ => {}
        }
        out.push(envelope);
    }

    /// One chain a view: each block of it stands on the one before.
    fn note_proposal(&mut self, block: &Block) {
        let reference = block.reference();
        if self.proposed.iter().any(|proposed| proposed.block == reference) {
            return;
        }
        let before = self.proposed.iter().rev().find(|proposed| proposed.block.view == block.view());
        if before.is_some_and(|before| before.block.hash != block.header().parent) {
            self.wrong = Some(format!("{} leads two chains in view {}", self.core.me(), block.view()));
        }
        let mut voters: BTreeSet<Slot> = (1..=self.founders()).map(Slot::new).collect();
        let mut electorates = vec![voters.clone()];
        for change in self.log().iter().take_while(|below| below.height() < block.height()).map(|b| b.header().change) {
            match change {
                Some(Change::Promote { slot }) => voters.insert(slot),
                Some(Change::Remove { slot }) => voters.remove(&slot),
                Some(Change::AddStandby { .. }) | None => continue,
            };
            electorates.push(voters.clone());
        }
        self.proposed.push(Proposed { block: reference, electorates });
    }

    /// How many voters the service began with.
    fn founders(&self) -> u32 {
        self.core.chain().configuration_above(Height::ZERO).voters().len() as u32
    }

    /// What is committed stays.
    fn note_commits(&mut self) {
        let upto = self.core.committed().height.get();
        if self.core.role() == RoleName::Leader {
            self.decided.insert(self.core.view(), self.core.committed());
        }
        for height in 1..=upto {
            let now = self.core.chain().at(Height::new(height)).expect("what is committed is on the chain");
            match self.committed.get(height as usize - 1) {
                Some(before) if *before != now => {
                    self.wrong = Some(format!("{} took {before} for committed, and now {now}", self.core.me()));
                }
                Some(_) => {}
                None => self.committed.push(now),
            }
        }
    }

    /// Whether a message could still change anything here. What could not is taken off the network: that makes many states one.
    /// A power cut may take back a view that no record names.
    pub fn heeds(&self, from: Slot, message: &Message, may_crash: bool) -> bool {
        let me = self.core.me();
        let promised = self.disk.timeout.max(self.disk.lead).unwrap_or(View::ZERO);
        let floor = if may_crash { promised } else { self.core.view() };
        let leads = self.core.role() == RoleName::Leader;
        match message {
            Message::Ack { view, height, .. } => {
                let known = self.core.acknowledged(from, self.clock);
                leads && *view == self.core.view() && known.is_some_and(|(known, _)| known < *height)
            }
            Message::Propose { view, block, committed } => {
                let known = self.disk.blocks.iter().any(|own| own.hash() == block.hash());
                *view >= floor && !(known && !may_crash && self.core.committed().height >= committed.height)
            }
            Message::Heartbeat { view, .. } | Message::HandOver { view, .. } => *view >= floor,
            Message::Timeout { view, .. } => {
                *view > floor || (*view == floor && view.leader == me && !(leads && *view == self.core.view()))
            }
            // They promise nothing, and are answered at once or never.
            Message::Fetch { .. }
            | Message::Fetched { .. }
            | Message::PreCheck { .. }
            | Message::PreCheckReply { .. }
            | Message::HeartbeatReply { .. } => false,
        }
    }

    /// Whether a message that it is not to heed does something all the same. That is a rule to be tried, not one to count on.
    pub fn is_moved_by(&self, letter: &(Slot, Envelope), setting: &Setting) -> bool {
        let standing = |host: &Host| (host.core.view(), host.core.role(), host.core.committed(), host.queued());
        let is_believed =
            matches!(letter.1.message, Message::Propose { .. } | Message::Ack { .. } | Message::Timeout { .. });
        if !is_believed {
            return false;
        }
        let mut moved = self.clone();
        // An assertion that fails is for the search to find.
        let received = catch_unwind(AssertUnwindSafe(|| moved.receive(letter.clone(), setting)));
        received.is_err() || standing(&moved) != standing(self)
    }

    /// A fingerprint of the state. Only how far ahead a moment is counts, not when that is; of one that has passed, whether that is
    /// half an election time ago, or a whole one: no rule asks for more.
    pub fn print(&self, setting: &Setting) -> u64 {
        let half = setting.options.election / 2;
        let mut hasher = Relative { now: self.clock.as_micros(), half, inner: DefaultHasher::new() };
        self.core.hash(&mut hasher);
        (&self.disk, &self.queued, &self.promised, self.durable, &self.asked).hash(&mut hasher);
        (&self.committed, &self.decided, &self.proposed, &self.acknowledged).hash(&mut hasher);
        hasher.finish()
    }
}

struct Relative {
    now: u64,
    /// Of an election time.
    half: u64,
    inner: DefaultHasher,
}

impl Hasher for Relative {
    fn write(&mut self, bytes: &[u8]) {
        self.inner.write(bytes);
    }

    fn write_u64(&mut self, number: u64) {
        if number < FIRST_MOMENT {
            return self.inner.write_u64(number);
        }
        self.inner.write_u64(FIRST_MOMENT + number.saturating_sub(self.now));
        self.inner.write_u64((self.now.saturating_sub(number) / self.half).min(2));
    }

    fn finish(&self) -> u64 {
        self.inner.finish()
    }
}

/// Whether these are committed in effect: what a majority acknowledged in its view, of every electorate on the way there.
pub fn is_settled(proposed: &Proposed, leader: &Host, hosts: &[&Host]) -> bool {
    let of_view = |hash: Digest| leader.proposed.iter().any(|other| other.block.hash == hash);
    let covers = |acknowledged: &BlockRef| {
        acknowledged.view == proposed.block.view
            && acknowledged.height >= proposed.block.height
            && of_view(acknowledged.hash)
    };
    let have: BTreeSet<Slot> =
        hosts.iter().filter(|host| host.acknowledged.iter().any(covers)).map(|host| host.core.me()).collect();
    proposed.electorates.iter().all(|voters| 2 * voters.intersection(&have).count() > voters.len())
}
