//! The reference run, in which each call has a new instance. It also turns each wait into the ticks that fire timers.

use bytes::Bytes;
use lockstep_machine::openings::Kind;
use lockstep_machine::{Code, Sandbox};
use lockstep_types::control::Control;
use lockstep_types::limits::{CODE_CHUNK_BYTES, PACKED_CODE_BYTES_MAX};
use lockstep_types::outbox::{Declaration, Message};
use lockstep_types::{Caller, Command, Failure, FeatureLevel};

use crate::probe::{Call, Mode, Probe, Request, refusal};
use crate::report::Origin;
use crate::requests::{Action, Answer, Line};
use crate::{Error, worker};

/// The number of deadlines at which one wait stops. A timer that repeats every millisecond would otherwise turn a wait
/// of one day into 86 million calls.
const DEADLINES_PER_WAIT: usize = 1_000;

/// Returns the command that ends a wait after [`Sandbox::skip_until_tick`], and fires the timers that are due.
pub(crate) fn tick(milliseconds: u64) -> Bytes {
    let elapsed = if milliseconds > 0 { 1 } else { 0 };
    Command::Tick { elapsed }.encode()
}

/// An input to the service.
#[derive(Clone, Debug)]
pub(crate) enum Input {
    Activate(Command),
    Request(Request),
    Query(Request),
    /// The encoded command with which a worker reports an attempt or an answer.
    Answer(Bytes),
    /// This many milliseconds pass, and then the timers fire that are due.
    Tick(u64),
}

/// An input and the calls that it caused in the reference run.
#[derive(Debug)]
pub(crate) struct Entry<'a> {
    /// The line that caused the input. An activation has none.
    pub line: Option<&'a Line>,
    pub input: Input,
    pub calls: Vec<Call>,
}

impl Entry<'_> {
    pub fn origin(&self, call: &Call) -> Origin {
        let line = self.line.map(|line| line.number);
        let text = self.line.map(|line| line.text.clone()).unwrap_or_default();
        Origin { kind: call.kind.clone(), line, text }
    }
}

/// The record of a reference run, which starts with an activation.
#[derive(Debug)]
pub(crate) struct Reference<'a> {
    /// The state before the activation.
    pub start: Sandbox,
    /// The state after the last entry.
    pub end: Sandbox,
    pub entries: Vec<Entry<'a>>,
    /// The mode of the probe after the last entry.
    pub mode: Mode,
    /// The reasons why lines did less than they say.
    pub warnings: Vec<String>,
}

/// Stores code in a service without activating it. An application also gets its feature level and its destinations.
pub(crate) fn upload(
    probe: &Probe,
    mut sandbox: Sandbox,
    code: &Code,
    declaration: &Declaration,
) -> Result<Sandbox, Error> {
    let packed = Bytes::from(code.chunks.concat());
    if !(1..=PACKED_CODE_BYTES_MAX).contains(&packed.len()) || !code.limits.is_valid() {
        return Err(Error::InvalidCode);
    }
    for chunk in Command::upload(code.id, &packed, CODE_CHUNK_BYTES) {
        sandbox.command(chunk).map_err(|_| Error::InvalidCode)?;
    }
    let level = probe.required_level(code)?;
    if level >= FeatureLevel::OUTBOX {
        sandbox.raise_level(level);
        sandbox.control(&Control::Declare(declaration.clone())).expect("an admin may declare destinations");
    }
    Ok(sandbox)
}

impl<'a> Reference<'a> {
    /// Activates code that `start` stores, and runs the lines if the migration succeeds.
    pub fn run(probe: &Probe, mode: Mode, start: Sandbox, code: &Code, lines: &'a [Line]) -> Result<Self, Error> {
        let expected_version = start.executor().machine_status().deployment.version;
        let activate = Command::ActivateCode { id: code.id, limits: code.limits, expected_version };
        let mut reference = Reference { end: start.clone(), start, entries: Vec::new(), mode, warnings: Vec::new() };
        probe.set_mode(mode);
        reference.execute(probe, None, Input::Activate(activate))?;
        reference.run_lines(probe, lines)?;
        Ok(reference)
    }

    /// Runs more lines on the same code, with the contexts that they would have after an upgrade.
    pub fn run_as_if_upgraded(&mut self, probe: &Probe, lines: &'a [Line]) -> Result<(), Error> {
        probe.set_mode(Mode { as_if_upgraded: true, ..self.mode });
        self.run_lines(probe, lines)
    }

    /// Returns the failure of the migration, if it failed.
    pub fn migration_failure(&self) -> Option<&Failure> {
        let (_, migration) = self.calls().next()?;
        migration.result.as_ref().err()
    }

    pub fn is_activated(&self) -> bool {
        self.migration_failure().is_none()
    }

    /// Iterates over all calls in order.
    pub fn calls(&self) -> impl Iterator<Item = (&Entry<'a>, &Call)> {
        self.entries.iter().flat_map(|entry| entry.calls.iter().map(move |call| (entry, call)))
    }

    fn run_lines(&mut self, probe: &Probe, lines: &'a [Line]) -> Result<(), Error> {
        if !self.is_activated() {
            return Ok(());
        }
        for line in lines {
            match &line.action {
                Action::Call(request) => self.send(probe, line, Kind::Call, request)?,
                Action::Query(query) => self.send(probe, line, Kind::Query, query)?,
                Action::Wait(milliseconds) => self.wait(probe, line, *milliseconds)?,
                Action::Answer(answer) => self.answer(probe, line, answer)?,
                Action::Upgrade | Action::Caller(_) => {}
            }
        }
        self.mode = probe.mode();
        Ok(())
    }

    /// Sends a request or a query. A closed route is not an error, because the other version may open it.
    fn send(&mut self, probe: &Probe, line: &'a Line, kind: Kind, body: &Bytes) -> Result<(), Error> {
        if let Some(Failure { detail, .. }) = refusal(&self.end, &line.caller, kind, body) {
            self.warnings.push(format!("line {} is refused: {}", line.number, String::from_utf8_lossy(&detail)));
            return Ok(());
        }
        // Below that level, a leader leaves the caller out too.
        let has_callers = self.end.executor().feature_level() >= FeatureLevel::CALLERS;
        let caller = if has_callers { line.caller.clone() } else { Caller::ANONYMOUS };
        let request = Request { caller, body: body.clone() };
        let input = if kind == Kind::Call { Input::Request(request) } else { Input::Query(request) };
        self.execute(probe, Some(line), input)
    }

    /// Answers a message. Finding none is no error, because another seed or the other version may send it.
    fn answer(&mut self, probe: &Probe, line: &'a Line, answer: &Answer) -> Result<(), Error> {
        let is_meant = |message: &Message| {
            message.destination == answer.destination && answer.id.is_none_or(|id| id == message.key.id)
        };
        let mut messages = self.end.ready_messages().into_iter().filter(is_meant);
        let Some(report) = messages.find_map(|message| worker::report(&self.end, &message, answer)) else {
            self.warnings.push(format!("line {} answers nothing, because no such message is ready", line.number));
            return Ok(());
        };
        self.execute(probe, Some(line), Input::Answer(Caller::ADMIN.wrap(report.encode())))
    }

    /// Lets time pass, and stops at each deadline on the way.
    fn wait(&mut self, probe: &Probe, line: &'a Line, mut remaining: u64) -> Result<(), Error> {
        let mut deadlines = 0;
        while remaining > 0 || self.end.executor().next_timer() == Some(0) {
            let until_timer = self.end.executor().next_timer().map_or(u64::MAX, |micros| micros.div_ceil(1000));
            let mut step = until_timer.min(remaining);
            if deadlines >= DEADLINES_PER_WAIT && step < remaining {
                self.warnings.push(format!(
                    "line {} passes over {DEADLINES_PER_WAIT} timer deadlines, so the later ones fired late",
                    line.number
                ));
                step = remaining;
            }
            if step > 0 {
                deadlines += 1;
            }
            remaining -= step;
            self.execute(probe, Some(line), Input::Tick(step))?;
        }
        Ok(())
    }

    fn execute(&mut self, probe: &Probe, line: Option<&'a Line>, input: Input) -> Result<(), Error> {
        let sandbox = &mut self.end;
        let calls = match &input {
            Input::Activate(command) => probe.block(sandbox, &[command.encode()])?.0,
            Input::Request(Request { caller, body }) => {
                let command = Command::Plain { body: body.clone() }.encode();
                probe.block(sandbox, &[caller.wrap(command)])?.0
            }
            Input::Answer(command) => probe.block(sandbox, std::slice::from_ref(command))?.0,
            Input::Query(query) => probe.queries(sandbox, &[query])?,
            Input::Tick(milliseconds) => {
                sandbox.skip_until_tick(*milliseconds);
                probe.block(sandbox, &[tick(*milliseconds)])?.0
            }
        };
        self.entries.push(Entry { line, input, calls });
        Ok(())
    }
}
