//! `lockstep snapshot`: requests a snapshot point and waits until a quorum has that snapshot.

use std::time::Duration;

use clap::Args;
use lockstep_types::Height;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use crate::CliError;
use crate::connect::options::{ServiceOptions, TokenOptions};
use crate::connect::survey;
use crate::output::{OutputOptions, progress};
use crate::view::{Row, agreement};

/// The interval between polls of the replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time for which an unresponsive replica can delay a poll.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// The time after which the wait prints what it is waiting for.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

/// Arguments of `snapshot`.
#[derive(Debug, Args)]
pub struct SnapshotArgs {
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
    #[command(flatten)]
    pub(crate) token: TokenOptions,
    #[command(flatten)]
    output: OutputOptions,
}

/// Requests a snapshot point and waits for the snapshots.
///
/// # Errors
/// Fails if the token is missing, no replica accepts the request, or no quorum has the snapshot within the timeout.
pub async fn run(args: SnapshotArgs) -> Result<(), CliError> {
    // A missing token is reported before any replica is contacted.
    let token = if args.service.credentials.is_some() { String::new() } else { args.token.token()? };
    let started = Instant::now();
    let deadline = started + args.service.timeout;
    let rows = survey::survey_service(&args.service).await?;
    let admin = args.service.service_admin(&rows, || Ok(token))?;
    let request_snapshot = async || {
        let remaining = deadline.saturating_duration_since(Instant::now());
        admin.clone().with_timeout(remaining).take_snapshot().await
    };
    let height = request_snapshot().await?;
    let mut at_request = rows;

    let bar = progress::bar("replicas that have the snapshot", at_request.len() as u64);
    let have_two_thirds_answered = |rows: &[Row]| {
        let answered = rows.iter().filter(|row| row.status().is_some()).count();
        3 * answered >= 2 * rows.len()
    };
    // A distant service needs more time to answer at all.
    let poll = async || match survey::survey(&args.service, STATUS_TIMEOUT).await {
        Ok(rows) if have_two_thirds_answered(&rows) => Ok(rows),
        _ => survey::survey(&args.service, survey::status_timeout(&args.service)).await,
    };
    // A visible bar already shows what the command waits for.
    let mut is_wait_explained = !bar.is_hidden();
    loop {
        let rows = poll().await?;
        bar.set_position(rows.iter().filter(|row| has_snapshot(row, height)).count() as u64);
        if agreement::reports(&rows).confirm(|row| is_agreed(row, height)) {
            drop(bar);
            // Poll again, because some replicas may have finished since they responded.
            let rows = poll().await?;
            let having: Vec<String> = rows.iter().filter(|row| has_snapshot(row, height)).map(Row::name).collect();
            let text = format!("snapshot at height {height}: a quorum has it ({})", having.join(", "));
            return args.output.output.print(text.as_bytes(), &describe(&rows, height));
        }

        let progress = || rows.iter().map(|row| describe_progress(row, height)).collect::<Vec<_>>().join(", ");
        let now = Instant::now();
        if now >= deadline {
            return Err(CliError::Failed(format!(
                "no quorum has the snapshot at height {height} after {:?}: {}; the replicas continue in the \
                 background, see `lockstep status`",
                args.service.timeout,
                progress()
            )));
        }
        if !is_wait_explained && now - started >= NOTICE_DELAY {
            is_wait_explained = true;
            eprintln!("lockstep: waiting for a quorum to have the snapshot at height {height}: {}", progress());
        }
        if agreement::reports(&rows).confirm(|row| may_have_skipped(&at_request, row, height)) {
            request_snapshot().await?;
            at_request = rows;
        }
        sleep_until(deadline.min(now + POLL_INTERVAL)).await;
    }
}

fn has_snapshot(row: &Row, height: Height) -> bool {
    row.status().and_then(|status| status.snapshots.newest).is_some_and(|newest| newest >= height)
}

/// Returns whether a replica has finished an older snapshot since the request. It skips a snapshot point while it
/// writes one, and an idle service reaches no further point by itself.
fn may_have_skipped(at_request: &[Row], row: &Row, height: Height) -> bool {
    let Some(earlier) = at_request.iter().find(|earlier| earlier.address == row.address) else { return false };
    let (Some(before), Some(now)) = (earlier.status(), row.status()) else { return false };
    let newest = now.snapshots.newest;
    newest != before.snapshots.newest && newest < Some(height)
}

fn is_agreed(row: &Row, height: Height) -> bool {
    row.status().and_then(|status| status.snapshots.agreed).is_some_and(|agreed| agreed >= height)
}

/// Describes one replica's progress.
fn describe_progress(row: &Row, height: Height) -> String {
    let name = row.name();
    let status = match &row.response {
        Ok(status) => status,
        Err(reason) => return format!("{name} is unreachable ({reason})"),
    };
    let error = status.snapshots.trouble.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
    match status.snapshots.newest {
        Some(newest) if newest >= height => format!("{name} has it"),
        Some(newest) => format!("{name} is still at snapshot {newest}{error}"),
        None => format!("{name} has no snapshot{error}"),
    }
}

fn describe(rows: &[Row], height: Height) -> Value {
    let replica = |row: &Row| {
        json!({
            "address": row.address,
            "replica": row.replica.map(|replica| replica.to_string()),
            "slot": row.status().and_then(|status| status.slot).map(|slot| slot.get()),
            "has": has_snapshot(row, height),
        })
    };
    json!({"height": height.get(), "replicas": rows.iter().map(replica).collect::<Vec<_>>()})
}

#[cfg(test)]
mod tests {
    use lockstep_client::SnapshotsStatus;

    use super::*;
    use crate::fixtures::row;

    #[test]
    fn snapshot_progress_is_described() {
        let height = Height::new(20);
        let at = |newest: u64| SnapshotsStatus { newest: Some(Height::new(newest)), ..SnapshotsStatus::default() };
        let trouble = Some("failed to write a chunk".to_owned());
        let unreachable = Row::new("host-5:7400".to_owned(), None, Err("timed out".to_owned()));
        for (row, expected) in [
            (row(1, at(20)), "r1 has it"),
            (row(2, at(21)), "r2 has it"),
            (row(3, at(19)), "r3 is still at snapshot 19"),
            (
                row(4, SnapshotsStatus { trouble, ..SnapshotsStatus::default() }),
                "r4 has no snapshot (failed to write a chunk)",
            ),
            (unreachable, "host-5:7400 is unreachable (timed out)"),
        ] {
            assert_eq!(describe_progress(&row, height), expected);
            assert_eq!(has_snapshot(&row, height), expected.ends_with("has it"));
            assert!(!is_agreed(&row, height));
        }
        assert!(is_agreed(&row(1, SnapshotsStatus { agreed: Some(height), ..at(20) }), height));
    }

    #[test]
    fn request_is_repeated_only_after_an_older_snapshot_has_finished() {
        let height = Height::new(20);
        let at = |newest: u64| SnapshotsStatus { newest: Some(Height::new(newest)), ..SnapshotsStatus::default() };
        let at_request = [row(1, at(10))];
        assert!(may_have_skipped(&at_request, &row(1, at(15)), height));
        assert!(!may_have_skipped(&at_request, &row(1, at(10)), height), "it may be writing the requested one");
        assert!(!may_have_skipped(&at_request, &row(1, at(20)), height));
        assert!(!may_have_skipped(&at_request, &row(2, at(15)), height), "its earlier snapshot is unknown");
    }
}
