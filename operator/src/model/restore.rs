//! What `spec.restore` means for a service that exists already.
//!
//! A manifest in Git is applied again after every prune and every disaster, so the field must be able to stay.

use lockstep_api::resource::{Restore, RestorePhase, Store};
use lockstep_types::FaultModel;
use serde_json::json;

use crate::model::drift;
use crate::model::validate::Service;

/// Returns a hash of the field, or of its absence.
pub fn hash(service: &Service) -> String {
    let mut restore = service.restore.clone();
    // `keepCode` selects no state, so a change of it does not ask for another restore.
    if let Some(restore) = &mut restore {
        restore.keep_code = false;
    }
    drift::hash(&json!(restore))
}

/// Returns true if the field asks for the newest state in the store to which the service backs up. A site backs up to a
/// directory below that store, and keeps doing so once it is the only one.
pub fn is_from_own_store(service: &Service) -> bool {
    let Some(source) = service.restore.as_ref().and_then(Restore::newest_of) else { return false };
    let backup_store = service.backup.as_ref().map(|settings| settings.store.clone());
    std::iter::successors(backup_store, parent).any(|store| source.is_same_place(&store))
}

/// Returns the store that has this one as a directory, or `None` at the root of a bucket or a volume.
fn parent(store: &Store) -> Option<Store> {
    let mut parent = store.clone();
    let path = match (&mut parent.s3, &mut parent.volume) {
        (Some(s3), _) => &mut s3.prefix,
        (None, Some(volume)) => &mut volume.path,
        (None, None) => return None,
    };
    let own_path = path.take()?;
    *path = own_path.trim_end_matches('/').rsplit_once('/').map(|(above, _)| above.to_owned());
    Some(parent)
}

/// Returns true if the field only prepares for the loss of the volumes, so that a running service satisfies it.
pub fn is_fallback_only(service: &Service) -> bool {
    let is_fallback = service.adopt.is_some() && service.restore.as_ref().and_then(Restore::newest_of).is_some();
    // A Job would import the state under an admin key, so a service with a council prepares with a manual restore.
    let awaits_council =
        service.fault_model == FaultModel::Byzantine && service.restore.iter().any(|restore| restore.manual);
    is_fallback || awaits_council || is_from_own_store(service)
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
