//! Derives findings about the replicas' disks, connections and files, and about the state quota.

use lockstep_client::{ConnectionLimitSource, Usage, Warning, WarningKind};
use lockstep_types::FeatureLevel;
use lockstep_types::quota::{STATE_BYTES_MAX, UNSHEETED_STATE_BYTES_MAX};

use super::context::Context;
use super::finding::{Finding, Reason, Severity};
use crate::commands::quota::{newest_usage, overcommitment, shrink_advice, size};
use crate::text::one_line;
use crate::view::Row;

/// Returns the findings about resources that have run out or are damaged.
pub fn findings(rows: &[Row], context: &Context) -> Vec<Finding> {
    let mut found = Vec::new();
    for row in rows {
        let of_replica = [disk(row, context), connections(row, context), corruption(row, context)];
        found.extend(of_replica.into_iter().flatten());
    }
    for row in rows {
        found.extend(row.warnings.iter().filter_map(|reported| warning(reported, row, context)));
    }
    let of_service = [quota(rows, context), capacity(rows, context)];
    found.extend(of_service.into_iter().flatten());
    found
}

/// Turns a replica's warning into a finding, unless another finding covers it.
fn warning(warning: &Warning, row: &Row, context: &Context) -> Option<Finding> {
    if let Some(finding) = super::rollback::finding(warning, row, context) {
        return Some(finding);
    }
    let reason = match warning.kind {
        WarningKind::Connections if connections(row, context).is_some() => return None,
        WarningKind::Disk if disk(row, context).is_some() => return None,
        // The verdict on the service covers a stall. If the others commit, this replica shows as lagging.
        WarningKind::Progress => return None,
        kind if kind.is_degradation() => Reason::ReplicaDegraded,
        _ if warning.is_reached => Reason::LimitReached,
        _ => Reason::LimitNear,
    };
    let severity = if warning.needs_action() { Severity::Wrong } else { Severity::Note };
    Some(Finding::new(severity, reason, &context.name(row), one_line(&warning.message), warning.kind.remedy()))
}

fn disk(row: &Row, context: &Context) -> Option<Finding> {
    if !row.usage?.disk_low {
        return None;
    }
    let make_space = match context.has_operator {
        true => "raise spec.storage.size; the storage class must allow volume expansion",
        false => "free up space on the disk",
    };
    // Beside a low disk, the replica warns only if deletes would not help.
    let exhaustion = row.warnings.iter().find(|warning| warning.kind == WarningKind::Disk && warning.is_reached);
    let (message, next) = match exhaustion {
        Some(warning) => (one_line(&warning.message), make_space.to_owned()),
        None => {
            let message = "the disk is nearly full, so writes that do not shrink the state may be refused";
            (message.to_owned(), format!("delete data, or {make_space}"))
        }
    };
    Some(Finding::new(Severity::Wrong, Reason::DiskFull, &context.name(row), message, &next))
}

const RAISE_LEVEL: &str = "let the service reach feature level 7, below which it holds at most 15 GiB: upgrade all \
                           replicas, and do not pin their level; at that level, their memory and volumes set the limit";

/// Returns whether a replica's capacity is just the most that a snapshot holds at the service's feature level.
fn is_bounded_by_level(rows: &[Row], usage: &Usage) -> bool {
    let mut machines = rows.iter().filter_map(|row| row.machine.as_ref());
    let has_sheets = machines.any(|machine| machine.feature_level >= FeatureLevel::SHEETS);
    !has_sheets && usage.capacity_bytes == Some(UNSHEETED_STATE_BYTES_MAX)
}

fn quota(rows: &[Row], context: &Context) -> Option<Finding> {
    let usage = newest_usage(rows).filter(Usage::is_nearly_full)?;
    let message = format!(
        "the state uses {}% of its quota ({} of {} bytes); writes that would exceed the quota are refused",
        usage.quota_percent()?,
        usage.state_bytes,
        usage.quota_bytes?
    );
    if usage.quota_bytes >= Some(STATE_BYTES_MAX) {
        let next = format!("{}; no service holds more than {}", shrink_advice(rows), size(STATE_BYTES_MAX));
        return Some(Finding::new(Severity::Wrong, Reason::QuotaNearlyFull, &context.service, message, &next));
    }
    let raise = match (context.has_operator, usage.quota_automatic) {
        (_, true) if is_bounded_by_level(rows, &usage) => RAISE_LEVEL,
        (true, true) => {
            "raise the memory limit in spec.pod.resources and spec.storage.size, from which the quota is derived"
        }
        (true, false) => "raise spec.quota",
        (false, true) => "give the replicas more memory and disk, from which the quota is derived",
        (false, false) => &format!("raise the quota with `lockstep {}`", context.change("quota set SIZE")),
    };
    let next = format!("{}, or {raise}", shrink_advice(rows));
    Some(Finding::new(Severity::Wrong, Reason::QuotaNearlyFull, &context.service, message, &next))
}

/// Returns a finding if the quota is above what a replica's memory and volume hold.
fn capacity(rows: &[Row], context: &Context) -> Option<Finding> {
    let message = overcommitment(rows)?;
    let usage = newest_usage(rows)?;
    let exceeds_any_service = usage.quota_bytes > Some(STATE_BYTES_MAX);
    let next = match (context.has_operator, usage.quota_automatic) {
        (true, false) if exceeds_any_service => "lower or remove spec.quota",
        (false, false) if exceeds_any_service => {
            &format!("lower the quota with `lockstep {}`", context.change("quota set auto"))
        }
        (_, false) if is_bounded_by_level(rows, &usage) => &format!("lower the quota, or {RAISE_LEVEL}"),
        (true, true) => "raise the memory limit in spec.pod.resources and spec.storage.size",
        (true, false) => {
            "lower or remove spec.quota, or raise the memory limit in spec.pod.resources and spec.storage.size"
        }
        (false, true) => "give the replicas more memory and disk",
        (false, false) => &format!(
            "lower the quota with `lockstep {}`, or give the replicas more memory and disk",
            context.change("quota set auto")
        ),
    };
    Some(Finding::new(Severity::Wrong, Reason::QuotaAboveCapacity, &context.service, message, next))
}

fn connections(row: &Row, context: &Context) -> Option<Finding> {
    let connections = row.connections.filter(|connections| connections.is_limited())?;
    let message =
        format!("the replica reached its limit of {} client connections and refuses new ones", connections.limit);
    let raise = match (connections.limit_source, context.has_operator) {
        (ConnectionLimitSource::Memory, true) => "raise the memory limit in spec.pod.resources",
        (ConnectionLimitSource::Memory, false) => "raise the replica's memory limit",
        (ConnectionLimitSource::OpenFiles, true) => "raise the container runtime's limit on open files",
        (ConnectionLimitSource::OpenFiles, false) => "raise the hard limit on open files (ulimit -Hn)",
        (_, true) => "add replicas",
        (_, false) => "raise --max-connections",
    };
    let next = format!("let clients share connections and close idle ones, or {raise}");
    Some(Finding::new(Severity::Wrong, Reason::ConnectionLimit, &context.name(row), message, &next))
}

fn corruption(row: &Row, context: &Context) -> Option<Finding> {
    let found = row.corruption.as_ref()?;
    let state = if row.status()?.is_ready() { "repaired" } else { "is repairing" };
    let message = format!("the replica found corrupt data since its start, and {state} it: {}", one_line(&found.last));
    let next = "check its disk, and replace the replica if this recurs";
    Some(Finding::new(Severity::Note, Reason::CorruptionRepaired, &context.name(row), message, next))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lockstep_client::{ConnectionsStatus, Corruption};

    use super::*;
    use crate::commands::why::{Diagnosis, of_replicas};
    use crate::fixtures::{context, first, replica};

    fn diagnose(has_operator: bool, change: impl Fn(&mut Row)) -> Diagnosis {
        let mut rows = [replica(1), replica(2), replica(3)];
        rows.iter_mut().for_each(change);
        of_replicas(&rows, &context(has_operator))
    }

    #[test]
    fn low_disk_is_reported_once_for_all_replicas() {
        let diagnosis = diagnose(true, |row| {
            row.usage.get_or_insert_default().disk_low = true;
            row.response.as_mut().expect("a status").snapshots.trouble = Some("no space left".to_owned());
        });
        let finding = first(&diagnosis, Severity::Wrong, Reason::DiskFull);
        assert_eq!((finding.about.as_str(), diagnosis.findings.len()), ("kv-0, kv-1, kv-2", 1));
        assert!(finding.next.contains("spec.storage.size"), "{finding:?}");
    }

    #[test]
    fn exhausted_disk_gets_no_advice_to_delete() {
        let diagnosis = diagnose(false, |row| {
            row.usage.get_or_insert_default().disk_low = true;
            row.warnings = vec![Warning::new(WarningKind::Disk, true, "even deletes are refused".into())];
        });
        let finding = first(&diagnosis, Severity::Wrong, Reason::DiskFull);
        assert_eq!((&*finding.message, &*finding.next), ("even deletes are refused", "free up space on the disk"));
        assert_eq!(diagnosis.findings.len(), 1);
    }

    #[test]
    fn warnings_are_escaped_and_get_a_remedy() {
        let with =
            |kind, is_reached| diagnose(true, |row| row.warnings = vec![Warning::new(kind, is_reached, "a\nb".into())]);
        let finding = first(&with(WarningKind::Inodes, false), Severity::Wrong, Reason::LimitNear);
        assert_eq!((&*finding.message, &*finding.next), (r"a\nb", WarningKind::Inodes.remedy()));
        first(&with(WarningKind::Sessions, false), Severity::Note, Reason::LimitNear);
        first(&with(WarningKind::Sessions, true), Severity::Wrong, Reason::LimitReached);
    }

    #[test]
    fn quota_is_reported_from_ninety_percent() {
        let with = |state_bytes| {
            diagnose(true, |row| {
                let usage = row.usage.get_or_insert_default();
                (usage.state_bytes, usage.quota_bytes) = (state_bytes, Some(1000));
            })
        };
        assert_eq!(with(899).findings, []);
        let finding = first(&with(950), Severity::Wrong, Reason::QuotaNearlyFull);
        assert!(finding.message.contains("95% of its quota") && finding.next.contains("spec.quota"), "{finding:?}");
    }

    #[test]
    fn full_etcd_service_is_advised_to_compact() {
        let diagnosis = diagnose(true, |row| {
            let usage = row.usage.get_or_insert_default();
            (usage.state_bytes, usage.quota_bytes) = (950, Some(1000));
            row.response.as_mut().expect("a status").state_machine = lockstep_types::Genesis::ETCD.to_owned();
        });
        let finding = first(&diagnosis, Severity::Wrong, Reason::QuotaNearlyFull);
        assert_eq!(finding.next, "compact the history with `etcdctl compaction REVISION`, or raise spec.quota");
    }

    #[test]
    fn quota_above_the_capacity_is_a_problem() {
        let with = |quota_bytes| {
            diagnose(false, |row| {
                let usage = row.usage.get_or_insert_default();
                (usage.quota_bytes, usage.capacity_bytes) = (Some(quota_bytes), Some(1 << 30));
            })
        };
        assert_eq!(with(1 << 30).findings, []);
        let finding = first(&with(2 << 30), Severity::Wrong, Reason::QuotaAboveCapacity);
        assert!(finding.message.contains("1.0 GiB") && finding.next.contains("more memory and disk"), "{finding:?}");
        let finding = first(&with(2 << 40), Severity::Wrong, Reason::QuotaAboveCapacity);
        assert!(finding.message.contains("any service") && finding.next.ends_with("quota set auto`"), "{finding:?}");
    }

    #[test]
    fn quota_above_what_an_earlier_level_holds_is_not_blamed_on_the_resources() {
        let advice_at = |level| {
            let diagnosis = diagnose(false, |row| {
                row.machine.get_or_insert_default().feature_level = level;
                let usage = row.usage.get_or_insert_default();
                usage.quota_bytes = Some(100 << 30);
                usage.capacity_bytes = Some(UNSHEETED_STATE_BYTES_MAX);
            });
            first(&diagnosis, Severity::Wrong, Reason::QuotaAboveCapacity).next.clone()
        };
        let advice = advice_at(FeatureLevel::LARGE_STATES);
        assert!(advice.contains("feature level 7") && !advice.contains("more memory"), "{advice}");
        // A memory limit of 480 MiB yields the same capacity.
        let advice = advice_at(FeatureLevel::SHEETS);
        assert!(advice.contains("more memory") && !advice.contains("feature level"), "{advice}");
    }

    #[test]
    fn connection_limit_is_reported_with_its_source() {
        let with = |seconds| {
            let mut connections = ConnectionsStatus::default();
            (connections.limit, connections.limit_source) = (800, ConnectionLimitSource::OpenFiles);
            connections.last_refused = Some(Duration::from_secs(seconds));
            diagnose(false, |row| row.connections = Some(connections))
        };
        assert!(first(&with(1), Severity::Wrong, Reason::ConnectionLimit).next.contains("open files"));
        assert_eq!(with(600).findings, []);
    }

    #[test]
    fn repaired_corruption_is_a_note() {
        let mut found = Corruption::default();
        found.last = "chunk-7 is damaged".to_owned();
        let diagnosis = diagnose(false, |row| row.corruption = Some(found.clone()));
        let finding = first(&diagnosis, Severity::Note, Reason::CorruptionRepaired);
        assert!(finding.message.ends_with("repaired it: chunk-7 is damaged"), "{finding:?}");
    }
}
