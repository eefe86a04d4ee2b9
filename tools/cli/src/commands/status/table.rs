//! The text output of `lockstep status`: one row per replica, followed by any storage errors, quota and
//! certificate warnings, divergences and evidence.

use lockstep_client::{Membership, SnapshotsStatus};
use lockstep_types::ReplicaId;

use super::tls;
use crate::commands::quota;
use crate::files::module::short;
use crate::output::table::{Cell, Tone, lag_tone, render};
use crate::text::one_line;
use crate::view::replica_messages::{describe_storage_error, with_subject};
use crate::view::{self, Row, agreement, offences, restore_status};

const COLUMNS: usize = 10;
const HEADER: [&str; COLUMNS] =
    ["ADDRESS", "REPLICA", "ROLE", "VIEW", "HEAD", "COMMITTED", "APPLIED", "LAG", "SNAPSHOT", "READY"];

/// Formats the statuses as a table.
pub(crate) fn table(rows: &[Row], colours: bool) -> String {
    let newest = view::membership(rows);
    let mut text = heading(rows, newest);
    let lines: Vec<[Cell; COLUMNS]> = rows.iter().map(|row| cells(row, newest)).collect();
    text += &render(HEADER, &lines, colours);

    let mut storage_errors = Vec::new();
    let mut warnings = quota::warnings(rows);
    warnings.extend(tls::warnings(rows));
    let mut divergences = Vec::new();
    for row in rows {
        for warning in &row.warnings {
            warnings.push(format!("{}: {}", row.name(), one_line(&warning.message)));
        }
        let Some(status) = row.status() else { continue };
        if let Some(error) = &status.snapshots.trouble {
            storage_errors.push(format!("{}: {}", row.name(), describe_storage_error(error)));
        }
        if let Some(divergence) = &status.divergence {
            divergences.push(with_subject(&row.name(), &divergence.text));
        }
    }
    let evidence: Vec<String> = offences::offences(rows).iter().map(|offence| offence.text()).collect();

    for paragraph in [storage_errors, warnings, divergences, evidence] {
        if !paragraph.is_empty() {
            text += &format!("\n{}\n", paragraph.join("\n"));
        }
    }
    text
}

/// Formats the lines above the table, which describe the whole service. There are none before the bootstrap.
fn heading(rows: &[Row], newest: Option<&Membership>) -> String {
    let bootstrapped = rows.iter().filter_map(Row::status).find_map(|status| Some((status.service?, status)));
    let Some((service, status)) = bootstrapped else { return String::new() };

    let mut text = format!("service {service}  {}", status.state_machine);
    if agreement::is_byzantine(rows) {
        text += "  Byzantine";
    }
    if view::is_wasm(rows)
        && let Some(machine) = view::machine(rows)
    {
        text += &match machine.deployment.active {
            Some(code) => format!("  code {} (version {})", short(code.id), machine.deployment.version),
            None => "  no code".to_owned(),
        };
    }
    if let Some(newest) = newest {
        let settled = if newest.settled { "" } else { ", not settled" };
        text += &format!("  epoch {}{settled}", newest.configuration.epoch().get());
    }

    let usage = quota::newest_usage(rows);
    let optional_lines = [
        view::sites::summary(rows),
        usage.as_ref().map(quota::describe),
        usage.as_ref().and_then(quota::describe_retention),
        restore_status::unfinished(rows).map(restore_status::describe),
        tls::summary(rows),
    ];
    for line in optional_lines.into_iter().flatten() {
        text += &format!("\n{line}");
    }
    text + "\n\n"
}

/// Formats the SNAPSHOT column: the progress of a fetch, or else the height of the latest snapshot.
fn snapshot(snapshots: &SnapshotsStatus) -> String {
    match (snapshots.fetching, snapshots.newest) {
        (Some(fetch), _) => format!("→{} {}/{}", fetch.height, fetch.chunks, fetch.of),
        (None, Some(newest)) => newest.to_string(),
        (None, None) => "-".to_owned(),
    }
}

fn cells(row: &Row, newest: Option<&Membership>) -> [Cell; COLUMNS] {
    let status = match &row.response {
        Ok(status) => status,
        Err(reason) => {
            let dash = || Cell::from("-");
            let why = Cell::new(format!("unreachable: {reason}"), Tone::Bad);
            let name = row.replica.map_or_else(dash, |replica| name(replica, newest).into());
            return [row.address.as_str().into(), name, dash(), dash(), dash(), dash(), dash(), dash(), dash(), why];
        }
    };
    let slot = status.slot.map(|slot| format!("{slot} ")).unwrap_or_default();
    let replica = status.replica.to_string();
    let ready = match &status.not_ready {
        None => Cell::new("yes", Tone::Good),
        Some(reason) => Cell::new(format!("no: {reason}"), Tone::Bad),
    };
    [
        row.address.as_str().into(),
        format!("{slot}{}", &replica[..8]).into(),
        view::role(status, newest).into(),
        status.view.to_string().into(),
        status.head.to_string().into(),
        status.committed.to_string().into(),
        status.applied.to_string().into(),
        Cell::new(status.lag().to_string(), lag_tone(status.lag())),
        snapshot(&status.snapshots).into(),
        ready,
    ]
}

/// Formats the slot, if the replica is a member, and the short ID.
fn name(replica: ReplicaId, newest: Option<&Membership>) -> String {
    let slot = newest.and_then(|newest| newest.configuration.slot_of(replica));
    let slot = slot.map(|slot| format!("{slot} ")).unwrap_or_default();
    format!("{slot}{}", &replica.to_string()[..8])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::tests::rows;

    #[test]
    fn table_shows_snapshots_and_storage_errors() {
        let expected = "\
ADDRESS      REPLICA      ROLE      VIEW  HEAD  COMMITTED  APPLIED  LAG  SNAPSHOT  READY
host-1:7400  r1 01010101  follower  2.1   30    20         10       0    7         yes
host-2:7400  r2 02020202  follower  2.1   30    20         10       0    →25 3/12  yes
host-3:7400  r3 03030303  follower  2.1   30    20         10       0    -         yes
host-4:7400  -            -         -     -     -          -        -    -         unreachable: timed out

r1: low on disk space: failed to write snapshot-25: no space left
";
        assert_eq!(table(&rows(), false), expected);
    }

    #[test]
    fn columns_are_documented_in_help_and_docs() {
        let command = <crate::Cli as clap::CommandFactory>::command();
        let help = command.find_subcommand("status").and_then(clap::Command::get_after_help).map(ToString::to_string);
        let help = help.expect("a help");
        let document = lockstep_tidy::read(&lockstep_tidy::root().join("docs/reference/cli.md"));
        for column in HEADER {
            assert!(help.contains(&format!("{column} ")), "{column}: {help}");
            assert!(document.contains(&format!("| `{column}` | ")), "docs/reference/cli.md does not explain {column}");
        }
    }

    #[test]
    fn colours_do_not_change_the_text() {
        let plain = table(&rows(), false);
        let coloured = table(&rows(), true);
        assert!(coloured.contains("\u{1b}[32myes\u{1b}[0m"), "{coloured:?}");
        assert_eq!(anstream::adapter::strip_str(&coloured).to_string(), plain);
    }
}
