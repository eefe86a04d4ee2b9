//! Phrases that several status and event messages share.

use lockstep_types::FaultModel;

use crate::model::validate::Service;

/// Pod ordinals, each with the reason why the pod is being waited for, if one is known.
pub type PodReasons = Vec<(usize, Option<String>)>;

/// Joins names with commas.
pub fn names(names: impl Iterator<Item = String>) -> String {
    names.collect::<Vec<_>>().join(", ")
}

/// Lists pods as "name (reason)". `lockstep why` parses this form.
pub fn list(service: &Service, pods: &[(usize, Option<String>)]) -> String {
    names(pods.iter().map(|(ordinal, why)| match why {
        Some(why) => format!("{} ({why})", service.pod_name(*ordinal)),
        None => service.pod_name(*ordinal),
    }))
}

/// Describes a pod that is stuck terminating, with the remedy.
pub fn overdue_pod(name: &str) -> String {
    format!("is stuck terminating; if its node will not return, delete pod {name} by force")
}

/// Describes what follows the deletion of a replica's volume.
pub fn after_volume_deletion(service: &Service) -> &'static str {
    if service.is_leaving() {
        "the site then continues to leave"
    } else if service.is_byzantine_site() {
        "the operator then asks the council for a new replica"
    } else if service.fault_model == FaultModel::Byzantine {
        "the operator then adds a new replica, or asks the council if there is one"
    } else {
        "the operator then adds a new replica"
    }
}
