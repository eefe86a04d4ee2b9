//! Derives findings about copied data directories and lost blocks.

use lockstep_client::{Warning, WarningKind};

use super::context::Context;
use super::finding::{Finding, Reason, Severity};
use crate::text::one_line;
use crate::view::Row;

/// Returns the finding for a warning of one of these two kinds.
pub fn finding(warning: &Warning, row: &Row, context: &Context) -> Option<Finding> {
    let reason = match warning.kind {
        WarningKind::CopiedVolume => Reason::CopiedVolume,
        WarningKind::LostBlocks => Reason::BlocksLost,
        _ => return None,
    };
    Some(Finding::new(Severity::Wrong, reason, &context.name(row), one_line(&warning.message), warning.kind.remedy()))
}

/// Returns whether a replica does not vote because its data directory is a copy.
pub fn is_copy(row: &Row) -> bool {
    row.warnings.iter().any(|warning| warning.kind == WarningKind::CopiedVolume)
}

#[cfg(test)]
mod tests {
    use lockstep_client::{NotReadyCode, Role};

    use super::*;
    use crate::commands::why::of_replicas;
    use crate::fixtures::{context, first, replica};

    #[test]
    fn missing_leader_is_explained_by_the_copy() {
        let mut rows: Vec<Row> = (2..=3).map(replica).collect();
        for row in &mut rows {
            let status = row.response.as_mut().expect("a status");
            (status.role, status.leader) = (Role::Follower, None);
            status.not_ready = Some("waits".to_owned());
        }
        rows[0].not_ready_code = Some(NotReadyCode::RecoveringLog);
        rows[0].warnings = vec![Warning::new(WarningKind::CopiedVolume, true, "is a copy".to_owned())];
        let diagnosis = of_replicas(&rows, &context(false));
        let no_leader = first(&diagnosis, Severity::Down, Reason::NoLeader);
        assert!(no_leader.message.contains("copied data directory"), "{}", no_leader.message);
        assert_eq!(no_leader.next, WarningKind::CopiedVolume.remedy());
        assert_eq!(diagnosis.findings[1].reason, Reason::CopiedVolume);
    }

    #[test]
    fn lost_blocks_are_a_problem_of_an_available_service() {
        let mut rows: Vec<Row> = (1..=3).map(replica).collect();
        rows[0].warnings = vec![Warning::new(WarningKind::LostBlocks, true, "lost-blocks-5-to-14".to_owned())];
        let finding = first(&of_replicas(&rows, &context(false)), Severity::Wrong, Reason::BlocksLost);
        assert_eq!(finding.message, "lost-blocks-5-to-14");
    }
}
