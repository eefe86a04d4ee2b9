//! Renders a report for a terminal. Users' bytes are escaped and shortened.

use std::fmt::{self, Display, Formatter};

use bytes::Bytes;
use lockstep_machine::Outgoing;
use lockstep_types::outbox::Answer;

use crate::report::{
    CallKind, Cause, Change, Difference, Mismatch, Origin, Problem, Report, Sent, Subject, Upgrade, Value,
};

/// The number of bytes of a value that are shown.
const SHOWN_BYTES: usize = 160;
/// The number of bytes of a failed call's message that are shown.
const DETAIL_BYTES: usize = 1024;
/// The number of bytes that are shown before the first difference of two long values.
const CONTEXT_BYTES: usize = 40;
/// The number of items of a list that are shown.
const SHOWN_ITEMS: usize = 20;

/// Displays part of a user's bytes on one line.
pub(crate) struct Excerpt<'a> {
    bytes: &'a [u8],
    start: usize,
    length: usize,
}

impl<'a> Excerpt<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Excerpt::up_to(bytes, SHOWN_BYTES)
    }

    pub fn up_to(bytes: &'a [u8], length: usize) -> Self {
        Excerpt { bytes, start: 0, length }
    }
}

impl Display for Excerpt<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Excerpt { bytes, start, length } = *self;
        if bytes.is_empty() {
            return f.write_str("(empty)");
        }
        let end = boundary(bytes, start + length);
        let start = boundary(bytes, start);
        f.write_str(if start > 0 { "…" } else { "" })?;
        for chunk in bytes[start..end].utf8_chunks() {
            for character in chunk.valid().chars() {
                // `escape_debug` also covers invisible characters and those that reorder text.
                match character {
                    '"' | '\'' | '\\' => write!(f, "{character}")?,
                    _ => write!(f, "{}", character.escape_debug())?,
                }
            }
            write!(f, "{}", chunk.invalid().escape_ascii())?;
        }
        f.write_str(if end < bytes.len() { "…" } else { "" })?;
        if end - start < bytes.len() { write!(f, " ({} bytes)", bytes.len()) } else { Ok(()) }
    }
}

/// Moves a position back to the start of its UTF-8 character.
fn boundary(bytes: &[u8], position: usize) -> usize {
    let position = position.min(bytes.len());
    // A character has up to three continuation bytes, which start with the bits 10.
    let is_start = |index: &usize| bytes.get(*index).is_none_or(|byte| byte & 0xc0 != 0x80);
    (position.saturating_sub(3)..=position).rev().find(is_start).unwrap_or(position)
}

/// Displays a number and a noun, in the singular or the plural.
pub(crate) fn count<N: Display + PartialEq + From<u8>>(number: N, one: &str, many: &str) -> String {
    format!("{number} {}", if number == N::from(1) { one } else { many })
}

/// Displays several lines, each with a final newline. The last line is the verdict.
impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        summary(f, self)?;
        if !self.messages.is_empty() {
            writeln!(f, "\nThe machine sent {}:", count(self.messages.len(), "message", "messages"))?;
            list(f, &self.messages, sent)?;
        }
        if let Some(found) = &self.difference {
            difference(f, found)?;
        }
        if !self.problems.is_empty() {
            writeln!(f, "\n{} failed:", count(self.problems.len(), "call", "calls"))?;
            list(f, &self.problems, problem)?;
        }
        if let Some(compared) = &self.upgrade {
            upgrade(f, compared)?;
        }
        writeln!(f)?;
        list(f, &self.warnings, |f, warning| writeln!(f, "Warning: {warning}."))?;
        match self.passed() {
            true => writeln!(f, "PASSED: all replicas agree with the reference run."),
            false => writeln!(f, "FAILED"),
        }
    }
}

fn summary(f: &mut Formatter<'_>, report: &Report) -> fmt::Result {
    let Report { requests, queries, rejected, first_seed, seeds, totals, .. } = report;
    let requests = count(*requests, "request", "requests");
    let queries = count(*queries, "query", "queries");
    writeln!(f, "Input:     {requests} and {queries}, of which the machine rejected {rejected}")?;
    match seeds {
        0 | 1 => writeln!(f, "Seed:      {first_seed}")?,
        _ => writeln!(f, "Seeds:     {first_seed} to {}", first_seed + (seeds - 1))?,
    }
    writeln!(
        f,
        "Simulated: {} replicas, {} blocks, {}, {} ({} with a snapshot)",
        totals.replicas,
        totals.blocks,
        count(totals.retries, "retry", "retries"),
        count(totals.crashes, "crash", "crashes"),
        totals.restores
    )?;
    if let Some(peak) = &report.peak {
        let steps = peak.steps;
        let limit = report.limits.steps;
        let percent = 100.0 * steps as f64 / limit as f64;
        writeln!(f, "Steps:     at most {steps} of {limit} ({percent:.1}%), in {}", name(&peak.origin))?;
    }
    Ok(())
}

fn sent(f: &mut Formatter<'_>, Sent { id, origin, message, answer_line, deadline_ms, answer }: &Sent) -> fmt::Result {
    let line = answer_line.map_or("not answered".into(), |line| format!("answered on line {line}"));
    writeln!(f, "  {}/{id} from {}, {line}", message.destination, name(origin))?;
    let deadline = deadline_ms.map(|delay| format!(" [deadline: {delay} ms]")).unwrap_or_default();
    writeln!(f, "    {}{deadline}", Excerpt::new(&message_text(message)))?;

    let Some(answer) = answer else { return Ok(()) };
    let Some(delivery) = delivery(answer) else { return Ok(()) };
    match &answer.result {
        Ok(_) => writeln!(f, "    {delivery}"),
        Err(reason) => writeln!(f, "    {delivery}: {}", Excerpt::new(reason.as_bytes())),
    }
}

/// Says how a delivery has ended, if its attempts were recorded.
pub(crate) fn delivery(answer: &Answer) -> Option<String> {
    let details = answer.details.as_ref()?;
    let end = match &answer.result {
        Ok(response) => format!("status {}", response.status),
        Err(_) if details.is_uncertain => "uncertain failure".into(),
        Err(_) => "certain failure".into(),
    };
    Some(format!("{end} after {}", count(details.attempts, "attempt", "attempts")))
}

pub(crate) fn deadline(id: u64, delay_ms: Option<u64>) -> String {
    delay_ms.map_or(format!("message {id} cancelled"), |delay| format!("message {id} in {delay} ms"))
}

/// Returns all parts of a message but its destination, without escapes.
pub(crate) fn message_text(Outgoing { request, order_key, tag, .. }: &Outgoing) -> Bytes {
    let words = [request.method.as_bytes(), request.path.as_bytes(), &request.body];
    let words: Vec<_> = words.into_iter().filter(|word| !word.is_empty()).collect();
    let mut text = words.join(&b' ');
    let labels = [("order key", &order_key[..]), ("tag", tag)].into_iter().filter(|(_, value)| !value.is_empty());
    let headers = request.headers.iter().map(|(name, value)| (&**name, value.as_bytes()));
    for (name, value) in labels.chain(headers) {
        text.extend([b" [", name.as_bytes(), b": ", value, b"]"].concat());
    }
    text.into()
}

fn difference(f: &mut Formatter<'_>, difference: &Difference) -> fmt::Result {
    let Difference { seed, after_upgrade, origin, mismatches, cause } = difference;
    writeln!(f, "\nA replica differs from the reference run in {}{}:", name(origin), phase(*after_upgrade))?;
    if origin.line.is_some() {
        writeln!(f, "  {}", Excerpt::new(&origin.text))?;
    }
    mismatches.iter().try_for_each(|found| mismatch(f, found, ["reference:", "replica:"]))?;
    writeln!(f, "Likely cause: {}", explanation(cause))?;
    if let Cause::InstanceState { earlier } = cause
        && let Some(last) = earlier.last()
    {
        match earlier.len() {
            1 => writeln!(f, "The replica's instance had already executed {}.", name(last))?,
            calls => writeln!(f, "The replica's instance had already executed {calls} calls, last {}.", name(last))?,
        }
    }
    writeln!(f, "Reproduce it with --seed {seed}.")
}

/// Returns the likely cause and its remedy.
pub(crate) fn explanation(cause: &Cause) -> &'static str {
    match cause {
        Cause::InstanceState { .. } => "state in a global variable or a random number generator. Keep it in the store.",
        Cause::StepLimit => "the call is close to the step limit, and its steps vary. Do less work or raise the limit.",
        Cause::MemoryLimit => "memory grows from call to call. Fix the leak or raise the memory limit.",
        Cause::Nondeterminism => "the call depends on something other than its request, its context and the store.",
        Cause::Lockstep => "a bug in Lockstep, because the machine's calls agree. Please report it.",
    }
}

fn problem(f: &mut Formatter<'_>, problem: &Problem) -> fmt::Result {
    let Problem { seed, after_upgrade, origin, failure, stack: frames } = problem;
    write!(f, "  {}{} (--seed {seed})", name(origin), phase(*after_upgrade))?;
    if origin.line.is_some() {
        write!(f, ": {}", Excerpt::new(&origin.text))?;
    }
    write!(f, "\n    {}", failure.code.description())?;
    if !failure.detail.is_empty() {
        // A panic message names its source location, so more of it is shown than of a value.
        write!(f, ": {}", Excerpt::up_to(&failure.detail, DETAIL_BYTES))?;
    }
    writeln!(f)?;
    stack(f, frames)
}

pub(crate) fn stack(f: &mut Formatter<'_>, frames: &[String]) -> fmt::Result {
    frames.iter().try_for_each(|frame| writeln!(f, "      at {frame}"))
}

fn upgrade(f: &mut Formatter<'_>, upgrade: &Upgrade) -> fmt::Result {
    match upgrade.changes.len() {
        0 => writeln!(f, "\nThe new code changes no reply, event or message.")?,
        lines => {
            writeln!(f, "\nThe new code changes the replies, events or messages of {}:", count(lines, "line", "lines"))?
        }
    }
    list(f, &upgrade.changes, |f, found| change(f, found, ["old code:", "new code:"]))?;

    let point = upgrade.after_line.map_or("before the first line".into(), |line| format!("after line {line}"));
    write!(f, "\nUpgrade {point}: ")?;
    if !upgrade.migrated {
        return writeln!(f, "the migration failed, so the old code would stay active.");
    }
    match upgrade.state_changes.len() {
        0 => return writeln!(f, "the migration succeeded, and no later line depends on which code wrote the state."),
        lines => writeln!(f, "the migration succeeded, but the old state changes {}:", count(lines, "line", "lines"))?,
    }
    list(f, &upgrade.state_changes, |f, found| change(f, found, ["own state:", "old state:"]))?;
    match upgrade.misreads_state() {
        true => writeln!(f, "Likely cause: the new code misreads the old code's state. Convert it in the migration."),
        false => writeln!(f, "The changes of the new code may explain this. Check that the results are intended."),
    }
}

fn change(f: &mut Formatter<'_>, change: &Change, labels: [&str; 2]) -> fmt::Result {
    writeln!(f, "  line {}: {}", change.line, Excerpt::new(&change.text))?;
    change.mismatches.iter().try_for_each(|found| mismatch(f, found, labels))
}

pub(crate) fn mismatch(f: &mut Formatter<'_>, mismatch: &Mismatch, labels: [&str; 2]) -> fmt::Result {
    match &mismatch.subject {
        Subject::Reply => writeln!(f, "    reply")?,
        Subject::Key(key) => writeln!(f, "    key {}", Excerpt::new(key))?,
        Subject::Event(number) => writeln!(f, "    event {number}")?,
        Subject::Message(number) => writeln!(f, "    message {number}")?,
        Subject::Deadline(number) => writeln!(f, "    deadline {number}")?,
        Subject::Backfill(name) => writeln!(f, "    prefix of the backfill {name}")?,
        Subject::Schedule(name) => writeln!(f, "    schedule {}", Excerpt::new(name))?,
        Subject::Timer(name) => writeln!(f, "    timer {}", Excerpt::new(name))?,
    }

    // Two long values must not look the same after they are shortened.
    let pairs = content(&mismatch.expected).into_iter().zip(content(&mismatch.actual));
    let common_bytes = pairs.take_while(|(expected, actual)| expected == actual).count();
    let start = if common_bytes + CONTEXT_BYTES > SHOWN_BYTES { common_bytes - CONTEXT_BYTES } else { 0 };
    labels.iter().zip([&mismatch.expected, &mismatch.actual]).try_for_each(|(label, value)| {
        let shown = Excerpt { bytes: &content(value), start, length: SHOWN_BYTES };
        write!(f, "      {label:<10} ")?;
        match value {
            Value::Absent => writeln!(f, "(none)"),
            Value::Bytes(_) => writeln!(f, "{shown}"),
            Value::Failure(failure) if failure.detail.is_empty() => writeln!(f, "({})", failure.code.name()),
            Value::Failure(failure) => writeln!(f, "({}) {shown}", failure.code.name()),
            Value::Event { topic, .. } => writeln!(f, "{topic} {shown}"),
            Value::Message(message) => writeln!(f, "{} {shown}", message.destination),
            Value::Delay(milliseconds) => writeln!(f, "set to {milliseconds} ms"),
            Value::Schedule { .. } => writeln!(f, "set to {shown}"),
            Value::Cancelled => writeln!(f, "cancelled"),
            Value::Deadline(id, delay_ms) => writeln!(f, "{}", deadline(*id, *delay_ms)),
        }
    })
}

/// Returns the user's bytes in a value.
fn content(value: &Value) -> Bytes {
    match value {
        Value::Bytes(bytes) | Value::Event { payload: bytes, .. } => bytes.clone(),
        Value::Message(message) => message_text(message),
        Value::Failure(failure) => failure.detail.clone(),
        Value::Schedule { cron, zone } => format!("{cron} in {zone}").into(),
        Value::Absent | Value::Delay(_) | Value::Cancelled | Value::Deadline(..) => Bytes::new(),
    }
}

fn list<T>(f: &mut Formatter<'_>, items: &[T], show: impl Fn(&mut Formatter<'_>, &T) -> fmt::Result) -> fmt::Result {
    items.iter().take(SHOWN_ITEMS).try_for_each(|item| show(f, item))?;
    match items.len().saturating_sub(SHOWN_ITEMS) {
        0 => Ok(()),
        more => writeln!(f, "  and {more} more, which the JSON output lists"),
    }
}

fn name(origin: &Origin) -> String {
    let line = origin.line.map(|line| format!(" on line {line}")).unwrap_or_default();
    match &origin.kind {
        CallKind::Request => format!("the request{line}"),
        CallKind::Query => format!("the query{line}"),
        CallKind::Timer(name) => format!("the timer {}{line}", Excerpt::new(name)),
        CallKind::Migration => "the migration".into(),
        CallKind::Repair(_) => "the repair".into(),
        CallKind::Description => "the description of the routes".into(),
        CallKind::Answer(destination, id) => format!("the answer to {destination}/{id}{line}"),
        CallKind::Backfill(name, Some(key)) => format!("the backfill {name} at the key {}{line}", Excerpt::new(key)),
        CallKind::Backfill(name, None) => format!("the end of the backfill {name}{line}"),
    }
}

pub(crate) fn phase(after_upgrade: bool) -> &'static str {
    if after_upgrade { " on the old code's state" } else { "" }
}
