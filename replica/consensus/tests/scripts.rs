//! Runs the golden scripts in `testscripts/`. Each script demonstrates one rule, which its opening comment states.
//!
//! A script drives a few replicas. Their network, disks and clock act only when the script says so, and the output of
//! each command is compared with the text below the `---` line. Commands in parentheses run silently. Run the test with
//! `UPDATE_GOLDENFILES=1` to record new output. `scripts/commands.rs` lists the commands.

#[path = "scripts/commands.rs"]
mod commands;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;

use lockstep_consensus::{
    Effects, Envelope, HardState, Input, Membership, Message, Moment, Options, ReadId, Record, RecordSeq, Recovered,
    Replica, Serve,
};
use lockstep_types::block::encode_body;
use lockstep_types::{
    Block, BlockRef, Change, Configuration, Digest, Epoch, FaultModel, Genesis, Height, LogTime, ReplicaId, ServiceId,
    Slot, SnapshotRef, View,
};

const SERVICE: ServiceId = ServiceId::from_bytes([7; 16]);

#[derive(Default)]
struct Host {
    core: Option<Replica>,
    synced: Vec<Record>,
    queued: Vec<(RecordSeq, Record)>,
    /// Messages that wait for a record to become durable.
    held: Vec<(RecordSeq, Envelope)>,
    durable: RecordSeq,
    blocks: BTreeMap<Height, Block>,
    applied: Height,
    /// The newest snapshot on disk, with the log time of its block and the configuration above it.
    snapshot: Option<(SnapshotRef, LogTime, Configuration)>,
    /// The snapshot that the replica asked to install.
    requested_snapshot: Option<SnapshotRef>,
    /// The rank of the highest block written before the disk was damaged.
    recovery_target: Option<(View, Height)>,
    /// The blocks that this damage has cut off from the chain.
    detached: Vec<Block>,
}

#[derive(Default)]
struct World {
    config: Option<Configuration>,
    hosts: BTreeMap<Slot, Host>,
    network: VecDeque<(Slot, Envelope)>,
    cuts: BTreeSet<(Slot, Slot)>,
    now: Moment,
    options: Options,
    /// The maximum number of blocks in a `Fetched` message.
    serve: Option<usize>,
    out: String,
}

impl World {
    fn voters(&mut self, count: u8, slow_disk: Option<u64>) {
        let genesis = Genesis {
            service: SERVICE,
            fault_model: FaultModel::Crash,
            voters: (1..=count).map(|number| ReplicaId::from_bytes([number; 16])).collect(),
            machine: "KeyValue".into(),
            sessions_max: 1,
            reply_bytes_max: 1,
            snapshot_bytes: Genesis::SNAPSHOT_BYTES,
        };
        *self =
            World { config: Some(genesis.configuration()), now: Moment::from_micros(1_000_000), ..World::default() };
        self.options.window = 4;
        self.options.slow_disk = slow_disk.map_or(self.options.slow_disk, |ms| ms * 1_000);
        for slot in (1..=count).map(|number| Slot::new(number.into())) {
            self.hosts.insert(slot, Host::default());
            self.restart(slot);
        }
    }

    fn restart(&mut self, slot: Slot) {
        let config = self.config.clone().expect("the script starts with `voters`");
        let host = self.hosts.get_mut(&slot).expect("the replica exists");
        let mut recovered = match host.snapshot.clone() {
            Some((snapshot, log_time, configuration)) => Recovered::above(snapshot.block, log_time, configuration),
            None => Recovered::new(config),
        };
        host.blocks.clear();
        host.requested_snapshot = None;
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
        assert_eq!(recovered.missing(), None, "the log has a gap");
        host.recovery_target.into_iter().for_each(|rank| recovered.set_recovery_target(rank));
        host.core = Some(Replica::start(SERVICE, slot, self.options.clone(), recovered, self.now));
    }

    fn step(&mut self, slot: Slot, input: Input) {
        let now = self.now;
        let Some(core) = self.hosts.get_mut(&slot).and_then(|host| host.core.as_mut()) else { return };
        let effects = core.step(now, input);
        self.apply_effects(slot, effects);
    }

    fn apply_effects(&mut self, slot: Slot, effects: Effects) {
        let Effects { send, persist, send_after, serve, install, proposed: _, committed, reads, rejected } = effects;
        if let Some(reject) = rejected {
            writeln!(self.out, "{slot} rejects: {reject}").unwrap();
        }
        for envelope in send {
            writeln!(self.out, "{slot}{envelope}").unwrap();
            self.network.push_back((slot, envelope));
        }
        let host = self.hosts.get_mut(&slot).expect("the replica exists");
        for (seq, record) in persist {
            match &record {
                Record::Block(block) => {
                    host.blocks.split_off(&block.height());
                    host.blocks.insert(block.height(), block.clone());
                    let change = block.header().change.map_or(String::new(), |change| format!(" ({change})"));
                    writeln!(self.out, "{slot} queues {seq} block {block}{change}").unwrap();
                }
                Record::Base(block) => writeln!(self.out, "{slot} queues {seq} base {block}").unwrap(),
                Record::HardState(hard_state) => writeln!(self.out, "{slot} queues {seq} {hard_state}").unwrap(),
            }
            host.queued.push((seq, record));
        }
        for (seq, envelope) in send_after {
            if seq <= host.durable {
                writeln!(self.out, "{slot}{envelope}").unwrap();
                self.network.push_back((slot, envelope));
            } else {
                writeln!(self.out, "{slot} sends after {seq}: {envelope}").unwrap();
                host.held.push((seq, envelope));
            }
        }
        if let Some(block) = committed {
            writeln!(self.out, "{slot} commits {block}").unwrap();
        }
        if let Some((from, snapshot)) = install {
            writeln!(self.out, "{slot} requests {snapshot} from {from}").unwrap();
            host.requested_snapshot = Some(snapshot);
        }
        for (id, outcome) in reads {
            writeln!(self.out, "{slot} read {} {outcome:?}", id.0).unwrap();
        }
        for Serve { to, after, upto, committed } in serve {
            let blocks = host.blocks.range(after.next()..=upto).map(|(_, block)| block.clone());
            let blocks = blocks.take(self.serve.unwrap_or(usize::MAX)).collect();
            let epoch = host.core.as_ref().expect("the replica is running").config().epoch();
            let envelope = Envelope { to, epoch, message: Message::Fetched { after, blocks: Ok(blocks), committed } };
            writeln!(self.out, "{slot}{envelope}").unwrap();
            self.network.push_back((slot, envelope));
        }
    }

    fn sync(&mut self, slot: Slot) -> bool {
        let host = self.hosts.get_mut(&slot).expect("the replica exists");
        let Some(last) = host.queued.last().map(|(seq, _)| *seq) else { return false };
        host.durable = last;
        host.synced.extend(host.queued.drain(..).map(|(_, record)| record));
        for (_, envelope) in std::mem::take(&mut host.held) {
            writeln!(self.out, "{slot}{envelope}").unwrap();
            self.network.push_back((slot, envelope));
        }
        self.step(slot, Input::Durable(last));
        true
    }

    fn deliver(&mut self, from: Slot, envelope: Envelope) {
        if self.cuts.contains(&(from, envelope.to)) {
            return;
        }
        let Envelope { to, epoch, message } = envelope;
        self.step(to, Input::Receive { from, epoch, message });
    }

    /// Removes the matching messages from the network and returns them.
    fn take(&mut self, filter: &Filter) -> Vec<(Slot, Envelope)> {
        let (taken, rest): (Vec<_>, Vec<_>) =
            self.network.drain(..).partition(|(from, envelope)| filter.matches(*from, envelope));
        let (now, later) = taken.split_at(filter.max.unwrap_or(taken.len()).min(taken.len()));
        self.network = later.iter().cloned().chain(rest).collect();
        now.to_vec()
    }

    fn settle(&mut self) {
        for _ in 0..200 {
            let slots: Vec<Slot> = self.hosts.keys().copied().collect();
            let synced = slots.into_iter().filter(|slot| self.sync(*slot)).count() > 0;
            let messages: Vec<_> = self.network.drain(..).collect();
            if messages.is_empty() && !synced {
                return;
            }
            for (from, envelope) in messages {
                self.deliver(from, envelope);
            }
        }
        panic!("the replicas did not become idle");
    }
}

#[derive(Default)]
struct Filter {
    from: Option<Slot>,
    to: Option<Slot>,
    kind: Option<String>,
    max: Option<usize>,
}

impl Filter {
    fn matches(&self, from: Slot, envelope: &Envelope) -> bool {
        let text = envelope.message.to_string();
        self.from.is_none_or(|slot| slot == from)
            && self.to.is_none_or(|slot| slot == envelope.to)
            && self.kind.as_ref().is_none_or(|kind| text.split(' ').next() == Some(kind))
    }
}

#[test]
fn golden_scripts_match() {
    // `tests/mutants` uses this variable to run a single script.
    let only = std::env::var("LOCKSTEP_SCRIPT").ok();
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("testscripts");
    let mut scripts: Vec<_> = std::fs::read_dir(&folder)
        .expect("the folder of scripts")
        .map(|entry| entry.expect("a script").path())
        .filter(|path| path.extension().is_none())
        .filter(|path| only.as_ref().is_none_or(|only| path.ends_with(only)))
        .collect();
    scripts.sort();
    assert!(!scripts.is_empty(), "no script {only:?} in {}", folder.display());
    for script in scripts {
        println!("{}", script.display());
        goldenscript::run(&mut World::default(), &script)
            .unwrap_or_else(|error| panic!("{}: {error}", script.display()));
    }
}
