//! Decides whether a service that has a leader also commits, for `status` and `why` alike.
//!
//! A voter that answers may still be unable to vote, so each is judged by what it says about itself. A faulty one can
//! discount only its own vote that way. If it pretends to vote, the correct ones report that nothing is committed.

use lockstep_client::{NotReadyCode, WarningKind};

use crate::text::one_line;
use crate::view::{self, Row, agreement};

/// Describes why no quorum makes progress, if the statuses show that. `name` gives a replica's display name.
pub fn outage(rows: &[Row], name: impl Fn(&Row) -> String) -> Option<String> {
    let configuration = &view::membership(rows)?.configuration;
    let leader = view::leader(rows);

    // Any reconciled Byzantine status has the connections that f+1 voters see. Otherwise the leader's are used.
    let mut reconciled = None;
    if agreement::is_byzantine(rows) {
        reconciled = rows.iter().filter_map(Row::status).find(|status| !status.members.is_empty());
    }
    let members = match (reconciled, leader) {
        (Some(status), _) | (None, Some((_, status))) => status.members.as_slice(),
        (None, None) => &[],
    };

    // List the voters that do not help to commit, each with its most specific cause.
    let mut obstacles: Vec<String> = Vec::new();
    for (slot, replica) in configuration.voters() {
        let row = rows.iter().find(|row| row.replica == Some(*replica) && row.status().is_some());
        let is_leader = leader.is_some_and(|(_, status)| status.replica == *replica);
        let is_cut_off = !is_leader && members.iter().any(|member| member.slot == *slot && !member.connected);
        let cause = if let Some(cause) = row.and_then(why_cannot_vote) {
            cause
        } else if is_cut_off {
            "is not connected to the leader"
        } else if let Some(cause) = row.and_then(why_stalled) {
            cause
        } else {
            continue;
        };
        let voter = row.map_or(slot.to_string(), &name);
        obstacles.push(format!("{voter}: {}", one_line(cause)));
    }

    let voters = configuration.voters().len();
    let quorum = configuration.quorum();
    let lacks_quorum = voters - obstacles.len() < quorum;
    // In the crash model, only the leader commits, and its followers may not know that anything waits.
    let is_leader_stalled = reconciled.is_none() && leader.is_some_and(|(row, _)| why_stalled(row).is_some());
    if lacks_quorum || is_leader_stalled {
        let causes = obstacles.join("; ");
        return Some(format!("no quorum makes progress ({quorum} of {voters} voters are needed); {causes}"));
    }
    if !agreement::is_ready(rows) {
        let ready = agreement::reports(rows).count(|row| row.status().is_some_and(|status| status.is_ready()));
        return Some(format!("{ready} of {voters} voters are ready to serve requests"));
    }
    None
}

/// Returns whether a quorum of the voters has answered and can vote, so that the verdict needs no report about others.
pub fn has_seen_quorum(rows: &[Row]) -> bool {
    let Some(membership) = view::membership(rows) else { return false };
    let configuration = &membership.configuration;
    let able_to_vote = rows.iter().filter(|row| why_cannot_vote(row).is_none()).filter_map(Row::status);
    let able_voters = able_to_vote.filter(|status| agreement::votes(status, configuration)).count();
    able_voters >= configuration.quorum()
}

/// Returns why a replica cannot vote. One that lags or is fenced still can.
fn why_cannot_vote(row: &Row) -> Option<&str> {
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

/// Returns the cause to show if a replica warns that nothing is committed.
fn why_stalled(row: &Row) -> Option<&str> {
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
