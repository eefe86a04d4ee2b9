//! The writes to a service's objects other than server-side apply: adoption, and prompting or deleting the StatefulSet.

use k8s_openapi::api::apps::v1::StatefulSet;
use kube::api::{Api, DynamicObject, Patch, PatchParams};
use serde_json::{Value, json};

use super::{Executor, delete, only_if, restored};
use crate::cluster::error::Error;
use crate::cluster::report;
use crate::model::object::{Kind, MANAGER, Object, RETRIED_AT};

impl Executor<'_> {
    /// Makes the resource the controller of `object`. Fails with a conflict if it has changed since it was observed.
    pub(super) async fn adopt(&self, object: &Object) -> Result<(), Error> {
        let key = object.key();
        let metadata = object.metadata();
        let others = metadata.owner_references.iter().flatten().filter(|owner| owner.uid != self.service.owner.uid);
        let owners: Vec<_> = others.chain([&self.service.owner]).collect();
        let mut patch = json!({"resourceVersion": metadata.resource_version, "ownerReferences": owners});
        if let Some(managers) = restored::take_over_settings(object, &self.service.name) {
            patch["managedFields"] = json!(managers);
        }
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.context.client.clone(), &self.service.namespace, &object.api_resource());
        self.context.metrics.count_write(key.kind);
        let patched = api.patch(&key.name, &by_operator(), &Patch::Merge(json!({ "metadata": patch }))).await;
        patched.map(drop).map_err(Error::kube(&format!("failed to adopt {key}")))
    }

    pub(super) async fn delete_stateful_set(&self, uid: &str) -> Result<(), Error> {
        self.context.metrics.count_write(Kind::StatefulSet);
        delete(&self.stateful_sets(), Kind::StatefulSet.as_str(), &self.service.name, &only_if(uid, None)).await
    }

    /// Makes the StatefulSet controller retry a missing pod now. After repeated rejections, its own backoff grows to
    /// 16 minutes, and a raised quota does not end it.
    pub async fn retry_creation(&self) {
        let patch: Value = json!({ "metadata": { "annotations": { RETRIED_AT: report::now() } } });
        self.context.metrics.count_write(Kind::StatefulSet);
        if let Err(error) = self.stateful_sets().patch(&self.service.name, &by_operator(), &Patch::Merge(patch)).await {
            tracing::warn!(service = %self.service.name, %error, "failed to annotate the StatefulSet");
        }
    }

    fn stateful_sets(&self) -> Api<StatefulSet> {
        Api::namespaced(self.context.client.clone(), &self.service.namespace)
    }
}

pub(super) fn by_operator() -> PatchParams {
    PatchParams { field_manager: Some(MANAGER.to_owned()), ..Default::default() }
}
