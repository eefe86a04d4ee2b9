//! `lockstep members list`: shows the members as the leader sees them. Without a leader, it uses the replica with the
//! highest epoch. For a Byzantine service, it shows what f+1 voters see.

use lockstep_client::{MemberStatus, ReplicaStatus, Role};
use serde_json::{Value, json};

use crate::CliError;
use crate::connect::options::ServiceOptions;
use crate::connect::survey;
use crate::output::table::{Cell, Tone, lag_tone, render};
use crate::output::{Output, has_colours};
use crate::view::names::named;
use crate::view::{self, Row, agreement};

/// Queries the replicas and prints the members.
///
/// # Errors
/// Fails if no replica is reachable or none knows the membership.
pub async fn run(service: &ServiceOptions, output: Output) -> Result<(), CliError> {
    let rows = survey::survey_service(service).await?;
    if agreement::is_byzantine(&rows) {
        agreement::require_membership(&rows)?;
    }
    let bootstrapped = rows.iter().filter_map(Row::status).filter(|status| status.membership.is_some());
    let source =
        view::leader(&rows).map(|(_, status)| status).or_else(|| bootstrapped.max_by_key(|status| status.epoch));
    let Some(status) = source else {
        return Err(CliError::Failed(
            "no replica knows the membership yet: they are starting or not bootstrapped; try again".to_owned(),
        ));
    };
    output.print(table(status, &rows, has_colours()).as_bytes(), &value(status, &rows))
}

const COLUMNS: usize = 7;
const HEADER: [&str; COLUMNS] = ["SLOT", "REPLICA", "ADDRESS", "MEMBER", "ACKNOWLEDGED", "LAG", "CONNECTED"];

/// Returns the number of the leader's blocks that `member` has not acknowledged, or `None` if `status` is not the
/// leader's.
fn lag(status: &ReplicaStatus, member: &MemberStatus) -> Option<u64> {
    (status.role == Role::Leader).then(|| status.head.above(member.acknowledged))
}

fn table(status: &ReplicaStatus, rows: &[Row], colours: bool) -> String {
    let service = status.service.map(|service| service.to_string()).unwrap_or_default();
    let mut text = format!("service {service}");
    if let Some(membership) = view::membership(rows) {
        let settled = if membership.settled { "settled" } else { "not settled: keep removed replicas running" };
        text += &format!("  epoch {}, {settled}", membership.configuration.epoch().get());
    }
    text += "\n\n";
    let lines: Vec<[Cell; COLUMNS]> = status.members.iter().map(|member| cells(status, member, rows)).collect();
    text += &render(HEADER, &lines, colours);
    if status.role != Role::Leader {
        text += "\nthere is no leader, so connection states are unknown; see `lockstep status`\n";
    }
    text.trim_end().to_owned()
}

fn cells(status: &ReplicaStatus, member: &MemberStatus, rows: &[Row]) -> [Cell; COLUMNS] {
    let dash = || "-".to_owned();
    let is_leader = status.role == Role::Leader;
    let connected = match (is_leader, member.replica == status.replica, member.connected) {
        (false, _, _) => dash().into(),
        (true, true, _) => "leader".into(),
        (true, false, true) => Cell::new("yes", Tone::Good),
        (true, false, false) => Cell::new("no", Tone::Bad),
    };
    let lag = lag(status, member);
    [
        member.slot.to_string().into(),
        (&member.replica.to_string()[..8]).into(),
        named(member.slot, member.replica, rows).address.unwrap_or_else(dash).into(),
        if member.votes { "voter" } else { "standby" }.into(),
        if is_leader { member.acknowledged.to_string() } else { dash() }.into(),
        lag.map_or_else(|| dash().into(), |lag| Cell::new(lag.to_string(), lag_tone(lag))),
        connected,
    ]
}

fn value(status: &ReplicaStatus, rows: &[Row]) -> Value {
    let is_leader = status.role == Role::Leader;
    let membership = view::membership(rows);
    let member = |member: &MemberStatus| {
        json!({
            "slot": member.slot.get(),
            "replica": member.replica.to_string(),
            "address": named(member.slot, member.replica, rows).address,
            "votes": member.votes,
            "leads": is_leader && member.replica == status.replica,
            "acknowledged": is_leader.then(|| member.acknowledged.get()),
            "lag": lag(status, member),
            "connected": is_leader.then_some(member.connected),
        })
    };
    let removed = membership.into_iter().flat_map(|membership| membership.configuration.removed());
    let removed = removed.map(|(slot, replica)| json!({"slot": slot.get(), "replica": replica.to_string()}));
    json!({
        "service": status.service.map(|service| service.to_string()),
        "epoch": membership.map(|membership| membership.configuration.epoch().get()),
        "settled": membership.map(|membership| membership.settled),
        "members": status.members.iter().map(member).collect::<Vec<_>>(),
        "removed": removed.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use lockstep_client::SnapshotsStatus;
    use lockstep_types::{Height, ReplicaId, Slot};

    use super::*;
    use crate::fixtures::row;

    fn leader() -> ReplicaStatus {
        let member = |slot: u8, acknowledged, connected, votes| MemberStatus {
            replica: ReplicaId::from_bytes([slot; 16]),
            slot: Slot::new(u32::from(slot)),
            acknowledged: Height::new(acknowledged),
            connected,
            votes,
        };
        let members = vec![member(1, 30, true, true), member(2, 28, false, true), member(4, 9, true, false)];
        let status = row(1, SnapshotsStatus::default()).response.expect("a reachable replica");
        ReplicaStatus { role: Role::Leader, members, ..status }
    }

    #[test]
    fn table_shows_replication_progress() {
        let rows = [row(1, SnapshotsStatus::default()), row(4, SnapshotsStatus::default())];
        let expected = "\
service 

SLOT  REPLICA   ADDRESS      MEMBER   ACKNOWLEDGED  LAG  CONNECTED
r1    01010101  host-1:7400  voter    30            0    leader
r2    02020202  -            voter    28            2    no
r4    04040404  host-4:7400  standby  9             21   yes";
        assert_eq!(table(&leader(), &rows, false), expected);
        let value = value(&leader(), &rows);
        assert_eq!(value["members"][2]["lag"], 21);
        assert_eq!(value["members"][1]["connected"], false);
    }

    #[test]
    fn table_without_leader_omits_progress() {
        let status = ReplicaStatus { role: Role::Follower, ..leader() };
        let text = table(&status, &[], false);
        assert!(text.contains("r2    02020202  -        voter    -             -    -"), "{text}");
        assert!(
            text.ends_with("there is no leader, so connection states are unknown; see `lockstep status`"),
            "{text}"
        );
    }
}
