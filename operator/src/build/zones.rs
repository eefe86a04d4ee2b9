//! The part of the pod template that prefers separate zones.
//!
//! It is a preferred anti-affinity, and not a second topology spread constraint. The scheduler gives a node no score
//! for any constraint if the node lacks the label of one of them, so a cluster without zones would lose the spread over
//! nodes. An anti-affinity is scored separately, and has no effect there.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Affinity, PodAffinityTerm, PodAntiAffinity, WeightedPodAffinityTerm};
use lockstep_api::spec::PodOptions;

use super::metadata::label_selector;
use crate::model::node::ZONE;
use crate::model::object::annotation;
use crate::model::validate::Service;

/// The annotation of a StatefulSet whose pods prefer separate zones by default.
const SPREAD_ZONES: &str = "lockstep.dev/spread-zones";

/// Makes the pods of `set` prefer separate zones, unless the resource places them itself.
///
/// An `existing` StatefulSet without the annotation stays as it is, so an upgrade of the operator restarts nothing.
pub fn spread(mut set: StatefulSet, service: &Service, existing: Option<&StatefulSet>) -> StatefulSet {
    if existing.is_some_and(|existing| annotation(&existing.metadata, SPREAD_ZONES) != Some("true")) {
        return set;
    }
    set.metadata.annotations.get_or_insert_default().insert(SPREAD_ZONES.to_owned(), "true".to_owned());
    if !has_own_placement(&service.pod)
        && let Some(pod) = set.spec.as_mut().and_then(|spec| spec.template.spec.as_mut())
    {
        let pod_affinity_term = PodAffinityTerm {
            topology_key: ZONE.to_owned(),
            label_selector: Some(label_selector(service)),
            ..Default::default()
        };
        let term = WeightedPodAffinityTerm { weight: 100, pod_affinity_term };
        pod.affinity.get_or_insert_default().pod_anti_affinity = Some(PodAntiAffinity {
            preferred_during_scheduling_ignored_during_execution: Some(vec![term]),
            ..Default::default()
        });
    }
    set
}

/// Returns true if the default could compete with a setting. It cannot with those that only exclude nodes.
fn has_own_placement(pod: &PodOptions) -> bool {
    let Affinity { node_affinity, pod_affinity, pod_anti_affinity } = pod.affinity.clone().unwrap_or_default();
    pod.topology_spread_constraints.is_some()
        || pod_affinity.is_some()
        || pod_anti_affinity.is_some()
        || node_affinity.is_some_and(|nodes| nodes.preferred_during_scheduling_ignored_during_execution.is_some())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::build::tests::initial_sizing;
    use crate::build::{build, pod_template};
    use crate::model::validate::tests::{example, service};

    fn with(pod: &str) -> Service {
        service(&format!("{}\n  pod: {{{pod}}}\n", include_str!("../../../examples/kv.yaml")))
    }

    fn built(service: &Service, existing: Option<&StatefulSet>) -> StatefulSet {
        let objects = build(service, initial_sizing(service), existing, None);
        objects.last().and_then(|set| set.as_stateful_set()).expect("the StatefulSet").clone()
    }

    fn template(set: &StatefulSet) -> Value {
        json!(set)["spec"]["template"].take()
    }

    /// A change of this term restarts the replicas when the operator is upgraded.
    #[test]
    fn new_service_gains_only_a_preference_and_keeps_it() {
        let pool =
            "affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: []}}}";
        for service in [example(), with("nodeSelector: {disk: ssd}"), with(pool)] {
            let term = json!({"topologyKey": "topology.kubernetes.io/zone", "labelSelector": label_selector(&service)});
            let mut expected = json!(pod_template(&service));
            expected["spec"]["affinity"]["podAntiAffinity"] =
                json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": term}]});
            let set = built(&service, None);
            assert_eq!(template(&set), expected);
            assert_eq!(built(&service, Some(&set)), set);
        }
    }

    #[test]
    fn stateful_set_without_the_annotation_keeps_its_template() {
        let set = built(&example(), Some(&StatefulSet::default()));
        assert_eq!(template(&set), json!(pod_template(&example())));
        assert_eq!(built(&example(), Some(&set)), set);
    }

    #[test]
    fn own_placement_replaces_the_default_until_it_is_removed() {
        for own in [
            "topologySpreadConstraints: []",
            "affinity: {podAntiAffinity: {}}",
            "affinity: {podAffinity: {}}",
            "affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: []}}",
        ] {
            let set = built(&with(own), None);
            assert_eq!(template(&set), json!(pod_template(&with(own))), "{own}");
            assert_eq!(built(&example(), Some(&set)), built(&example(), None), "{own}");
        }
    }
}
