//! Applies a corrected `spec.storage` to a service that never got a volume, for example after a misspelt class.
//!
//! Neither a StatefulSet's claim template nor an unbound claim can be changed, so both are deleted and created again.
//! Only [vacant](crate::model::observed::Claim::vacant) claims are deleted, so no data is at stake.

use super::decision::{Action, Decision};
use crate::build::ClaimTemplate;
use crate::model::observed::Observed;
use crate::model::validate::Service;

/// Returns the next deletion: first the StatefulSet, which would recreate the claims, and then the claims.
pub fn reset(service: &Service, observed: &Observed) -> Option<Decision> {
    let has_run = observed.pods.values().any(|pod| pod.replica.is_some());
    // Together with `spec.restore`, `spec.serviceId` does not promise that volumes exist.
    let expects_volumes = service.adopt.is_some() && service.restore.is_none();
    if service.recorded.is_some() || expects_volumes || has_run {
        return None;
    }

    let Some(set) = observed.stateful_set() else {
        // A stopped service needs no exception: a vacant claim has no volume, even if an earlier resource left it.
        let claims = observed.claims.iter().filter(|(_, claim)| !claim.terminating);
        let claims: Vec<_> =
            claims.filter_map(|(ordinal, claim)| Some((*ordinal, claim.uid.clone(), claim.vacant.clone()?))).collect();
        return (!claims.is_empty()).then_some(Decision::Act(Action::DeleteVacantClaims { claims }));
    };

    let is_template_outdated = ClaimTemplate::read(set).is_some_and(|template| !template.was_built_for(service));
    let all_vacant = observed.claims.values().all(|claim| claim.vacant.is_some());
    if !is_template_outdated || !all_vacant {
        return None;
    }
    let uid = set.metadata.uid.clone()?;
    Some(Decision::Act(Action::DeleteStatefulSet { uid }))
}
