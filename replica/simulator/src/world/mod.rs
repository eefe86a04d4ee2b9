//! Replicas, clients, network, disks and clocks of one run, and the one queue of events that drives them.
//!
//! | module | what it holds |
//! |---|---|
//! | `event`, `agenda` | what can happen, and when it will |
//! | `host`, `replicas` | machines, and the processes on them |
//! | `sending` | messages between them |
//! | `requests`, `clients` | what clients ask, and what they are told |
//! | `faults` | what goes wrong |
//! | `amnesia` | volumes restored from an old copy |
//! | `rot` | logs that rot, and must be made whole by the others |
//! | `beyond` | the same where no quorum is left whole |
//! | `failing` | disks that give errors |
//! | `misreads` | reads that give what stands elsewhere |
//! | `divergence` | states with a flipped bit, and what must become of them |
//! | `members` | an operator that replaces, adds and removes members |
//! | `rare` | what seldom comes together |
//! | `healing` | what must hold once the faults are over |
//! | `minority` | who stays away meanwhile |
//! | `queues` | what may wait in a replica |

mod agenda;
mod amnesia;
mod beyond;
mod clients;
mod divergence;
mod event;
mod failing;
mod faults;
mod healing;
mod host;
mod members;
mod minority;
mod misreads;
mod queues;
mod rare;
mod replicas;
mod requests;
mod rot;
mod sending;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use lockstep_consensus::{Message, Moment, RoleName};
use lockstep_engine::witness::Mark;
use lockstep_engine::{
    Amnesia, Answer, Cause, Claim, DivergenceCounters, DivergenceStatus, Engine, EngineOptions, Event as EngineEvent,
    Identity, Job, JobDone, MembershipStatus, Operation, Output, PeerMessage, Progress, Refusal, ScrubbingCounters,
    SnapshotCounters, StartError, StateDoubt, Token,
};
use lockstep_machine::KeyValueWithFaults;
use lockstep_session::{
    Action, Answer as ClientAnswer, AttemptId, Input, Operation as ClientOperation, Outcome, Refusal as ClientRefusal,
    RefusalKind, Target, Ticket,
};
use lockstep_types::command::is_repeatable;
use lockstep_types::kv::{Compare, Expected, KvOperation, KvReply, KvRequest, Scan, Transaction, TransactionReply};
use lockstep_types::{
    Change, Command, Configuration, Epoch, FaultModel, Genesis, Height, LogTime, Outcome as LogOutcome, ReplicaId,
    ServiceId, Slot, View,
};
use lockstep_wal::{BatchSeq, CommitError, Disk as _, WalId, Writer, is_segment};

use crate::checkers::{Checkers, Durable, Promised, Violation, require, slot};
use crate::client::{Client, Request, What};
use crate::counters::{Counters, Kind};
use crate::disk::{SimDisk, Thread};
use crate::plan::{Link, Plan, Scenario};
use crate::random::Random;
use crate::trace::{Lines, Trace};
use crate::{Micros, SECOND};
use agenda::Agenda;
use event::{Event, Fault};
use failing::CALLS;
use host::{Asker, Host, State, Waiting};
use members::{Known, Life, Operation as Members};
use minority::Away;
use replicas::{MAKES_ROOM, refusal};
use sending::travel;

/// Events at one moment after which time is taken to stand still.
const EVENTS_AT_ONCE_MAX: u64 = 200_000;

/// One of how many acknowledgements is looked up on the sender's disk.
const CHECK_ONE_IN: u64 = 200;
/// The same of what is promised rarely: Timeouts, beginnings of views, and the first acknowledgement of a process.
const CHECK_RARE_ONE_IN: u64 = 3;
/// And in short runs, of which there are many.
const CHECK_RARE_ONE_IN_SHORT: u64 = 10;
/// One of how many commits is looked up on all disks.
const CHECK_COMMIT_ONE_IN: u64 = 200;
/// One connection in so many messages breaks without a reason.
const BREAKS_ONE_IN: u64 = 5_000;

/// In place of a client's number: a read from outside all sessions, sent to a replica of the run's choice, above all to one
/// that believes to lead.
const MONITOR: usize = usize::MAX;

/// Where the events of a process come from: clients, peers, itself.
const SOURCES: usize = 3;

/// A stream that broke: what was sent on it and had not come, and what was sent until the next one was there, is lost.
#[derive(Clone, Copy, Default)]
struct Broken {
    at: Micros,
    until: Micros,
}

/// A run.
pub(crate) struct World {
    pub now: Micros,
    pub plan: Plan,
    pub counters: Counters,
    pub trace: Trace,
    random: Random,
    agenda: Agenda<Event>,
    hosts: Vec<Host>,
    clients: Vec<Client>,
    pub checkers: Checkers,
    /// From, to: nothing passes.
    cut: Vec<Vec<bool>>,
    /// When the last of these cuts ends.
    cut_until: Micros,
    /// Client, replica: nothing passes before then.
    doors_cut: Vec<Vec<Micros>>,
    /// When the last message on a link arrives: later ones do not overtake it.
    peers_busy: Vec<Vec<Micros>>,
    /// When the stream of one replica to another broke last.
    streams: Vec<Vec<Broken>>,
    doors_busy: Vec<Vec<(Micros, Micros)>>,
    phase: Phase,
    /// What clients still have to take: client, generation, input. The first is being taken.
    inputs: VecDeque<(usize, u64, Input)>,
    /// Rounds asked about in pre-checks, by replica.
    asked: Vec<u64>,
    genesis: Genesis,
    /// Committed configurations as they became known.
    configs: Vec<Known>,
    /// The newest epoch that is settled.
    settled: Epoch,
    /// The change of membership under way.
    operation: Option<Members>,
    /// Identities that retired and are still to be replaced.
    retired: VecDeque<usize>,
    /// A disk was damaged that the others could not do without.
    went_beyond: bool,
    /// Until when clients go on after the faults, and the height at the end of these, or halfway to that time.
    load_until: Micros,
    at_rest: Height,
    /// Who stays away while the others serve every client.
    away: BTreeMap<usize, Away>,
    /// Not before then do they come back.
    away_until: Micros,
    /// The last view that was led in the first half of that time.
    calm: Option<View>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Chaos,
    /// All faults are gone; this client shows that it is served.
    Probing {
        client: usize,
        until: Micros,
    },
    /// All clients were served; the replicas become equal.
    Converging {
        until: Micros,
    },
    /// All faults are gone, and they were too many: the service may halt.
    Watching,
    Done,
}

impl World {
    pub fn new(seed: u64, scenario: Scenario, without: &[String], lines: Lines) -> Self {
        let mut random = Random::new(seed);
        let plan = Plan::draw(scenario, &mut random).without(without);
        let count = plan.replicas;
        let service = ServiceId::from_bytes(random.bytes());
        let ids: Vec<ReplicaId> = (0..count).map(|_| ReplicaId::from_bytes(random.bytes())).collect();
        let genesis = Genesis {
            service,
            fault_model: FaultModel::Crash,
            voters: ids.clone(),
            machine: KeyValueWithFaults::NAME.to_owned(),
            sessions_max: plan.sessions_max,
            reply_bytes_max: plan.reply_bytes_max,
            snapshot_bytes: plan.snapshot_bytes,
        };
        let log_ids = ids.iter().map(|id| WalId { service: *service.as_bytes(), replica: *id.as_bytes() }).collect();
        let hosts = ids
            .iter()
            .enumerate()
            .map(|(replica, id)| {
                let disk = Arc::new(SimDisk::default());
                let mut identity = Identity::start(&*disk, *id.as_bytes()).expect("an empty disk takes an identity");
                identity.adopt(genesis.clone(), &*disk).expect("an identity without a genesis takes one");
                disk.complete();
                Host::new(replica, disk, *id, Life::Member, plan.drift, &mut random)
            })
            .collect();
        let clients: Vec<Client> =
            (0..plan.clients.count).map(|_| Client::new(0, random.bytes(), &plan.clients)).collect();
        World {
            now: SECOND,
            counters: Counters::default(),
            trace: Trace::new(lines),
            agenda: Agenda::new(),
            hosts,
            checkers: Checkers::new(log_ids),
            cut: vec![vec![false; count]; count],
            cut_until: 0,
            doors_cut: vec![vec![0; count]; clients.len()],
            peers_busy: vec![vec![0; count]; count],
            streams: vec![vec![Broken::default(); count]; count],
            doors_busy: vec![vec![(0, 0); count]; clients.len()],
            phase: Phase::Chaos,
            inputs: VecDeque::new(),
            asked: vec![0; count],
            configs: vec![Known { config: genesis.configuration(), change: Height::ZERO, since: View::ZERO }],
            genesis,
            settled: Epoch::FIRST,
            operation: None,
            retired: VecDeque::new(),
            went_beyond: false,
            load_until: 0,
            at_rest: Height::ZERO,
            away: BTreeMap::new(),
            away_until: 0,
            calm: None,
            clients,
            plan,
            random,
        }
    }

    /// Runs to the end, or to the first violation.
    pub fn run(&mut self) -> Result<(), Violation> {
        self.trace.line(self.now, format_args!("{}", self.plan));
        for replica in 0..self.hosts.len() {
            self.after(self.plan.downtime.min(self.plan.second) / 2, Event::Restart { replica });
        }
        for client in 0..self.clients.len() {
            self.after(1, Event::ClientWorks { client });
            let targets = self.targets();
            self.client_step(client, Input::Targets(targets))?;
        }
        let faults = [
            (Fault::Partition, self.plan.faults.partition),
            (Fault::Crash, self.plan.faults.crash),
            (Fault::Blackout, self.plan.faults.blackout),
            (Fault::HandOver, self.plan.faults.hand_over),
            (Fault::Hang, self.plan.faults.hang),
            (Fault::Pause, self.plan.faults.pause),
            (Fault::WallJump, self.plan.faults.wall_jump),
            (Fault::ClientCrash, self.plan.faults.client_crash),
            (Fault::ClientCut, self.plan.faults.client_cut),
            (Fault::DiskLoss, self.plan.faults.disk_loss),
            (Fault::Restore, self.plan.faults.restore),
            (Fault::Reshape, self.plan.faults.reshape),
            (Fault::BitFlip, self.plan.faults.bit_flip),
            (Fault::Rot, self.plan.faults.rot),
            (Fault::Failing, self.plan.faults.failing),
            (Fault::Misread, self.plan.faults.misread),
        ];
        for (fault, mean) in faults {
            if let Some(mean) = mean {
                let at = self.random.around(mean);
                self.after(at, Event::Fault(fault));
            }
        }
        self.after(1, Event::Monitor);
        self.after(self.plan.chaos, Event::Heal);
        let (mut moment, mut at_once) = (0, 0);
        while self.phase != Phase::Done {
            let (at, event) = self.agenda.pop().expect("there is always something to come");
            assert!(at >= self.now, "time runs back");
            self.now = at;
            at_once = if moment == at { at_once + 1 } else { 0 };
            moment = at;
            require!(at_once < EVENTS_AT_ONCE_MAX, "progress", "{EVENTS_AT_ONCE_MAX} events at one moment");
            self.take(event)?;
            if let Phase::Probing { until, .. } | Phase::Converging { until } = self.phase {
                require!(self.now <= until, "progress", "{}", self.describe());
            }
        }
        self.counters.add_many(Kind::Segment, self.hosts.iter().map(|host| host.disk.allocated()).sum());
        self.counters.add_many(Kind::Misread, self.hosts.iter().map(|host| host.disk.misreads()).sum());
        Ok(())
    }

    fn after(&mut self, delay: Micros, event: Event) {
        self.at(self.now + delay, event);
    }

    fn at(&mut self, at: Micros, event: Event) {
        self.agenda.push(at.max(self.now), event);
    }

    fn take(&mut self, event: Event) -> Result<(), Violation> {
        if let Some((replica, source)) = event.wakes()
            && self.hosts[replica].paused_until[source] > self.now
        {
            let host = &mut self.hosts[replica];
            let until = host.paused_until[source];
            if let Event::Wake { process, .. } = event
                && process == host.process
            {
                host.wake_at = until;
            }
            self.at(until, event);
            return Ok(());
        }
        match event {
            Event::Deliver { from, to, sent, epoch, message } => {
                if self.cut[from][to] || sent.is_some_and(|sent| sent < self.streams[from][to].at) {
                    self.counters.add(Kind::CutOff);
                    return Ok(());
                }
                if self.listens(to, from)? {
                    self.trace.line(self.now, format_args!("{}→{} {message}", slot(from), slot(to)));
                    self.handle(to, EngineEvent::Peer { from: slot(from), epoch, message: *message })?;
                }
                Ok(())
            }
            Event::Parted { from, to } => {
                self.counters.add(Kind::Parted);
                self.trace.line(self.now, format_args!("{} parts from {}", slot(to), slot(from)));
                self.handle(to, EngineEvent::Parted(slot(from)))
            }
            Event::Unsent { from, to, id, process } => {
                if self.hosts[from].process == process {
                    self.counters.add(Kind::Unsent);
                    return self.handle(from, EngineEvent::Unsent(slot(to), id));
                }
                Ok(())
            }
            Event::Wake { replica, process } => {
                let host = &mut self.hosts[replica];
                if host.process == process && host.wake_at == self.now {
                    host.wake_at = Micros::MAX;
                    return self.poll(replica);
                }
                Ok(())
            }
            Event::Poll { replica, process } => {
                if self.hosts[replica].process == process {
                    self.hosts[replica].poll_scheduled = false;
                    return self.poll(replica);
                }
                Ok(())
            }
            Event::Written { replica, process, batch } => {
                if self.hosts[replica].process != process {
                    return Ok(());
                }
                self.trace.line(self.now, format_args!("{} batch {batch} is durable", slot(replica)));
                self.hosts[replica].disk.complete_of(Thread::Log);
                self.hosts[replica].writes = false;
                self.handle(replica, EngineEvent::Written(batch))
            }
            Event::JobDone { replica, process, done } => {
                if self.hosts[replica].process != process {
                    return Ok(());
                }
                self.hosts[replica].disk.complete_of(Thread::Jobs);
                self.hosts[replica].job_runs = false;
                self.handle(replica, EngineEvent::Job(*done))?;
                self.next_job(replica);
                Ok(())
            }
            Event::Noted { replica, process, done } => {
                if self.hosts[replica].process != process {
                    return Ok(());
                }
                self.hosts[replica].disk.complete_of(Thread::Log);
                self.handle(replica, EngineEvent::Job(*done))
            }
            Event::Started { replica, process } => {
                if self.hosts[replica].process == process {
                    self.started(replica)
                } else {
                    Ok(())
                }
            }
            Event::Restart { replica } => self.restart(replica),
            Event::Request { asker, target, timeout } => self.request(asker, target, timeout),
            Event::Answered { client, generation, target, id, answer, leader } => {
                if self.clients[client].generation != generation || self.doors_cut[client][target] > self.now {
                    return Ok(());
                }
                self.client_step(client, Input::Answered { id, answer })?;
                if let Some(leader) = leader {
                    self.client_step(client, Input::Prefer { target: leader })?;
                }
                Ok(())
            }
            Event::Disconnected { client, generation, target, unsent } => {
                if self.clients[client].generation != generation || self.doors_cut[client][target] > self.now {
                    return Ok(());
                }
                self.counters.add(Kind::Disconnected);
                self.client_step(client, Input::Disconnected { target: Target(target as u32), unsent })
            }
            Event::ClientWake { client, generation, at } => {
                let this = &mut self.clients[client];
                if this.generation == generation && this.wake_at == at {
                    this.wake_at = Micros::MAX;
                    return self.client_step(client, Input::Tick);
                }
                Ok(())
            }
            Event::ClientWorks { client } => self.client_works(client),
            Event::Monitor => {
                self.monitor();
                Ok(())
            }
            Event::Fault(fault) => self.fault(fault),
            // One that was cut later is mended later.
            Event::MendLinks if self.now < self.cut_until => Ok(()),
            Event::MendLinks => {
                self.trace.line(self.now, format_args!("links are mended"));
                self.mend();
                Ok(())
            }
            Event::Crash { replica, process, power } => {
                if self.hosts[replica].process == process && self.phase == Phase::Chaos {
                    return self.crash(replica, power);
                }
                Ok(())
            }
            Event::Operate => self.operate(),
            Event::Heal => self.heal(),
            Event::Settled { half } => self.settled(half),
            Event::Watched => self.watched(),
            Event::ProbeAgain => self.probe_again(),
            Event::Compare => self.compare(),
        }
    }
}

fn index(slot: Slot) -> usize {
    slot.get() as usize - 1
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("k{number}"))
}

fn probe_body(client: usize, ticket: Ticket) -> Bytes {
    let value = Bytes::from(format!("probe {client}.{}", ticket.0));
    KvRequest::Put { key: Bytes::from_static(b"probe"), value }.encode()
}
