//! One replica in the search, with its disk, its clock, and the history of its messages and commits that the checks
//! use.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};

use lockstep_consensus::{
    Effects, Envelope, HardState, Input, Message, Moment, Options, Record, RecordSeq, Recovered, Replica, RoleName,
};
use lockstep_types::block::encode_body;
use lockstep_types::{
    Block, BlockRef, Change, Configuration, Digest, FaultModel, Genesis, Height, LogTime, ReplicaId, ServiceId, Slot,
    View,
};

const SERVICE: ServiceId = ServiceId::from_bytes([7; 16]);

/// Larger than any other number in a replica's state, so that the hasher can recognize times.
const FIRST_MOMENT: u64 = 1 << 40;

/// A deliberate fault in the host, used to test the search itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    /// Sends messages before the records that they depend on are durable.
    SendsBeforeSync,
    /// Loses the hard state in a power cut.
    LosesHardState,
}

/// The settings shared by all hosts of a search.
#[derive(Debug)]
pub struct Settings {
    pub genesis: Configuration,
    pub options: Options,
    pub fault: Fault,
}

impl Settings {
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
        // Disable leadership transfers for slow disks.
        let options = Options { slow_disk: FIRST_MOMENT / 2, ..Options::default() };
        Settings { genesis: genesis.configuration(), options, fault }
    }
}

/// A local event on one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    /// All queued records become durable.
    Sync,
    /// The replica loses power after writing this many of its queued records, and restarts.
    PowerCut(u8),
    /// A client request arrives.
    Propose(u8),
    /// The replica is asked to add a standby.
    AddStandby,
    /// The replica is asked to promote a standby.
    Promote(Slot),
    /// So much time passes without a message that every timer expires.
    Silence,
    /// The connection from the leader closes.
    Disconnect,
    /// Time passes until the next timer.
    Timer,
}

/// The durable state: a chain of blocks and the hard state.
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
            Record::HardState(HardState::Timeout(view)) => self.timeout = self.timeout.max(Some(*view)),
            Record::HardState(HardState::Lead(view)) => self.lead = self.lead.max(Some(*view)),
            Record::Base(block) => unreachable!("unexpected snapshot at {block}"),
        }
    }
}

/// A block that a leader has sent, and the voters of each configuration up to that block.
#[derive(Clone, Debug, Hash)]
pub struct Proposed {
    pub block: BlockRef,
    pub voter_sets: Vec<BTreeSet<Slot>>,
}

#[derive(Clone, Debug)]
pub struct Host {
    pub core: Replica,
    clock: Moment,
    disk: Disk,
    queued: Vec<(RecordSeq, Record)>,
    held: Vec<(RecordSeq, Envelope)>,
    durable: RecordSeq,
    /// The outstanding fetch request. It supersedes older ones.
    pending_fetch: Option<Envelope>,
    /// Every block that the replica has known to be committed, from height 1. This field and the following ones are
    /// history, and survive a power cut.
    pub committed: Vec<BlockRef>,
    /// The highest block that the replica committed in each view that it led.
    pub decided: BTreeMap<View, BlockRef>,
    /// Every block that the replica has sent as leader.
    pub proposed: Vec<Proposed>,
    /// The blocks that the replica has acknowledged, each with the view of the acknowledgement. An entry covers the
    /// lower blocks.
    pub acknowledged: BTreeSet<BlockRef>,
    /// The safety violation that this replica committed, if any.
    pub violation: Option<String>,
}

impl Host {
    pub fn new(slot: Slot, settings: &Settings) -> Self {
        let clock = Moment::from_micros(FIRST_MOMENT);
        let recovered = Recovered::new(settings.genesis.clone());
        Host {
            core: Replica::start(SERVICE, slot, settings.options.clone(), recovered, clock),
            clock,
            disk: Disk::default(),
            queued: Vec::new(),
            held: Vec::new(),
            durable: RecordSeq::ZERO,
            pending_fetch: None,
            committed: Vec::new(),
            decided: BTreeMap::new(),
            proposed: Vec::new(),
            acknowledged: BTreeSet::new(),
            violation: None,
        }
    }

    /// Returns the outstanding fetch request.
    pub fn pending_fetch(&self) -> Option<&Envelope> {
        self.pending_fetch.as_ref()
    }

    /// Returns the number of records that are not durable yet.
    pub fn queued(&self) -> usize {
        self.queued.len()
    }

    /// Delivers a message and returns the messages sent in response.
    pub fn receive(&mut self, (from, envelope): (Slot, Envelope), settings: &Settings) -> Vec<Envelope> {
        let (Envelope { epoch, message, .. }, mut out) = (envelope, Vec::new());
        let reply = matches!(message, Message::Fetched { .. });
        self.pending_fetch = self.pending_fetch.take().filter(|_| !reply);
        self.step(Input::Receive { from, epoch, message }, settings, &mut out);
        // If the peer had no blocks, skip the short pause before the next peer is asked.
        if reply
            && self.pending_fetch.is_none()
            && self.core.deadline().since(self.clock) <= settings.options.heartbeat / 4
        {
            self.clock = self.clock.max(self.core.deadline());
            self.step(Input::Tick, settings, &mut out);
        }
        out
    }

    /// Applies a local event and returns the messages sent in response.
    pub fn take(&mut self, event: Event, settings: &Settings) -> Vec<Envelope> {
        let mut out = Vec::new();
        let mut step = |host: &mut Host, input| host.step(input, settings, &mut out);
        let expected = self.core.config().epoch();
        let change = |change| Input::Change { change, expected, suspects: BTreeSet::new() };
        match event {
            Event::Sync => {
                let Some((last, _)) = self.queued.last() else { return out };
                self.durable = *last;
                self.write(usize::MAX);
                for (_, envelope) in std::mem::take(&mut self.held) {
                    self.send(envelope, &mut out);
                }
                self.step(Input::Durable(self.durable), settings, &mut out);
            }
            Event::PowerCut(kept) => {
                self.write(kept.into());
                self.restart(settings);
                self.step(Input::Tick, settings, &mut out);
            }
            Event::Propose(number) => {
                let body = encode_body(&[vec![number].into()]);
                step(self, Input::Propose { body, wall: LogTime::from_millis(1), is_confirmed: false });
            }
            Event::AddStandby => step(self, change(Change::AddStandby { replica: ReplicaId::from_bytes([3; 16]) })),
            Event::Promote(slot) => step(self, change(Change::Promote { slot })),
            Event::Silence => {
                self.clock = self.clock.plus(2 * settings.options.election);
                step(self, Input::Tick);
            }
            Event::Disconnect => step(self, Input::Disconnected(self.core.view().leader)),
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
            // Writing its own block is the leader's acknowledgement, unless it has left the view and fetched the block
            // back.
            if let Record::Block(block) = &record
                && block.view().leader == self.core.me()
                && self.disk.timeout <= Some(block.view())
            {
                self.acknowledged.insert(block.reference());
            }
        }
    }

    fn restart(&mut self, settings: &Settings) {
        let mut recovered = Recovered::new(settings.genesis.clone());
        if settings.fault == Fault::LosesHardState {
            (self.disk.timeout, self.disk.lead) = (None, None);
        }
        for block in &self.disk.blocks {
            assert!(recovered.block(block.header(), block.hash()), "the log has a gap");
        }
        self.disk.timeout.into_iter().for_each(|view| recovered.hard_state(HardState::Timeout(view)));
        self.disk.lead.into_iter().for_each(|view| recovered.hard_state(HardState::Lead(view)));
        self.core = Replica::start(SERVICE, self.core.me(), settings.options.clone(), recovered, self.clock);
        self.queued.clear();
        self.held.clear();
        self.durable = RecordSeq::ZERO;
        self.pending_fetch = None;
    }

    fn step(&mut self, input: Input, settings: &Settings, out: &mut Vec<Envelope>) {
        let view = self.core.view();
        let Effects { send, persist, send_after, serve, .. } = self.core.step(self.clock, input);
        self.pending_fetch = self.pending_fetch.take().filter(|_| self.core.view() == view);
        self.queued.extend(persist);
        for envelope in send {
            self.send(envelope, out);
        }
        for (seq, envelope) in send_after {
            if seq <= self.durable || settings.fault == Fault::SendsBeforeSync {
                self.send(envelope, out);
            } else if !self.held.iter().any(|(_, waiting)| *waiting == envelope) {
                // Duplicates are skipped, because the network can duplicate any message.
                self.held.push((seq, envelope));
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

    /// Returns the blocks of the chain, durable or queued.
    fn log(&self) -> Vec<Block> {
        let mut disk = self.disk.clone();
        self.queued.iter().for_each(|(_, record)| disk.write(record));
        disk.blocks
    }

    fn send(&mut self, envelope: Envelope, out: &mut Vec<Envelope>) {
        match &envelope.message {
            Message::Ack { view, height, hash, .. } => {
                // Drop the acknowledgements that this one covers, so that equivalent states are equal.
                self.acknowledged.retain(|other| other.view != *view || other.height > *height);
                self.acknowledged.insert(BlockRef { view: *view, height: *height, hash: *hash });
            }
            Message::Propose { block, .. } => self.note_proposal(block),
            Message::Fetch { .. } => {
                self.pending_fetch = Some(envelope);
                return;
            }
            _ => {}
        }
        out.push(envelope);
    }

    /// Records a proposal, and checks that it extends the previous proposal of its view.
    fn note_proposal(&mut self, block: &Block) {
        let reference = block.reference();
        if self.proposed.iter().any(|proposed| proposed.block == reference) {
            return;
        }
        let before = self.proposed.iter().rev().find(|proposed| proposed.block.view == block.view());
        if before.is_some_and(|before| before.block.hash != block.header().parent) {
            self.violation = Some(format!("{} leads two chains in view {}", self.core.me(), block.view()));
        }
        let mut voters: BTreeSet<Slot> = (1..=self.genesis_voters()).map(Slot::new).collect();
        let mut voter_sets = vec![voters.clone()];
        for change in self.log().iter().take_while(|below| below.height() < block.height()).map(|b| b.header().change) {
            match change {
                Some(Change::Promote { slot }) => voters.insert(slot),
                Some(Change::Remove { slot }) => voters.remove(&slot),
                Some(Change::AddStandby { .. }) | None => continue,
            };
            voter_sets.push(voters.clone());
        }
        self.proposed.push(Proposed { block: reference, voter_sets });
    }

    /// Returns the number of voters in the genesis.
    fn genesis_voters(&self) -> u32 {
        self.core.chain().configuration_above(Height::ZERO).voters().len() as u32
    }

    /// Records the commit pointer, and checks that no committed block has changed.
    fn note_commits(&mut self) {
        let upto = self.core.committed().height.get();
        if self.core.role() == RoleName::Leader {
            self.decided.insert(self.core.view(), self.core.committed());
        }
        for height in 1..=upto {
            let now = self.core.chain().at(Height::new(height)).expect("committed blocks are on the chain");
            match self.committed.get(height as usize - 1) {
                Some(before) if *before != now => {
                    self.violation = Some(format!("{} committed {before} and then {now}", self.core.me()));
                }
                Some(_) => {}
                None => self.committed.push(now),
            }
        }
    }

    /// Returns true if a message is expected to be able to affect this replica. Removing the others from the network
    /// merges many states. If the replica may still crash, its view may fall back to the one in its hard state.
    pub fn is_relevant(&self, from: Slot, message: &Message, may_crash: bool) -> bool {
        let me = self.core.me();
        let persisted = self.disk.timeout.max(self.disk.lead).unwrap_or(View::ZERO);
        let floor = if may_crash { persisted } else { self.core.view() };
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
            // These are not binding. The search delivers them at once or never.
            Message::Fetch { .. }
            | Message::Fetched { .. }
            | Message::PreCheck { .. }
            | Message::PreCheckReply { .. }
            | Message::HeartbeatReply { .. } => false,
        }
    }

    /// Returns true if a message that [`Self::is_relevant`] dismisses has an effect after all. Ignoring stale messages
    /// is one of the rules under test, so the search must not assume it.
    pub fn is_affected_by(&self, message: &(Slot, Envelope), settings: &Settings) -> bool {
        let summary = |host: &Host| (host.core.view(), host.core.role(), host.core.committed(), host.queued());
        let is_binding =
            matches!(message.1.message, Message::Propose { .. } | Message::Ack { .. } | Message::Timeout { .. });
        if !is_binding {
            return false;
        }
        let mut moved = self.clone();
        // If an assertion fails, keep the message so that the search reports it.
        let received = catch_unwind(AssertUnwindSafe(|| moved.receive(message.clone(), settings)));
        received.is_err() || summary(&moved) != summary(self)
    }

    /// Returns a hash of the state in which times are relative to the clock. Past times are rounded down to zero, half
    /// or one election timeout, because no rule distinguishes them further.
    pub fn fingerprint(&self, settings: &Settings) -> u64 {
        let half = settings.options.election / 2;
        let mut hasher = RelativeTimeHasher { now: self.clock.as_micros(), half, inner: DefaultHasher::new() };
        self.core.hash(&mut hasher);
        (&self.disk, &self.queued, &self.held, self.durable, &self.pending_fetch).hash(&mut hasher);
        (&self.committed, &self.decided, &self.proposed, &self.acknowledged).hash(&mut hasher);
        hasher.finish()
    }
}

/// A hasher that hashes times relative to `now`.
struct RelativeTimeHasher {
    now: u64,
    /// Half the election timeout.
    half: u64,
    inner: DefaultHasher,
}

impl Hasher for RelativeTimeHasher {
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

/// Returns true if a block is effectively committed: a majority of every configuration up to it acknowledged it in its
/// own view.
pub fn is_effectively_committed(proposed: &Proposed, leader: &Host, hosts: &[&Host]) -> bool {
    let of_view = |hash: Digest| leader.proposed.iter().any(|other| other.block.hash == hash);
    let covers = |acknowledged: &BlockRef| {
        acknowledged.view == proposed.block.view
            && acknowledged.height >= proposed.block.height
            && of_view(acknowledged.hash)
    };
    let have: BTreeSet<Slot> =
        hosts.iter().filter(|host| host.acknowledged.iter().any(covers)).map(|host| host.core.me()).collect();
    proposed.voter_sets.iter().all(|voters| 2 * voters.intersection(&have).count() > voters.len())
}
