//! Carries out an [`Action`].
//!
//! Every action can safely be repeated, by this process or by another. The cluster may have changed since it was
//! observed, so deletions carry the UID of the observed object as a precondition, and membership changes carry the
//! observed epoch.

mod identity;
mod objects;
mod restored;

use std::fmt::Debug;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret};
use k8s_openapi::api::policy::v1::Eviction;
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{DeleteOptions, ObjectMeta, OwnerReference, Status};
use kube::Client;
use kube::api::{Api, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams, Preconditions};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::build;
use crate::cluster::admin::Admin;
use crate::cluster::admission::{self, Verdict};
use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::cluster::replicas;
use crate::decide::{Action, Removal, ReplaceReason};
use crate::model::object::{Kind, MANAGER, NO_PRUNING, Object, REPLACING, RESTORE, SERVICE_ID, STRANDED};
use crate::model::observed::Observed;
use crate::model::restore;
use crate::model::site::Place;
use crate::model::stranded::Outage;
use crate::model::validate::Service;
use crate::state::ServiceState;

/// The result of an action that did not fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The action completed.
    Completed,
    /// A disruption budget blocked an eviction.
    EvictionBlocked {
        /// The pod's ordinal.
        ordinal: usize,
        /// The pod's UID.
        pod: String,
    },
    /// A pod was kept, because the API server would reject its replacement.
    ReplacementRejected {
        /// The pod's ordinal.
        ordinal: usize,
        /// The pod's UID.
        pod: String,
        /// The API server's message.
        message: String,
    },
}

/// Carries out actions for one service.
pub struct Executor<'a> {
    /// The clients and metrics.
    pub context: &'a Context,
    /// The service to act on.
    pub service: &'a Service,
    /// The observation that provides the replicas' addresses and the credentials.
    pub observed: &'a Observed,
}

impl Executor<'_> {
    /// Carries out `action`. Objects are taken from `desired`, and their applied versions are recorded in `state`.
    pub async fn apply(&self, action: &Action, desired: &[Object], state: &mut ServiceState) -> Result<Applied, Error> {
        let client = &self.context.client;
        let link = |ordinal: &usize| self.observed.link(Place::Local(*ordinal));
        state.client_service_failed = false;
        match action {
            Action::Adopt(keys) => {
                for object in keys.iter().filter_map(|key| self.observed.objects.get(key)) {
                    self.adopt(object).await?;
                }
            }
            Action::DeleteStatefulSet { uid } => self.delete_stateful_set(uid).await?,
            Action::DeleteVacantClaims { claims } => {
                // Binding a claim changes its version, so a claim that has got a volume in the meantime is kept.
                for (ordinal, uid, version) in claims {
                    self.delete_claim(client, *ordinal, only_if(uid, Some(version.clone()))).await?;
                }
            }
            Action::CreateToken => self.create_token().await?,
            Action::CreateAdminKey => self.create_admin_key().await?,
            Action::StoreAdminKey { genesis } => self.store_admin_key(genesis).await?,
            Action::RecordIdentities { claims } => self.record_identities(claims).await?,
            Action::Apply(drifted) => {
                let objects = desired.iter().filter(|object| drifted.iter().any(|(key, _)| *key == object.key()));
                self.apply_objects(objects.collect(), state).await?;
            }
            // The status write that precedes every action has already recorded it.
            Action::RecordGenesis { .. } => {}
            Action::SendGenesis { genesis, targets } => {
                let targets: Vec<_> = targets.iter().filter_map(link).collect();
                replicas::send_genesis(&targets, genesis).await.map_err(Error::Replica)?;
            }
            Action::HandOver { leader, target, .. } => {
                if let Some(leader) = link(leader) {
                    replicas::hand_over(&leader, *target).await.map_err(Error::Replica)?;
                }
            }
            Action::ChangeMembers { leader, change, epoch, .. } => {
                if let Some(admin) = Admin::new(self.service, self.observed, *leader) {
                    admin.change_members(*change, *epoch).await?;
                }
            }
            Action::Join { ordinal, slot, genesis, .. } => {
                if let Some(replica) = link(ordinal) {
                    replicas::join(&replica, genesis, *slot).await.map_err(Error::Replica)?;
                }
            }
            Action::ReplacePod { ordinal, uid, by, .. } => return self.replace_pod(*ordinal, uid, *by).await,
            Action::ReplaceVolume { ordinal, pod, claim, why } => {
                self.replace_volume(*ordinal, pod, claim.as_deref(), why).await?;
            }
            Action::DeleteClaims { claims } => {
                for (ordinal, uid) in claims {
                    self.delete_claim(client, *ordinal, only_if(uid, None)).await?;
                }
            }
            Action::MarkVolumes { service: id, claims } => {
                let annotations = json!({ SERVICE_ID: id.to_string(), RESTORE: restore::mark(self.service) });
                let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
                for ordinal in claims {
                    self.patch_claim(client, *ordinal, &patch, "").await?;
                }
            }
            Action::RecordOutages { outages, .. } => {
                for (ordinal, outage) in outages {
                    // Also clear the intent of a replacement that never deleted the claim. It must be decided again.
                    let annotations = json!({ STRANDED: outage.as_ref().map(Outage::write), REPLACING: null });
                    let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
                    self.patch_claim(client, *ordinal, &patch, "").await?;
                }
            }
            Action::OwnVolumes { claims, owned, .. } => {
                for (ordinal, unwanted) in claims {
                    let mut patch = owners(self.service, unwanted, *owned);
                    let is_prunable = self.observed.claims.get(ordinal).is_some_and(|claim| claim.prunable);
                    if !owned && is_prunable {
                        patch["metadata"]["annotations"] = NO_PRUNING.into_iter().collect();
                    }
                    self.patch_claim(client, *ordinal, &Patch::Strategic(patch), "").await?;
                }
            }
            Action::GrowVolumes { claims, .. } => self.grow_volumes(claims).await?,
        }
        Ok(Applied::Completed)
    }

    async fn create_token(&self) -> Result<(), Error> {
        let token: String = rand::random::<[u8; 32]>().iter().map(|byte| format!("{byte:02x}")).collect();
        self.create_secret(&build::token_secret(self.service, &token)).await
    }

    async fn create_secret(&self, secret: &Secret) -> Result<(), Error> {
        let api: Api<Secret> = Api::namespaced(self.context.client.clone(), &self.service.namespace);
        let parameters = PostParams { field_manager: Some(MANAGER.to_owned()), ..Default::default() };
        self.context.metrics.count_write(Kind::Secret);
        match api.create(&parameters, secret).await {
            Ok(_) => Ok(()),
            // Another operator created it first. The next reconcile reads that one.
            Err(kube::Error::Api(error)) if error.code == 409 => Ok(()),
            Err(error) => Err(Error::kube("failed to create the Secret")(error)),
        }
    }

    /// Applies objects in order. The API server can reject the user's settings of the client Service, which the
    /// replicas do not need, so that error does not stop the other objects.
    async fn apply_objects(&self, objects: Vec<&Object>, state: &mut ServiceState) -> Result<(), Error> {
        let mut result = Ok(());
        for object in objects {
            match self.apply_object(object).await {
                Ok(metadata) => state.object_applied(object.key(), &metadata),
                Err(error) if object.key().is_client_service_of(&self.service.name) => {
                    state.client_service_failed = true;
                    result = Err(error);
                }
                Err(error) => return Err(error),
            }
        }
        result
    }

    /// Applies `object` with server-side apply, and returns the resulting metadata.
    async fn apply_object(&self, object: &Object) -> Result<ObjectMeta, Error> {
        let key = object.key();
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.context.client.clone(), &self.service.namespace, &object.api_resource());
        self.context.metrics.count_write(key.kind);
        let applied = api.patch(&key.name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(object.to_json())).await;
        Ok(applied.map_err(Error::kube(&format!("failed to apply {key}")))?.metadata)
    }

    /// Removes a pod, unless its replica responds and the API server would reject the pod that replaces it.
    async fn replace_pod(&self, ordinal: usize, uid: &str, by: Removal) -> Result<Applied, Error> {
        let Executor { context, service, observed } = self;
        if observed.replica(ordinal).is_some()
            && let Some(set) = observed.stateful_set()
        {
            let old = observed.details.pods.get(&ordinal);
            if let Verdict::Rejected(message) = admission::pod(context, service, set, ordinal, old).await? {
                return Ok(Applied::ReplacementRejected { ordinal, pod: uid.to_owned(), message });
            }
        }
        match by {
            Removal::Eviction => self.evict_pod(ordinal, uid).await,
            Removal::Deletion => {
                self.delete_pod(&context.client, ordinal, uid, false).await?;
                Ok(Applied::Completed)
            }
        }
    }

    /// Deletes a claim and then its pod. The pod is checked again before each irreversible step.
    async fn replace_volume(
        &self,
        ordinal: usize,
        pod: &str,
        claim: Option<&str>,
        why: &ReplaceReason,
    ) -> Result<(), Error> {
        let client = &self.context.no_retry;
        self.verify_pod(ordinal, pod, why).await?;
        if let Some(claim) = claim {
            // If the operator crashes between the two deletions and the node returns, the replica runs on a claim that
            // is being deleted. The intent tells the next operator to delete the pod as well.
            let version = self.record_intent(ordinal, claim, pod).await?;
            // The node may have returned in the meantime.
            self.verify_pod(ordinal, pod, why).await?;
            self.delete_claim(client, ordinal, only_if(claim, Some(version))).await?;
        }
        self.delete_pod(client, ordinal, pod, why.force()).await
    }

    /// Fails unless the pod still has this UID and, if it was stranded, has neither moved nor become ready.
    async fn verify_pod(&self, ordinal: usize, uid: &str, why: &ReplaceReason) -> Result<(), Error> {
        let name = self.service.pod_name(ordinal);
        let api: Api<Pod> = Api::namespaced(self.context.no_retry.clone(), &self.service.namespace);
        let list = ListParams::default().fields(&format!("metadata.name={name}"));
        let found = api.list(&list).await.map_err(Error::kube(&format!("failed to read pod {name}")))?;
        let pod = found.items.first();
        verify_uid(&format!("pod {name}"), pod.map(|pod| &pod.metadata), uid)?;
        let still_applies = match why {
            ReplaceReason::Stranded(cause) => pod.is_some_and(|pod| cause.matches(pod)),
            ReplaceReason::Removed | ReplaceReason::Interrupted { .. } => true,
        };
        if still_applies { Ok(()) } else { Err(Error::Changed(format!("pod {name} has moved or become ready"))) }
    }

    /// Annotates the claim with the intent to replace it together with `pod`. Returns the claim's new resource version.
    async fn record_intent(&self, ordinal: usize, claim: &str, pod: &str) -> Result<String, Error> {
        let client = &self.context.no_retry;
        let name = self.service.claim_name(ordinal);
        let api: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &self.service.namespace);
        let found = api.get_opt(&name).await.map_err(Error::kube(&format!("failed to read volume claim {name}")))?;
        verify_uid(&format!("volume claim {name}"), found.as_ref().map(|found| &found.metadata), claim)?;
        // The resource version makes the patch fail if the claim has been changed or recreated since this read.
        let version = found.and_then(|found| found.metadata.resource_version);
        let patched = self.patch_claim(client, ordinal, &Patch::Merge(intent(version, pod)), "").await?;
        patched.metadata.resource_version.ok_or_else(|| Error::Changed(format!("volume claim {name} has no version")))
    }

    /// With `force`, Kubernetes removes the pod without confirmation from its node. That is safe here, because a
    /// replica that still runs there shares neither its identity nor its volume with the new pod.
    async fn delete_pod(&self, client: &Client, ordinal: usize, uid: &str, force: bool) -> Result<(), Error> {
        let api: Api<Pod> = Api::namespaced(client.clone(), &self.service.namespace);
        let parameters = DeleteParams { grace_period_seconds: force.then_some(0), ..only_if(uid, None) };
        self.context.metrics.count_write(Kind::Pod);
        delete(&api, "pod", &self.service.pod_name(ordinal), &parameters).await
    }

    async fn delete_claim(&self, client: &Client, ordinal: usize, parameters: DeleteParams) -> Result<(), Error> {
        let api: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &self.service.namespace);
        self.context.metrics.count_write(Kind::PersistentVolumeClaim);
        delete(&api, "volume claim", &self.service.claim_name(ordinal), &parameters).await
    }

    /// Evicts a pod without retrying. A disruption budget rejects an eviction with 429, the status of an overloaded API
    /// server, and may keep doing so for hours.
    async fn evict_pod(&self, ordinal: usize, uid: &str) -> Result<Applied, Error> {
        let name = self.service.pod_name(ordinal);
        let api: Api<Pod> = Api::namespaced(self.context.no_retry.clone(), &self.service.namespace);
        self.context.metrics.count_write(Kind::Pod);
        match api.create_subresource("eviction", &name, &PostParams::default(), &eviction(&name, uid)).await {
            Ok(Status { .. }) => Ok(Applied::Completed),
            Err(kube::Error::Api(error)) if error.code == 429 => {
                tracing::debug!(pod = %name, reason = %error.message, "eviction blocked");
                Ok(Applied::EvictionBlocked { ordinal, pod: uid.to_owned() })
            }
            // The observed pod is already gone.
            Err(kube::Error::Api(error)) if matches!(error.code, 404 | 409) => Ok(Applied::Completed),
            Err(error) => Err(Error::kube(&format!("failed to evict pod {name}"))(error)),
        }
    }

    /// Patches every claim even if one of them fails, and returns the first error.
    async fn grow_volumes(&self, claims: &[usize]) -> Result<(), Error> {
        let patch = Patch::Merge(json!({ "spec": { "resources": { "requests": { "storage": self.service.size } } } }));
        let hint = "; allow volume expansion in its storage class, or revert spec.storage.size";
        let mut result = Ok(());
        for ordinal in claims {
            let patched = self.patch_claim(&self.context.client, *ordinal, &patch, hint).await;
            if result.is_ok() {
                result = patched.map(drop);
            }
        }
        result
    }

    /// Patches a claim. `hint` is added to the error message.
    async fn patch_claim(
        &self,
        client: &Client,
        ordinal: usize,
        patch: &Patch<Value>,
        hint: &str,
    ) -> Result<PersistentVolumeClaim, Error> {
        let name = self.service.claim_name(ordinal);
        let api: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &self.service.namespace);
        let parameters = PatchParams { field_manager: Some(MANAGER.to_owned()), ..Default::default() };
        self.context.metrics.count_write(Kind::PersistentVolumeClaim);
        let patched = api.patch(&name, &parameters, patch).await;
        patched.map_err(Error::kube(&format!("failed to change volume claim {name}{hint}")))
    }
}

/// Fails with a conflict unless the object was `found` and has this UID. `object` names it in the message.
fn verify_uid(object: &str, found: Option<&ObjectMeta>, uid: &str) -> Result<(), Error> {
    let found = found.and_then(|meta| meta.uid.as_deref());
    if found == Some(uid) { Ok(()) } else { Err(Error::Changed(format!("{object} was deleted or recreated"))) }
}

/// Returns the patch that records on a claim, in this `version`, that it is being replaced together with `pod`.
fn intent(version: Option<String>, pod: &str) -> Value {
    json!({ "metadata": { "resourceVersion": version, "annotations": { REPLACING: pod } } })
}

/// Returns a strategic merge patch that removes the `unwanted` owners by UID, and adds the resource if `owned` is set.
/// The resource does not become the controller, because the claim's creator may be.
fn owners(service: &Service, unwanted: &[String], owned: bool) -> Value {
    let mut changes: Vec<Value> = unwanted.iter().map(|uid| json!({ "$patch": "delete", "uid": uid })).collect();
    if owned {
        changes.push(json!(OwnerReference { controller: None, ..service.owner.clone() }));
    }
    if changes.is_empty() { json!({ "metadata": {} }) } else { json!({ "metadata": { "ownerReferences": changes } }) }
}

/// Returns parameters that delete only the object with this UID, and only in this version if one is given.
fn only_if(uid: &str, resource_version: Option<String>) -> DeleteParams {
    let preconditions = Some(Preconditions { uid: Some(uid.to_owned()), resource_version });
    DeleteParams { preconditions, ..Default::default() }
}

async fn delete<K>(api: &Api<K>, noun: &str, name: &str, parameters: &DeleteParams) -> Result<(), Error>
where
    K: Clone + DeserializeOwned + Debug,
{
    match api.delete(name, parameters).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(error)) if error.code == 404 => Ok(()),
        // A failed precondition is a conflict: nothing was deleted, and the next reconcile decides again.
        Err(error) => Err(Error::kube(&format!("failed to delete {noun} {name}"))(error)),
    }
}

/// Builds an eviction with a UID precondition. kube 5's own `evict` sends the options as `delete_options`, which the
/// API server ignores.
fn eviction(name: &str, uid: &str) -> Eviction {
    Eviction {
        metadata: ObjectMeta { name: Some(name.to_owned()), ..Default::default() },
        delete_options: Some(DeleteOptions {
            preconditions: Some(meta::Preconditions { uid: Some(uid.to_owned()), resource_version: None }),
            ..Default::default()
        }),
    }
}

#[cfg(test)]
mod tests;
