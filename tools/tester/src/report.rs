//! The result of a test, as data.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use lockstep_machine::{Code, Outgoing};
use lockstep_types::inspect::Repair;
use lockstep_types::outbox::Answer;
use lockstep_types::{CodeId, CodeLimits, Failure, FailureCode};

use crate::probe::Call;
use crate::reference::{Input, Reference};
use crate::requests::{Action, Requests};
use crate::text::{Excerpt, phase};

/// The result of a test. `Display` renders it for a terminal, and [`Report::to_json`] for programs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The tested code.
    pub code: CodeId,
    /// The limits with which it ran.
    pub limits: CodeLimits,
    /// The number of requests in the file.
    pub requests: usize,
    /// The number of queries in the file.
    pub queries: usize,
    /// The number of requests and queries that the machine answered with an error of its own, in the first seed.
    pub rejected: usize,
    /// The messages that the machine sent, in the first seed.
    pub messages: Vec<Sent>,
    /// The first seed that ran.
    pub first_seed: u64,
    /// The number of consecutive seeds that ran.
    pub seeds: u64,
    /// The work of the simulated replicas.
    pub totals: Totals,
    /// The call that took the most steps in a new instance, apart from those of the activation.
    pub peak: Option<Peak>,
    /// The first call that a replica executed differently from the reference run.
    pub difference: Option<Difference>,
    /// The calls that failed, except for requests and queries that the machine rejected.
    pub problems: Vec<Problem>,
    /// The comparison with the old code.
    pub upgrade: Option<Upgrade>,
    /// The reasons why the test shows less than it could.
    pub warnings: Vec<String>,
}

/// A message that the machine sent.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sent {
    /// Its id.
    pub id: u64,
    /// The call that sent it.
    pub origin: Origin,
    /// Its contents.
    pub message: Outgoing,
    /// The number of the line that answered it.
    pub answer_line: Option<usize>,
    /// The delay of the first deadline that the machine gave it.
    pub deadline_ms: Option<u64>,
    /// What its handler got.
    pub answer: Option<Answer>,
}

/// The work of all simulated replicas together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// The replicas.
    pub replicas: u64,
    /// The blocks that they applied, including replays.
    pub blocks: u64,
    /// The calls that they executed.
    pub calls: u64,
    /// Their crashes.
    pub crashes: u64,
    /// The crashes after which they restored a snapshot.
    pub restores: u64,
    /// The requests that they received again.
    pub retries: u64,
}

/// The function of the machine that a call runs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CallKind {
    /// A request.
    Request,
    /// A query.
    Query,
    /// The handler of the timer with this name.
    Timer(Bytes),
    /// The migration.
    Migration,
    /// The description of the routes.
    Description,
    /// The handler of the answer to the message with this destination and id.
    Answer(String, u64),
    /// The backfill with this name, for a key or for its end.
    Backfill(String, Option<Bytes>),
    /// An admin's repair. Only a replay has one.
    Repair(Box<Repair>),
}

impl CallKind {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            CallKind::Request => "request",
            CallKind::Query => "query",
            CallKind::Timer(_) => "timer",
            CallKind::Migration => "migration",
            CallKind::Description => "description",
            CallKind::Answer(..) => "answer",
            CallKind::Backfill(..) => "backfill",
            CallKind::Repair(_) => "repair",
        }
    }
}

/// A call and the line that caused it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Origin {
    /// The kind of call.
    pub kind: CallKind,
    /// The number of the line. For a timer or a backfill, that is the wait during which it ran. An activation has none.
    pub line: Option<usize>,
    /// The text of the line.
    pub text: Bytes,
}

/// The call with the most steps.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Peak {
    /// The call.
    pub origin: Origin,
    /// Its steps.
    pub steps: u64,
}

/// A call that a replica executed differently from the reference run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Difference {
    /// The seed that reproduces the difference.
    pub seed: u64,
    /// True if the call ran on state that the old code wrote.
    pub after_upgrade: bool,
    /// The call.
    pub origin: Origin,
    /// The reply, and the first key, event, message, deadline, timer and backfill, each if it differs.
    pub mismatches: Vec<Mismatch>,
    /// The likely cause.
    pub cause: Cause,
}

/// The likely cause of a [`Difference`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// The instance kept state outside the store, such as in a global variable.
    InstanceState {
        /// The calls that the instance had already executed.
        earlier: Vec<Origin>,
    },
    /// Only one of the executions exceeded the step limit.
    StepLimit,
    /// Only one of the executions exceeded the memory limit.
    MemoryLimit,
    /// Two new instances executed the same call on the same state differently.
    Nondeterminism,
    /// All calls agreed, but a retry, a snapshot or the order of calls did not. That is a bug in Lockstep.
    Lockstep,
}

/// Two values that should be equal.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mismatch {
    /// What the values are.
    pub subject: Subject,
    /// The value in the run that is the basis of the comparison.
    pub expected: Value,
    /// The value in the other run.
    pub actual: Value,
}

/// The part of a call's result that differs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Subject {
    /// The reply or the failure.
    Reply,
    /// The value of this key after the call.
    Key(Bytes),
    /// The event at this position among those of the call, from 1.
    Event(usize),
    /// The change to the timer with this name.
    Timer(Bytes),
    /// The message at this position among those of the call, from 1.
    Message(usize),
    /// The prefix with which the call started the backfill with this name.
    Backfill(String),
    /// The deadline or the cancellation of a message, at this position among those of the call, from 1.
    Deadline(usize),
    /// The change to the schedule with this name.
    Schedule(Bytes),
}

/// One side of a [`Mismatch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Value {
    /// There is no such key, event, message or deadline, or the call did not change the timer or start the backfill.
    Absent,
    /// A reply, the value of a key, or the prefix of a backfill.
    Bytes(Bytes),
    /// The call failed.
    Failure(Failure),
    /// An event.
    Event {
        /// Its topic.
        topic: String,
        /// Its payload.
        payload: Bytes,
    },
    /// The call set the timer to this many milliseconds.
    Delay(u64),
    /// The call cancelled the timer or the schedule.
    Cancelled,
    /// A message.
    Message(Outgoing),
    /// The id of a message, and the milliseconds until its deadline, or `None` if the call cancelled it.
    Deadline(u64, Option<u64>),
    /// The call set the schedule.
    Schedule {
        /// Its cron expression.
        cron: String,
        /// Its time zone.
        zone: String,
    },
}

/// A request or query that trapped or exceeded a limit, or another call that failed for any reason.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The first seed in which the call failed.
    pub seed: u64,
    /// True if the call fails only on state that the old code wrote.
    pub after_upgrade: bool,
    /// The call.
    pub origin: Origin,
    /// The failure.
    pub failure: Failure,
    /// The source frames in which the call failed, from the innermost.
    pub stack: Vec<String>,
}

/// The comparison with the old code.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Upgrade {
    /// The old code.
    pub old: CodeId,
    /// The seed of the comparison.
    pub seed: u64,
    /// The last line that the old code ran before the upgrade, if it ran any.
    pub after_line: Option<usize>,
    /// True if the migration succeeded on the state of the old code.
    pub migrated: bool,
    /// The lines at which the new code (`actual`) differs from the old code (`expected`), if each runs all lines.
    pub changes: Vec<Change>,
    /// The lines at which the new code differs after the upgrade (`actual`) from a run on its own state (`expected`).
    pub state_changes: Vec<Change>,
}

/// A line whose reply, events or messages differ between two runs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The number of the line.
    pub line: usize,
    /// Its text.
    pub text: Bytes,
    /// The reply, and the first event, message and deadline, each if it differs.
    pub mismatches: Vec<Mismatch>,
}

impl Upgrade {
    /// Returns true if the upgrade changes a line up to which both versions behave the same. No intended change of
    /// behaviour explains that, so the new code most likely misreads the old state.
    pub fn misreads_state(&self) -> bool {
        let first_change = self.changes.first().map_or(usize::MAX, |change| change.line);
        self.state_changes.first().is_some_and(|change| change.line < first_change)
    }
}

impl Report {
    /// Returns true if the test found no fault. Replies that new code changes are not a fault.
    pub fn passed(&self) -> bool {
        self.difference.is_none()
            && self.problems.is_empty()
            && !self.upgrade.as_ref().is_some_and(Upgrade::misreads_state)
    }

    pub(crate) fn new(code: &Code, requests: &Requests, first_seed: u64) -> Self {
        let actions = || requests.lines().iter().map(|line| &line.action);
        Report {
            code: code.id,
            limits: code.limits,
            requests: actions().filter(|action| matches!(action, Action::Call(_))).count(),
            queries: actions().filter(|action| matches!(action, Action::Query(_))).count(),
            rejected: 0,
            messages: Vec::new(),
            first_seed,
            seeds: 0,
            totals: Totals::default(),
            peak: None,
            difference: None,
            problems: Vec::new(),
            upgrade: None,
            warnings: Vec::new(),
        }
    }

    /// Adds the failures and step counts of a reference run. A call that fails in several runs is listed once.
    pub(crate) fn add_reference(&mut self, reference: &Reference<'_>, seed: u64, after_upgrade: bool) {
        let identity = |origin: &Origin| (origin.line, origin.kind.clone());
        let mut known: HashSet<_> = self.problems.iter().map(|problem| identity(&problem.origin)).collect();
        for (entry, call) in reference.calls() {
            let origin = entry.origin(call);
            if let Err(failure) = &call.result
                && !is_rejection(call)
            {
                let is_new = known.insert(identity(&origin));
                if is_new {
                    let failure = failure.clone();
                    let stack = call.logged.stack.clone();
                    self.problems.push(Problem { seed, after_upgrade, origin, failure, stack });
                }
                continue;
            }
            let peak_steps = self.peak.as_ref().map_or(0, |peak| peak.steps);
            if origin.line.is_some() && call.steps > peak_steps {
                self.peak = Some(Peak { origin, steps: call.steps });
            }
        }

        for warning in &reference.warnings {
            self.warn(warning.clone());
        }
        for warning in reference.end.executor().index_warnings() {
            self.warn(warning);
        }
        self.check_backfills(reference, after_upgrade);
        if seed == self.first_seed && !after_upgrade && reference.is_activated() {
            self.add_messages(reference);
            self.check_coverage(reference);
        }
    }

    /// Lists the messages of a run that began on an empty service, whose ids therefore count from 1.
    fn add_messages(&mut self, reference: &Reference<'_>) {
        for (entry, call) in reference.calls() {
            let origin = entry.origin(call);
            if let CallKind::Answer(_, id) = call.kind
                && let Some(sent) = self.messages.get_mut(id as usize - 1)
            {
                sent.answer_line = sent.answer_line.or(origin.line);
                sent.answer.clone_from(&call.answer);
            }
            for message in call.effects.messages.iter().cloned() {
                let id = self.messages.len() as u64 + 1;
                let origin = origin.clone();
                self.messages.push(Sent { id, origin, message, answer_line: None, deadline_ms: None, answer: None });
            }
            for &(id, delay_ms) in &call.effects.deadlines {
                if let Some(sent) = self.messages.iter_mut().rfind(|sent| sent.id == id) {
                    sent.deadline_ms = sent.deadline_ms.or(delay_ms);
                }
            }
        }
    }

    /// Warns of each backfill that had no time to end.
    fn check_backfills(&mut self, reference: &Reference<'_>, after_upgrade: bool) {
        let backfills = reference.end.executor().view().outbox_status().backfills;
        for backfill in backfills.iter().filter(|backfill| !backfill.is_failing) {
            let name = &backfill.name;
            let phase = phase(after_upgrade);
            self.warn(format!("the backfill {name} did not end{phase}; add a line such as @wait 1s after its start"));
        }
    }

    /// Warns if the requests are unlikely to reach the code that could be wrong.
    fn check_coverage(&mut self, reference: &Reference<'_>) {
        let calls = || reference.calls().map(|(_, call)| call);
        self.rejected = calls().filter(|call| is_rejection(call)).count();

        let succeeded = calls().filter(|call| is_successful_request(call)).count();
        let rejected = calls().filter(|call| call.kind == CallKind::Request && is_rejection(call));
        let rejections: Vec<&Failure> = rejected.filter_map(|call| call.result.as_ref().err()).collect();
        let rejects_all = succeeded == 0 && rejections.len() >= self.requests;
        if rejects_all && let Some(first) = rejections.first() {
            self.warn(format!(
                "the machine rejected every request, so the test checked no write; correct the requests file (the \
                 first error was: {})",
                Excerpt::new(&first.detail)
            ));
        } else if succeeded < 2 {
            self.warn("fewer than two requests succeeded, which is too few to find state in a global variable".into());
        } else if !has_requests_that_share_an_instance(reference) {
            self.warn(
                "a @wait separates all requests that succeeded, which hides state in a global variable; send two of \
                 them without one in between"
                    .into(),
            );
        }

        if let Some(first) = self.messages.first()
            && self.messages.iter().all(|sent| sent.answer_line.is_none())
        {
            let name = &first.message.destination;
            self.warn(format!("the machine sent messages, but got no answer; add a line such as @answer {name} 200"));
        }

        // Backfills and failed answers have timers too, so the service's count would not do. Each map keeps the last
        // change of each name.
        let timers: HashMap<_, _> = calls().flat_map(|call| &call.effects.timers).collect();
        let has_timers = timers.values().any(|delay| delay.is_some());
        let has_fired = calls().any(|call| matches!(call.kind, CallKind::Timer(_)));
        if has_timers && !has_fired {
            self.warn("the machine set timers, but none fired; add a line such as @wait 1h".into());
        }
        let schedules: HashMap<_, _> = calls().flat_map(|call| &call.effects.schedules).collect();
        let has_schedules = schedules.values().any(|times| times.is_some());
        let has_run = calls().any(|call| matches!(&call.kind, CallKind::Timer(name) if schedules.contains_key(name)));
        if has_schedules && !has_run {
            self.warn("the machine set schedules, but none ran; add a line such as @wait 1d".into());
        }
    }

    pub(crate) fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }
}

/// Returns whether a replica can execute two successful requests in one block. A wait ends the block and its instance.
fn has_requests_that_share_an_instance(reference: &Reference<'_>) -> bool {
    let mut between_waits = reference.entries.split(|entry| matches!(entry.input, Input::Tick(_)));
    between_waits.any(|entries| {
        let calls = entries.iter().flat_map(|entry| &entry.calls);
        calls.filter(|call| is_successful_request(call)).count() >= 2
    })
}

fn is_successful_request(call: &Call) -> bool {
    call.kind == CallKind::Request && call.result.is_ok()
}

/// Returns whether the machine answered a client with an error of its own, which is ordinary behaviour.
fn is_rejection(call: &Call) -> bool {
    matches!(call.kind, CallKind::Request | CallKind::Query)
        && call.result.as_ref().is_err_and(|failure| failure.code == FailureCode::Rejected)
}

impl Mismatch {
    pub(crate) fn new(subject: Subject, expected: Value, actual: Value) -> Self {
        Mismatch { subject, expected, actual }
    }

    /// Returns a mismatch if the values differ.
    pub(crate) fn between(subject: Subject, expected: Value, actual: Value) -> Option<Self> {
        if expected == actual { None } else { Some(Mismatch { subject, expected, actual }) }
    }
}

impl Value {
    pub(crate) fn of_key(value: Option<&Bytes>) -> Self {
        value.cloned().map_or(Value::Absent, Value::Bytes)
    }
}

impl From<&Result<Bytes, Failure>> for Value {
    fn from(result: &Result<Bytes, Failure>) -> Self {
        match result {
            Ok(reply) => Value::Bytes(reply.clone()),
            Err(failure) => Value::Failure(failure.clone()),
        }
    }
}
