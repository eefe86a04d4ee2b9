//! Asks the API server, with a dry run, whether it would admit the pod or the claim that the StatefulSet creates.
//!
//! Quotas and policies judge pods, not StatefulSets. Without a dry run, a rejection would show only after the old pod
//! is gone.

mod quota;

use std::fmt::Debug;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, Pod, Volume};
use kube::api::{Api, PostParams};
use kube::core::NamespaceResourceScope;
use kube::{Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::build::{POD_NAME_LABEL, claim_of};
use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::model::validate::{CLAIM, Service};

/// The result of a dry run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The object would be created.
    Admitted,
    /// The object passed admission, but its name is taken.
    Exists,
    /// The API server's message.
    Rejected(String),
    /// The operator's role does not allow the dry run.
    Unknown,
}

/// Tries the pod of this ordinal. `replaced` is the pod that it would replace, whose share of a quota becomes free.
pub async fn pod(
    context: &Context,
    service: &Service,
    set: &StatefulSet,
    ordinal: usize,
    replaced: Option<&Pod>,
) -> Result<Verdict, Error> {
    let pod = new_pod(service, set, ordinal);
    let verdict = dry_run(context, service, &pod).await?;
    if let Verdict::Rejected(message) = &verdict
        && let Some(old) = replaced
        && quota::fits_without(message, old, &pod)
    {
        return Ok(Verdict::Admitted);
    }
    Ok(verdict)
}

/// Tries the claim of this ordinal.
pub async fn claim(context: &Context, service: &Service, set: &StatefulSet, ordinal: usize) -> Result<Verdict, Error> {
    dry_run(context, service, &claim_of(service, set, ordinal)).await
}

/// Builds the pod as the StatefulSet controller does.
fn new_pod(service: &Service, set: &StatefulSet, ordinal: usize) -> Pod {
    let template = set.spec.clone().unwrap_or_default().template;
    let name = service.pod_name(ordinal);
    let mut spec = template.spec.unwrap_or_default();
    spec.hostname = Some(name.clone());
    spec.subdomain = Some(service.peers_name());
    let source = PersistentVolumeClaimVolumeSource { claim_name: service.claim_name(ordinal), read_only: None };
    let volume = Volume { name: CLAIM.to_owned(), persistent_volume_claim: Some(source), ..Default::default() };
    spec.volumes.get_or_insert_default().insert(0, volume);

    let mut pod = Pod { metadata: template.metadata.unwrap_or_default(), spec: Some(spec), status: None };
    let revision = set.status.as_ref().and_then(|status| status.update_revision.clone());
    let labels = pod.labels_mut();
    labels.insert(POD_NAME_LABEL.to_owned(), name.clone());
    labels.insert("apps.kubernetes.io/pod-index".to_owned(), ordinal.to_string());
    if let Some(revision) = revision {
        labels.insert("controller-revision-hash".to_owned(), revision);
    }
    // Some policies reject pods that have no controller.
    pod.metadata.owner_references = set.controller_owner_ref(&()).map(|owner| vec![owner]);
    pod.metadata.name = Some(name);
    pod
}

async fn dry_run<K>(context: &Context, service: &Service, object: &K) -> Result<Verdict, Error>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Serialize + DeserializeOwned + Debug,
{
    let api: Api<K> = Api::namespaced(context.no_retry.clone(), &service.namespace);
    let failed = Error::kube(&format!("failed to check whether {} {} is admitted", K::kind(&()), object.name_any()));
    let status = match api.create(&PostParams { dry_run: true, field_manager: None }, object).await {
        Ok(_) => return Ok(Verdict::Admitted),
        Err(kube::Error::Api(status)) => status,
        Err(error) => return Err(failed(error)),
    };

    // A webhook chooses its own status code. An object's name cannot contain these phrases.
    let is_from_webhook =
        ["admission webhook \"", "failed calling webhook"].iter().any(|phrase| status.message.contains(phrase));
    if is_from_webhook {
        return Ok(Verdict::Rejected(status.message.clone()));
    }
    match status.code {
        409 if status.reason == "AlreadyExists" => Ok(Verdict::Exists),
        403 if status.message.contains("cannot create resource") => {
            tracing::warn!(error = %status.message, "dry run is not permitted; upgrade the operator's role");
            Ok(Verdict::Unknown)
        }
        // These say nothing about the object.
        401 | 409 | 429 | 500.. => Err(failed(kube::Error::Api(status))),
        _ => Ok(Verdict::Rejected(status.message.clone())),
    }
}
