//! The writes that only a Byzantine service needs: its admin key, and the identities on its claims.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, Patch};
use lockstep_api::resource::GENESIS_ENTRY;
use lockstep_client::proof::SecretKey;
use lockstep_client::{Credentials, genesis_to_json};
use lockstep_types::{Genesis, ReplicaId};
use serde_json::{Value, json};

use super::objects::by_operator;
use super::{Executor, owners};
use crate::build;
use crate::cluster::error::Error;
use crate::model::admin_key::AdminKey;
use crate::model::object::{Kind, REPLICA_ID};

impl Executor<'_> {
    pub(super) async fn create_admin_key(&self) -> Result<(), Error> {
        self.create_secret(&build::admin_key_secret(self.service, &SecretKey::generate().to_pem())).await
    }

    /// Adds the genesis to the Secret and sets its owner. Fails with a conflict if the Secret has changed since it was
    /// observed. The key itself is never written again.
    pub(super) async fn store_admin_key(&self, genesis: &Genesis) -> Result<(), Error> {
        let AdminKey::Present(secret) = &self.observed.admin_key else { return Ok(()) };
        let service = self.service;
        // Like the claims, the key is deleted with the resource only if the volumes are not kept.
        let must_disown = secret.is_owned && service.keep_volumes;
        let unwanted = if must_disown { vec![service.owner.uid.clone()] } else { Vec::new() };
        let mut patch = owners(service, &unwanted, !service.keep_volumes);
        patch["metadata"]["resourceVersion"] = json!(secret.version);
        patch["data"] = json!({ GENESIS_ENTRY: ByteString(genesis_to_json(genesis).into()) });
        self.patch_admin_key(patch).await
    }

    /// Stores new membership changes beside the admin key. This is not an action, because a failure must not hold up
    /// the replacement of a member. The next reconcile tries again.
    pub async fn store_epochs(&self) {
        let (AdminKey::Present(secret), Some(genesis)) = (&self.observed.admin_key, &self.service.recorded) else {
            return;
        };
        if secret.genesis.as_ref() != Some(genesis) {
            return;
        }
        let Some(epochs) = secret.epochs.unstored() else { return };
        let data = json!({ Credentials::EPOCHS_FILE: ByteString(epochs.into()) });
        let patch = json!({ "metadata": { "resourceVersion": secret.version }, "data": data });
        if let Err(error) = self.patch_admin_key(patch).await {
            tracing::warn!(%error, "failed to store the membership changes");
        }
    }

    async fn patch_admin_key(&self, patch: Value) -> Result<(), Error> {
        let service = self.service;
        let name = service.admin_key_name();
        let api: Api<Secret> = Api::namespaced(self.context.client.clone(), &service.namespace);
        self.context.metrics.count_write(Kind::Secret);
        let patched = api.patch(&name, &by_operator(), &Patch::Strategic(patch)).await;
        patched.map(drop).map_err(Error::kube(&format!("failed to change Secret {name}")))
    }

    /// Each patch carries the observed version, so that it neither overwrites an identity nor reaches a newer claim.
    pub(super) async fn record_identities(&self, claims: &[(usize, ReplicaId)]) -> Result<(), Error> {
        for (ordinal, id) in claims {
            let version = self.observed.details.claims.get(ordinal).map(|claim| &claim.metadata.resource_version);
            let metadata = json!({ "resourceVersion": version, "annotations": { REPLICA_ID: id.to_string() } });
            let patch = Patch::Merge(json!({ "metadata": metadata }));
            self.patch_claim(&self.context.client, *ordinal, &patch, "").await?;
        }
        Ok(())
    }
}
