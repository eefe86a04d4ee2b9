//! The replica processes. Their writes, tasks and messages take the usual time, plus what a fault adds.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_bft::verify_messages;
use lockstep_consensus::Moment;
use lockstep_engine::{Engine, EngineOptions, Event as EngineEvent, Identity, Outgoing, Output, PeerMessage, Status};
use lockstep_machine::{Code, Instance, KeyValue, StateMachine, Unavailable};
use lockstep_proof::Signer;
use lockstep_types::{FaultModel, FeatureLevel, Height, LogTime, ReplicaId};
use lockstep_wal::Writer;

use super::plan::{Case, Direction, Fault, MILLISECOND};
use super::{Event, World};
use crate::byzantine::keys::Scheme;
use crate::checkers::{Violation, slot};
use crate::disk::SimDisk;
use crate::random::Random;
use crate::{Micros, SECOND};

/// A delay that outlasts every run.
pub(super) const FOREVER: Micros = 3_600 * SECOND;
/// The most blocks that the engine puts into one task.
const TASK_BLOCKS: u64 = 16;
/// The period in which [`Fault::ShortFreezes`] recur.
const FREEZE_PERIOD: Micros = 500 * MILLISECOND;
/// The time that each block takes in a [`Fault::LongReplay`].
const REPLAY_BLOCK_TIME: Micros = 800 * MILLISECOND;
/// The wall clock at simulated time 0, in milliseconds.
const EPOCH_MS: u64 = 1_800_000_000_000;

/// The key-value machine, run in background tasks so that they can take any time.
#[derive(Debug)]
struct BackgroundMachine;

impl StateMachine for BackgroundMachine {
    fn instantiate(&self, _: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        KeyValue.instantiate(None)
    }
}

/// A simulated machine.
pub(super) struct Host {
    signer: Arc<dyn Signer>,
    disk: Arc<SimDisk>,
    /// The offset of its monotonic clock from simulated time.
    clock_offset: Micros,
    /// Identifies the current process.
    process: u64,
    running: Option<Process>,
    pub fault: Option<Fault>,
    pub frozen_until: Micros,
    /// The time that each block adds in [`Case::SlowFollowers`] and [`Case::SlowBlocks`].
    pub slow_block_time: Micros,
    /// The round trip that distance adds to its links.
    pub round_trip: Micros,
    /// The arrival time of its last message to each peer.
    arrivals: Vec<Micros>,
}

struct Process {
    engine: Engine<SimDisk>,
    writer: Writer<SimDisk>,
    wake_at: Micros,
    /// The end of the last background job. Jobs run one at a time.
    jobs_done_at: Micros,
    /// The process of each peer that has connected.
    connected: BTreeMap<usize, u64>,
}

impl Host {
    pub fn new(voters: usize, random: &mut Random) -> Self {
        Host {
            signer: Scheme::KeyedHash.new_key(random),
            disk: Arc::default(),
            clock_offset: random.below(1 << 40),
            process: 0,
            running: None,
            fault: None,
            frozen_until: 0,
            slow_block_time: 0,
            round_trip: 0,
            arrivals: vec![0; voters],
        }
    }

    pub fn id(&self) -> ReplicaId {
        self.signer.public_key().replica_id()
    }

    pub fn local(&self, now: Micros) -> Moment {
        Moment::from_micros(self.clock_offset + now)
    }

    pub fn status(&self, now: Micros) -> Option<Status> {
        Some(self.running.as_ref()?.engine.status(self.local(now)))
    }

    /// Returns the time from which the process runs again, which is `now` unless it is frozen.
    pub fn resumes_at(&self, now: Micros) -> Micros {
        let short_freeze_ends = match self.fault {
            Some(Fault::ShortFreezes(stopped)) => now - now % FREEZE_PERIOD + stopped,
            _ => 0,
        };
        now.max(self.frozen_until).max(short_freeze_ends)
    }

    /// Returns what the fault adds to a message in this direction.
    fn link_delay(&self, direction: Direction) -> Micros {
        match self.fault {
            Some(Fault::SlowLink(delay, slow)) if slow == direction => delay,
            _ => 0,
        }
    }

    fn write_time(&self, random: &mut Random) -> Micros {
        match self.fault {
            Some(Fault::SlowDisk(time)) => time,
            Some(Fault::HungDisk) => FOREVER,
            _ => random.between(500, 3_000),
        }
    }

    fn task_time(&self, blocks: u64) -> Micros {
        let block_time = match self.fault {
            Some(Fault::SlowExecution(time)) => time,
            Some(Fault::HungExecution) => FOREVER,
            Some(Fault::LongReplay) => REPLAY_BLOCK_TIME,
            _ => 200,
        };
        blocks * block_time
    }
}

impl World {
    pub(super) fn start(&mut self, host: usize) -> Result<(), Violation> {
        let this = &mut self.hosts[host];
        let mut identity = Identity::start(&*this.disk, *this.id().as_bytes()).expect("the disk works");
        let is_byzantine = self.plan.model == FaultModel::Byzantine;
        if is_byzantine {
            identity.join(self.genesis.clone(), slot(host), &*this.disk).expect("the genesis is the same");
        } else {
            identity.adopt(self.genesis.clone(), &*this.disk).expect("the genesis is the same");
        }
        let options = EngineOptions {
            wal: lockstep_wal::Options { segment_bytes: 512 << 10 },
            block_bytes: 64 << 10,
            machine: Some(Arc::new(BackgroundMachine)),
            signer: is_byzantine.then(|| Arc::clone(&this.signer)),
            ..EngineOptions::default()
        };
        let started = Engine::start(Arc::clone(&this.disk), &identity, options, this.local(self.now));
        let mut engine = started.expect("the disk is intact");
        this.disk.complete();
        let writer = engine.take_writer();
        let connected = BTreeMap::new();
        this.running = Some(Process { engine, writer, wake_at: Micros::MAX, jobs_done_at: 0, connected });
        self.trace.line(self.now, format_args!("{} starts", slot(host)));
        self.poll(host)
    }

    pub(super) fn kill(&mut self, host: usize) {
        self.trace.line(self.now, format_args!("{} is killed", slot(host)));
        self.hosts[host].running = None;
        self.checker.release(slot(host));
        self.hosts[host].process += 1;
        for peer in (0..self.hosts.len()).filter(|peer| *peer != host) {
            self.transmit(host, peer, EngineEvent::PeerDisconnected(slot(host)));
        }
    }

    /// Schedules an event for the current process of a host.
    pub(super) fn in_process(&mut self, delay: Micros, host: usize, event: EngineEvent) {
        let process = self.hosts[host].process;
        self.after(delay, Event::Process { host, process, event: Box::new(event) });
    }

    pub(super) fn on_process_event(
        &mut self,
        host: usize,
        process: u64,
        event: Box<EngineEvent>,
    ) -> Result<(), Violation> {
        if self.hosts[host].process != process || self.hosts[host].running.is_none() {
            return Ok(());
        }
        let resumes_at = self.hosts[host].resumes_at(self.now);
        if resumes_at > self.now {
            self.queue.push(resumes_at, Event::Process { host, process, event });
            return Ok(());
        }
        if let EngineEvent::Peer { from, message, .. } = &*event {
            self.trace.line(self.now, format_args!("{from}→{} {message}", slot(host)));
            self.connect(from.get() as usize - 1, host);
        }
        let now = self.hosts[host].local(self.now);
        let running = self.hosts[host].running.as_mut().expect("the process runs");
        match *event {
            // An earlier poll has replaced this timer.
            EngineEvent::Tick if running.wake_at > self.now => return Ok(()),
            EngineEvent::Tick => running.wake_at = Micros::MAX,
            EngineEvent::Peer { from, message: PeerMessage::Byzantine(bytes), .. } => {
                let verified = verify_messages(self.genesis.service, &Scheme::KeyedHash, [bytes]).remove(0);
                let message = verified.expect("all replicas are correct");
                running.engine.handle(now, EngineEvent::Verified { from, message });
            }
            event => running.engine.handle(now, event),
        }
        self.poll(host)
    }

    /// Performs the handshake before the first message of each process.
    fn connect(&mut self, from: usize, to: usize) {
        let sender = &self.hosts[from];
        let Some(report) = sender.running.as_ref().map(|running| running.engine.boot_report()) else { return };
        let id = sender.id();
        let process = sender.process;
        let now = self.hosts[to].local(self.now);
        let Some(receiver) = &mut self.hosts[to].running else { return };
        if receiver.connected.insert(from, process) != Some(process) {
            receiver.engine.admit_peer(now, id, report).expect("no volume is rolled back");
            receiver.engine.handle(now, EngineEvent::PeerConnected(slot(from), FeatureLevel::LATEST.into()));
            receiver.engine.handle(now, EngineEvent::ExpressOpened(slot(from)));
        }
    }

    fn poll(&mut self, host: usize) -> Result<(), Violation> {
        let this = &mut self.hosts[host];
        let now = this.local(self.now);
        let running = this.running.as_mut().expect("the process runs");
        let wall = LogTime::from_millis(EPOCH_MS + self.now / MILLISECOND);
        let mut output = running.engine.poll(now, wall).expect("the log is intact");

        let wake_at = output.wake_at.as_micros().saturating_sub(this.clock_offset).max(self.now + 1);
        if wake_at < running.wake_at {
            running.wake_at = wake_at;
            self.in_process(wake_at - self.now, host, EngineEvent::Tick);
        }
        for Outgoing { to, epoch, message, .. } in std::mem::take(&mut output.send) {
            self.transmit(host, to.get() as usize - 1, EngineEvent::Peer { from: slot(host), epoch, message });
        }
        for applied in &output.applied {
            let newest = self.last_block.map_or(Height::ZERO, |block| block.height);
            if applied.block.height > newest {
                self.trace.line(self.now, format_args!("{} applies {}", slot(host), applied.block));
                self.last_block = Some(applied.block);
                self.checker.on_leader(applied.block.view.leader)?;
            }
        }
        self.check_answers(host, &output)?;
        self.start_work(host, output);
        Ok(())
    }

    /// Starts the log write, the jobs and the tasks of an output.
    fn start_work(&mut self, host: usize, output: Output) {
        let mut completions = Vec::new();
        let this = &mut self.hosts[host];
        if let Some(batch) = output.write {
            this.running.as_mut().expect("the process runs").writer.commit(&batch).expect("the disk works");
            completions.push((this.write_time(&mut self.random), EngineEvent::Written(batch.seq())));
        }
        for job in output.jobs {
            let duration = this.write_time(&mut self.random);
            let running = this.running.as_mut().expect("the process runs");
            running.jobs_done_at = running.jobs_done_at.max(self.now) + duration;
            completions.push((running.jobs_done_at - self.now, EngineEvent::Job(job.run(&*this.disk))));
        }
        // No run cuts the power, so only the engine needs to wait for a write.
        this.disk.complete();
        if let Some(task) = output.task {
            let progress = this.running.as_ref().expect("the process runs").engine.progress();
            let blocks = progress.committed.above(progress.applied).min(TASK_BLOCKS);
            let slow_blocks = self.slow_blocks_end.above(progress.applied).min(blocks);
            let duration = this.task_time(blocks) + slow_blocks * this.slow_block_time;
            completions.push((duration, EngineEvent::Executed(task.run())));
        }
        for task in output.reads {
            completions.push((100, EngineEvent::Executed(task.run())));
        }
        for (delay, event) in completions {
            self.in_process(delay, host, event);
        }
    }

    /// Delivers an event over a link, after the link's earlier messages.
    fn transmit(&mut self, from: usize, to: usize, event: EngineEvent) {
        if self.cut.contains(&(from, to)) {
            return;
        }
        let sender = &self.hosts[from];
        let receiver = &self.hosts[to];
        let fault_delay = sender.link_delay(Direction::Outgoing) + receiver.link_delay(Direction::Incoming);
        let fault_delay = fault_delay + self.delayed.get(&(from, to)).unwrap_or(&0);
        let distance = sender.round_trip.max(receiver.round_trip) / 2;
        let arrival = self.now + self.random.between(100, 500) + distance + fault_delay;
        let arrival = arrival.max(sender.arrivals[to]);
        self.hosts[from].arrivals[to] = arrival;
        self.in_process(arrival - self.now, to, event);
    }

    /// Returns the latency that the case explains without a fault.
    pub(super) fn normal_latency(&self) -> Micros {
        let explained = match self.plan.case {
            Case::Distant(round_trip) | Case::LeaderInDistantSite(round_trip) => 5 * round_trip,
            // A few blocks wait for the machine, and a task answers only after its last one.
            Case::SlowBlocks(time) => 8 * time,
            _ => 0,
        };
        // A read on a follower may wait for the heartbeat that carries the commit pointer.
        80 * MILLISECOND + explained
    }

    pub(super) fn describe_host(&self, host: usize) -> String {
        let Some(status) = self.hosts[host].status(self.now) else { return format!("{} is down", slot(host)) };
        format!(
            "{} {:?} view={} head={} applied={} fault={:?} {}",
            slot(host),
            status.role,
            status.view,
            status.head,
            status.applied,
            self.hosts[host].fault,
            status.not_ready.unwrap_or_default(),
        )
    }
}
