//! The parts of the status that describe volume claims: their size and class, and unused claims that the operator
//! will not delete.

use lockstep_api::reason::Reason;

use crate::build::has_class;
use crate::model::observed::Observed;
use crate::model::problem::Problem;
use crate::model::validate::Service;

/// Returns a message about the unused claims that are not marked with a service, if there are any.
///
/// A replica that never joined, or an operator of an earlier release, leaves such claims behind. Their contents are
/// unknown, so the operator does not delete them.
pub(super) fn unmarked(service: &Service, observed: &Observed) -> Option<String> {
    service.recorded.as_ref()?;
    let first_unused = observed.size.map_or(service.replicas, |size| size.max(service.replicas));
    let has_no_pod =
        |ordinal: &usize| !observed.pods.contains_key(ordinal) && !observed.foreign_pods.contains_key(ordinal);
    let claims: Vec<String> = observed
        .claims
        .range(first_unused..)
        .filter(|(ordinal, claim)| !claim.terminating && claim.service.is_none() && has_no_pod(ordinal))
        .map(|(ordinal, _)| service.claim_name(*ordinal))
        .collect();
    if claims.is_empty() {
        return None;
    }
    let names = claims.join(" ");
    let claims = claims.join(", ");
    Some(format!(
        "volume claim {claims} is unused but not marked with a service, so it is kept; if its data is not needed: \
         kubectl delete pvc -n {} {names}",
        service.namespace
    ))
}

/// Returns the largest size that the storage has granted to a claim. Capacity beyond the request does not count.
pub(super) fn granted(observed: &Observed) -> Option<String> {
    let claims = observed.claims.values().filter(|claim| !claim.terminating);
    claims.filter_map(|claim| Some(claim.request?.min(claim.capacity?))).max().map(|size| size.to_string())
}

/// Returns the storage class that all claims have.
pub(super) fn class(observed: &Observed) -> Option<String> {
    let claims = observed.details.claims.values().filter(|claim| claim.metadata.deletion_timestamp.is_none());
    let mut classes = claims.map(|claim| claim.spec.as_ref()?.storage_class_name.clone());
    let first = classes.next()?;
    if classes.all(|class| class == first) { first } else { None }
}

/// Returns the problem of adopted claims, or of the template for new ones, that lack the class of the spec.
pub(super) fn other_class(service: &Service, observed: &Observed) -> Option<Problem> {
    service.recorded.as_ref()?;
    let wanted = service.storage_class.as_deref()?;

    let differing = observed.details.claims.range(..service.replicas).filter(|(_, claim)| !has_class(claim, wanted));
    let differing: Vec<String> = differing.map(|(ordinal, _)| service.claim_name(*ordinal)).collect();
    let templates = observed.stateful_set().and_then(|set| set.spec.as_ref()?.volume_claim_templates.as_ref());
    // A template without a class gets the default, which the existing claims show to be the right one.
    let template_with_class = templates
        .into_iter()
        .flatten()
        .find(|template| template.spec.as_ref().is_some_and(|spec| spec.storage_class_name.is_some()));

    let message = if !differing.is_empty() {
        let remedy = class(observed).map_or("remove it".to_owned(), |class| format!("set it to {class:?}"));
        let claims = differing.join(", ");
        format!("volume claim {claims} has another class than spec.storage.storageClassName; {remedy}")
    } else if template_with_class.is_some_and(|template| !has_class(template, wanted)) {
        format!(
            "a new volume claim would not get the class {wanted:?}; to renew the template and keep the pods, run: \
             kubectl delete statefulset {} --cascade=orphan -n {}",
            service.name, service.namespace
        )
    } else {
        return None;
    };
    Some(Problem { reason: Reason::StorageClassDiffers, message })
}
