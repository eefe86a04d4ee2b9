//! The part of the pod template that makes replicas wait for a restore.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::EnvVar;
use lockstep_api::resource::RestorePhase;

use super::ClaimTemplate;
use crate::model::validate::Service;

/// The variable that makes a replica refuse clients until an import has finished.
const AWAIT_RESTORE: &str = "LOCKSTEP_AWAIT_RESTORE";

/// Makes the replicas of `set` wait for a restore, if they should.
///
/// Once it runs a service, an `existing` StatefulSet keeps its setting, so adding or removing `spec.restore` restarts
/// nothing. The variable has no effect on replicas that have data.
pub fn await_restore(mut set: StatefulSet, service: &Service, existing: Option<&StatefulSet>) -> StatefulSet {
    // A StatefulSet that was made for this resource follows the spec until there is a genesis.
    let is_own = |set: &StatefulSet| {
        ClaimTemplate::read(set).is_some_and(|template| template.made_for() == Some(&service.owner.uid))
    };
    let should_await = match existing {
        Some(existing) if service.recorded.is_some() || !is_own(existing) => is_awaiting(existing),
        Some(_) | None => service.restore.is_some() && recorded_phase(service) != Some(RestorePhase::Refused),
    };
    if should_await {
        let containers =
            set.spec.iter_mut().flat_map(|spec| &mut spec.template.spec).flat_map(|pod| &mut pod.containers);
        for container in containers {
            let variable = EnvVar { name: AWAIT_RESTORE.to_owned(), value: Some("true".to_owned()), value_from: None };
            container.env.get_or_insert_default().push(variable);
        }
    }
    set
}

/// Returns true if the replicas of `set` start with the setting that makes them wait for a restore.
pub fn is_awaiting(set: &StatefulSet) -> bool {
    let containers = set.spec.iter().flat_map(|spec| &spec.template.spec).flat_map(|pod| &pod.containers);
    containers.flat_map(|container| container.env.iter().flatten()).any(|variable| variable.name == AWAIT_RESTORE)
}

/// Returns the phase of the restore in the stored status.
pub fn recorded_phase(service: &Service) -> Option<RestorePhase> {
    service.status.restore.as_ref().map(|status| status.phase)
}
