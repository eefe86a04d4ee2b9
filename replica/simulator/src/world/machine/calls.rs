//! The calls of the machine workload: requests with idempotency keys, queries, uploads and activations.
//!
//! No caller waits for an answer. Each one sends its calls on a schedule, and repeats some of them later and on other
//! replicas. That yields the retries, reorderings and abandoned attempts of real clients. The model knows what each
//! copy must be answered with.

use std::fmt;

use lockstep_machine::BLOCK_STEPS_MAX;
use lockstep_types::checked_import::CheckedStep;
use lockstep_types::outbox::DeliveryKey;
use lockstep_types::{CodeId, CodeLimits, Digest, FeatureLevel};

use super::*;
use crate::machine::application::Errand;
use crate::machine::table::TableCall;
use crate::machine::{Effects, Query, Script, TimerName};

/// The steps of a script or a query. A few of them end a task early, or use up the budget of a block.
const STEPS: [u64; 8] = [0, 0, 0, 0, 0, 0, BLOCK_STEPS_MAX / 10, BLOCK_STEPS_MAX];
/// The delays of timers in milliseconds, or `None` to cancel one.
const DELAYS_MS: [Option<u64>; 6] = [None, Some(0), Some(30), Some(200), Some(200), Some(1_200)];
/// The number of recent idempotency keys among which one is chosen for reuse.
const RECENT_KEYS: usize = 8;

/// A request of the workload.
#[derive(Clone, Debug)]
pub(in crate::world) enum Call {
    Command(Caller, Command),
    Control(Caller, Control),
    Query(Caller, Query),
    /// The barrier with which this watcher starts on a replica.
    Barrier(usize),
    /// The barrier after which a worker reads messages from the replica's view.
    Fetch,
    /// A call whose answer goes to a worker.
    OfWorker(ReplyTo, Box<Call>),
}

impl From<Command> for Call {
    fn from(command: Command) -> Self {
        Call::Command(Caller::ANONYMOUS, command)
    }
}

impl Call {
    fn operation(&self) -> Operation {
        match self {
            Call::Command(caller, command) => Operation::Command(caller.wrap(command.encode())),
            Call::Control(caller, control) => Operation::Command(caller.wrap(control.encode())),
            Call::Query(caller, query) if *caller == Caller::ANONYMOUS => Operation::Read(query.encode()),
            Call::Query(caller, query) => Operation::ReadAs(Box::new((caller.clone(), query.encode()))),
            Call::Barrier(_) | Call::Fetch => Operation::Barrier,
            Call::OfWorker(_, call) => call.operation(),
        }
    }
}

impl World {
    /// Starts a query, a request with a new idempotency key, or a request that reuses a key.
    pub(super) fn start_call(&mut self) {
        let next = self.random.around(self.machine_plan().call);
        self.schedule(next, WorkloadEvent::Call);
        let target = self.victim();
        let count = self.workload.keys;
        let key = match self.random.below(10) {
            0..3 => {
                let call = Call::Query(self.any_caller(), Query { steps: self.random.pick(&STEPS) });
                return self.schedule(0, WorkloadEvent::Arrive { target, call });
            }
            3 if count > 0 => count - 1 - self.random.below(count.min(RECENT_KEYS) as u64) as usize,
            _ => {
                self.workload.keys += 1;
                count
            }
        };
        let script = self.script();
        let command = Command::Idempotent { key: (key as u32).to_be_bytes().to_vec().into(), body: script.encode() };
        for caller in self.callers_of(script) {
            self.send_call(0, target, Call::Command(caller, command.clone()));
        }
    }

    fn script(&mut self) -> Script {
        // A machine that starts at the base feature level may not use events or timers.
        let MachinePlan { runs_code, has_applications, .. } = self.machine_plan();
        let name = TimerName(self.random.below(TimerName::COUNT.into()) as u8);
        let label = self.random.number();
        let steps = self.random.pick(&STEPS);
        let events = if runs_code { self.random.below(4) as u8 } else { 0 };
        let has_timer = runs_code && self.random.percent(50);
        let timer = has_timer.then(|| (name, self.random.pick(&DELAYS_MS)));
        let has_errand = has_applications && self.random.percent(60);
        let errand = has_errand.then(|| self.random.pick(&Errand::ALL));
        let fails = self.random.percent(20);
        Script(Effects { label, steps, events, timer, errand, table: Some(TableCall::Request), fails })
    }

    /// Takes the next step toward a program's activation. Every attempt uses the same chunks, so they do not conflict.
    pub(super) fn work_toward(&mut self, program: Program) {
        let target = self.victim();
        let expected_version = self.machine_checker().status().deployment.version;
        let mut delay = 0;
        if self.machine_checker().status().deployment.stored(program.id()).is_none() {
            for command in Command::upload(program.id(), &program.code(), 32) {
                self.schedule(0, WorkloadEvent::Arrive { target, call: command.into() });
            }
            delay = self.plan.second / 8;
        }
        let command = Command::ActivateCode { id: program.id(), limits: CodeLimits::default(), expected_version };
        self.schedule(delay, WorkloadEvent::Arrive { target, call: command.into() });
    }

    /// Uploads a program and activates it, or activates code that the service holds.
    pub(super) fn deploy(&mut self) {
        let plan = self.machine_plan();
        let next = self.random.around(if plan.runs_code { plan.deploy } else { 10 * plan.deploy });
        self.schedule(next, WorkloadEvent::Deploy);
        if plan.has_tables {
            self.raise_level();
            // Most of the attempts below fail or change nothing, and a table needs many upgrades.
            if self.random.percent(60) {
                let program = self.random.pick(&Program::ALL);
                return self.work_toward(program);
            }
        }
        let deployment = &self.machine_checker().status().deployment;
        let held = [deployment.active, deployment.previous, deployment.staged.map(|staged| staged.upload)];
        let expected_version = deployment.version;
        let target = self.victim();
        let (id, delay) = match self.random.pick(&held) {
            Some(code) if self.random.percent(60) => (code.id, 0),
            _ => self.upload(target),
        };
        let limits = CodeLimits { steps: self.random.pick(&[1_000, 2_000]), ..CodeLimits::default() };
        self.send_call(delay, target, Command::ActivateCode { id, limits, expected_version }.into());
    }

    /// Asks for feature levels 6 and 7 as the admin API does: with requests that need them and have no effect.
    fn raise_level(&mut self) {
        let requests = [
            (FeatureLevel::ATTEMPTS, Control::Report(Vec::new())),
            (FeatureLevel::TABLES, Control::Import(CheckedStep::Finish { source: Digest::ZERO })),
        ];
        for (level, control) in requests {
            if self.machine_checker().status().feature_level < level {
                let target = self.victim();
                self.send_call(0, target, Call::Control(Caller::ADMIN, control));
            }
        }
    }

    /// Sends the chunks of a program, but sometimes not the last one. Returns its id and the duration of the upload.
    fn upload(&mut self, target: usize) -> (CodeId, Micros) {
        let program = self.random.pick(&Program::ALL);
        let chunk_bytes = self.random.pick(&[64, 100]);
        let mut chunks: Vec<Command> = Command::upload(program.id(), &program.code(), chunk_bytes).collect();
        if self.random.percent(20) {
            chunks.pop();
        }
        let mut delay = 0;
        for chunk in chunks {
            self.send_call(delay, target, chunk.into());
            delay += self.random.below(self.plan.second / 5);
        }
        (program.id(), delay)
    }

    /// Sends a call after `delay`. Some calls are sent again, soon or much later, to any replica.
    pub(super) fn send_call(&mut self, mut delay: Micros, mut target: usize, call: Call) {
        loop {
            self.schedule(delay, WorkloadEvent::Arrive { target, call: call.clone() });
            if !self.random.percent(30) {
                return;
            }
            let pause = self.random.pick(&[1_000, self.plan.second / 2, 4 * self.plan.second]);
            delay += self.random.below(pause);
            target = self.victim();
        }
    }

    /// Passes a call to a replica's engine. A release below feature level 5 does not have these calls.
    pub(super) fn deliver_call(&mut self, target: usize, call: Call) -> Result<(), Violation> {
        let may_be_late = match &call {
            Call::Command(_, Command::SetQuota { bytes }) => bytes.is_none(),
            Call::Command(_, Command::ActivateCode { .. }) if self.is_time_for_last_retries() => true,
            _ => self.lacks_code() || self.machine_plan().has_applications,
        };
        let is_late = self.phase != Phase::Chaos && !may_be_late;
        let is_up = matches!(self.hosts[target].state, State::Up { .. });
        if is_late || !is_up || self.supported_level(target) < FeatureLevel::CALLERS {
            return Ok(());
        }
        self.trace.line(self.now, format_args!("caller→{} {call}", slot(target)));
        let operation = call.operation();
        let deadline = self.local(target).plus(4 * self.plan.second);
        let host = &mut self.hosts[target];
        host.next_token += 1;
        let token = Token(host.next_token);
        host.runtime.calls.insert(token, (call, self.checkers.height()));
        self.handle(target, EngineEvent::Request { token, operation, deadline })
    }

    /// Checks an engine's answer and returns true, if it belongs to a call of the workload.
    pub(in crate::world) fn answer_call(
        &mut self,
        replica: usize,
        token: Token,
        answer: &Answer,
    ) -> Result<bool, Violation> {
        let Some((call, floor)) = self.hosts[replica].runtime.calls.remove(&token) else { return Ok(false) };
        self.trace.line(self.now, format_args!("{}→caller {call}: {answer:?}", slot(replica)));
        self.take_answer(replica, &call, answer, floor).map(|()| true)
    }

    fn take_answer(&mut self, replica: usize, call: &Call, answer: &Answer, floor: Height) -> Result<(), Violation> {
        match (call, answer) {
            (Call::Command(caller, command), Answer::Outcome(outcome)) => {
                self.machine_checker().check_outcome(caller, command, outcome, floor)?;
            }
            (Call::Control(caller, control), Answer::Outcome(outcome)) => {
                self.machine_checker().check_control(caller, control, outcome, floor)?;
                if let (Control::Cancel(_, id), LogOutcome::Replied { .. }) = (control, outcome) {
                    self.workload.books.on_stop(*id, 0);
                }
            }
            (Call::OfWorker(to, call), _) => {
                self.take_answer(replica, call, answer, floor)?;
                self.answer_worker(*to, replica, answer)?;
            }
            (Call::Fetch, Answer::Read(_)) => {}
            (Call::Query(caller, _), Answer::Read(reply)) => {
                self.counters.add(Kind::Queried);
                let height = self.machine_checker().check_reading(caller, reply, floor)?;
                self.count_with_table(height, Kind::TableQueried);
            }
            (Call::Query(..), Answer::Outcome(LogOutcome::Failed { failure })) => {
                self.machine_checker().check_failed_read(failure, floor)?;
            }
            (Call::Barrier(watcher), Answer::Read(_)) => self.attach_watcher(*watcher, replica, floor)?,
            // Every call is safe to retry, so the engine never has a reason to abandon one.
            (_, Answer::Refused(refusal)) if *refusal != Refusal::LeaderLost => {}
            _ => {
                let detail = format!("{} answers {call} with {answer:?}", slot(replica));
                return Err(Violation { property: "one answer per request", detail });
            }
        }
        Ok(())
    }

    /// Checks the failure of a request from a session client or from the monitor.
    pub(in crate::world) fn check_failure(&self, waiting: &Waiting, outcome: &LogOutcome) -> Result<(), Violation> {
        let LogOutcome::Failed { failure } = outcome else { return Ok(()) };
        require!(self.plan.machine.is_some(), "replies match the model", "the built-in machine fails: {failure}");
        let caller = self.client_caller(waiting.requester.client);
        match &waiting.requester.operation {
            ClientOperation::Command(command) => {
                self.machine_checker().check_outcome(&caller, command, outcome, waiting.height)
            }
            ClientOperation::Read { .. } => self.machine_checker().check_failed_read(failure, waiting.height),
        }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Call::Command(_, Command::Idempotent { key, .. }) if let Some(key) = DeliveryKey::parse(key) => {
                write!(f, "message {key}")
            }
            Call::Command(_, Command::Idempotent { key, .. }) => write!(f, "request with key {key:x}"),
            Call::Command(_, command) => command.fmt(f),
            Call::Control(_, Control::Answer(answers)) => {
                write!(f, "answers to {:?}", Vec::from_iter(answers.iter().map(|answer| answer.key.id)))
            }
            Call::Control(_, Control::Report(reports)) => {
                f.write_str("reports")?;
                for report in reports {
                    write!(f, " {}#{} {:?}", report.key.id, report.attempt.number, report.event)?;
                }
                Ok(())
            }
            Call::Control(_, control) => write!(f, "{control:?}"),
            Call::Fetch => f.write_str("fetch"),
            Call::OfWorker(to, call) => write!(f, "{call} of worker {}", to.worker),
            Call::Query(..) => f.write_str("query"),
            Call::Barrier(watcher) => write!(f, "barrier of w{watcher}"),
        }
    }
}
