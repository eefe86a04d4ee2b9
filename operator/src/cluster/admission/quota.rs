//! Decides whether a pod that exceeds a ResourceQuota would fit once the pod that it replaces is gone.
//!
//! A dry run counts both pods. The API server's message has the figures that are needed to correct for that, and they
//! include what admission adds to a pod, such as sidecars and default limits.

use k8s_openapi::api::core::v1::{Container, Pod};
use lockstep_api::quantity::Amount;

/// Returns true if `rejection` reports an exceeded quota that has room for `new` without `old`.
///
/// The message is `exceeded quota: NAME, requested: A=1,B=2, used: A=3,B=4, limited: A=3,B=5`.
pub fn fits_without(rejection: &str, old: &Pod, new: &Pod) -> bool {
    // A quota can be limited to a priority class, and then does not count a pod of another class.
    let class = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.priority_class_name.clone());
    let same_scope = class(new).is_none() || class(new) == class(old);
    same_scope && has_room_without(rejection, old) == Some(true)
}

/// Returns whether every resource stays within its limit once `old` is gone, or `None` if the message does not tell.
fn has_room_without(rejection: &str, old: &Pod) -> Option<bool> {
    let (_, quota) = rejection.split_once("exceeded quota: ")?;
    let (_, figures) = quota.split_once(", requested: ")?;
    let (requested, rest) = figures.split_once(", used: ")?;
    let (used, limited) = rest.split_once(", limited: ")?;
    for pair in requested.split(',') {
        let (resource, _) = pair.split_once('=')?;
        let used_by_others = figure(used, resource)?.checked_sub(usage(old, resource))?;
        let used_afterwards = used_by_others.checked_add(figure(requested, resource)?)?;
        if used_afterwards > figure(limited, resource)? {
            return Some(false);
        }
    }
    Some(true)
}

/// Returns the value of `resource` in a list such as `A=1,B=2`, in thousandths.
fn figure(list: &str, resource: &str) -> Option<u128> {
    let value = list.split(',').find_map(|pair| pair.strip_prefix(resource)?.strip_prefix('='))?;
    Amount::parse(value.trim()).map(Amount::thousandths)
}

/// Returns the thousandths of a quota's `resource` that a running pod uses.
fn usage(pod: &Pod, resource: &str) -> u128 {
    if matches!(resource, "pods" | "count/pods") {
        return 1000;
    }
    let Some(spec) = &pod.spec else { return 0 };
    let limit = resource.strip_prefix("limits.");
    let name = limit.or(resource.strip_prefix("requests.")).unwrap_or(resource);
    let amount_of = |container: &Container| {
        let resources = container.resources.as_ref()?;
        let amounts = if limit.is_some() { &resources.limits } else { &resources.requests };
        Amount::parse(&amounts.as_ref()?.get(name)?.0).map(Amount::thousandths)
    };

    // Sidecars run beside the containers. The other init containers run before them, one at a time.
    let is_sidecar = |container: &&Container| container.restart_policy.as_deref() == Some("Always");
    let init_containers = || spec.init_containers.iter().flatten();
    let running: u128 = spec.containers.iter().chain(init_containers().filter(is_sidecar)).filter_map(amount_of).sum();
    let largest_init = init_containers().filter_map(amount_of).max().unwrap_or(0);
    let overhead = spec.overhead.as_ref().and_then(|overhead| Amount::parse(&overhead.get(name)?.0));
    running.max(largest_init) + overhead.map_or(0, Amount::thousandths)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn replaced_pod_frees_its_share() {
        let resources = json!({"requests": {"cpu": "50m"}, "limits": {"memory": "256Mi"}});
        let old: Pod = serde_json::from_value(json!({"spec": {
            "containers": [{"name": "replica", "resources": resources}],
            "initContainers": [{"name": "mesh", "restartPolicy": "Always", "resources": {"requests": {"cpu": "100m"}}}],
        }}))
        .expect("a pod");
        for (figures, expected) in [
            ("requested: pods=1, used: pods=3, limited: pods=3", true),
            ("requested: pods=1, used: pods=3, limited: pods=2", false),
            ("requested: limits.memory=256Mi, used: limits.memory=768Mi, limited: limits.memory=768Mi", true),
            ("requested: limits.memory=512Mi, used: limits.memory=768Mi, limited: limits.memory=1Gi", true),
            ("requested: limits.memory=513Mi, used: limits.memory=768Mi, limited: limits.memory=1Gi", false),
            ("requested: cpu=150m,pods=1, used: cpu=450m,pods=3, limited: cpu=450m,pods=3", true),
            ("requested: cpu=200m,pods=1, used: cpu=450m,pods=3, limited: cpu=450m,pods=3", false),
            ("requested: limits.cpu=2, used: limits.cpu=0, limited: limits.cpu=1", false),
            ("requested: pods=many", false),
        ] {
            let rejection = format!("pods \"kv-2\" is forbidden: exceeded quota: team, {figures}");
            assert_eq!(fits_without(&rejection, &old, &old), expected, "{figures}");
        }
        assert!(!fits_without("failed quota: team: must specify limits.cpu for: replica", &old, &old));
    }
}
