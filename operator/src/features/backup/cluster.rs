//! The requests to the API server that backups and restores need.

use std::fmt::Debug;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::core::{DeserializeGuard, NamespaceResourceScope};
use kube::{Resource, ResourceExt};
use lockstep_api::backup::{BackupStatus, ReplicatedServiceBackup as Backup};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::job::{self, Found, START_GRACE};
use super::plan::Step;
use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::cluster::events;
use crate::model::object::MANAGER;
use crate::model::problem::quoted;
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
    fn api<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(&self) -> Api<K> {
        Api::namespaced(self.context.client.clone(), &self.service.namespace)
    }

    /// Returns the service's backups, oldest first. One that cannot be decoded is left alone.
    pub async fn backups(&self) -> Result<Vec<Backup>, Error> {
        let list = self.api::<DeserializeGuard<Backup>>().list(&ListParams::default()).await;
        let all = list.map_err(Error::kube("failed to list ReplicatedServiceBackups"))?.items.into_iter();
        let is_own = |it: &Backup| it.spec.service == self.service.name && it.metadata.deletion_timestamp.is_none();
        let mut backups: Vec<Backup> = all.filter_map(|guard| guard.0.ok()).filter(is_own).collect();
        backups.sort_by_key(|backup| (backup.creation_timestamp(), backup.name_any()));
        Ok(backups)
    }

    /// Returns the pods that match a label selector, oldest first.
    pub async fn pods(&self, selector: &str) -> Result<Vec<Pod>, Error> {
        let list = self.api::<Pod>().list(&ListParams::default().labels(selector)).await;
        let mut pods = list.map_err(Error::kube("failed to list pods"))?.items;
        pods.sort_by_key(ResourceExt::creation_timestamp);
        Ok(pods)
    }

    /// Returns the Job `name` with its progress.
    pub async fn job(&self, name: &str, now: &Time) -> Result<Option<Found>, Error> {
        let Some(job) = self.get::<Job>(name).await? else { return Ok(None) };
        let pods = self.pods(&format!("batch.kubernetes.io/controller-uid={}", job.uid().unwrap_or_default())).await?;
        let warning = self.warning(job::held_up(&job, &pods), now).await;
        let progress = job::progress(&job, &pods, warning.as_deref(), now);
        Ok(Some(Found { age: job::age(&job.metadata, now), metadata: job.metadata, progress }))
    }

    /// Returns the newest warning about an object that has had its time to start.
    pub async fn warning(&self, object: Option<&ObjectMeta>, now: &Time) -> Option<String> {
        let object = object.filter(|object| job::age(object, now) >= START_GRACE)?;
        events::newest_event(self.context, self.service, object, events::is_warning).await
    }

    /// Carries out `steps` in order, and stops at the first failure. They were planned for `backups`.
    pub async fn carry_out(&self, backups: &[Backup], steps: Vec<Step>) -> Result<(), Error> {
        for step in steps {
            match step {
                Step::Create(backup) => self.create(&*backup).await?,
                Step::Record(name, status) => {
                    let Some(backup) = backups.iter().find(|backup| backup.name_any() == name) else { continue };
                    record(self.context, backup, *status).await?;
                }
                Step::Delete(name) => self.delete::<Backup>(&name).await?,
                Step::Start(job) => self.create(&*job).await?,
                Step::DeleteJob(name) => self.delete::<Job>(&name).await?,
            }
        }
        Ok(())
    }

    /// Reads an object.
    pub async fn get<K: Namespaced>(&self, name: &str) -> Result<Option<K>, Error> {
        self.api::<K>().get_opt(name).await.map_err(failed::<K>("read", name))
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
        let (name, parameters) = (object.name_any(), PatchParams::apply(MANAGER).force());
        let applied = self.api::<K>().patch(&name, &parameters, &Patch::Apply(object)).await;
        applied.map(drop).map_err(failed::<K>("apply", &name))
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

/// Writes the status of a backup. It fails with a conflict if the resource has changed since it was read.
pub async fn record(context: &Context, backup: &Backup, status: BackupStatus) -> Result<(), Error> {
    let (name, namespace) = (backup.name_any(), backup.namespace().unwrap_or_default());
    let (phase, detail) = (status.phase, status.message.clone());
    let mut changed = Backup { status: Some(status), ..backup.clone() };
    changed.metadata.managed_fields = None;
    context.metrics.count_write_of(lockstep_api::backup::KIND);
    let api: Api<Backup> = Api::namespaced(context.client.clone(), &namespace);
    api.replace_status(&name, &as_manager(), &changed).await.map_err(failed::<Backup>("update", &name))?;
    tracing::info!(service = %backup.spec.service, %namespace, backup = %name, ?phase, detail, "backup updated");
    Ok(())
}

fn as_manager() -> PostParams {
    PostParams { field_manager: Some(MANAGER.to_owned()), ..Default::default() }
}

fn failed<K: Namespaced>(verb: &str, name: &str) -> impl Fn(kube::Error) -> Error + use<K> {
    Error::kube(&format!("failed to {verb} {} {name}", K::kind(&())))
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
