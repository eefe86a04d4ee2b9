//! Finds out whether the code of the spec would be the first to migrate a restored state.
//!
//! A restored state brings the code that wrote it. If the spec names other code at that time, `status.code` records
//! that hash, until the code is active or the spec names another. `spec.restore.keepCode` holds back only the recorded
//! code, so the field can stay in Git through later upgrades:
//!
//! | Step | Spec | Active | Record | With `keepCode` |
//! |---|---|---|---|---|
//! | A backup from before the faulty code B is restored | B | A | B | B is held back |
//! | The operator restarts | B | A | B | B is held back |
//! | The user names the corrected code C | C | A | | C is activated |
//! | The user returns to B | B | C | | B is activated |
//!
//! Hashes have no order, so older code on newer data is the same case. Each site keeps its own record, because any of
//! them can become the primary.

use lockstep_api::resource::RestorePhase;
use lockstep_client::StatusReport;
use lockstep_types::{CodeId, Deployment};

use crate::model::observed::Observed;
use crate::model::validate::Service;

/// Returns the active code, if it differs from the code of the spec, and the spec has named that since the restore.
pub fn differing_code(service: &Service, observed: &Observed, deployment: &Deployment) -> Option<CodeId> {
    let wanted = service.code.as_ref()?.id;
    let active = deployment.active?.id;
    let is_named_since_restore = match &service.status.code {
        Some(code) => code.sha256_at_restore == Some(wanted.to_string()),
        // The status has no code during a restore, so this is the first look at the restored state.
        None => is_restored(service, observed),
    };
    if is_named_since_restore && active != wanted { Some(active) } else { None }
}

/// Returns true if the spec asks to keep the restored code.
pub fn is_kept(service: &Service) -> bool {
    service.restore.as_ref().is_some_and(|restore| restore.keep_code)
}

/// Returns true if `deployment` may predate the end of the import, which a restore's first replica is enough to report.
pub fn may_be_missing(observed: &Observed, deployment: &Deployment) -> bool {
    let is_importing = |report: &StatusReport| report.restore.as_ref().is_some_and(|restore| !restore.finished);
    deployment.active.is_none() && observed.details.all_reports().any(|(_, report)| is_importing(report))
}

fn is_restored(service: &Service, observed: &Observed) -> bool {
    if service.status.restore.as_ref().is_some_and(|restore| restore.phase == RestorePhase::Completed) {
        return true;
    }
    // The status lags by one reconcile.
    let Some(genesis) = &service.recorded else { return false };
    let has_imported = |report: &StatusReport| report.restore.as_ref().is_some_and(|restore| restore.finished);
    service.restore.is_some() && observed.voters_confirm(genesis, has_imported)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use lockstep_api::resource::Status;
    use lockstep_client::ReplicaStatus;

    use super::*;
    use crate::cluster::fake_api::{FakeApi, Reply};
    use crate::conditions::{self, CODE_ACTIVE, tests::at};
    use crate::decide::Decision;
    use crate::features::code::fixtures::{NEW, OLD, observed, running, yaml};
    use crate::features::code::{Driver, Progress};
    use crate::model::restore::hash;
    use crate::model::validate::tests::{genesis, service};

    const FIXED: CodeId = CodeId([0xcc; 32]);
    const KEEP: &str = "restore: {manual: true, keepCode: true}";
    const MIGRATE: &str = "restore: {manual: true}";
    const HELD: Progress = Progress::HeldBack { restored: OLD };
    /// The specs name no source, so this is the first step of an activation.
    const RELEASED: Progress = Progress::WaitingForUpload;

    fn spec(wanted: CodeId, field: &str) -> Service {
        let yaml = yaml("").replace(&NEW.to_string(), &wanted.to_string());
        Service { recorded: Some(genesis(3)), ..service(&format!("{yaml}\n  {field}\n")) }
    }

    /// Returns three replicas, of which the last `finished` report the end of the import.
    fn restored(deployment: &Deployment, finished: usize) -> Observed {
        let mut observed = observed(deployment);
        for (ordinal, id) in genesis(3).voters.into_iter().enumerate() {
            let status = ReplicaStatus { service: Some(genesis(3).service), ..ReplicaStatus::unborn(id, 1) };
            let mut report = StatusReport::new(status, None);
            report.restore.get_or_insert_default().finished = ordinal + finished >= 3;
            observed.details.reports.insert(ordinal, report);
        }
        observed
    }

    /// Reconciles with an operator that has just started, so that only the status carries anything over.
    fn reconcile(status: &mut Status, service: Service, observed: &Observed) -> Progress {
        let context = FakeApi::new(|_: &str, _: &str| Reply::NotFound).context();
        let service = Service { status: status.clone(), ..service };
        let progress = Driver::default().step(&context, &service, observed, true, Instant::now()).unwrap();
        *status = conditions::status(&service, observed, &Decision::Converged, None, &[&progress], &at(1));
        progress
    }

    #[track_caller]
    fn assert_names_both_hashes(status: &Status) {
        let message = &status.condition(CODE_ACTIVE).unwrap().message;
        assert!(message.contains(&OLD.to_string()) && message.contains(&NEW.to_string()), "{message}");
    }

    #[tokio::test]
    async fn restored_code_is_kept_through_restarts_and_outages_until_the_field_goes() {
        let volume = format!("volume: {{claimName: old, block: {}}}", "a".repeat(64));
        for source in ["manual: true", "store: {volume: {claimName: backups}}", &volume] {
            let keep = format!("restore: {{{source}, keepCode: true}}");
            let migrate = format!("restore: {{{source}}}");
            assert_eq!(hash(&spec(NEW, &keep)), hash(&spec(NEW, &migrate)));

            for released in [migrate.as_str(), ""] {
                let mut status = Status::default();
                let replicas = restored(&running(OLD), 3);
                assert_eq!(reconcile(&mut status, spec(NEW, &keep), &replicas), HELD);
                assert_eq!(reconcile(&mut status, spec(NEW, &keep), &Observed::default()), Progress::Unknown);
                assert_eq!(reconcile(&mut status, spec(NEW, &keep), &replicas), HELD);
                assert_names_both_hashes(&status);
                assert_eq!(reconcile(&mut status, spec(NEW, released), &replicas), RELEASED);
            }
        }
    }

    #[tokio::test]
    async fn field_holds_back_no_later_code() {
        let replicas = restored(&running(OLD), 3);
        for (at_restore, later) in [(NEW, FIXED), (NEW, OLD), (OLD, FIXED)] {
            for meanwhile in [&replicas, &Observed::default()] {
                let mut status = Status::default();
                reconcile(&mut status, spec(at_restore, KEEP), &replicas);
                assert_ne!(reconcile(&mut status, spec(later, KEEP), meanwhile), HELD);
                assert_eq!(reconcile(&mut status, spec(NEW, KEEP), &replicas), RELEASED);
            }
        }
    }

    #[tokio::test]
    async fn service_that_was_not_restored_is_upgraded() {
        assert_eq!(reconcile(&mut Status::default(), spec(NEW, KEEP), &observed(&running(OLD))), RELEASED);
    }

    #[tokio::test]
    async fn status_names_the_migration_and_the_field_can_still_stop_it() {
        let mut status = Status::default();
        let replicas = restored(&running(OLD), 3);
        assert_eq!(reconcile(&mut status, spec(NEW, MIGRATE), &replicas), RELEASED);
        assert_names_both_hashes(&status);
        assert_eq!(reconcile(&mut status, spec(NEW, KEEP), &replicas), HELD);
    }

    #[tokio::test]
    async fn replica_that_still_imports_does_not_release_the_code() {
        let mut status = Status::default();
        let empty = Deployment::default();
        assert_eq!(reconcile(&mut status, spec(NEW, KEEP), &restored(&empty, 1)), Progress::Unknown);
        // A restored state that really has no code gets that of the spec.
        assert_eq!(reconcile(&mut status, spec(NEW, KEEP), &restored(&empty, 3)), RELEASED);
    }
}
