//! Watches the backup resources, so that a service without `spec.backup` learns of a manual backup without a request.
//!
//! The watch is separate from the controller's. It fails for as long as the CRD or the permission is missing, and the
//! controller would then delay the events of all its watches.
//!
//! Jobs are polled for the same reason.

use futures::StreamExt;
use kube::core::DeserializeGuard;
use kube::runtime::reflector;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, ResourceExt};
use lockstep_api::backup::ReplicatedServiceBackup as Backup;

use super::cluster;
use super::plan::{self, Step};
use crate::cluster::context::Context;

/// Keeps the cache of `context` up to date. `exists` tells whether a namespace has a service of a name. Never returns.
pub async fn run(
    context: &Context,
    api: Api<DeserializeGuard<Backup>>,
    config: watcher::Config,
    exists: impl Fn(&str, &str) -> bool,
) {
    let (store, writer) = reflector::store();
    context.backups.attach(store);
    let events = watcher(api, config).default_backoff().modify(|backup| backup.managed_fields_mut().clear());
    let mut is_failing = false;
    let watching = events.reflect(writer).for_each(|event| {
        match event {
            // Only the first error of an outage is logged.
            Err(error) if !is_failing => {
                is_failing = true;
                tracing::warn!(%error, "failed to watch ReplicatedServiceBackups; retrying");
            }
            Ok(watcher::Event::InitDone) => is_failing = false,
            Ok(_) | Err(_) => {}
        }
        std::future::ready(())
    });
    tokio::join!(watching, report_others(context, exists));
}

/// Writes the statuses that no reconcile does: those of backups without a service, and the conditions of backups that
/// ended under release 0.1.2 or earlier.
async fn report_others(context: &Context, exists: impl Fn(&str, &str) -> bool) {
    loop {
        tokio::time::sleep(context.poll).await;
        let lacks_conditions = |backup: &Backup| backup.status.iter().all(|status| status.conditions.is_empty());
        for backup in context.backups.matching(|backup| backup.is_finished() && lacks_conditions(backup)) {
            if let Err(error) = cluster::record(context, &backup, backup.status.clone().unwrap_or_default()).await {
                tracing::debug!(%error, "failed to add conditions to a backup");
            }
        }
        for backup in context.backups.unfinished() {
            let service = &backup.spec.service;
            if exists(&backup.namespace().unwrap_or_default(), service) {
                continue;
            }
            let message = format!("this namespace has no ReplicatedService {service}");
            let Some(Step::Record(_, status)) = plan::note(&backup, Some(message)) else { continue };
            if let Err(error) = cluster::record(context, &backup, *status).await {
                tracing::debug!(%error, "failed to report a backup without a service");
            }
        }
    }
}
