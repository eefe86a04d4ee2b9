//! What `spec.restore` means for a service that exists already.
//!
//! A manifest in Git is applied again after every prune and every disaster, so the field must be able to stay.

use lockstep_api::resource::{Restore, RestorePhase};
use serde_json::json;

use crate::model::drift;
use crate::model::validate::Service;

/// Returns a hash of the field, or of its absence.
pub fn hash(service: &Service) -> String {
    drift::hash(&json!(service.restore))
}

/// Returns true if the field asks for the newest state in the store to which the service backs up.
pub fn is_from_own_store(service: &Service) -> bool {
    let Some(source) = service.restore.as_ref().and_then(Restore::newest_of) else { return false };
    service.backup.as_ref().is_some_and(|settings| source.is_same_place(&settings.store))
}

/// Returns true if the field only prepares for the loss of the volumes, so that a running service satisfies it.
pub fn is_fallback_only(service: &Service) -> bool {
    let is_fallback = service.adopt.is_some() && service.restore.as_ref().and_then(Restore::newest_of).is_some();
    is_fallback || is_from_own_store(service)
}

/// Returns true if the status shows that the service did not start from the state that the field asks for.
pub fn is_unsatisfied(service: &Service) -> bool {
    if service.restore.is_none() {
        return false;
    }
    let Some(status) = &service.status.restore else { return false };
    let was_refused = status.phase == RestorePhase::Refused;
    let has_field_changed = status.spec_hash.as_ref().is_some_and(|completed| *completed != hash(service));
    (was_refused || has_field_changed) && !is_fallback_only(service)
}

/// Returns the mark by which a later resource with the same field recognizes the claims of this one.
pub fn mark(service: &Service) -> Option<String> {
    if service.restore.is_none() || is_unsatisfied(service) {
        return None;
    }
    Some(hash(service))
}
