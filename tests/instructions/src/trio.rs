//! Hot paths of the engine: replication on the leader and on a follower, and linearizable reads. Three engines run in
//! one thread with in-memory disks.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_consensus::{Moment, RoleName};
use lockstep_engine::{Answer, Engine, EngineOptions, Event, Identity, Operation, Outgoing, Token};
use lockstep_types::kv::KvRequest;
use lockstep_types::{Command, FaultModel, Genesis, LogTime, Outcome, ReplicaId, ServiceId, SessionId, Slot};
use lockstep_wal::Writer;

use crate::disk::MemoryDisk;
use crate::local::{key, value};
use crate::measured;
use crate::paths::REQUESTS;

struct Member {
    slot: Slot,
    engine: Engine<MemoryDisk>,
    writer: Writer<MemoryDisk>,
    /// Answers that have not been collected yet.
    answers: Vec<(Token, Answer)>,
    /// Messages that have not been delivered yet.
    sent: Vec<Outgoing>,
}

impl Member {
    fn start(number: u32, now: Moment) -> Member {
        let disk = Arc::new(MemoryDisk::default());
        let mut identity = Identity::start(&*disk, [number as u8; 16]).expect("an empty disk");
        identity.adopt(genesis(), &*disk).expect("the genesis lists this replica");
        let mut engine =
            Engine::start(disk, &identity, EngineOptions::default(), now).expect("an empty disk and a genesis");
        let writer = engine.take_writer();
        Member { slot: Slot::new(number), engine, writer, answers: Vec::new(), sent: Vec::new() }
    }

    /// Polls the engine and commits its writes until it has no more work at `now`.
    fn run(&mut self, now: Moment) {
        loop {
            let wall = LogTime::from_millis(1_700_000_000_000 + now.as_micros() / 1_000);
            let output = self.engine.poll(now, wall).expect("a disk that never fails");
            self.answers.extend(output.replies);
            self.sent.extend(output.send);
            assert!(output.jobs.is_empty(), "the state is too small for a snapshot");
            match output.write {
                Some(batch) => {
                    self.writer.commit(&batch).expect("a disk that never fails");
                    self.engine.handle(now, Event::Written(batch.seq()));
                }
                None if output.wake_at > now => return,
                None => {}
            }
        }
    }
}

/// Returns a genesis with three voters.
pub fn genesis() -> Genesis {
    Genesis {
        service: ServiceId::from_bytes([5; 16]),
        fault_model: FaultModel::Crash,
        voters: (1..=3).map(|number| ReplicaId::from_bytes([number; 16])).collect(),
        machine: "KeyValue".into(),
        sessions_max: 1024,
        reply_bytes_max: 64 << 20,
        snapshot_bytes: 1 << 40,
    }
}

struct Trio {
    /// The leader comes first.
    members: Vec<Member>,
    now: Moment,
    tokens: u64,
    sessions: Vec<SessionId>,
    sequence: u64,
}

/// The member whose instructions are counted.
#[derive(Clone, Copy, PartialEq)]
enum Counted {
    Neither,
    Leader,
    Follower,
}

impl Trio {
    /// Starts the engines, waits for a ready leader and opens one session per request of a block.
    fn start() -> Trio {
        let now = Moment::from_micros(1_000_000);
        let members = (1..=3).map(|number| Member::start(number, now)).collect();
        let mut trio = Trio { members, now, tokens: 0, sessions: Vec::new(), sequence: 0 };
        trio.exchange_boot_reports();
        let leads = |member: &Member, now| {
            let status = member.engine.status(now);
            status.role == RoleName::Leader && status.not_ready.is_none()
        };
        while !leads(&trio.members[0], trio.now) {
            let leader = trio.members.iter().position(|member| leads(member, trio.now));
            match leader {
                Some(leader) => trio.members.swap(0, leader),
                None => trio.exchange(Counted::Neither),
            }
        }
        let open = |number: u64| Command::OpenSession { nonce: u128::from(number).to_le_bytes() };
        let opened = trio.ask((0..REQUESTS).map(|number| Operation::Command(open(number).encode())), Counted::Neither);
        trio.sessions = opened
            .into_iter()
            .map(|answer| match answer {
                Answer::Outcome(Outcome::SessionOpened { session }) => session,
                other => panic!("unexpected answer {other:?}"),
            })
            .collect();
        trio
    }

    /// Exchanges boot reports between all members.
    fn exchange_boot_reports(&mut self) {
        for of in 0..self.members.len() {
            let (report, id) = (self.members[of].engine.boot_report(), [of as u8 + 1; 16]);
            for other in (0..self.members.len()).filter(|other| *other != of) {
                let result = self.members[other].engine.admit_peer(self.now, ReplicaId::from_bytes(id), report);
                result.expect("a new replica cannot be rolled back");
            }
        }
    }

    /// Advances time by a millisecond, polls all members and delivers their messages.
    fn exchange(&mut self, counted: Counted) {
        self.now = self.now.plus(1_000);
        for at in 0..self.members.len() {
            self.run(at, counted, &mut Vec::new());
        }
        for from in 0..self.members.len() {
            let sent = std::mem::take(&mut self.members[from].sent);
            let from = self.members[from].slot;
            for to in 0..self.members.len() {
                let slot = self.members[to].slot;
                let addressed = sent.iter().filter(|outgoing| outgoing.to == slot);
                let mut events: Vec<Event> = addressed
                    .map(|outgoing| Event::Peer { from, epoch: outgoing.epoch, message: outgoing.message.clone() })
                    .collect();
                self.run(to, counted, &mut events);
            }
        }
    }

    /// Passes events to one member and polls it.
    fn run(&mut self, at: usize, counted: Counted, events: &mut Vec<Event>) {
        let (member, now) = (&mut self.members[at], self.now);
        let mut work = || {
            events.drain(..).for_each(|event| member.engine.handle(now, event));
            member.run(now);
        };
        match (counted, at) {
            (Counted::Leader, 0) | (Counted::Follower, 1) => measured(&mut work),
            _ => work(),
        }
    }

    /// Submits operations to the leader and returns their answers in order.
    fn ask(&mut self, operations: impl Iterator<Item = Operation>, counted: Counted) -> Vec<Answer> {
        let deadline = self.now.plus(60_000_000);
        let first = self.tokens + 1;
        let mut events: Vec<Event> = (first..)
            .zip(operations)
            .map(|(token, operation)| Event::Request { token: Token(token), operation, deadline })
            .collect();
        self.tokens += events.len() as u64;
        let expected = events.len();
        self.run(0, counted, &mut events);
        while self.members[0].answers.len() < expected {
            self.exchange(counted);
        }
        let mut answers = std::mem::take(&mut self.members[0].answers);
        answers.sort_by_key(|(token, _)| *token);
        answers.into_iter().map(|(_, answer)| answer).collect()
    }

    /// Replicates one block with a put from each session.
    fn put(&mut self, counted: Counted) {
        self.sequence += 1;
        let (sequence, acknowledged) = (self.sequence, self.sequence - 1);
        let execute = |(number, session): (u64, SessionId)| {
            let put = KvRequest::Put { key: key(sequence * REQUESTS + number), value: value() };
            let command = Command::Execute { session, sequence, acknowledged, body: put.encode() };
            Operation::Command(command.encode())
        };
        let operations: Vec<Operation> = (0..).zip(self.sessions.clone()).map(execute).collect();
        let answers = self.ask(operations.into_iter(), counted);
        let replied = |answer: &Answer| matches!(answer, Answer::Outcome(Outcome::Replied { .. }));
        assert!(answers.iter().all(replied), "{:?}", answers.first());
    }

    fn get(&mut self, counted: Counted) {
        let gets: Vec<Bytes> = (0..REQUESTS).map(|number| KvRequest::Get { key: key(number) }.encode()).collect();
        let answers = self.ask(gets.into_iter().map(Operation::Read), counted);
        assert!(answers.iter().all(|answer| matches!(answer, Answer::Read(_))), "{:?}", answers.first());
    }
}

/// Counts the leader's work for blocks of puts.
pub fn leader(iterations: u64) {
    let mut trio = Trio::start();
    (0..iterations).for_each(|_| trio.put(Counted::Leader));
}

/// Counts one follower's work for blocks of puts.
pub fn follower(iterations: u64) {
    let mut trio = Trio::start();
    (0..iterations).for_each(|_| trio.put(Counted::Follower));
}

/// Counts the leader's work for linearizable reads.
pub fn read(iterations: u64) {
    let mut trio = Trio::start();
    trio.put(Counted::Neither);
    (0..iterations).for_each(|_| trio.get(Counted::Leader));
}
