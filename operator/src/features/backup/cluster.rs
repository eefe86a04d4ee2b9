//! The requests to the API server that backups and restores need.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use kube::api::{Api, ListParams};
use kube::core::DeserializeGuard;
use lockstep_api::backup::{BackupStatus, ReplicatedServiceBackup as Backup};

use super::job::{self, Found};
use super::plan::Step;
use super::status;
use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::cluster::namespace::{Cluster, as_manager, failed};
use crate::cluster::report;
use crate::model::command_pod::age;

impl Cluster<'_> {
    /// Returns the service's backups, oldest first. One that cannot be decoded is left alone.
    pub async fn backups(&self) -> Result<Vec<Backup>, Error> {
        let list = self.api::<DeserializeGuard<Backup>>().list(&ListParams::default()).await;
        let all = list.map_err(Error::kube("failed to list ReplicatedServiceBackups"))?.items.into_iter();
        let is_own =
            |backup: &Backup| backup.spec.service == self.service.name && backup.metadata.deletion_timestamp.is_none();
        let mut backups: Vec<Backup> = all.filter_map(|guard| guard.0.ok()).filter(is_own).collect();
        backups.sort_by_key(|backup| (backup.creation_timestamp(), backup.name_any()));
        Ok(backups)
    }

    /// Returns the Job `name` with its progress.
    pub async fn job(&self, name: &str, now: &Time) -> Result<Option<Found>, Error> {
        let Some(job) = self.get::<Job>(name).await? else { return Ok(None) };
        let selector = format!("batch.kubernetes.io/controller-uid={}", job.uid().unwrap_or_default());
        let pods = self.pods(&selector).await?;
        let warning = self.warning(job::held_up(&job, &pods), now).await;
        let progress = job::progress(&job, &pods, warning.as_deref(), now);
        Ok(Some(Found { age: age(&job.metadata, now), metadata: job.metadata, progress }))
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
}

/// Writes the status of a backup. It fails with a conflict if the resource has changed since it was read.
pub async fn record(context: &Context, backup: &Backup, status: BackupStatus) -> Result<(), Error> {
    let name = backup.name_any();
    let namespace = backup.namespace().unwrap_or_default();
    let phase = status.phase;
    let detail = status.message.clone();
    let status = status::with_conditions(backup, status, &report::now());
    let mut changed = Backup { status: Some(status), ..backup.clone() };
    changed.metadata.managed_fields = None;
    context.metrics.count_write_of(lockstep_api::backup::KIND);
    let api: Api<Backup> = Api::namespaced(context.client.clone(), &namespace);
    api.replace_status(&name, &as_manager(), &changed).await.map_err(failed::<Backup>("update", &name))?;
    tracing::info!(service = %backup.spec.service, %namespace, backup = %name, ?phase, detail, "backup updated");
    Ok(())
}
