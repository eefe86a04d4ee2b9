//! One manifest survives a prune and two losses of its volumes. A neighbour gets neither its volume nor its backups.

use std::time::Duration;

use super::backup::until_reason;
use super::kubectl::Plugin;
use crate::cluster::text;
use crate::scope::Scope;
use crate::service::Service;
use crate::{Result, ensure, wait};

/// A restore and a backup each need a few pods, one after the other.
const WITHIN: Duration = Duration::from_secs(180);
const STORE: &str = "store: {volume: {claimName: backups}}";
pub const CLAIM: &str = "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: backups}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
";

pub async fn run(scope: &Scope) -> Result {
    scope.apply(CLAIM).await?;
    scope.allow("pvc/backups", "kv").await?;
    let service = Service::start_with(scope, "kv", 1, &format!("  backup: {{{STORE}}}\n")).await?;
    let first = text(&service.resource().await?, "/status/serviceId");
    let git = format!("  serviceId: '{first}'\n  backup: {{{STORE}}}\n  restore: {{{STORE}}}\n");
    service.change(&git).await?;
    service.until_ready(WITHIN).await?;

    for value in ["one", "two"] {
        put(scope, value).await?;
        back_up(scope, value).await?;
        service.delete().await?;
        scope.kubectl(&["delete", "pvc", "data-kv-0"]).await?;
        returns_with(&service, &git, value).await?;
    }
    put(scope, "in no backup").await?;
    service.delete().await?;
    returns_with(&service, &git, "in no backup").await?;

    let volume = format!("volume: {{claimName: data-kv-0, block: '{}'}}", "0".repeat(64));
    let neighbour = Service::apply(scope, "copy", 1, &format!("  restore: {{{volume}}}\n")).await?;
    until_reason(&neighbour, "Stalled", "RestoreStuck", "pvc/data-kv-0 allow.lockstep.dev/copy=true").await?;
    neighbour.change(&format!("  restore: {{{STORE}}}\n")).await?;
    until_reason(&neighbour, "Stalled", "RestoreStuck", "pvc/backups allow.lockstep.dev/copy=true").await
}

async fn put(scope: &Scope, value: &str) -> Result {
    Plugin { scope }.succeed(&["kv", "put", "-s", "kv", "marker", value]).await.map(drop)
}

pub async fn back_up(scope: &Scope, name: &str) -> Result {
    let kind = "apiVersion: lockstep.dev/v1alpha1\nkind: ReplicatedServiceBackup";
    scope.apply(&format!("{kind}\nmetadata: {{name: {name}}}\nspec: {{service: kv}}\n")).await?;
    let timeout = format!("--timeout={}s", WITHIN.as_secs());
    scope.kubectl(&["wait", "--for=condition=Ready", &format!("rsbackup/{name}"), &timeout]).await.map(drop)
}

async fn returns_with(service: &Service, git: &str, value: &str) -> Result {
    service.change(git).await?;
    service.until_ready(WITHIN).await?;
    let found = Plugin { scope: &service.scope }.succeed(&["kv", "get", "-s", "kv", "marker"]).await?;
    ensure!(found.trim() == value, "the service has {found:?} in place of {value:?}");
    wait::until("no Jobs", WITHIN, async || {
        let jobs = service.scope.kubectl(&["get", "jobs", "--output", "name"]).await?;
        ensure!(jobs.trim().is_empty(), "there is {jobs}");
        Ok(())
    })
    .await
}
