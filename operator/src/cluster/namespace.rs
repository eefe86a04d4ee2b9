//! The requests with which features read and write objects of their own.

use std::fmt::Debug;

use k8s_openapi::api::core::v1::{Pod, Service as KubernetesService};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::core::NamespaceResourceScope;
use kube::{Resource, ResourceExt};
use lockstep_api::reason::Reason;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::cluster::events;
use crate::model::command_pod::{START_GRACE, age};
use crate::model::drift;
use crate::model::object::{MANAGER, Object, Ownership};
use crate::model::problem::{Problem, quoted};
use crate::model::validate::Service;

/// A kind of object in a namespace.
pub trait Namespaced:
    Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + Serialize + DeserializeOwned
{
}

impl<K> Namespaced for K where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + Serialize + DeserializeOwned
{
}

/// The namespace of one service.
pub struct Cluster<'a> {
    /// The operator's clients.
    pub context: &'a Context,
    /// The service.
    pub service: &'a Service,
}

impl Cluster<'_> {
    /// Returns the endpoint of a kind.
    pub fn api<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(&self) -> Api<K> {
        Api::namespaced(self.context.client.clone(), &self.service.namespace)
    }

    /// Returns the pods that match a label selector, oldest first.
    pub async fn pods(&self, selector: &str) -> Result<Vec<Pod>, Error> {
        let list = self.api::<Pod>().list(&ListParams::default().labels(selector)).await;
        let mut pods = list.map_err(Error::kube("failed to list pods"))?.items;
        pods.sort_by_key(ResourceExt::creation_timestamp);
        Ok(pods)
    }

    /// Returns the newest warning about an object that has had its time to start.
    pub async fn warning(&self, object: Option<&ObjectMeta>, now: &Time) -> Option<String> {
        let object = object.filter(|object| age(object, now) >= START_GRACE)?;
        events::newest_event(self.context, self.service, object, events::is_warning).await
    }

    /// Reads an object.
    pub async fn get<K: Namespaced>(&self, name: &str) -> Result<Option<K>, Error> {
        self.api::<K>().get_opt(name).await.map_err(failed::<K>("read", name))
    }

    /// Reads an object that the spec's `field` asks for. Fails if the operator must not write it.
    pub async fn claim<K: Namespaced>(&self, name: &str, field: &str) -> Result<Option<K>, Problem> {
        let kind = K::kind(&());
        let found = self.get::<K>(name).await?;
        let (reason, message) = match found.as_ref().map(|found| Ownership::of(self.service, found.meta())) {
            None | Some(Ownership::Ours | Ownership::Orphan) => return Ok(found),
            Some(Ownership::Former) => {
                (Reason::WaitingForDeletion, format!("waiting until the former {kind} {name} is gone"))
            }
            Some(Ownership::Foreign) => (
                Reason::NameTaken,
                format!("{kind} {name} exists and does not belong to this resource; rename it, or remove {field}"),
            ),
        };
        Err(Problem { reason, message })
    }

    /// Writes a Service that the spec's `field` asks for, unless it is up to date.
    pub async fn keep_service(&self, wanted: KubernetesService, field: &str) -> Result<(), Problem> {
        let found = self.claim::<KubernetesService>(&wanted.name_any(), field).await?;
        let is_current = match found {
            Some(found) if Ownership::of(self.service, &found.metadata) == Ownership::Ours => {
                let wanted = Object::Service(Box::new(wanted.clone()));
                let found = Object::Service(Box::new(found));
                drift::difference(&wanted, &found, false).is_none()
            }
            Some(_) | None => false,
        };
        if !is_current {
            self.apply(&wanted).await?;
        }
        Ok(())
    }

    /// Creates an object.
    pub async fn create<K: Namespaced>(&self, object: &K) -> Result<(), Error> {
        self.context.metrics.count_write_of(&K::kind(&()));
        let created = self.api::<K>().create(&as_manager(), object).await;
        created.map(drop).map_err(failed::<K>("create", &object.name_any()))
    }

    /// Creates or updates an object by server-side apply.
    pub async fn apply<K: Namespaced>(&self, object: &K) -> Result<(), Error> {
        self.context.metrics.count_write_of(&K::kind(&()));
        let name = object.name_any();
        let parameters = PatchParams::apply(MANAGER).force();
        let applied = self.api::<K>().patch(&name, &parameters, &Patch::Apply(object)).await;
        applied.map(drop).map_err(failed::<K>("apply", &name))
    }

    /// Changes an object's metadata with a merge patch.
    pub async fn patch_metadata<K: Namespaced>(&self, name: &str, metadata: Value) -> Result<(), Error> {
        self.context.metrics.count_write_of(&K::kind(&()));
        let parameters = PatchParams { field_manager: Some(MANAGER.to_owned()), ..Default::default() };
        let patched = self.api::<K>().patch(name, &parameters, &Patch::Merge(json!({"metadata": metadata}))).await;
        patched.map(drop).map_err(failed::<K>("label", name))
    }

    /// Deletes an object and what it owns. It need not exist.
    pub async fn delete<K: Namespaced>(&self, name: &str) -> Result<(), Error> {
        self.context.metrics.count_write_of(&K::kind(&()));
        match self.api::<K>().delete(name, &DeleteParams::background()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            result => result.map(drop).map_err(failed::<K>("delete", name)),
        }
    }
}

/// Returns the parameters of a write by the operator.
pub fn as_manager() -> PostParams {
    PostParams { field_manager: Some(MANAGER.to_owned()), ..Default::default() }
}

/// Returns a function for `map_err` that names the request.
pub fn failed<K: Namespaced>(verb: &str, name: &str) -> impl Fn(kube::Error) -> Error + use<K> {
    Error::kube(&format!("failed to {verb} {} {name}", K::kind(&())))
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        Problem { reason: Reason::ActionFailed, message: explain(&error) }
    }
}

/// Describes an error, with the remedy if the installation predates backups.
pub fn explain(error: &Error) -> String {
    let remedy = match error {
        Error::Kube { message, source } => match &**source {
            kube::Error::Api(status) if status.code == 404 && message.contains("list") => {
                "; upgrade charts/lockstep-crds, which installs the CRD"
            }
            kube::Error::Api(status) if status.code == 403 && status.message.contains(" cannot ") => {
                "; upgrade charts/lockstep, which grants the permission"
            }
            _ => "",
        },
        _ => "",
    };
    format!("{}{remedy}", quoted(&error.to_string()))
}
