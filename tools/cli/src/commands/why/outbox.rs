//! Derives findings about a state machine's messages and backfills from the replicas' statuses.

use lockstep_types::LogTime;
use lockstep_types::outbox::{Backfill, Backlog, OutboxStatus};

use super::context::Context;
use super::finding::{Finding, Reason, Severity};
use crate::text::one_line;
use crate::view::{self, Row, agreement};

/// The age in minutes from which a message is late.
const LATE_MINUTES: u64 = 5;

/// Returns the findings about the outbox and the backfills.
pub fn findings(rows: &[Row], context: &Context) -> Vec<Finding> {
    let Some(status) = view::outbox(rows) else { return Vec::new() };
    let now = agreement::reports(rows).reach(|row| row.time).unwrap_or_default();
    let of_backlog = |backlog| [undelivered(backlog, status, now, context), unhandled(backlog, rows, context)];
    let backfills = status.backfills.iter().map(|running| backfill(running, rows, context));
    status.backlogs.iter().flat_map(of_backlog).flatten().chain(paused(status, context)).chain(backfills).collect()
}

fn paused(status: &OutboxStatus, context: &Context) -> Option<Finding> {
    let waiting = status.backlogs.iter().map(|backlog| backlog.messages).fold(0, u64::saturating_add);
    if !status.is_paused || (waiting == 0 && status.declaration.destinations.is_empty()) {
        return None;
    }
    let severity = if waiting == 0 { Severity::Note } else { Severity::Wrong };
    let message = format!("a restore or an admin has paused delivery, with a backlog of {waiting}");
    let next = "check that no other copy of the service delivers, then run `outbox resume`";
    let finding = Finding::new(severity, Reason::DeliveryPaused, &context.service, message, next);
    Some(finding.with_command(context.command("outbox resume")))
}

fn undelivered(backlog: &Backlog, status: &OutboxStatus, now: LogTime, context: &Context) -> Option<Finding> {
    let count = backlog.messages.checked_sub(backlog.unhandled).filter(|count| *count > 0)?;
    let minutes = now.as_millis().saturating_sub(backlog.oldest.as_millis()) / 60_000;
    let (reason, message, next) = if status.declaration.destination(&backlog.destination).is_none() {
        let next = "add it to spec.stateMachine.wasm.destinations, or end its messages with `outbox cancel`";
        (Reason::DestinationUndeclared, format!("has a backlog of {count}, but is not declared"), next)
    } else if minutes >= LATE_MINUTES && !status.is_paused {
        let next = "`outbox list` shows why attempts fail; without attempts, check that the delivery worker runs";
        (
            Reason::DeliveryLate,
            format!("has a backlog of {count}, and its oldest message is {minutes} minutes old"),
            next,
        )
    } else {
        return None;
    };
    Some(about_backlog(backlog, reason, message, next, context))
}

fn unhandled(backlog: &Backlog, rows: &[Row], context: &Context) -> Option<Finding> {
    let error = last_error(rows, |name| name.starts_with(&format!("answer {}/", backlog.destination)));
    let message = format!("the state machine fails on {} of its answers{error}", backlog.unhandled);
    let next = "correct the answer handler and upgrade the code, or drop an answer with `outbox discard`";
    (backlog.unhandled > 0).then(|| about_backlog(backlog, Reason::AnswerFailing, message, next, context))
}

fn about_backlog(backlog: &Backlog, reason: Reason, message: String, next: &str, context: &Context) -> Finding {
    let name = &backlog.destination;
    let finding = Finding::new(Severity::Wrong, reason, &format!("destination {name}"), message, next);
    finding.with_command(context.command(&format!("outbox list {name}")))
}

fn backfill(Backfill { name, keys, is_failing, .. }: &Backfill, rows: &[Row], context: &Context) -> Finding {
    let about = format!("backfill {name}");
    if !is_failing {
        let message = format!("has converted {keys} keys so far");
        return Finding::new(Severity::Note, Reason::Backfilling, &about, message, "wait for it to finish");
    }
    let message = format!("fails after {keys} keys{}", last_error(rows, |name| name == about));
    let next = "repair the record, upgrade to a corrected handler, or end it with `machine cancel-backfill`";
    let finding = Finding::new(Severity::Wrong, Reason::BackfillFailing, &about, message, next);
    finding.with_command(context.command("machine status"))
}

/// Returns `: ERROR` if the last failed handler of a replica has a matching name.
fn last_error(rows: &[Row], matches: impl Fn(&str) -> bool) -> String {
    let failures = rows.iter().filter_map(|row| row.timer_failure.as_ref()).filter(|it| matches(&it.timer));
    failures.min_by_key(|it| it.age).map(|it| format!(": {}", one_line(&it.error))).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use lockstep_types::outbox::Destination;

    use super::*;
    use crate::fixtures::{context, with};

    fn reasons(minutes: u64, change: impl Fn(&mut OutboxStatus)) -> Vec<(Severity, Reason)> {
        let (mut status, mut backlog) = (OutboxStatus::default(), Backlog::default());
        (backlog.destination, backlog.messages) = ("payments".to_owned(), 2);
        status.backlogs.push(backlog);
        status.declaration.destinations.push(Destination::new("payments", false));
        change(&mut status);
        let time = Some(LogTime::from_millis(minutes * 60_000));
        let rows = [1, 2, 3].map(|slot| Row { outbox: Some(status.clone()), time, ..with(slot, |_| {}) });
        findings(&rows, &context(false)).iter().map(|finding| (finding.severity, finding.reason)).collect()
    }

    #[test]
    fn backlog_is_blamed_on_its_one_cause() {
        let wrong = |reason| [(Severity::Wrong, reason)];
        assert_eq!(reasons(4, |_| {}), []);
        assert_eq!(reasons(5, |_| {}), wrong(Reason::DeliveryLate));
        assert_eq!(reasons(9, |it| it.is_paused = true), wrong(Reason::DeliveryPaused));
        assert_eq!(reasons(9, |it| it.backlogs[0].unhandled = 2), wrong(Reason::AnswerFailing));
        assert_eq!(reasons(0, |it| it.declaration.destinations.clear()), wrong(Reason::DestinationUndeclared));
    }

    #[test]
    fn backfill_is_a_problem_only_if_it_fails() {
        let found = reasons(0, |it| {
            it.backfills = vec![Backfill::default(); 2];
            it.backfills[1].is_failing = true;
        });
        assert_eq!(found, [(Severity::Note, Reason::Backfilling), (Severity::Wrong, Reason::BackfillFailing)]);
    }
}
