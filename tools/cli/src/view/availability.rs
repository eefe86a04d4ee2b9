//! Decides whether a service that has a leader also commits, for `status` and `why` alike.
//!
//! A voter that answers may still be unable to vote, so each is judged by what it says about itself. A faulty one can
//! discount only its own vote that way. If it pretends to vote, the correct ones report that nothing is committed.

use lockstep_client::{NotReadyCode, WarningKind};
use lockstep_types::{ReplicaId, Slot};

use crate::text::one_line;
use crate::view::{self, Row, agreement};

/// Describes why no quorum makes progress, if the statuses show that. `name` gives a replica's display name.
pub fn outage(rows: &[Row], name: impl Fn(&Row) -> String) -> Option<String> {
    let configuration = &view::membership(rows)?.configuration;
    let leader = view::leader(rows);
    // Any reconciled Byzantine status has the connections that f+1 voters see.
    let agreed = rows.iter().filter_map(Row::status).find(|it| agreement::is_byzantine(rows) && !it.members.is_empty());
    let members = agreed.or(leader.map(|(_, status)| status)).map_or(&[][..], |status| &status.members);
    let obstacle = |(slot, replica): (&Slot, &ReplicaId)| {
        let row = rows.iter().find(|row| row.replica == Some(*replica) && row.status().is_some());
        let leads = leader.is_some_and(|(_, status)| status.replica == *replica);
        let is_cut_off = !leads && members.iter().any(|member| member.slot == *slot && !member.connected);
        let cause = row.and_then(inability).or(is_cut_off.then_some("is not connected to the leader"));
        Some(format!("{}: {}", row.map_or(slot.to_string(), &name), one_line(cause.or(row.and_then(stall))?)))
    };
    let obstacles: Vec<String> = configuration.voters().iter().filter_map(obstacle).collect();
    let (voters, quorum) = (configuration.voters().len(), configuration.quorum());
    let ready = agreement::reports(rows).count(|row| row.status().is_some_and(|status| status.is_ready()));
    // In the crash model, only the leader commits, and its followers may not know that anything waits.
    let is_leader_stalled = agreed.is_none() && leader.is_some_and(|(row, _)| stall(row).is_some());
    if voters - obstacles.len() < quorum || is_leader_stalled {
        Some(format!("no quorum makes progress ({quorum} of {voters} voters are needed); {}", obstacles.join("; ")))
    } else {
        (!agreement::is_ready(rows)).then(|| format!("{ready} of {voters} voters are ready to serve requests"))
    }
}

/// Returns whether a quorum of the voters has answered and can vote, so that the verdict needs no report about others.
pub fn has_seen_quorum(rows: &[Row]) -> bool {
    let Some(configuration) = view::membership(rows).map(|it| &it.configuration) else { return false };
    let able = rows.iter().filter(|row| inability(row).is_none()).filter_map(Row::status);
    able.filter(|status| agreement::votes(status, configuration)).count() >= configuration.quorum()
}

/// Returns why a replica cannot vote. One that lags or is fenced still can.
fn inability(row: &Row) -> Option<&str> {
    use NotReadyCode::{DiskStalled, RecoveringLog, Retired, Starting, Unresponsive};
    if let Some(warning) = row.warnings.iter().find(|warning| warning.kind == WarningKind::DiskStalled) {
        return Some(&warning.message);
    }
    match row.not_ready_code? {
        DiskStalled if is_disk_low(row) => Some(DISK_FULL),
        DiskStalled | RecoveringLog | Retired | Starting | Unresponsive => row.status()?.not_ready.as_deref(),
        _ => None,
    }
}

const DISK_FULL: &str = "its disk is full";

fn is_disk_low(row: &Row) -> bool {
    row.usage.is_some_and(|usage| usage.disk_low)
}

fn stall(row: &Row) -> Option<&str> {
    let warning = row.warnings.iter().find(|warning| warning.kind == WarningKind::Progress)?;
    Some(if is_disk_low(row) { DISK_FULL } else { &warning.message })
}

#[cfg(test)]
mod tests {
    use lockstep_client::Warning;

    use super::*;
    use crate::commands::status::check_available;
    use crate::commands::why::{Reason, Severity, of_replicas};
    use crate::fixtures::{context, first, replica};
    use crate::view::agreement::tests::healthy;

    /// Returns the cause of an outage, after checking that `status` and `why` agree.
    fn verdict(rows: &[Row]) -> Option<String> {
        let diagnosis = of_replicas(rows, &context(true));
        let is_down = diagnosis.text().starts_with("kv is unavailable");
        assert_eq!(check_available(rows).is_err(), is_down, "{}", diagnosis.text());
        is_down.then(|| first(&diagnosis, Severity::Down, Reason::NoProgress).message)
    }

    fn both_models() -> [Vec<Row>; 2] {
        [(1..=3).map(replica).collect(), healthy()]
    }

    fn make_unready(row: &mut Row, code: NotReadyCode) {
        row.not_ready_code = Some(code);
        row.response.as_mut().expect("a status").not_ready = Some(format!("{code:?}"));
    }

    fn make_stalled(row: &mut Row) {
        row.warnings.push(Warning::new(WarningKind::Progress, true, "has waited".to_owned()));
    }

    #[test]
    fn reachable_voters_that_cannot_vote_are_no_quorum() {
        for code in [NotReadyCode::RecoveringLog, NotReadyCode::DiskStalled, NotReadyCode::Unresponsive] {
            for mut rows in both_models() {
                make_unready(&mut rows[1], code);
                make_unready(&mut rows[2], NotReadyCode::Lagging);
                assert_eq!(verdict(&rows), None);
                make_unready(&mut rows[2], code);
                assert!(verdict(&rows).expect("an outage").ends_with(&format!("kv-1: {code:?}; kv-2: {code:?}")));
            }
        }
    }

    #[test]
    fn ready_voters_that_commit_nothing_are_unavailable() {
        let [mut crash, mut byzantine] = both_models();
        make_stalled(&mut crash[0]);
        assert!(verdict(&crash).expect("an outage").ends_with("kv-0: has waited"));

        make_stalled(&mut byzantine[0]);
        assert_eq!(verdict(&byzantine), None, "the leader may lie");
        make_stalled(&mut byzantine[1]);
        byzantine[1].usage.get_or_insert_default().disk_low = true;
        assert!(verdict(&byzantine).expect("an outage").ends_with("kv-1: its disk is full"));
    }

    #[test]
    fn service_without_a_ready_replica_is_unavailable() {
        for mut rows in both_models() {
            rows.iter_mut().for_each(|row| make_unready(row, NotReadyCode::Lagging));
            assert!(verdict(&rows).expect("an outage").starts_with("0 of "));
        }
    }

    #[test]
    fn idle_voters_whose_disks_hang_are_no_quorum() {
        let warning = Warning::new(WarningKind::DiskStalled, true, "hangs".to_owned());
        for mut rows in both_models() {
            rows[0].warnings.push(warning.clone());
            assert_eq!(verdict(&rows), None, "another voter can lead");
            rows[1].warnings.push(warning.clone());
            assert!(verdict(&rows).expect("an outage").ends_with("kv-0: hangs; kv-1: hangs"));
        }
    }
}
