//! Decides which existing objects the resource may use.
//!
//! A restore from a backup, and a deletion that orphans its dependents, leave objects without an owner. The operator
//! adopts such an object if it has the labels that the operator gives to the objects of this very resource name. It
//! never takes an object from another controller, and never one that someone else created.

use lockstep_types::{FaultModel, ServiceId};

use super::decision::{Action, Decision};
use super::refusal::Refusal;
use super::wait::Wait;
use crate::build::ClaimTemplate;
use crate::model::object::Ownership;
use crate::model::observed::Observed;
use crate::model::restore;
use crate::model::validate::Service;

/// Returns the next step towards owning all objects, or `None` if the resource owns those that exist.
pub fn next(service: &Service, observed: &Observed) -> Option<Decision> {
    let mut foreign = vec![];
    let mut orphans = vec![];
    for (key, object) in &observed.objects {
        match Ownership::of(service, object.metadata()) {
            Ownership::Ours => {}
            Ownership::Orphan => orphans.push(key.clone()),
            Ownership::Foreign => foreign.push(key.clone()),
            Ownership::Former => {
                let wait = Wait::FormerObject { kind: key.kind, name: key.name.clone(), overdue: false };
                return Some(Decision::Wait(wait));
            }
        }
    }
    if !foreign.is_empty() {
        return Some(Decision::Refuse(Refusal::NameTaken { objects: foreign }));
    }
    if orphans.is_empty() {
        return None;
    }

    // Leave a running service alone if `spec.serviceId` names another. Deleting the resource then does not stop it.
    if service.recorded.is_none()
        && let Some(wanted) = named(service, observed)
    {
        let found: Vec<_> = marks(observed).filter(|(_, found)| *found != wanted).collect();
        if !found.is_empty() {
            return Some(Decision::Refuse(Refusal::AdoptsAnother { wanted, found }));
        }
    }
    Some(Decision::Act(Action::Adopt(orphans)))
}

/// Returns true if the resource owns all of its objects that exist.
pub fn owns_objects(service: &Service, observed: &Observed) -> bool {
    next(service, observed).is_none()
}

/// Returns true if the StatefulSet was created for an earlier resource.
pub fn is_inherited(service: &Service, observed: &Observed) -> bool {
    let template = observed.stateful_set().and_then(ClaimTemplate::read);
    template.is_some_and(|template| template.made_for().is_some_and(|uid| uid != service.owner.uid))
}

/// Returns the existing service that a resource without a genesis continues.
///
/// Retained volumes alone must be [`named`], because their old data must not start serving by accident. An inherited
/// StatefulSet is serving its data already, so the resource continues that service. The same holds for the replicas
/// of other sites.
pub fn service_to_adopt(service: &Service, observed: &Observed) -> Option<ServiceId> {
    if let Some(id) = named(service, observed) {
        return Some(id);
    }

    // In a Byzantine service, only the claims can be trusted.
    let running = if service.fault_model == FaultModel::Crash {
        observed.replicas().find_map(|(_, replica)| replica.service)
    } else {
        None
    };
    let on_volumes = running.or_else(|| marks(observed).next().map(|(_, id)| id));
    if on_volumes.is_some() && is_inherited(service, observed) {
        return on_volumes;
    }
    observed.sites.service()
}

/// Returns the service that the spec asks to adopt.
///
/// A restore gives a service an id that its manifest cannot know. Claims that were last used with the same
/// `spec.restore` are therefore those of this manifest. With that field, `spec.serviceId` yields if the volumes are
/// lost.
fn named(service: &Service, observed: &Observed) -> Option<ServiceId> {
    if service.restore.is_none() {
        return service.adopt;
    }

    if let Some(mark) = restore::mark(service) {
        let claims = observed.claims.values().filter(|claim| !claim.terminating);
        let mut of_this_manifest = claims.filter(|claim| claim.restore.as_ref() == Some(&mark));
        if let Some(id) = of_this_manifest.find_map(|claim| claim.service) {
            return Some(id);
        }
    }

    let has_data =
        marks(observed).next().is_some() || observed.replicas().any(|(_, replica)| replica.service.is_some());
    if has_data { service.adopt } else { None }
}

/// Returns the ordinals of the claims that are marked and not being deleted, each with its service.
fn marks(observed: &Observed) -> impl Iterator<Item = (usize, ServiceId)> {
    let claims = observed.claims.iter().filter(|(_, claim)| !claim.terminating);
    claims.filter_map(|(ordinal, claim)| Some((*ordinal, claim.service?)))
}
