//! The StatefulSet of a [held rollout](crate::model::canary).

use k8s_openapi::api::apps::v1::StatefulSet;
use serde_json::json;

use super::with_hash;
use crate::model::canary::{Carried, HELD_ROLLOUT, HeldTemplate, Record};
use crate::model::drift;
use crate::model::object::HASH;

/// Returns the hash of the pod template.
pub fn template_hash(set: &StatefulSet) -> String {
    drift::hash(&json!(set.spec.as_ref().map(|spec| &spec.template)))
}

/// Adds the `record` to the StatefulSet that was built for the spec, and gives it the template that the record names.
pub fn with_record(mut set: StatefulSet, record: &Record, held: &HeldTemplate) -> Box<StatefulSet> {
    if record.carries != Carried::Spec
        && let Some(spec) = &mut set.spec
    {
        spec.template = held.template.clone();
    }
    let annotations = set.metadata.annotations.get_or_insert_default();
    annotations.remove(HASH);
    annotations.insert(HELD_ROLLOUT.to_owned(), json!(record).to_string());
    with_hash(set)
}
