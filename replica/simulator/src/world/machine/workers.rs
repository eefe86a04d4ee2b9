//! The delivery workers, which run the production [`Queue`] for each destination.
//!
//! Workers crash, and copies of their calls arrive late. Once the service records attempts, two of them deliver the same
//! messages without knowing of each other. Some runs begin with a worker of an [earlier release](super::old_worker).
//!
//! A worker's clock runs at [`SPEED`], so that the queue's fixed times fit into a run. The times that a worker exchanges
//! with the service are converted.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

use lockstep_delivery_queue::{Attempt, Batch, Fetch, Next, Outcome, Policy, Queue, Replies, Setback, Verdict};
use lockstep_types::attempt::{self, AttemptId, Reply};
use lockstep_types::codec::Reader;
use lockstep_types::control::Cursor;
use lockstep_types::outbox::{HttpResponse, Message, MessageState};
use lockstep_types::{FailureCode, FeatureLevel};

use super::old_worker::OldWorker;
use super::provider::Sight;
use super::*;
use crate::checkers::Permit;
use crate::machine::application::{ITSELF, PROVIDER};

/// The number of workers.
pub(super) const WORKERS: usize = 2;
/// The identity that they share.
pub(super) const WORKER_NAME: &str = "worker";
pub(super) const DESTINATIONS: [&str; 2] = [PROVIDER, ITSELF];
/// The time that an attempt may take.
pub(super) const TIMEOUT: Micros = 400_000;
const SPEED: u64 = 5;

/// The start of every run on the workers' clocks. Only differences from it matter.
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Identifies something that a worker waits for. No later process of the worker uses the number again.
#[derive(Clone, Copy, Debug)]
pub(in crate::world) struct ReplyTo {
    pub(super) worker: usize,
    number: u64,
}

/// What a worker waits for. Each `usize` is the index of a destination.
pub(super) enum Pending {
    Page(Vec<(usize, Fetch)>),
    Reports(usize, Batch),
    /// The answers of a batch whose reports the service has rejected.
    Answers(usize, Batch),
    Attempt(usize, Box<Attempt>),
    OldPage,
    OldAttempt(u64),
    OldAnswers(Vec<u64>),
}

/// The memory of a worker's process.
#[derive(Default)]
pub(super) struct Worker {
    /// The queue of each destination. There are none before the first step, or in an earlier release.
    queues: Vec<Queue>,
    pub(super) old: Option<OldWorker>,
    pub(super) generation: u64,
    /// The replica that it calls, until a call fails.
    target: Option<usize>,
    pub(super) pending: BTreeMap<u64, Pending>,
    /// The last attempt that it has asked for at each message.
    permits: BTreeMap<u64, (AttemptId, Permit)>,
}

fn duration(time: Micros) -> Duration {
    Duration::from_micros(SPEED * time)
}

fn scaled(time: LogTime) -> LogTime {
    LogTime::from_millis(SPEED * time.as_millis())
}

/// Returns the response of a Lockstep destination.
fn response_of(outcome: &LogOutcome) -> HttpResponse {
    let (status, code) = match outcome {
        LogOutcome::Replied { reply } => return HttpResponse::new(200, Vec::new(), reply.clone()),
        LogOutcome::Failed { failure } if failure.code == FailureCode::Rejected => (422, failure.code.name()),
        LogOutcome::Failed { failure } if failure.code == FailureCode::KeyReused => (409, failure.code.name()),
        LogOutcome::Failed { failure } => (503, failure.code.name()),
        _ => (500, "internal"),
    };
    HttpResponse::new(status, Vec::new(), format!(r#"{{"code":"{code}"}}"#))
}

impl World {
    /// Lets a worker look for messages, unless it crashes or has not started yet.
    pub(super) fn work(&mut self, worker: usize) -> Result<(), Violation> {
        let next = self.random.around(self.plan.second / 3);
        self.schedule(next, WorkloadEvent::Work { worker });
        let is_old = self.now < self.machine_plan().delivery.old_worker_until;
        // Without records, two workers cannot know of each other's attempts.
        if worker > 0 && (is_old || self.machine_checker().status().feature_level < FeatureLevel::ATTEMPTS) {
            return Ok(());
        }
        let is_replaced = self.workload.workers[worker].old.is_some() != is_old;
        if is_replaced || (self.phase == Phase::Chaos && self.random.percent(7)) {
            self.trace.line(self.now, format_args!("worker {worker} crashes"));
            let next = Worker { old: is_old.then(OldWorker::default), ..Worker::default() };
            let lost = std::mem::replace(&mut self.workload.workers[worker], next);
            self.count_if(lost.queues.iter().any(Queue::is_busy), Kind::WorkerCrash);
        }
        if self.machine_checker().backlog().is_empty() {
            return Ok(());
        }
        if is_old {
            return self.work_as_old(worker);
        }
        if self.workload.workers[worker].queues.is_empty() {
            let queues = DESTINATIONS.map(|destination| {
                let policy = self.policy(destination);
                Queue::new(policy, self.random.number(), self.worker_time())
            });
            self.workload.workers[worker].queues = queues.into();
        }
        self.workload.workers[worker].queues.iter_mut().for_each(Queue::wake);
        self.drive_queues(worker)
    }

    fn policy(&self, destination: &str) -> Policy {
        let plan = self.machine_plan().delivery;
        let is_lockstep = destination == ITSELF;
        Policy {
            concurrency: plan.concurrency,
            timeout: duration(TIMEOUT),
            initial_delay: duration(40_000),
            max_delay: duration(600_000),
            max_attempts: plan.max_attempts,
            key_lifetime: (!is_lockstep).then(|| duration(plan.key_lifetime)),
            key_form: 0,
            statuses: None,
            is_lockstep,
            has_credentials: plan.has_credentials,
        }
    }

    fn worker_time(&self) -> Instant {
        *START + duration(self.now)
    }

    fn queue(&mut self, worker: usize, index: usize) -> &mut Queue {
        &mut self.workload.workers[worker].queues[index]
    }

    /// Carries out the decisions of a worker's queues.
    fn drive_queues(&mut self, worker: usize) -> Result<(), Violation> {
        let now = self.worker_time();
        for index in 0..DESTINATIONS.len() {
            while let Some(next) = self.queue(worker, index).next_attempt(now) {
                match next {
                    Next::Send(attempt) => {
                        let message = attempt.message.clone();
                        let timeout = attempt.timeout.as_micros() as u64 / SPEED;
                        let (_, permit) = self.workload.workers[worker].permits[&message.key.id];
                        self.send_message(worker, Pending::Attempt(index, attempt.into()), &message, permit, timeout)?;
                    }
                    Next::Skipped(_, verdict) => self.count_verdict(&verdict),
                }
            }
            let is_batch = |request: &Pending| match request {
                Pending::Reports(queue, _) | Pending::Answers(queue, _) => *queue == index,
                _ => false,
            };
            if !self.workload.workers[worker].pending.values().any(is_batch)
                && let Some(batch) = self.queue(worker, index).next_batch(true, now)
            {
                self.send_reports(worker, index, batch);
            }
            self.queue(worker, index).check();
        }
        let Worker { queues, pending, .. } = &mut self.workload.workers[worker];
        if !pending.values().any(|request| matches!(request, Pending::Page(_))) {
            let mut fetches = Vec::new();
            for (index, queue) in queues.iter_mut().enumerate() {
                if let Some(fetch) = queue.next_fetch(now) {
                    fetches.push((index, fetch));
                }
            }
            if !fetches.is_empty() {
                self.call_service(worker, Pending::Page(fetches), Call::Fetch, self.plan.second);
            }
        }
        Ok(())
    }

    fn count_verdict(&mut self, verdict: &Verdict) {
        self.count_if(matches!(verdict, Verdict::GivenUp(reason) if reason.contains("its key")), Kind::KeyOutlived);
    }

    fn send_reports(&mut self, worker: usize, index: usize, batch: Batch) {
        let mut reports = batch.reports();
        for report in &mut reports {
            if let attempt::Event::Begin { within_ms: ms, .. } | attempt::Event::End(attempt::Effect::Ongoing(ms), _) =
                &mut report.event
            {
                // The service clock of a run may be much faster than a real one.
                *ms = (u64::from(*ms) * (1_000 + self.plan.drift)).div_ceil(1_000 * SPEED) as u32;
            }
            let attempt::Event::Begin { .. } = report.event else { continue };
            let id = report.key.id;
            let permits = &mut self.workload.workers[worker].permits;
            if permits.get(&id).is_none_or(|(asked, permit)| *asked != report.attempt || *permit == Permit::Remembered)
            {
                let asked_at = self.checkers.height();
                let was_stopped = self.workload.books.is_stopped(id);
                permits.insert(id, (report.attempt, Permit::Granted { asked_at, was_stopped }));
            }
        }
        self.report(worker, Pending::Reports(index, batch), Control::Report(reports));
    }

    pub(super) fn report(&mut self, worker: usize, pending: Pending, control: Control) {
        let call = Call::Control(Caller::new(WORKER_NAME, CallerRole::Write), control);
        self.call_service(worker, pending, call, 2 * self.plan.second);
    }

    pub(super) fn send_message(
        &mut self,
        worker: usize,
        pending: Pending,
        message: &Message,
        permit: Permit,
        timeout: Micros,
    ) -> Result<(), Violation> {
        if message.destination == PROVIDER {
            let reply_to = self.await_reply(worker, pending);
            return self.call_provider(reply_to, message.key, permit, timeout);
        }
        let command = Command::Idempotent { key: message.key.to_string().into(), body: message.request.body.clone() };
        self.call_service(
            worker,
            pending,
            Call::Command(Caller::new(WORKER_NAME, CallerRole::Write), command),
            timeout,
        );
        self.workload.books.on_attempt(message.key.id, permit)
    }

    fn await_reply(&mut self, worker: usize, pending: Pending) -> ReplyTo {
        self.workload.worker_calls += 1;
        self.workload.workers[worker].pending.insert(self.workload.worker_calls, pending);
        ReplyTo { worker, number: self.workload.worker_calls }
    }

    pub(super) fn call_service(&mut self, worker: usize, pending: Pending, call: Call, timeout: Micros) {
        let known = self.workload.workers[worker].target;
        let target = match known {
            Some(replica) if matches!(self.hosts[replica].state, State::Up { .. }) => replica,
            _ => self.victim(),
        };
        self.workload.workers[worker].target = Some(target);
        let reply_to = self.await_reply(worker, pending);
        let is_read = matches!(call, Call::Fetch);
        let is_message = matches!(call, Call::Command(..));
        let call = Call::OfWorker(reply_to, Box::new(call));
        if is_message && self.phase == Phase::Chaos {
            // This copy may arrive after the next message of its lane.
            let delay = self.random.below(8 * self.plan.second);
            let target = self.victim();
            self.schedule(delay, WorkloadEvent::Arrive { target, call: call.clone() });
        }
        match self.phase == Phase::Chaos && !is_read {
            true => self.send_call(0, target, call),
            false => self.schedule(0, WorkloadEvent::Arrive { target, call }),
        }
        self.schedule(timeout, WorkloadEvent::Seen(reply_to, Sight::Silence));
    }

    /// Takes a replica's answer to a worker's call. The first answer to any copy of the call counts.
    pub(super) fn answer_worker(&mut self, to: ReplyTo, replica: usize, answer: &Answer) -> Result<(), Violation> {
        let worker = to.worker;
        let now = self.worker_time();
        if matches!(answer, Answer::Refused(_)) {
            return Ok(());
        }
        let Some(pending) = self.workload.workers[worker].pending.remove(&to.number) else { return Ok(()) };
        match (pending, answer) {
            (Pending::Page(fetches), _) => self.take_page(worker, replica, fetches),
            (Pending::OldPage, _) => self.take_old_page(worker, replica),
            (Pending::OldAnswers(ids), Answer::Outcome(outcome)) => self.settle_old_answers(worker, &ids, outcome),
            (Pending::Reports(index, batch), Answer::Outcome(LogOutcome::Replied { reply })) => {
                let replies = Reader::decode(reply.clone(), |reader| reader.list(usize::MAX, "replies", Reply::read));
                let mut replies = replies.expect("the reply matches the model's");
                for reply in &mut replies {
                    if let Reply::Granted { uncertain_for_ms: Some(age), .. } = reply {
                        *age *= SPEED;
                    }
                }
                self.queue(worker, index).reported(batch, Replies::Recorded(replies), now);
            }
            (Pending::Reports(index, batch), Answer::Outcome(LogOutcome::Invalid { .. })) => {
                self.counters.add(Kind::ReportsRejected);
                let answers = batch.answers();
                if answers.is_empty() {
                    self.go_by_memory(worker, index, batch, &[]);
                } else {
                    answers.iter().try_for_each(|answer| self.workload.books.on_remembered_answer(answer))?;
                    self.report(worker, Pending::Answers(index, batch), Control::Answer(answers));
                }
            }
            (Pending::Answers(index, batch), Answer::Outcome(LogOutcome::Replied { reply })) => {
                self.go_by_memory(worker, index, batch, reply);
            }
            (pending @ (Pending::Attempt(..) | Pending::OldAttempt(_)), Answer::Outcome(outcome)) => {
                self.end_wait(worker, pending, Sight::Response(response_of(outcome)));
            }
            (_, answer) => panic!("a worker's call gets {answer:?}"),
        }
        self.continue_work(worker)
    }

    fn go_by_memory(&mut self, worker: usize, index: usize, batch: Batch, settled: &[u8]) {
        for report in batch.reports().iter().filter(|report| matches!(report.event, attempt::Event::Begin { .. })) {
            self.workload.workers[worker].permits.insert(report.key.id, (report.attempt, Permit::Remembered));
        }
        let settled = settled.iter().map(|byte| *byte == 1).collect();
        let now = self.worker_time();
        let replies = Replies::Unrecorded(settled, scaled(self.true_time()));
        self.queue(worker, index).reported(batch, replies, now);
    }

    fn take_page(&mut self, worker: usize, replica: usize, fetches: Vec<(usize, Fetch)>) {
        let cursor =
            |(index, fetch): &(usize, Fetch)| Cursor::new(DESTINATIONS[*index], fetch.after, fetch.limit as u32);
        let cursors = Vec::from_iter(fetches.iter().map(cursor));
        let Ok(page) = try_reading(|| self.hosts[replica].runtime.view.fetch(&cursors)) else { return };
        let now = self.worker_time();
        let Worker { queues, generation, .. } = &mut self.workload.workers[worker];
        if *generation != page.generation {
            *generation = page.generation;
            for queue in queues {
                queue.rescan(now);
            }
            return;
        }
        for (index, fetch) in fetches {
            let own = page.messages.iter().filter(|(message, _)| message.destination == DESTINATIONS[index]);
            let ready = own.cloned().map(|(mut message, state)| {
                let MessageState::Ready(ticket) = state else { panic!("{} is fetched as {state:?}", message.key) };
                message.sent_at = scaled(message.sent_at);
                (ticket, message)
            });
            queues[index].fetched(fetch, ready.collect(), page.is_full, now);
        }
    }

    /// Ends a worker's wait with what it sees of the provider, or with the silence of a replica.
    pub(super) fn show_worker(&mut self, to: ReplyTo, sight: Sight) -> Result<(), Violation> {
        let Some(pending) = self.workload.workers[to.worker].pending.remove(&to.number) else { return Ok(()) };
        if matches!(sight, Sight::Silence) {
            self.workload.workers[to.worker].target = None;
        }
        self.end_wait(to.worker, pending, sight);
        self.continue_work(to.worker)
    }

    fn end_wait(&mut self, worker: usize, pending: Pending, sight: Sight) {
        let now = self.worker_time();
        match pending {
            Pending::Page(_) => self.workload.workers[worker].queues.iter_mut().for_each(|queue| queue.rescan(now)),
            Pending::Reports(index, batch) | Pending::Answers(index, batch) => {
                self.queue(worker, index).reported(batch, Replies::Lost, now);
            }
            Pending::Attempt(index, attempt) => {
                let outcome = match sight {
                    Sight::Response(response) => {
                        Outcome::of(response, &self.policy(DESTINATIONS[index]), SystemTime::UNIX_EPOCH)
                    }
                    Sight::Unreachable => Outcome::Retry(Setback::new("connection refused", false)),
                    Sight::Silence => Outcome::Retry(Setback::new("no response", true)),
                };
                let id = attempt.message.key.id;
                let jitter = self.random.below(100) as f64 / 100.0;
                let verdict = self.queue(worker, index).finish(*attempt, outcome, now, jitter);
                self.trace.line(self.now, format_args!("worker {worker} ends an attempt at {id}: {verdict:?}"));
                self.count_verdict(&verdict);
            }
            Pending::OldAttempt(id) => self.end_old_attempt(worker, id, sight),
            Pending::OldPage | Pending::OldAnswers(_) => {}
        }
    }

    fn continue_work(&mut self, worker: usize) -> Result<(), Violation> {
        if self.workload.workers[worker].old.is_some() { Ok(()) } else { self.drive_queues(worker) }
    }
}
