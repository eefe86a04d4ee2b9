//! Checks that three healthy voters elect a leader even if a sync takes longer than the election timeout. Views must
//! not change faster than the disks can record the votes.

use std::collections::BTreeMap;

use lockstep_consensus::{Effects, Envelope, Input, Moment, Options, RecordSeq, Recovered, Replica};
use lockstep_types::{FaultModel, Genesis, Height, ReplicaId, ServiceId, Slot};

/// The network delay in microseconds.
const DELAY: u64 = 1_000;

enum Event {
    Arrives { from: Slot, envelope: Envelope },
    Synced { at: Slot, upto: RecordSeq },
    Tick { at: Slot },
}

struct Host {
    core: Replica,
    queued: Option<RecordSeq>,
    syncing: bool,
    durable: RecordSeq,
    held: Vec<(RecordSeq, Envelope)>,
}

struct World {
    hosts: BTreeMap<Slot, Host>,
    events: BTreeMap<(u64, u64), Event>,
    sync: u64,
    count: u64,
}

impl World {
    fn new(sync: u64) -> World {
        let genesis = Genesis {
            service: ServiceId::from_bytes([7; 16]),
            fault_model: FaultModel::Crash,
            voters: (1..=3).map(|number| ReplicaId::from_bytes([number; 16])).collect(),
            machine: "KeyValue".into(),
            sessions_max: 1,
            reply_bytes_max: 1,
            snapshot_bytes: Genesis::SNAPSHOT_BYTES,
        };
        let host = |slot| Host {
            core: Replica::start(
                genesis.service,
                slot,
                Options::default(),
                Recovered::new(genesis.configuration()),
                Moment::default(),
            ),
            queued: None,
            syncing: false,
            durable: RecordSeq::ZERO,
            held: Vec::new(),
        };
        let hosts = (1..=3).map(Slot::new).map(|slot| (slot, host(slot))).collect();
        let mut world = World { hosts, events: BTreeMap::new(), sync, count: 0 };
        for slot in 1..=3 {
            world.schedule(0, Event::Tick { at: Slot::new(slot) });
        }
        world
    }

    fn schedule(&mut self, time: u64, event: Event) {
        self.count += 1;
        self.events.insert((time, self.count), event);
    }

    fn step(&mut self, now: u64, at: Slot, input: Input) {
        let host = self.hosts.get_mut(&at).expect("a voter");
        if let Input::Durable(upto) = input {
            host.durable = upto;
            host.syncing = false;
        }
        let Effects { send, persist, send_after, .. } = host.core.step(Moment::from_micros(now), input);
        host.queued = persist.last().map(|(seq, _)| *seq).or(host.queued);
        host.held.extend(send_after);
        let durable = host.durable;
        let released = host.held.extract_if(.., |(seq, _)| *seq <= durable).map(|(_, envelope)| envelope);
        let messages: Vec<Envelope> = send.into_iter().chain(released).collect();
        let next = if host.syncing { None } else { host.queued.take() };
        host.syncing |= next.is_some();
        if let Some(upto) = next {
            self.schedule(now + self.sync, Event::Synced { at, upto });
        }
        for envelope in messages {
            self.schedule(now + DELAY, Event::Arrives { from: at, envelope });
        }
    }

    /// Returns the microseconds until the first commit, or `None` if there is none by `until`.
    fn first_commit(mut self, until: u64) -> Option<u64> {
        while let Some(((now, _), event)) = self.events.pop_first() {
            if now > until {
                return None;
            }
            match event {
                Event::Arrives { from, envelope: Envelope { to, epoch, message } } => {
                    self.step(now, to, Input::Receive { from, epoch, message });
                }
                Event::Synced { at, upto } => self.step(now, at, Input::Durable(upto)),
                Event::Tick { at } => {
                    self.schedule(now + 5_000, Event::Tick { at });
                    if self.hosts[&at].core.deadline() <= Moment::from_micros(now) {
                        self.step(now, at, Input::Tick);
                    }
                }
            }
            if self.hosts.values().any(|host| host.core.committed().height > Height::ZERO) {
                return Some(now);
            }
        }
        None
    }
}

#[test]
fn election_succeeds_with_slow_disks() {
    // Above 4 s a leader's disk counts as hung, but no other disk is faster.
    for sync_ms in [1, 50, 200, 300, 450, 500, 600, 900, 2_000, 3_000, 5_000, 8_000] {
        let commit = World::new(sync_ms * 1_000).first_commit(60_000_000);
        let commit = commit.unwrap_or_else(|| panic!("no leader within a minute with syncs of {sync_ms} ms"));
        println!("syncs of {sync_ms} ms: first commit after {} ms", commit / 1_000);
    }
}
