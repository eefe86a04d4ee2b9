//! A seeded random test of the consensus core under constant membership changes, with power cuts, snapshots,
//! partitions, and lost, duplicated and reordered messages. A removed replica's disk is deleted as soon as any replica
//! reports the change as settled.
//!
//! After every step, the test checks that all replicas commit the same block at each height, and that reads see all
//! earlier commits. At the end it heals all faults and restarts the replicas. It then checks that the service makes
//! progress without the deleted replicas, and still has every block that was committed or proved to be committed.
//!
//! `LOCKSTEP_SEEDS=FROM..TO` selects other seeds. A failure prints its seed.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_consensus::{
    Effects, Envelope, Input, Message, Moment, Options, ReadId, ReadOutcome, Record, RecordSeq, Recovered, Replica,
    RoleName,
};
use lockstep_types::block::encode_body;
use lockstep_types::{
    Block, BlockRef, Change, Configuration, Digest, FaultModel, Genesis, Height, LogTime, ReplicaId, ServiceId, Slot,
    SnapshotRef,
};

#[path = "changing_members/dice.rs"]
mod dice;
pub use dice::Dice;

const SERVICE: ServiceId = ServiceId::from_bytes([7; 16]);
const STEPS: u32 = 4_000;

#[derive(Default)]
struct Host {
    core: Option<Replica>,
    synced: Vec<Record>,
    queued: Vec<(RecordSeq, Record)>,
    held: Vec<(RecordSeq, Envelope)>,
    durable: RecordSeq,
    blocks: BTreeMap<Height, Block>,
    snapshot: Option<SnapshotRef>,
    /// The height up to which this replica's commits have been compared with the other replicas'.
    checked: Height,
}

#[derive(Default)]
struct Tally {
    commits: u64,
    changes: u64,
    deleted: u64,
    installs: u64,
    elections: u64,
    reads: u64,
}

struct World {
    dice: Dice,
    now: Moment,
    options: Options,
    genesis: Configuration,
    hosts: BTreeMap<Slot, Host>,
    network: Vec<(Slot, Envelope)>,
    /// The network partition: one bit per slot selects its side. 0 means no partition.
    partition: u64,
    committed: BTreeMap<Height, Digest>,
    /// The blocks that some replica's chain proved to be committed.
    proved: BTreeMap<Height, Digest>,
    snapshots: BTreeMap<SnapshotRef, (LogTime, Configuration)>,
    deleted: BTreeSet<Slot>,
    /// The newest configuration that any replica knows to be committed.
    newest: Configuration,
    reads: BTreeMap<u64, Height>,
    identities: u8,
    tally: Tally,
}

impl World {
    fn new(seed: u64) -> World {
        let mut dice = Dice { seed, ..Dice::default() };
        let voters = 1 + dice.below(4) as u8;
        let genesis = Genesis {
            service: SERVICE,
            fault_model: FaultModel::Crash,
            voters: (1..=voters).map(|number| ReplicaId::from_bytes([number; 16])).collect(),
            machine: "KeyValue".into(),
            sessions_max: 1,
            reply_bytes_max: 1,
            snapshot_bytes: Genesis::SNAPSHOT_BYTES,
        }
        .configuration();
        let mut world = World {
            dice,
            now: Moment::from_micros(1_000_000),
            options: Options { window: 4, ..Options::default() },
            newest: genesis.clone(),
            genesis,
            hosts: BTreeMap::new(),
            network: Vec::new(),
            partition: 0,
            committed: BTreeMap::new(),
            proved: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            deleted: BTreeSet::new(),
            reads: BTreeMap::new(),
            identities: voters,
            tally: Tally::default(),
        };
        world.admit_members();
        world
    }

    /// Starts the members that do not exist yet, as the operator does once their addition is committed.
    fn admit_members(&mut self) {
        let members: Vec<Slot> = self.newest.members().map(|(slot, _)| slot).collect();
        for slot in members {
            if !self.hosts.contains_key(&slot) && !self.deleted.contains(&slot) {
                self.hosts.insert(slot, Host::default());
                self.restart(slot);
            }
        }
    }

    fn restart(&mut self, slot: Slot) {
        let host = self.hosts.get_mut(&slot).expect("a host");
        let mut recovered = match host.snapshot {
            Some(snapshot) => {
                let (log_time, configuration) = self.snapshots[&snapshot].clone();
                Recovered::above(snapshot.block, log_time, configuration)
            }
            None => Recovered::new(self.genesis.clone()),
        };
        host.blocks.clear();
        host.checked = Height::ZERO;
        for record in &host.synced {
            match record {
                Record::Block(block) => {
                    if recovered.block(block.header(), block.hash()) {
                        host.blocks.split_off(&block.height());
                        host.blocks.insert(block.height(), block.clone());
                    }
                }
                Record::Base(block) => recovered.base(*block),
                Record::HardState(hard_state) => recovered.hard_state(*hard_state),
            }
        }
        assert_eq!(recovered.missing(), None, "the log of {slot} has a gap");
        host.core = Some(Replica::start(SERVICE, slot, self.options.clone(), recovered, self.now));
        self.step(slot, Input::Tick);
        if let Some(snapshot) = self.hosts.get(&slot).and_then(|host| host.snapshot) {
            self.step(slot, Input::Offer(Some(snapshot)));
        }
    }

    fn power_cut(&mut self, slot: Slot) {
        let Some(host) = self.hosts.get_mut(&slot) else { return };
        let (synced, snapshot) = (std::mem::take(&mut host.synced), host.snapshot);
        *host = Host { synced, snapshot, ..Host::default() };
    }

    fn step(&mut self, slot: Slot, input: Input) {
        let Some(core) = self.hosts.get_mut(&slot).and_then(|host| host.core.as_mut()) else { return };
        let led = core.role() == RoleName::Leader;
        let effects = core.step(self.now, input);
        self.tally.elections += u64::from(!led && core.role() == RoleName::Leader);
        self.apply_effects(slot, effects);
        self.check(slot);
    }

    fn apply_effects(&mut self, slot: Slot, effects: Effects) {
        let Effects { send, persist, send_after, serve, install, proposed: _, committed: _, reads, rejected: _ } =
            effects;
        let host = self.hosts.get_mut(&slot).expect("a host");
        self.network.extend(send.into_iter().map(|envelope| (slot, envelope)));
        for (seq, record) in persist {
            if let Record::Block(block) = &record {
                host.blocks.split_off(&block.height());
                host.blocks.insert(block.height(), block.clone());
            }
            host.queued.push((seq, record));
        }
        for (seq, envelope) in send_after {
            if seq <= host.durable {
                self.network.push((slot, envelope));
            } else {
                host.held.push((seq, envelope));
            }
        }
        for serve in serve {
            let blocks = host.blocks.range(serve.after.next()..=serve.upto).map(|(_, block)| block.clone()).collect();
            let epoch = host.core.as_ref().expect("the replica is running").config().epoch();
            let message = Message::Fetched { after: serve.after, blocks: Ok(blocks), committed: serve.committed };
            self.network.push((slot, Envelope { to: serve.to, epoch, message }));
        }
        for (id, outcome) in reads {
            let required = self.reads.remove(&id.0).expect("a read is answered once");
            if let ReadOutcome::At(height) = outcome {
                assert!(height >= required, "{slot} serves a read at {height}, but {required} was committed earlier");
                self.tally.reads += 1;
            }
        }
        if let Some((_, snapshot)) = install {
            if self.dice.chance(20) {
                self.step(slot, Input::InstallFailed);
            } else {
                self.hosts.get_mut(&slot).expect("the replica is running").snapshot = Some(snapshot);
                let (log_time, configuration) = self.snapshots[&snapshot].clone();
                self.tally.installs += 1;
                self.step(slot, Input::Installed { snapshot, log_time, configuration });
                self.step(slot, Input::Applied { height: snapshot.block.height, digest: Digest::ZERO });
            }
        }
    }

    fn check(&mut self, slot: Slot) {
        let Some(host) = self.hosts.get_mut(&slot) else { return };
        let Some(core) = &host.core else { return };
        let (chain, committed) = (core.chain(), core.committed());
        for height in (host.checked.get()..=committed.height.get()).map(Height::new) {
            let Some(block) = chain.at(height) else { continue };
            let known = *self.committed.entry(height).or_insert_with(|| {
                self.tally.commits += 1;
                block.hash
            });
            assert_eq!(known, block.hash, "{slot} commits a conflicting block at {height}: {core}");
        }
        host.checked = committed.height;
        let proved = chain.proved(chain.head().height);
        if let Some(block) = chain.at(proved) {
            let known = *self.proved.entry(proved).or_insert(block.hash);
            assert_eq!(known, block.hash, "{slot} proves a conflicting block at {proved}: {core}");
        }
        let membership = core.membership();
        if membership.configuration.epoch() > self.newest.epoch() {
            self.newest = membership.configuration.clone();
            self.tally.changes += 1;
        }
        let settled = membership.settled;
        let removed: Vec<Slot> = membership.configuration.removed().keys().copied().collect();
        // Delete two thirds of the removed replicas at once. The others keep running and must not disrupt the service.
        for slot in removed.into_iter().filter(|slot| settled && slot.get() % 3 != 0) {
            if self.deleted.insert(slot) {
                self.hosts.remove(&slot);
                self.tally.deleted += 1;
            }
        }
    }

    fn running(&self) -> Vec<Slot> {
        self.hosts.iter().filter(|(_, host)| host.core.is_some()).map(|(slot, _)| *slot).collect()
    }

    fn leaders(&self) -> Vec<Slot> {
        let leads = |host: &Host| host.core.as_ref().is_some_and(|core| core.role() == RoleName::Leader);
        self.hosts.iter().filter(|(_, host)| leads(host)).map(|(slot, _)| *slot).collect()
    }

    fn sync(&mut self, slot: Slot) {
        let Some(host) = self.hosts.get_mut(&slot) else { return };
        let Some((last, _)) = host.queued.last() else { return };
        let last = *last;
        host.durable = last;
        host.synced.extend(host.queued.drain(..).map(|(_, record)| record));
        let held = std::mem::take(&mut host.held);
        self.network.extend(held.into_iter().map(|(_, envelope)| (slot, envelope)));
        self.step(slot, Input::Durable(last));
    }

    fn deliver(&mut self, index: usize, keep: bool) {
        let (from, envelope) = if keep { self.network[index].clone() } else { self.network.remove(index) };
        let Envelope { to, epoch, message } = envelope;
        let side = |slot: Slot| self.partition >> (slot.get() % 64) & 1;
        if side(from) != side(to) || self.deleted.contains(&from) {
            return;
        }
        self.step(to, Input::Receive { from, epoch, message });
    }

    fn propose(&mut self, at: Slot) {
        let body = encode_body(&[self.now.as_micros().to_le_bytes().to_vec().into()]);
        self.step(
            at,
            Input::Propose { body, wall: LogTime::from_millis(self.now.as_micros() / 1_000), is_confirmed: false },
        );
    }

    fn random_change(&mut self) -> Change {
        let standbys: Vec<Slot> = self.newest.standbys().keys().copied().collect();
        let members: Vec<Slot> = self.newest.members().map(|(slot, _)| slot).collect();
        // Aim for three or four voters most of the time, with an occasional single voter.
        let few = self.newest.voters().len() < 3;
        if !standbys.is_empty() && self.dice.chance(50) {
            Change::Promote { slot: self.dice.pick(&standbys).expect("not empty") }
        } else if members.len() < 6 && self.identities < 250 && self.dice.chance(if few { 85 } else { 30 }) {
            self.identities += 1;
            Change::AddStandby { replica: ReplicaId::from_bytes([self.identities; 16]) }
        } else {
            Change::Remove { slot: self.dice.pick(&members).expect("a voter") }
        }
    }

    fn snapshot(&mut self, slot: Slot) {
        let Some(host) = self.hosts.get_mut(&slot) else { return };
        let Some(core) = &host.core else { return };
        let block: BlockRef = core.committed();
        if block.height == Height::ZERO || !host.blocks.contains_key(&block.height) {
            return;
        }
        let snapshot = SnapshotRef { block, manifest: block.hash };
        let log_time = host.blocks[&block.height].header().log_time;
        let configuration = core.chain().configuration_above(block.height).clone();
        let (_, known) = self.snapshots.entry(snapshot).or_insert_with(|| (log_time, configuration.clone()));
        assert_eq!(*known, configuration, "two configurations above {block}");
        host.snapshot = Some(snapshot);
        self.step(slot, Input::Applied { height: block.height, digest: Digest::ZERO });
        self.step(slot, Input::Offer(Some(snapshot)));
        // Compact the log only after it is durable.
        self.sync(slot);
        let Some(host) = self.hosts.get_mut(&slot) else { return };
        host.synced.retain(|record| match record {
            Record::Block(other) => other.height() > block.height,
            Record::Base(_) | Record::HardState(_) => true,
        });
        self.step(slot, Input::Compact(block.height));
    }

    fn random_step(&mut self) {
        self.now = self.now.plus(self.dice.below(4_000));
        for slot in self.running() {
            if self.hosts[&slot].core.as_ref().is_some_and(|core| core.deadline() <= self.now) && self.dice.chance(80) {
                self.step(slot, Input::Tick);
            }
        }
        let running = self.running();
        let Some(slot) = self.dice.pick(&running) else { return };
        match self.dice.below(1_000) {
            0..=3 => self.power_cut(slot),
            4..=6 => self.partition = if self.dice.chance(40) { 0 } else { self.dice.below(u64::MAX) },
            7 => running.iter().for_each(|slot| self.power_cut(*slot)),
            8..=11 => self.snapshot(slot),
            12..=15 => {
                let target = self.dice.pick(&running);
                self.step(slot, Input::HandOver { target });
            }
            16..=60 => {
                let change = self.random_change();
                for leader in self.leaders() {
                    let expected = self.hosts[&leader].core.as_ref().expect("the replica is running").config().epoch();
                    self.step(leader, Input::Change { change, expected, suspects: Default::default() });
                }
            }
            61..=120 => self.leaders().into_iter().for_each(|leader| self.propose(leader)),
            121..=140 => {
                let id = self.tally.reads + 1_000 * u64::from(STEPS) + self.now.as_micros();
                if !self.reads.contains_key(&id) {
                    let committed = self.committed.last_key_value().map_or(Height::ZERO, |(height, _)| *height);
                    self.reads.insert(id, committed);
                    self.step(slot, Input::Read(ReadId(id)));
                }
            }
            141..=340 => self.sync(slot),
            341..=999 => {
                // Deliver mostly in order. Drop 5% of the messages and duplicate 3%.
                for _ in 0..4 {
                    let count = self.network.len() as u64;
                    if count > 0 {
                        let index = if self.dice.chance(70) { 0 } else { self.dice.below(count) };
                        match self.dice.below(100) {
                            0..=4 => drop(self.network.remove(index as usize)),
                            5..=7 => self.deliver(index as usize, true),
                            8..=99 => self.deliver(index as usize, false),
                            roll => unreachable!("{roll} of 100"),
                        }
                    }
                }
            }
            roll => unreachable!("{roll} of 1000"),
        }
        let down: Vec<Slot> = self
            .hosts
            .iter()
            .filter(|(slot, host)| host.core.is_none() && !self.deleted.contains(slot))
            .map(|(slot, _)| *slot)
            .collect();
        if self.dice.chance(5)
            && let Some(slot) = self.dice.pick(&down)
        {
            self.restart(slot);
        }
        self.admit_members();
    }

    /// Heals all faults and restarts all replicas. Checks that the service makes progress and has lost no commit.
    fn heal(&mut self) {
        self.partition = 0;
        self.network.clear();
        for slot in self.hosts.keys().copied().collect::<Vec<_>>() {
            if !self.deleted.contains(&slot) {
                self.power_cut(slot);
                self.restart(slot);
            }
        }
        let before = self.committed.last_key_value().map_or(Height::ZERO, |(height, _)| *height);
        for _ in 0..6_000 {
            self.now = self.now.plus(5_000);
            for slot in self.running() {
                self.step(slot, Input::Tick);
                self.sync(slot);
            }
            for _ in 0..self.network.len() {
                self.deliver(0, false);
            }
            self.admit_members();
            for leader in self.leaders() {
                let head = self.hosts[&leader].core.as_ref().expect("the replica is running").head().height;
                if head < before.plus(5) {
                    self.propose(leader);
                }
            }
            if self.has_converged(before) {
                return self.compare();
            }
        }
        let lines: Vec<String> =
            self.hosts.values().filter_map(|host| host.core.as_ref()).map(ToString::to_string).collect();
        panic!("the service makes no progress above {before} with {}:\n{}", self.newest, lines.join("\n"));
    }

    /// Returns true if all members of the newest configuration have settled it and committed new blocks above `before`.
    fn has_converged(&self, before: Height) -> bool {
        self.newest.members().all(|(slot, _)| {
            self.hosts.get(&slot).and_then(|host| host.core.as_ref()).is_some_and(|core| {
                core.committed().height > before.plus(2) && core.membership().settled && core.config() == &self.newest
            })
        })
    }

    fn compare(&self) {
        let (slot, _) = self.newest.voters().first_key_value().expect("a voter");
        let core = self.hosts[slot].core.as_ref().expect("all replicas are running");
        for (height, hash) in self.committed.iter().chain(&self.proved) {
            if let Some(block) = core.chain().at(*height) {
                assert_eq!(block.hash, *hash, "{height} was committed or proved, but is lost");
            }
            assert!(
                self.committed.get(height).is_none_or(|committed| committed == hash),
                "the block committed at {height} is not the proved one"
            );
        }
    }
}

#[allow(dead_code, reason = "unused when the fuzz target includes this file")]
fn run(seed: u64) -> Tally {
    let mut world = World::new(seed);
    for _ in 0..STEPS {
        world.random_step();
    }
    world.heal();
    world.tally
}

/// The entry point of the fuzz target. Runs a service from `seed` for a while, then takes all choices from the `chosen`
/// bytes, with the same checks as a seeded run. After each such step, `each` receives a copy of a random replica.
#[allow(dead_code, reason = "used only by tests/fuzz")]
pub fn follow(seed: u64, chosen: &[u8], mut each: impl FnMut(Replica, Moment, &mut Dice)) {
    let mut world = World::new(seed);
    for _ in 0..STEPS / 4 {
        world.random_step();
    }
    world.dice.chosen = chosen.iter().copied().collect();
    while !world.dice.chosen.is_empty() {
        world.random_step();
        let running = world.running();
        if let Some(slot) = world.dice.pick(&running) {
            let core = world.hosts[&slot].core.clone().expect("the replica is running");
            each(core, world.now, &mut world.dice);
        }
    }
    world.heal();
}

#[test]
fn membership_churn_loses_no_commits() {
    let seeds = std::env::var("LOCKSTEP_SEEDS").unwrap_or_else(|_| "0..60".to_owned());
    let (from, to) = seeds.split_once("..").expect("FROM..TO");
    let mut sum = Tally::default();
    for seed in from.parse().expect("a number")..to.parse().expect("a number") {
        let tally =
            std::panic::catch_unwind(|| run(seed)).unwrap_or_else(|_| panic!("LOCKSTEP_SEEDS={seed}..{}", seed + 1));
        sum.commits += tally.commits;
        sum.changes += tally.changes;
        sum.deleted += tally.deleted;
        sum.installs += tally.installs;
        sum.elections += tally.elections;
        sum.reads += tally.reads;
    }
    println!(
        "{} commits, {} changes, {} replicas deleted, {} snapshots installed, {} elections, {} reads",
        sum.commits, sum.changes, sum.deleted, sum.installs, sum.elections, sum.reads
    );
    assert!(sum.changes > 0 && sum.deleted > 0 && sum.installs > 0 && sum.reads > 0, "the seeds exercised too little");
}
