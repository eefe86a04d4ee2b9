//! A test harness that runs a group of engines on real directories. It has no threads and a simulated clock: each
//! [`Group::turn`] advances all engines by one millisecond.

pub mod byzantine;
pub mod divergence;
pub mod machine;
pub mod network;
pub mod volume;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io};

use lockstep_consensus::{Moment, Reject, RoleName};
use lockstep_engine::snapshot_files::manifest::{Manifest, is_manifest};
use lockstep_engine::{
    Answer, Damage, Engine, EngineOptions, Event, Identity, Job, JobDone, Operation, Outgoing, PeerMessage, Rollback,
    SnapshotError, StartError, Status, Task, Token,
};
use lockstep_machine::{KeyValueWithFaults, MachineView, StateMachine};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{
    Change, Command, FaultModel, FeatureLevel, Genesis, Height, LogTime, Outcome, ReplicaId, ServiceId, Slot,
};
use lockstep_wal::{FileDisk, Prepared, Writer};
use tempfile::TempDir;
use volume::{Condition, MemoryChunks, Volume};

/// The snapshot interval. A block with one put takes about 400 bytes, so about ten lie between two snapshots.
const SNAPSHOT_BYTES: u64 = 4096;

/// One replica's host, which outlives restarts of the replica.
pub struct Host {
    pub folder: PathBuf,
    /// Kept across restarts, so that a one-time fault happens only once.
    pub machine: Arc<dyn StateMachine>,
    /// `None` while the replica is down.
    pub up: Option<Running>,
    /// Makes snapshot writes fail as on a full disk.
    pub full: bool,
    /// The condition of the disk.
    pub condition: Arc<Mutex<Condition>>,
    /// The chunks, if they are kept in memory.
    pub chunks: Option<Arc<Mutex<MemoryChunks>>>,
    /// Holds back all background jobs.
    pub jobs_paused: bool,
    /// Holds back the state machine's task, as a slow machine would.
    pub task_paused: bool,
    /// The same for its reads.
    pub reads_paused: bool,
    /// The number of turns per background job.
    pub job_interval: u64,
    /// Holds back log writes, as a hung disk would.
    pub stalled: bool,
    /// The milliseconds by which the wall clock is ahead.
    pub wall_offset_ms: i64,
    /// The rollback that made the replica retire, if any.
    pub retired: Option<Rollback>,
}

/// A running replica.
pub struct Running {
    pub disk: Arc<Volume>,
    pub engine: Engine<Volume>,
    pub writer: Writer<Volume>,
    pub writes: VecDeque<Prepared>,
    pub jobs: VecDeque<Job>,
    pub task: Option<Task>,
    pub reads: Vec<Task>,
    /// The last view that the engine has published.
    pub view: MachineView,
    /// The damage reported since the replica started.
    pub damage: Vec<Damage>,
}

pub struct Group {
    _root: TempDir,
    pub genesis: Genesis,
    pub options: EngineOptions,
    pub hosts: BTreeMap<Slot, Host>,
    pub now: Moment,
    pub tokens: u64,
    pub answers: BTreeMap<Token, Answer>,
    pub byzantine: byzantine::Observed,
    pub network: network::Network,
    /// The number of messages with execution digests sent so far.
    pub sent_digests: usize,
    /// The pairs of replicas that cannot reach each other, in either direction.
    pub partitions: BTreeSet<(Slot, Slot)>,
    /// The real time that all jobs and tasks have taken, which a replica does not spend on its consensus thread.
    pub background_time: Duration,
    /// The number of local snapshots that running replicas have loaded.
    pub loads: usize,
}

/// Returns the default options with the segments of a small volume. Each replica fills its segments with zeros and
/// reads them at each start, which at the default size would take most of a test's time.
pub fn small_segments() -> EngineOptions {
    EngineOptions { wal: lockstep_wal::Options { segment_bytes: 8 << 20 }, ..EngineOptions::default() }
}

pub fn slot(number: u32) -> Slot {
    Slot::new(number)
}

/// Returns a genesis with `count` voters, numbered from 1.
pub fn genesis(count: u32) -> Genesis {
    Genesis {
        service: ServiceId::from_bytes([5; 16]),
        fault_model: FaultModel::Crash,
        voters: (1..=count).map(|number| ReplicaId::from_bytes([number as u8; 16])).collect(),
        machine: KeyValueWithFaults::NAME.into(),
        sessions_max: 64,
        reply_bytes_max: 1 << 20,
        snapshot_bytes: SNAPSHOT_BYTES,
    }
}

/// Returns a group of three and the number of a follower that is down. The others have compacted the blocks that it
/// lacks, so it needs a snapshot.
pub fn with_laggard() -> (Group, u32) {
    let mut group = Group::start(3);
    group.write(3);
    group.until_quiescent();
    let laggard = group.follower();
    group.down(laggard);
    // Wait until the leader stops retaining its log for this follower.
    (0..1_000).for_each(|_| group.turn());
    group.write(80);
    (group, laggard)
}

impl Group {
    pub fn start(count: u32) -> Group {
        Group::start_with(count, small_segments())
    }

    pub fn start_with(count: u32, options: EngineOptions) -> Group {
        let mut group = Group::stopped(count, options);
        (1..=count).for_each(|number| group.up(number));
        group.until("there is a leader", |group| group.leader().is_some());
        group
    }

    /// Creates a group with all replicas down. No test of a group cuts the power, so syncs would only take time, and
    /// the files are in memory if it has room for them.
    pub fn stopped(count: u32, options: EngineOptions) -> Group {
        let free = |root: &TempDir| lockstep_wal::Disk::free(&FileDisk::open(root.path()).ok()?).ok();
        let in_memory = tempfile::tempdir_in("/dev/shm").ok().filter(|root| free(root) > Some(4 << 30));
        Group::stopped_in(in_memory.unwrap_or_else(|| tempfile::tempdir().unwrap()), count, options)
    }

    /// Like [`Group::stopped`]. The data directories are `1`, `2` and so on under `root`.
    pub fn stopped_in(root: TempDir, count: u32, options: EngineOptions) -> Group {
        let genesis = genesis(count);
        let hosts = (1..=count)
            .map(|number| {
                (slot(number), {
                    let machine = Arc::new(KeyValueWithFaults::named(format!("r{number}")));
                    let folder = root.path().join(number.to_string());
                    Host {
                        folder,
                        machine,
                        up: None,
                        full: false,
                        condition: Arc::default(),
                        chunks: None,
                        jobs_paused: false,
                        task_paused: false,
                        reads_paused: false,
                        job_interval: 1,
                        stalled: false,
                        wall_offset_ms: 0,
                        retired: None,
                    }
                })
            })
            .collect();
        let now = Moment::from_micros(1_000_000);
        let (answers, partitions) = (BTreeMap::new(), BTreeSet::new());
        Group {
            _root: root,
            genesis,
            options,
            hosts,
            now,
            tokens: 0,
            answers,
            byzantine: Default::default(),
            network: Default::default(),
            sent_digests: 0,
            partitions,
            background_time: Duration::ZERO,
            loads: 0,
        }
    }

    pub fn up(&mut self, number: u32) {
        self.try_up(number).unwrap_or_else(|reason| panic!("r{number} does not start: {reason}"));
    }

    /// Starts a replica and exchanges boot reports with the running ones. One that is refused retires and stops.
    pub fn try_up(&mut self, number: u32) -> Result<(), StartError> {
        let host = self.hosts.get_mut(&slot(number)).unwrap();
        let inner = FileDisk::open(&host.folder).unwrap();
        let disk = Arc::new(Volume { inner, condition: Arc::clone(&host.condition), chunks: host.chunks.clone() });
        let signer = (self.genesis.fault_model == FaultModel::Byzantine).then(|| byzantine::signer(number));
        let id = signer.as_ref().map_or([number as u8; 16], |signer| *signer.public_key().replica_id().as_bytes());
        let mut identity = Identity::start(&*disk, id)?;
        if signer.is_some() {
            identity.join(self.genesis.clone(), slot(number), &*disk)?;
        } else {
            identity.adopt(self.genesis.clone(), &*disk)?;
        }
        let options = EngineOptions { machine: Some(Arc::clone(&host.machine)), signer, ..self.options.clone() };
        let mut engine = Engine::start(Arc::clone(&disk), &identity, options, self.now)?;
        let writer = engine.take_writer();
        let (me, report) = (identity.replica, engine.boot_report());
        let mut retired = None;
        for (slot, other) in &mut self.hosts {
            let Some(running) = &mut other.up else { continue };
            let id = ReplicaId::from_bytes([slot.get() as u8; 16]);
            retired = retired.or(running.engine.admit_peer(self.now, me, report).err());
            if let Err(rollback) = engine.admit_peer(self.now, id, running.engine.boot_report()) {
                other.up = None;
                other.retired = Some(rollback);
            }
        }
        if retired.is_some() {
            self.hosts.get_mut(&slot(number)).unwrap().retired = retired;
            return Ok(());
        }
        let (writes, jobs, view) = (VecDeque::new(), VecDeque::new(), MachineView::default());
        let up =
            Running { disk, engine, writer, writes, jobs, task: None, reads: Vec::new(), view, damage: Vec::new() };
        self.hosts.get_mut(&slot(number)).unwrap().up = Some(up);
        Ok(())
    }

    /// Tells all running replicas that these peers support the newest feature level.
    pub fn announce_latest_level(&mut self, peers: impl IntoIterator<Item = u32>) {
        for peer in peers.into_iter().map(slot) {
            let others = self.hosts.iter_mut().filter(|(other, _)| **other != peer);
            for up in others.filter_map(|(_, host)| host.up.as_mut()) {
                up.engine.handle(self.now, Event::PeerConnected(peer, FeatureLevel::LATEST.into()));
            }
        }
    }

    pub fn true_time_ms(&self) -> u64 {
        1_700_000_000_000 + self.now.as_micros() / 1_000
    }

    pub fn down(&mut self, number: u32) {
        self.hosts.get_mut(&slot(number)).unwrap().up = None;
    }

    pub fn set_disk(&mut self, number: u32, condition: Condition) {
        *self.hosts[&slot(number)].condition.lock().unwrap() = condition;
    }

    pub fn folder(&self, number: u32) -> &Path {
        &self.hosts[&slot(number)].folder
    }

    pub fn status(&self, number: u32) -> Status {
        self.hosts[&slot(number)].up.as_ref().expect("the replica is running").engine.status(self.now)
    }

    /// Asks a replica to propose a membership change, based on the newest configuration that it knows.
    pub fn change(&mut self, number: u32, change: Change) -> Result<Height, Reject> {
        let (now, epoch) = (self.now, self.status(number).membership.newest.epoch());
        let up = self.hosts.get_mut(&slot(number)).unwrap().up.as_mut().expect("the replica is running");
        up.engine.change(now, change, epoch).expect("the crash model")
    }

    pub fn leader(&self) -> Option<u32> {
        let up = self.hosts.iter().filter(|(_, host)| host.up.is_some()).map(|(slot, _)| slot.get());
        up.filter(|number| self.status(*number).role == RoleName::Leader)
            .find(|number| self.status(*number).not_ready.is_none())
    }

    /// Returns one of the first three replicas that is not the leader.
    pub fn follower(&self) -> u32 {
        (1..=3).find(|number| Some(*number) != self.leader()).unwrap()
    }

    /// Returns the leader and the other follower of a group of three.
    pub fn leader_and_other(&self, follower: u32) -> (u32, u32) {
        let leader = self.leader().expect("there is a leader");
        (leader, (1..=3).find(|number| *number != leader && *number != follower).expect("there is a third replica"))
    }

    /// Advances the clock by one millisecond. Polls every engine, runs one batch, one job and one task on each, and
    /// delivers the messages that have arrived.
    pub fn turn(&mut self) {
        self.now = self.now.plus(1_000);
        let true_ms = self.true_time_ms();
        for (from, host) in &mut self.hosts {
            let Some(up) = &mut host.up else { continue };
            let wall = LogTime::from_millis(true_ms.saturating_add_signed(host.wall_offset_ms));
            let output = up.engine.poll(self.now, wall).unwrap();
            output.send.into_iter().for_each(|outgoing| self.network.send(self.now, *from, outgoing));
            self.answers.extend(output.replies);
            self.byzantine.receipts.extend(output.receipts);
            self.byzantine.faults.extend(output.faults);
            host.retired = host.retired.or(output.retired);
            up.damage.extend(output.damage);
            up.writes.extend(output.write);
            if !host.stalled
                && let Some(batch) = up.writes.pop_front()
            {
                up.writer.commit(&batch).unwrap();
                up.engine.handle(self.now, Event::Written(batch.seq()));
            }
            if let Some(compaction) = output.compaction {
                up.writer.compact(&compaction).unwrap();
            }
            if let Some(view) = output.view {
                up.view = *view;
            }
            up.task = up.task.take().or(output.task);
            up.reads.extend(output.reads);
            for task in up
                .task
                .take_if(|_| !host.task_paused)
                .into_iter()
                .chain(up.reads.extract_if(.., |_| !host.reads_paused))
            {
                let began = Instant::now();
                let done = task.run();
                self.background_time += began.elapsed();
                up.engine.handle(self.now, Event::Executed(done));
            }
            up.jobs.extend(output.jobs);
            if !host.jobs_paused
                && (self.now.as_micros() / 1_000).is_multiple_of(host.job_interval)
                && let Some(job) = up.jobs.pop_front()
            {
                self.loads += usize::from(matches!(job, Job::Load(..)));
                let began = Instant::now();
                let done = match job {
                    Job::Write(_) if host.full => JobDone::NotTaken(SnapshotError::Disk {
                        action: "write",
                        file: "a chunk".to_owned(),
                        source: io::ErrorKind::StorageFull.into(),
                    }),
                    job => job.run(&*up.disk),
                };
                self.background_time += began.elapsed();
                up.engine.handle(self.now, Event::Job(done));
            }
        }
        while let Some((from, Outgoing { to, epoch, message, .. })) = self.network.next_arrival(self.now) {
            self.sent_digests += usize::from(matches!(message, PeerMessage::Digests { .. }));
            let partitioned = self.partitions.contains(&(from, to)) || self.partitions.contains(&(to, from));
            if let Some(up) = self.hosts.get_mut(&to).and_then(|host| host.up.as_mut()).filter(|_| !partitioned) {
                let event = match message {
                    PeerMessage::Byzantine(bytes) => self.byzantine.verify(self.genesis.service, from, bytes),
                    message => Some(Event::Peer { from, epoch, message }),
                };
                event.into_iter().for_each(|event| up.engine.handle(self.now, event));
            }
        }
    }

    /// Runs turns until `holds` is true. Panics after a simulated minute.
    pub fn until(&mut self, what: &str, holds: impl Fn(&Group) -> bool) {
        for _ in 0..60_000 {
            if holds(self) {
                return;
            }
            self.turn();
        }
        let up: Vec<_> = self.hosts.iter().filter(|(_, host)| host.up.is_some()).map(|(slot, _)| slot.get()).collect();
        panic!(
            "timed out waiting until {what}: {:#?}",
            up.into_iter().map(|number| self.status(number)).collect::<Vec<_>>()
        );
    }

    /// Delivers an event to a replica.
    pub fn deliver(&mut self, number: u32, event: Event) {
        let now = self.now;
        self.hosts
            .get_mut(&slot(number))
            .unwrap()
            .up
            .as_mut()
            .expect("the replica is running")
            .engine
            .handle(now, event);
    }

    /// Submits a request without waiting for the answer.
    pub fn send(&mut self, number: u32, operation: Operation) -> Token {
        self.tokens += 1;
        let token = Token(self.tokens);
        let event = Event::Request { token, operation, deadline: self.now.plus(20_000_000) };
        self.deliver(number, event);
        token
    }

    /// Submits a request and waits for the answer.
    pub fn ask(&mut self, number: u32, operation: Operation) -> Answer {
        let token = self.send(number, operation);
        self.until("the request is answered", |group| group.answers.contains_key(&token));
        self.answers.remove(&token).unwrap()
    }

    /// Writes `count` values of 256 bytes.
    pub fn write(&mut self, count: u32) {
        self.write_values(count, 256);
    }

    pub fn write_values(&mut self, count: u32, bytes: usize) {
        let at = self.leader().expect("there is a leader");
        for number in 0..count {
            self.put(at, format!("key {}", (self.tokens + u64::from(number)) % 50), bytes);
        }
    }

    pub fn put(&mut self, at: u32, key: String, bytes: usize) {
        let body = KvRequest::Put { key: key.into(), value: vec![b'x'; bytes].into() }.encode();
        let answer = self.ask(at, Operation::Command(Command::Plain { body }.encode()));
        assert!(matches!(answer, Answer::Outcome(Outcome::Replied { .. })), "{answer:?}");
    }

    pub fn get(&mut self, number: u32, key: &str) -> KvReply {
        match self.ask(number, Operation::Read(KvRequest::Get { key: key.to_owned().into() }.encode())) {
            Answer::Read(reply) => KvReply::decode(reply).unwrap(),
            other => panic!("unexpected answer {other:?}"),
        }
    }

    /// Waits until there is a leader and all running replicas have the same state and the same agreed snapshot.
    pub fn until_quiescent(&mut self) {
        self.until_quiescent_except(0);
    }

    /// Like [`Self::until_quiescent`], but ignores replica `except`.
    pub fn until_quiescent_except(&mut self, except: u32) {
        self.until("the running replicas have the same state and snapshots", |group| {
            let up = group.hosts.iter().filter(|(slot, host)| host.up.is_some() && slot.get() != except);
            let up = up.map(|(slot, _)| group.status(slot.get()));
            let snapshots = |status: &Status| (status.snapshots.newest, status.snapshots.agreed);
            let all: Vec<_> = up.map(|status| (status.applied, status.digest, snapshots(&status))).collect();
            let agreed = all.iter().all(|(_, _, (newest, agreed))| newest == agreed);
            agreed && all.windows(2).all(|two| two[0] == two[1]) && group.leader().is_some()
        });
    }

    /// Waits until all running replicas have applied their whole log and have the same head and digest.
    pub fn until_equal(&mut self) {
        self.until("the running replicas have the same state", |group| {
            let up = group.hosts.iter().filter(|(_, host)| host.up.is_some()).map(|(slot, _)| group.status(slot.get()));
            let all: Vec<_> = up.map(|status| (status.applied, status.digest, status.head)).collect();
            all.windows(2).all(|two| two[0] == two[1]) && all.iter().all(|(applied, _, head)| applied == head)
        });
    }

    /// Returns the files that a replica has reported as damaged since it started.
    pub fn reported(&self, number: u32) -> Vec<String> {
        let up = self.hosts[&slot(number)].up.as_ref().expect("the replica is running");
        up.damage.iter().map(|damage| damage.file.clone()).collect()
    }

    /// Returns a replica's snapshot manifests, oldest first.
    pub fn manifests(&self, number: u32) -> Vec<Manifest> {
        let read = |file: String| Manifest::from_file(fs::read(self.folder(number).join(file)).unwrap()).unwrap();
        self.files(number, is_manifest).into_iter().map(read).collect()
    }

    pub fn files(&self, number: u32, which: impl Fn(&str) -> bool) -> Vec<String> {
        let entries = fs::read_dir(self.folder(number)).unwrap();
        let mut names: Vec<String> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.retain(|name| which(name));
        names.sort();
        names
    }
}
