//! Submits the requests of etcd's clients, and executes each write exactly once.
//!
//! etcd's API has no request ids, so its clients cannot retry a write. The replica that receives a write therefore acts
//! as a Lockstep client: it submits the write in a session of its own, and repeats it until it has the outcome. A change
//! of leader is then a pause. One task drives all sessions, and opens another when their windows are full.
//!
//! A session executes its writes in order. A leader with a full disk declines puts and admits deletes and renewals, so
//! these two kinds never share a session. One client's put would otherwise expire the leases of the others.
//!
//! A table of request ids in the machine would not record a write that the quota or the disk reserve refused, so a
//! delayed copy could still be executed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lockstep_machine::operation as engine;
use lockstep_replica_net::budget::{Account, Charge, Pool};
use lockstep_session::{
    Action, Answer, AttemptId, Input, Micros, Operation, Options, Outcome, Refusal, RefusalKind, Session, Target,
    Ticket,
};
use lockstep_types::limits::SESSION_WINDOW;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep_until;

use crate::access::Authorized;
use crate::queue::{ClientRequest, ReplyTo, Sink};
use crate::replica::Running;
use crate::{Ingress, REQUEST_OVERHEAD};

/// The most sessions of one replica for each kind of write. Further writes queue in the sessions.
const SESSIONS_MAX: usize = 128;
/// The bits of a request's id that hold the attempt. The others hold the index of the session.
const ATTEMPT_BITS: u32 = 56;
/// The number that distinguishes the writer's responses from those of client streams.
const SINK_NUMBER: u64 = u64::MAX;
/// The only replica that the sessions know, which is this one. The engine finds the leader.
const THIS_REPLICA: Target = Target(0);
/// The time after which a session repeats an attempt. The engine repeats what a peer has lost, so an earlier copy would
/// only add to the load of a slow link.
const ATTEMPT_TIMEOUT: Micros = 60_000_000;
/// The longest pause before a session repeats an attempt that was refused.
const BACKOFF_MAX: Micros = 50_000;

/// The entry for etcd's requests. It holds the handle of the task that executes the writes.
pub struct EtcdRequests {
    ingress: Arc<Ingress>,
    writes: mpsc::UnboundedSender<Write>,
}

struct Write {
    request: Authorized,
    deadline: Micros,
    caller: Caller,
}

struct Caller {
    reply: oneshot::Sender<Outcome>,
    /// A write outlives a cancelled call.
    _charge: Charge,
}

impl EtcdRequests {
    /// Starts the task.
    pub fn start(ingress: &Arc<Ingress>) -> Self {
        let (writes, queue) = mpsc::unbounded_channel();
        let (answers, answered) = mpsc::unbounded_channel();
        let sink = Sink { number: SINK_NUMBER, answers, charge: ingress.account.empty_charge(Pool::Pending) };
        let driver = Driver {
            ingress: Arc::clone(ingress),
            sink: Arc::new(sink),
            sessions: Vec::new(),
            lanes: Default::default(),
            callers: HashMap::new(),
            next_ticket: 0,
            outgoing: Vec::new(),
            outgoing_bytes: 0,
        };
        tokio::spawn(driver.run(queue, answered));
        EtcdRequests { ingress: Arc::clone(ingress), writes }
    }

    /// Answers a small linearizable read.
    pub async fn read(
        &self,
        account: &Account,
        request: Authorized,
        within: Duration,
    ) -> Result<lockstep_types::Outcome, lockstep_wire::Refusal> {
        self.ingress.check_accepting(None)?;
        self.ingress.submit(account, engine::Operation::Read(request.body), within, None).await
    }

    /// Executes a request at most once. After an error, it has not been submitted.
    pub async fn write(
        &self,
        account: &Account,
        request: Authorized,
        within: Duration,
    ) -> Result<Outcome, lockstep_wire::Refusal> {
        self.ingress.check_accepting(None)?;
        let (bytes, deadline) = (REQUEST_OVERHEAD + request.body.len(), self.ingress.clock.after(within));
        let _charge = self.ingress.wait(account, Pool::Pending, bytes, deadline).await?;
        let (reply, outcome) = oneshot::channel();
        let write = Write { request, deadline: deadline.as_micros(), caller: Caller { reply, _charge } };
        self.writes.send(write).map_err(|_| self.ingress.stopping())?;
        Ok(outcome.await.expect("the task answers every write, and runs while it has a handle"))
    }
}

/// The sessions for one kind of write.
#[derive(Default)]
struct Lane {
    /// Indexes of the driver's sessions.
    sessions: Vec<usize>,
    /// The number of those that are known to have no room for the current batch of writes.
    full: usize,
}

struct Driver {
    ingress: Arc<Ingress>,
    sink: Arc<Sink>,
    /// The sessions, each with the time at which it needs a tick.
    sessions: Vec<(Session, Micros)>,
    /// The lane of ordinary writes, and that of those which may free space.
    lanes: [Lane; 2],
    callers: HashMap<Ticket, Caller>,
    next_ticket: u64,
    /// The requests for the core thread, and their size.
    outgoing: Vec<ClientRequest>,
    outgoing_bytes: usize,
}

impl Driver {
    async fn run(
        mut self,
        mut queue: mpsc::UnboundedReceiver<Write>,
        mut answered: mpsc::UnboundedReceiver<Vec<(u64, engine::Answer)>>,
    ) {
        let mut writes = Vec::new();
        loop {
            let wake_at = self.sessions.iter().map(|(_, wake_at)| *wake_at).min().filter(|at| *at != Micros::MAX);
            let alarm = self.ingress.clock.instant(lockstep_consensus::Moment::from_micros(wake_at.unwrap_or(0)));
            tokio::select! {
                biased;
                Some(answers) = answered.recv() => self.on_answers(answers),
                count = queue.recv_many(&mut writes, 1024) => if count == 0 { return },
                () = sleep_until(alarm.into()), if wake_at.is_some() => {}
            }
            let now = self.now();
            self.lanes.iter_mut().for_each(|lane| lane.full = 0);
            writes.drain(..).for_each(|write| self.submit(now, write));
            for index in 0..self.sessions.len() {
                if self.sessions[index].1 <= now {
                    self.sessions[index].1 = Micros::MAX;
                    self.step(now, index, Input::Tick);
                }
            }
            if !self.outgoing.is_empty() {
                let (requests, bytes) = (std::mem::take(&mut self.outgoing), std::mem::take(&mut self.outgoing_bytes));
                // If the core has stopped, the writes end at their deadlines or with the process.
                let _ = self.ingress.queue.requests(requests, bytes).await;
            }
        }
    }

    fn now(&self) -> Micros {
        self.ingress.clock.now().as_micros()
    }

    fn submit(&mut self, now: Micros, Write { request, deadline, caller }: Write) {
        let (index, body) = (self.choose_session(now, request.may_free_space), request.body);
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        self.callers.insert(ticket, caller);
        self.step(now, index, Input::Submit { ticket, body, deadline });
    }

    /// Returns the first session that has room in its window, or else a new one, or else the least busy one.
    fn choose_session(&mut self, now: Micros, may_free_space: bool) -> usize {
        let lane = &mut self.lanes[usize::from(may_free_space)];
        let load = |index: &usize| self.sessions[*index].0.pending() + self.sessions[*index].0.resolving();
        lane.full +=
            lane.sessions[lane.full..].iter().take_while(|index| load(index) >= SESSION_WINDOW as usize).count();
        if let Some(index) = lane.sessions.get(lane.full) {
            return *index;
        }
        if lane.sessions.len() == SESSIONS_MAX {
            return lane.sessions.iter().copied().min_by_key(load).unwrap_or(0);
        }
        let count = self.sessions.len();
        lane.sessions.push(count);
        let options = Options {
            attempt_timeout: ATTEMPT_TIMEOUT,
            backoff_max: BACKOFF_MAX,
            cooldown: 0,
            ..Options::new(rand::random())
        };
        self.sessions.push((Session::new(options), Micros::MAX));
        self.step(now, count, Input::Targets(vec![THIS_REPLICA]));
        count
    }

    fn on_answers(&mut self, answers: Vec<(u64, engine::Answer)>) {
        let now = self.now();
        for (id, answer) in answers {
            let (index, attempt) = ((id >> ATTEMPT_BITS) as usize, AttemptId(id & ((1 << ATTEMPT_BITS) - 1)));
            let lacks_leader = matches!(answer, engine::Answer::Refused(engine::Refusal::NoLeader { .. }));
            self.step(now, index, Input::Answered { id: attempt, answer: session_answer(answer) });
            if lacks_leader && self.ingress.running().is_some_and(Running::is_removed) {
                self.step(now, index, Input::Expire);
            }
        }
    }

    fn step(&mut self, now: Micros, index: usize, input: Input) {
        let mut unknown = Vec::new();
        for action in self.sessions[index].0.step(now, input) {
            match action {
                Action::Send { id, timeout, operation, .. } => {
                    self.send((index as u64) << ATTEMPT_BITS | id.0, now.saturating_add(timeout), operation)
                }
                Action::Complete { ticket, outcome } => {
                    unknown.extend(matches!(outcome, Outcome::Unknown { .. }).then_some(ticket));
                    // The client may have gone away.
                    self.callers.remove(&ticket).map(|caller| caller.reply.send(outcome));
                }
                Action::WakeAt(at) => self.sessions[index].1 = at,
                Action::Closed => {}
            }
        }
        unknown.into_iter().for_each(|ticket| self.step(now, index, Input::Forget { ticket }));
    }

    fn send(&mut self, id: u64, deadline: Micros, operation: Operation) {
        let Operation::Command(command) = operation else { unreachable!("the writer submits no reads") };
        let command = command.encode();
        self.outgoing_bytes += command.len();
        self.outgoing.push(ClientRequest {
            operation: engine::Operation::Command(command),
            deadline: lockstep_consensus::Moment::from_micros(deadline),
            reply: ReplyTo::Stream { sink: Arc::clone(&self.sink), id },
        });
    }
}

fn session_answer(answer: engine::Answer) -> Answer {
    let refused = |kind, never_proposed| Answer::Refused(Refusal { kind, never_proposed, leader: None });
    match answer {
        engine::Answer::Outcome(outcome) => Answer::Outcome(outcome),
        engine::Answer::Read(reply) => Answer::Outcome(lockstep_types::Outcome::Replied { reply }),
        engine::Answer::Refused(engine::Refusal::Overloaded) => refused(RefusalKind::Overloaded, true),
        engine::Answer::Refused(
            engine::Refusal::NoLeader { never_proposed } | engine::Refusal::Deadline { never_proposed },
        ) => refused(RefusalKind::Unavailable, never_proposed),
        engine::Answer::Refused(
            engine::Refusal::LeaderLost | engine::Refusal::Fenced | engine::Refusal::Rebuilding,
        ) => refused(RefusalKind::Unavailable, false),
    }
}
