//! `lockstep status`: shows the status of every replica, including unreachable ones.
//!
//! [`table`] formats the text output, [`value`] builds the structured output, and [`watch`] implements `--watch`.
//! [`tls`] describes the certificates for both outputs.

pub(crate) mod table;
pub(crate) mod tls;
pub(crate) mod value;
mod watch;

use std::io::Write;
use std::time::Duration;

use clap::Args;
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use crate::CliError;
use crate::connect::options::ServiceOptions;
use crate::connect::survey::survey_all_sites;
use crate::output::{Output, OutputOptions, has_colours};
use crate::values::duration;
use crate::view::{self, Row, agreement, availability, check_reachable, offences};

/// The time within which a replica notices that its peers have fallen silent.
const DETECTION_TIME: Duration = Duration::from_secs(2);

/// Arguments of `status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
    #[command(flatten)]
    output: OutputOptions,
    /// Refresh until Ctrl-C. On a terminal, the table is redrawn in place; otherwise each table is printed with a
    /// timestamp.
    #[arg(short, long)]
    watch: bool,
    /// Refresh interval of --watch, such as 500ms, 2s or 1m.
    #[arg(long, default_value = "2s", value_parser = duration, value_name = "DURATION", requires = "watch")]
    interval: Duration,
}

/// Queries and prints every replica, including those that are only known through other replicas.
///
/// # Errors
/// Fails if no replica is reachable, one belongs to an unexpected service, or the service is unavailable.
pub async fn run(args: StatusArgs) -> Result<(), CliError> {
    if args.watch {
        return watch::run(&args).await;
    }
    let began = Instant::now();
    let mut rows = fetch(&args).await?;
    // The other voters may be unreachable only from here, or their failure may not have been detected yet.
    if !availability::has_seen_quorum(&rows) && check_available(&rows).is_ok() {
        sleep_until(began + DETECTION_TIME).await;
        rows = fetch(&args).await?;
    }
    std::io::stdout().write_all(render(args.output.output, &rows)?.as_bytes())?;
    check(&args, &rows)
}

/// Fetches the status of every member.
async fn fetch(args: &StatusArgs) -> Result<Vec<Row>, CliError> {
    let mut rows = survey_all_sites(&args.service).await?;
    rows.extend(missing_members(&rows));
    Ok(rows)
}

/// Formats the statuses for printing.
fn render(output: Output, rows: &[Row]) -> Result<String, CliError> {
    match output.structured(&values(rows))? {
        Some(structured) => Ok(structured),
        None => Ok(table::table(rows, has_colours())),
    }
}

/// Returns the structured form of the statuses.
pub(crate) fn values(rows: &[Row]) -> Value {
    let newest = view::membership(rows);
    let describe = |row: &Row| {
        let mut value = value::value(row, newest);
        if let Some(site) = row.replica.and_then(|replica| view::sites::site_of(rows, replica)) {
            value["site"] = site.into();
        }
        if let Some(offence) = row.replica.and_then(|replica| offences::against(rows, replica)) {
            value["evidence"] = offence.value();
        }
        value
    };
    rows.iter().map(describe).collect()
}

/// Checks that the expected service is available, according to its replicas.
fn check(args: &StatusArgs, rows: &[Row]) -> Result<(), CliError> {
    check_reachable(rows, &args.service.endpoints())?;
    view::check_service_id(rows, args.service.service_id)?;
    check_available(rows)
}

/// Checks that a replica is ready and that a quorum makes progress. The leader itself may be unreachable
/// from here, for example behind a port forward; a ready follower is then sufficient.
pub(crate) fn check_available(rows: &[Row]) -> Result<(), CliError> {
    if agreement::is_byzantine(rows) {
        agreement::require_membership(rows)?;
    }
    let ready = rows.iter().filter_map(Row::status).filter(|status| status.is_ready()).count();
    if !agreement::is_ready(rows) {
        view::require_leader(rows)?;
        let subject = if ready == 0 { "no replica is" } else { "too few replicas are" };
        return Err(CliError::Failed(format!("{subject} ready; see the READY column")));
    }
    match availability::outage(rows, Row::name) {
        Some(outage) => Err(CliError::Failed(outage)),
        None => Ok(()),
    }
}

/// Returns a row for each member that `rows` lacks, so that a member without a known address does not go unnoticed.
pub(crate) fn missing_members(rows: &[Row]) -> Vec<Row> {
    let Some(membership) = view::membership(rows) else { return Vec::new() };
    let mut missing = Vec::new();
    for (_, replica) in membership.configuration.members() {
        let has_row = rows.iter().any(|row| row.replica == Some(replica));
        if !has_row {
            missing.push(Row::new("-".to_owned(), Some(replica), Err("its address is unknown".to_owned())));
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use lockstep_client::{
        Divergence, MemberStatus, Membership, ReplicaStatus, Role, SnapshotFetch, SnapshotsStatus, StateDoubt,
    };
    use lockstep_types::{Change, Configuration, Height, ReplicaId, Slot};
    use serde_json::{Value, json};

    use super::table::table;
    use super::value::value;
    use super::*;
    use crate::fixtures::{genesis, row};
    use crate::view;

    pub(in crate::commands::status) fn rows() -> Vec<Row> {
        let newest = Some(Height::new(7));
        let fetching = Some(SnapshotFetch { height: Height::new(25), chunks: 3, of: 12 });
        let trouble = Some("failed to write snapshot-25: no space left".to_owned());
        vec![
            row(1, SnapshotsStatus { newest, trouble, ..SnapshotsStatus::default() }),
            row(2, SnapshotsStatus { newest, fetching, ..SnapshotsStatus::default() }),
            row(3, SnapshotsStatus::default()),
            Row::new("host-4:7400".to_owned(), None, Err("timed out".to_owned())),
        ]
    }

    #[test]
    fn divergence_is_shown_below_the_table() {
        let mut rows: Vec<Row> = [1, 2].map(|slot| row(slot, SnapshotsStatus::default())).into();
        let text = "is fenced: its state differs from that of a quorum at block 57, key \"a\"; rebuilding the state";
        if let Ok(status) = &mut rows[1].response {
            status.divergence = Some(Divergence {
                doubt: StateDoubt::Fenced,
                block: Height::new(57),
                exact: true,
                key: Some("a".into()),
                witness: Some(Slot::new(1)),
                text: text.to_owned(),
            });
        }
        let table = table(&rows, false);
        assert_eq!(table.lines().last(), Some(&*format!("r2 {text}")), "{table}");
        let json = value(&rows[1], None);
        assert_eq!((&json["divergence"]["state"], &json["divergence"]["key"]), (&json!("fenced"), &json!("a")));
        assert_eq!(value(&rows[0], None)["divergence"], Value::Null);
    }

    #[test]
    fn member_without_address_is_shown() {
        let mut rows: Vec<Row> = [1, 2].map(|slot| row(slot, SnapshotsStatus::default())).into();
        let configuration = genesis().configuration();
        if let Ok(status) = &mut rows[0].response {
            status.membership = Some(Membership { configuration, height: Height::new(0), settled: true });
        }
        rows.extend(missing_members(&rows));
        let table = table(&rows, false);
        let last = table.lines().last().expect("a row for each");
        assert!(last.starts_with("-            r3 03030303  -"), "{table}");
        assert!(last.ends_with("unreachable: its address is unknown"), "{table}");
        assert_eq!(value(&rows[2], None)["replica"], "03".repeat(16));
    }

    #[test]
    fn role_shows_standby_and_removed() {
        let first = genesis().configuration();
        let next = |membership: Configuration, change: &Change| membership.apply(change).expect("a valid change");
        let changes =
            [Change::AddStandby { replica: ReplicaId::from_bytes([4; 16]) }, Change::Remove { slot: Slot::new(2) }];
        let configuration = changes.iter().fold(first, next);
        let newest = Membership { configuration, height: Height::new(9), settled: true };
        let role = |slot| {
            view::role(row(slot, SnapshotsStatus::default()).status().expect("a reachable replica"), Some(&newest))
        };
        assert_eq!([1, 2, 3, 4].map(role), ["follower", "removed", "follower", "standby"]);
    }

    #[test]
    fn service_is_available_if_leader_has_quorum() {
        let follower = || row(2, SnapshotsStatus::default());
        let leader = |connected: &[u32]| {
            let configuration = genesis().configuration();
            let member = |slot: u32| MemberStatus {
                replica: ReplicaId::from_bytes([slot as u8; 16]),
                slot: Slot::new(slot),
                acknowledged: Height::new(20),
                connected: connected.contains(&slot),
                votes: true,
            };
            let status = row(1, SnapshotsStatus::default()).response.expect("a reachable replica");
            let status = ReplicaStatus {
                role: Role::Leader,
                members: (1..=3).map(member).collect(),
                membership: Some(Membership { configuration, height: Height::new(0), settled: true }),
                ..status
            };
            Row::new("host-1:7400".to_owned(), Some(status.replica), Ok(status))
        };
        check_available(&[leader(&[2]), follower()]).expect("two of three");
        check_available(&[follower()]).expect("a ready follower implies a leader");
        assert_eq!(
            check_available(&[leader(&[])]).expect_err("one of three").to_string(),
            "no quorum makes progress (2 of 3 voters are needed); r2: is not connected to the leader; r3: is not \
             connected to the leader"
        );
        let mut alone = follower();
        if let Ok(status) = &mut alone.response {
            status.not_ready = Some("has no leader".to_owned());
        }
        assert!(check_available(&[alone]).expect_err("no leader").to_string().starts_with("there is no leader: "));
    }
}
