//! The parts of the status that describe volume claims: their size, and unused claims that the operator will not
//! delete.

use crate::model::observed::Observed;
use crate::model::validate::Service;

/// Returns a message about the unused claims that are not marked with a service, if there are any.
///
/// A replica that never joined, or an operator of an earlier release, leaves such claims behind. Their contents are
/// unknown, so the operator does not delete them.
pub(super) fn unmarked(service: &Service, observed: &Observed) -> Option<String> {
    service.recorded.as_ref()?;
    let beyond = observed.size.map_or(service.replicas, |size| size.max(service.replicas));
    let free = |ordinal: &usize| !observed.pods.contains_key(ordinal) && !observed.foreign_pods.contains_key(ordinal);
    let claims: Vec<String> = observed
        .claims
        .range(beyond..)
        .filter(|(ordinal, claim)| !claim.terminating && claim.service.is_none() && free(ordinal))
        .map(|(ordinal, _)| service.claim_name(*ordinal))
        .collect();
    let (claims, names) = (claims.join(", "), claims.join(" "));
    (!claims.is_empty()).then(|| {
        format!(
            "volume claim {claims} is unused but not marked with a service, so it is kept; if its data is not needed: \
             kubectl delete pvc -n {} {names}",
            service.namespace
        )
    })
}

/// Returns the largest size that the storage has granted to a claim. Capacity beyond the request does not count.
pub(super) fn granted(observed: &Observed) -> Option<String> {
    let claims = observed.claims.values().filter(|claim| !claim.terminating);
    claims.filter_map(|claim| Some(claim.request?.min(claim.capacity?))).max().map(|size| size.to_string())
}
