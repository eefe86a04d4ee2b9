//! Checks that the service and a store have given each other their [`consent`].

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use lockstep_api::backup::ReplicatedServiceBackup as Backup;
use lockstep_api::reason::Reason;
use lockstep_api::resource::{Store, consent_label};
use serde_json::json;

use crate::cluster::error::Error;
use crate::cluster::namespace::Cluster;
use crate::model::consent::{self, Shared};
use crate::model::problem::Problem;

/// The state of the claim or the Secret of `spec.backup.store`.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Why no pod may use the store.
    pub obstacle: Option<Problem>,
    /// True if the object exists and does not consent.
    pub is_refused: bool,
    /// The time at which the store's claim was created. Earlier backups may have gone with another volume.
    pub since: Option<Time>,
}

/// Examines the service's own store, and labels its claim if that cannot belong to anyone else.
pub async fn examine(cluster: &Cluster<'_>, store: &Store) -> Result<Access, Error> {
    let service = cluster.service;
    let Some(object) = Shared::of_store(store) else { return Ok(Access::default()) };
    let Some(found) = cluster.shared(object).await? else {
        return Ok(Access { obstacle: Some(object.problem(service)), ..Access::default() });
    };
    let since = if store.volume.is_some() { found.creation_timestamp.clone() } else { None };

    let is_allowed = consent::is_given(&service.name, &found) || object.is_exempt(service);
    if is_allowed || label_if_unused(cluster, object).await? {
        return Ok(Access { obstacle: None, is_refused: false, since });
    }
    Ok(Access { obstacle: Some(object.problem(service)), is_refused: true, since })
}

/// Labels a claim that has no volume yet and that no service has. Returns whether it did.
async fn label_if_unused(cluster: &Cluster<'_>, object: Shared<'_>) -> Result<bool, Error> {
    let Shared::Claim(name) = object else { return Ok(false) };
    let Some(claim) = cluster.get::<PersistentVolumeClaim>(name).await? else { return Ok(false) };
    if !is_unused(&claim) {
        return Ok(false);
    }

    // The version makes the patch fail if someone has bound or labelled the claim since the read.
    let labels = json!({consent_label(&cluster.service.name): "true"});
    let metadata = json!({"resourceVersion": claim.resource_version(), "labels": labels});
    match cluster.patch_metadata::<PersistentVolumeClaim>(name, metadata).await {
        Ok(()) => Ok(true),
        Err(error) if error.is_conflict() => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns true if a claim has no data, will start empty, and has no owner.
fn is_unused(claim: &PersistentVolumeClaim) -> bool {
    let spec = claim.spec.clone().unwrap_or_default();
    let has_source = spec.data_source.is_some() || spec.data_source_ref.is_some() || spec.selector.is_some();
    let is_taken = claim
        .labels()
        .iter()
        .any(|(key, value)| key.contains("lockstep.dev/") || (key == "app.kubernetes.io/name" && value == "lockstep"));
    let has_volume = spec.volume_name.is_some_and(|name| !name.is_empty());
    !has_volume && !has_source && !is_taken && claim.owner_references().is_empty()
}

/// Returns why a backup may not start. `own` is the state of the service's store.
pub async fn obstacle(cluster: &Cluster<'_>, backup: &Backup, own: &Access) -> Result<Option<Problem>, Error> {
    let Some(store) = &backup.spec.store else { return Ok(own.obstacle.clone()) };
    let service = cluster.service;
    // This pass records the stores of the existing backups as exempt.
    if consent::is_upgraded(service) {
        return Ok(None);
    }
    let is_exempt = |bucket| consent::exemptions(service).contains(&consent::bucket_id(bucket));
    if let Some(bucket) = &store.s3
        && !consent::is_listed(service, bucket)
        && !is_exempt(bucket)
    {
        let message = "the service does not allow this bucket with these settings; add spec.store.s3 to its \
                       spec.backupBuckets";
        return Ok(Some(Problem { reason: Reason::ConsentMissing, message: message.to_owned() }));
    }
    cluster.lacks_consent(Shared::of_store(store)).await
}
