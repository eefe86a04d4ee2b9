//! Submits the requests of etcd's clients, and executes each write exactly once.
//!
//! etcd's API has no request ids, so its clients cannot retry a write. The replica that receives a write therefore acts
//! as a Lockstep client: it submits the write in a session of its own, and repeats it until it has the outcome. A
//! change of leader is then a pause. One task drives all sessions, and opens another when their windows are full.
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
    waiter: Waiter,
}

/// The call that waits for the outcome of a write.
struct Waiter {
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
            ordinary: SessionGroup::default(),
            freeing: SessionGroup::default(),
            waiters: HashMap::new(),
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
        let bytes = REQUEST_OVERHEAD + request.body.len();
        let deadline = self.ingress.clock.after(within);
        let _charge = self.ingress.wait(account, Pool::Pending, bytes, deadline).await?;
        let (reply, outcome) = oneshot::channel();
        let write = Write { request, deadline: deadline.as_micros(), waiter: Waiter { reply, _charge } };
        self.writes.send(write).map_err(|_| self.ingress.stopping())?;
        Ok(outcome.await.expect("the task answers every write, and runs while it has a handle"))
    }
}

/// The sessions for one kind of write.
#[derive(Default)]
struct SessionGroup {
    /// Indexes of the driver's sessions.
    sessions: Vec<usize>,
    /// The number of those, from the first, that are known to have no room for the current batch of writes.
    full: usize,
}

/// A session and its timer.
struct DrivenSession {
    session: Session,
    /// The time at which the session needs a tick, or `Micros::MAX` if it needs none.
    wake_at: Micros,
}

/// The task that drives all sessions.
struct Driver {
    ingress: Arc<Ingress>,
    sink: Arc<Sink>,
    sessions: Vec<DrivenSession>,
    /// The sessions for ordinary writes.
    ordinary: SessionGroup,
    /// The sessions for writes that may free space.
    freeing: SessionGroup,
    waiters: HashMap<Ticket, Waiter>,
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
            let earliest = self.sessions.iter().map(|driven| driven.wake_at).min();
            let wake_at = earliest.filter(|wake_at| *wake_at != Micros::MAX);
            let alarm = self.ingress.clock.instant(lockstep_consensus::Moment::from_micros(wake_at.unwrap_or(0)));
            tokio::select! {
                biased;
                Some(answers) = answered.recv() => self.on_answers(answers),
                count = queue.recv_many(&mut writes, 1024) => if count == 0 { return },
                () = sleep_until(alarm.into()), if wake_at.is_some() => {}
            }

            let now = self.now();
            // Answers may have made room in any session since the last batch.
            self.ordinary.full = 0;
            self.freeing.full = 0;
            for write in writes.drain(..) {
                self.submit(now, write);
            }
            for index in 0..self.sessions.len() {
                if self.sessions[index].wake_at <= now {
                    self.sessions[index].wake_at = Micros::MAX;
                    self.step(now, index, Input::Tick);
                }
            }

            if !self.outgoing.is_empty() {
                let requests = std::mem::take(&mut self.outgoing);
                let bytes = std::mem::take(&mut self.outgoing_bytes);
                // If the core has stopped, the writes end at their deadlines or with the process.
                let _ = self.ingress.queue.requests(requests, bytes).await;
            }
        }
    }

    fn now(&self) -> Micros {
        self.ingress.clock.now().as_micros()
    }

    fn submit(&mut self, now: Micros, Write { request, deadline, waiter }: Write) {
        let index = self.choose_session(now, request.may_free_space);
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        self.waiters.insert(ticket, waiter);
        self.step(now, index, Input::Submit { ticket, body: request.body, deadline });
    }

    /// Returns the first session that has room in its window, or else a new one, or else the least busy one.
    fn choose_session(&mut self, now: Micros, may_free_space: bool) -> usize {
        let group = if may_free_space { &mut self.freeing } else { &mut self.ordinary };
        let load = |index: &usize| {
            let session = &self.sessions[*index].session;
            session.pending() + session.resolving()
        };
        while let Some(index) = group.sessions.get(group.full) {
            if load(index) < SESSION_WINDOW as usize {
                return *index;
            }
            group.full += 1;
        }
        if group.sessions.len() == SESSIONS_MAX {
            return group.sessions.iter().copied().min_by_key(load).unwrap_or(0);
        }

        let index = self.sessions.len();
        group.sessions.push(index);
        let options = Options {
            attempt_timeout: ATTEMPT_TIMEOUT,
            backoff_max: BACKOFF_MAX,
            cooldown: 0,
            ..Options::new(rand::random())
        };
        self.sessions.push(DrivenSession { session: Session::new(options), wake_at: Micros::MAX });
        self.step(now, index, Input::Targets(vec![THIS_REPLICA]));
        index
    }

    fn on_answers(&mut self, answers: Vec<(u64, engine::Answer)>) {
        let now = self.now();
        for (id, answer) in answers {
            let index = (id >> ATTEMPT_BITS) as usize;
            let attempt = AttemptId(id & ((1 << ATTEMPT_BITS) - 1));
            let lacks_leader = matches!(answer, engine::Answer::Refused(engine::Refusal::NoLeader { .. }));
            self.step(now, index, Input::Answered { id: attempt, answer: session_answer(answer) });
            // A removed replica will not find a leader again, so its writes need not wait for their deadlines.
            if lacks_leader && self.ingress.running().is_some_and(Running::is_removed) {
                self.step(now, index, Input::Expire);
            }
        }
    }

    /// Passes an input to the session at `index`, and carries out its actions.
    fn step(&mut self, now: Micros, index: usize, input: Input) {
        let mut unknown = Vec::new();
        for action in self.sessions[index].session.step(now, input) {
            match action {
                Action::Send { id, timeout, operation, .. } => {
                    let request_id = ((index as u64) << ATTEMPT_BITS) | id.0;
                    self.send(request_id, now.saturating_add(timeout), operation);
                }
                Action::Complete { ticket, outcome } => {
                    if matches!(outcome, Outcome::Unknown { .. }) {
                        unknown.push(ticket);
                    }
                    if let Some(waiter) = self.waiters.remove(&ticket) {
                        // The client may have gone away.
                        let _ = waiter.reply.send(outcome);
                    }
                }
                Action::WakeAt(wake_at) => self.sessions[index].wake_at = wake_at,
                Action::Closed => {}
            }
        }
        // etcd's clients cannot ask for an unknown outcome later, so the session need not keep it.
        for ticket in unknown {
            self.step(now, index, Input::Forget { ticket });
        }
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

/// Converts the engine's answer to the form that a session takes.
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
