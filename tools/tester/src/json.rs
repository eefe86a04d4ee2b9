//! Renders a report as JSON (`docs/reference/machine-test.md#read-the-result-from-a-program`). Nothing is shortened.

use lockstep_machine::Outgoing;
use lockstep_types::Failure;
use lockstep_types::outbox::Answer;
use serde_json::{Value as Json, json};

use crate::report::{
    CallKind, Cause, Change, Difference, Mismatch, Origin, Problem, Report, Sent, Subject, Upgrade, Value,
};
use crate::text::explanation;

impl Report {
    /// Returns the report as a JSON object.
    pub fn to_json(&self) -> Json {
        let totals = &self.totals;
        json!({
            "passed": self.passed(),
            "sha256": self.code.to_string(),
            "requests": self.requests,
            "queries": self.queries,
            "rejected": self.rejected,
            "firstSeed": self.first_seed,
            "seeds": self.seeds,
            "simulated": {
                "replicas": totals.replicas,
                "blocks": totals.blocks,
                "calls": totals.calls,
                "crashes": totals.crashes,
                "restores": totals.restores,
                "retries": totals.retries,
            },
            "steps": {
                "limit": self.limits.steps,
                "highest": self.peak.as_ref().map_or(0, |peak| peak.steps),
                "call": self.peak.as_ref().map(|peak| origin(&peak.origin)),
            },
            "messages": Json::from_iter(self.messages.iter().map(sent)),
            "difference": self.difference.as_ref().map(difference),
            "problems": Json::from_iter(self.problems.iter().map(problem)),
            "upgrade": self.upgrade.as_ref().map(upgrade),
            "warnings": self.warnings,
        })
    }
}

fn sent(sent: &Sent) -> Json {
    json!({
        "id": sent.id,
        "call": origin(&sent.origin),
        "message": message(&sent.message),
        "deadlineMs": sent.deadline_ms,
        "answerLine": sent.answer_line,
        "answer": sent.answer.as_ref().map(answer),
    })
}

pub(crate) fn answer(answer: &Answer) -> Json {
    json!({
        "status": answer.result.as_ref().map_or(0, |response| response.status),
        "failure": answer.result.as_ref().err(),
        "uncertain": answer.is_uncertain(),
        "attempts": answer.details.as_ref().map(|details| details.attempts),
        "lastStatus": answer.last_response().map_or(0, |response| response.status),
    })
}

pub(crate) fn deadline(id: u64, delay_ms: Option<u64>) -> Json {
    json!({ "id": id, "delayMs": delay_ms })
}

pub(crate) fn message(Outgoing { destination, request, order_key, tag }: &Outgoing) -> Json {
    json!({
        "destination": destination,
        "method": request.method,
        "path": request.path,
        "headers": request.headers,
        "body": bytes(&request.body),
        "orderKey": bytes(order_key),
        "tag": bytes(tag),
    })
}

fn difference(difference: &Difference) -> Json {
    let (cause, earlier) = match &difference.cause {
        Cause::InstanceState { earlier } => ("instance_state", earlier.as_slice()),
        Cause::StepLimit => ("step_limit", &[][..]),
        Cause::MemoryLimit => ("memory_limit", &[][..]),
        Cause::Nondeterminism => ("nondeterminism", &[][..]),
        Cause::Lockstep => ("lockstep", &[][..]),
    };
    json!({
        "seed": difference.seed,
        "afterUpgrade": difference.after_upgrade,
        "call": origin(&difference.origin),
        "mismatches": Json::from_iter(difference.mismatches.iter().map(mismatch)),
        "cause": cause,
        "explanation": explanation(&difference.cause),
        "earlierCalls": Json::from_iter(earlier.iter().map(origin)),
    })
}

fn problem(problem: &Problem) -> Json {
    json!({
        "seed": problem.seed,
        "afterUpgrade": problem.after_upgrade,
        "call": origin(&problem.origin),
        "failure": failure(&problem.failure),
        "stack": problem.stack,
    })
}

fn upgrade(upgrade: &Upgrade) -> Json {
    json!({
        "oldSha256": upgrade.old.to_string(),
        "seed": upgrade.seed,
        "afterLine": upgrade.after_line,
        "migrated": upgrade.migrated,
        "misreadsState": upgrade.misreads_state(),
        "changes": Json::from_iter(upgrade.changes.iter().map(change)),
        "stateChanges": Json::from_iter(upgrade.state_changes.iter().map(change)),
    })
}

fn change(change: &Change) -> Json {
    let mismatches = Json::from_iter(change.mismatches.iter().map(mismatch));
    json!({ "line": change.line, "text": bytes(&change.text), "mismatches": mismatches })
}

fn origin(origin: &Origin) -> Json {
    let line = origin.line;
    let text = bytes(&origin.text);
    let kind = origin.kind.name();
    match &origin.kind {
        CallKind::Request | CallKind::Query => json!({ "kind": kind, "line": line, "text": text }),
        CallKind::Timer(name) => json!({ "kind": kind, "line": line, "text": text, "timer": bytes(name) }),
        CallKind::Migration | CallKind::Description | CallKind::Repair(_) => json!({ "kind": kind }),
        CallKind::Answer(destination, id) => {
            json!({ "kind": kind, "line": line, "text": text, "destination": destination, "id": id })
        }
        CallKind::Backfill(name, key) => {
            json!({ "kind": kind, "line": line, "text": text, "backfill": name, "key": key.as_deref().map(bytes) })
        }
    }
}

pub(crate) fn mismatch(mismatch: &Mismatch) -> Json {
    let mut object = match &mismatch.subject {
        Subject::Reply => json!({ "subject": "reply" }),
        Subject::Key(key) => json!({ "subject": "key", "key": bytes(key) }),
        Subject::Event(number) => json!({ "subject": "event", "event": number }),
        Subject::Message(number) => json!({ "subject": "message", "message": number }),
        Subject::Deadline(number) => json!({ "subject": "deadline", "deadline": number }),
        Subject::Backfill(name) => json!({ "subject": "backfill", "backfill": name }),
        Subject::Schedule(name) => json!({ "subject": "schedule", "schedule": bytes(name) }),
        Subject::Timer(name) => json!({ "subject": "timer", "timer": bytes(name) }),
    };
    object["expected"] = value(&mismatch.expected);
    object["actual"] = value(&mismatch.actual);
    object
}

fn value(value: &Value) -> Json {
    match value {
        Value::Absent => Json::Null,
        Value::Bytes(content) => bytes(content),
        Value::Failure(reason) => json!({ "failure": failure(reason) }),
        Value::Event { topic, payload } => json!({ "topic": topic, "payload": bytes(payload) }),
        Value::Message(sent) => message(sent),
        Value::Delay(milliseconds) => json!({ "delayMs": milliseconds }),
        Value::Deadline(id, delay_ms) => deadline(*id, *delay_ms),
        Value::Schedule { cron, zone } => json!({ "cron": cron, "zone": zone }),
        Value::Cancelled => json!({ "cancelled": true }),
    }
}

pub(crate) fn failure(failure: &Failure) -> Json {
    json!({ "code": failure.code.name(), "detail": bytes(&failure.detail) })
}

/// Returns a string for UTF-8, and otherwise an object with the notation of `@call-hex`.
pub(crate) fn bytes(bytes: &[u8]) -> Json {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => json!({ "hex": bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>() }),
    }
}
