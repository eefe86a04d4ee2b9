//! Decisions about the keys of a Byzantine service: its admin key, and the identities of its replicas.
//!
//! The service id depends on the admin key, so that key can never be replaced. It is stored before the genesis is
//! recorded, and its Secret outlives the resource whenever the volumes do.

use lockstep_types::{FaultModel, Genesis, ServiceId};

use super::decision::{Action, Decision};
use super::refusal::Refusal;
use super::wait::Wait;
use crate::model::admin_key::AdminKey;
use crate::model::object::Kind;
use crate::model::observed::Observed;
use crate::model::validate::Service;

/// Stores the recorded genesis beside the admin key, and makes the Secret follow `spec.storage.onDelete`.
/// A site creates its key whenever it has none, because the council can authorize any.
pub fn store(service: &Service, observed: &Observed) -> Option<Decision> {
    if service.is_byzantine_site() && observed.admin_key == AdminKey::Missing {
        return Some(Decision::Act(Action::CreateAdminKey));
    }
    let (AdminKey::Present(secret), Some(genesis)) = (&observed.admin_key, &service.recorded) else { return None };
    // The resource owns the Secret exactly if the volumes are deleted with the resource.
    let has_right_owner = secret.is_owned != service.keep_volumes;
    let is_up_to_date = secret.genesis.as_ref() == Some(genesis) && has_right_owner;
    if is_up_to_date || !secret.signs_for(genesis) {
        return None;
    }
    Some(Decision::Act(Action::StoreAdminKey { genesis: genesis.clone() }))
}

/// Records the identity of each new replica on its claim. No other action may use an identity before that.
pub fn record(observed: &Observed) -> Option<Decision> {
    // Only a Byzantine service records identities.
    observed.byzantine.as_ref()?;
    let lacks_identity =
        |ordinal| observed.claims.get(&ordinal).is_some_and(|claim| claim.replica.is_none() && !claim.terminating);
    let new = observed.replicas().filter(|(ordinal, _)| lacks_identity(*ordinal));
    let claims: Vec<_> = new.map(|(ordinal, replica)| (ordinal, replica.id)).collect();
    (!claims.is_empty()).then_some(Decision::Act(Action::RecordIdentities { claims }))
}

/// Returns the next step towards recording `genesis` for a new service. A Byzantine one needs its admin key first.
pub fn new_service(service: &Service, observed: &Observed, genesis: Genesis) -> Decision {
    let record = |genesis| Decision::Act(Action::RecordGenesis { genesis, adopted: false });
    if service.fault_model != FaultModel::Byzantine {
        return record(genesis);
    }
    match &observed.admin_key {
        AdminKey::Present(secret) => record(secret.seal(genesis)),
        AdminKey::Missing => Decision::Act(Action::CreateAdminKey),
        AdminKey::Malformed => Decision::Refuse(Refusal::AdminKeyMalformed),
        AdminKey::Leaving => {
            Decision::Wait(Wait::FormerObject { kind: Kind::Secret, name: service.admin_key_name(), overdue: false })
        }
    }
}

/// Refuses unless the Secret holds the credentials of the service `id`, or the service needs none.
pub fn missing_key(service: &Service, observed: &Observed, id: ServiceId) -> Option<Refusal> {
    let is_missing = service.fault_model == FaultModel::Byzantine && observed.admin_key.genesis_of(id).is_none();
    is_missing.then_some(Refusal::AdminKeyMissing { id })
}

/// Refuses the pods whose reports are disregarded.
pub fn strangers(observed: &Observed) -> Option<Refusal> {
    let pods: Vec<usize> = observed.strangers().collect();
    (!pods.is_empty()).then_some(Refusal::WrongIdentity { pods })
}
