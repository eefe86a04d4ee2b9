//! A service is backed up and archived to S3 under load. Its namespace is deleted, and it is restored in another one,
//! with another number of replicas, to a chosen time.

use std::time::Duration;

use serde_json::Value;

use super::kubectl::Plugin;
use super::recover::{contents, is_restored};
use crate::client_pod::ClientPod;
use crate::cluster::{items, number, text};
use crate::scope::Scope;
use crate::service::{Pod, READY_WITHIN, Service};
use crate::{Result, ensure, process, s3, wait};

/// The schedule fires once a minute, and a backup has four Jobs, one of which waits for the archiver.
const WITHIN: Duration = Duration::from_secs(240);

/// What the restored service must have.
struct Expected {
    service: String,
    time: String,
    contents: Value,
}

pub async fn run(scope: &Scope) -> Result {
    s3::start(scope).await?;
    let (source, store) = (Scope::new(&scope.cluster, "backup-source"), s3::store(scope));
    source.create().await?;
    let expected = back_up(&source, &store).await;
    if expected.is_err() {
        let (folder, summary) = source.describe().await?;
        println!("{summary}logs and descriptions: {}", folder.display());
    }
    source.remove().await?;
    let expected = expected?;
    source.until_gone().await?;
    restore(scope, &store, &expected).await
}

async fn back_up(scope: &Scope, store: &str) -> Result<Expected> {
    let service = Service::start(scope, "kv", 3).await?;
    let before = service.pods().await?;
    let client = ClientPod::start(&service, "load", &scope.cluster.nodes().await?[0]).await?;
    let settings = |schedule: &str| format!("  backup: {{{store}, schedule: '{schedule}', keep: 1, archive: true}}\n");
    service.change(&settings("* * * * *")).await?;
    until_reason(&service, "BackedUp", "ConsentMissing", "secret/s3 is missing").await?;
    s3::create_secret(scope, "kv").await?;
    let first = text(&wait::until("a backup", WITHIN, async || backups(scope).await).await?[0], "/metadata/name");
    wait::until("a second backup that prunes the first", WITHIN, async || {
        let names: Vec<_> = backups(scope).await?.iter().map(|backup| text(backup, "/metadata/name")).collect();
        ensure!(!names.contains(&first), "the backups are {names:?}; {:?}", service.condition("BackedUp").await?);
        Ok(())
    })
    .await?;

    // No later pruning may remove the time that is restored.
    service.change(&settings("@monthly")).await?;
    let manual = "apiVersion: lockstep.dev/v1alpha1\nkind: ReplicatedServiceBackup\nmetadata: {name: manual}\n";
    scope.apply(&format!("{manual}spec: {{service: kv}}\n")).await?;
    wait::until("only verified backups, and no Jobs", WITHIN, async || {
        for backup in backups(scope).await? {
            let status = &backup["status"];
            let is_good = status["phase"] == "Completed" && status["verified"] == true && status["message"].is_null();
            ensure!(is_good && number(status, "/bytes") > 0, "{}: {status}", backup["metadata"]["name"]);
        }
        ensure!(items(&scope.get(&["jobs"]).await?).is_empty(), "a Job is left");
        Ok(())
    })
    .await?;
    until_reason(&service, "BackedUp", "BackupVerified", "manual").await?;
    let status = scope.get(&["replicatedservicebackup", "manual"]).await?["status"].take();
    ensure!(number(&status, "/replay/height") >= number(&status, "/height"), "the archive was not replayed: {status}");
    wait::until("the age of the archive", WITHIN, async || {
        let archive = service.resource().await?["status"]["backup"]["archive"].take();
        ensure!(archive["archivedUntil"].is_string() && archive["error"].is_null(), "the archive has {archive}");
        Ok(())
    })
    .await?;
    is_undisturbed(&service, &before).await?;

    // Only the archive has these writes.
    client.until_more(500, WITHIN).await?;
    client.stop().await?;
    let contents = contents(&service).await?;
    let time = process::succeed("date", &["-u", "+%Y-%m-%dT%H:%M:%S.%3NZ"], None).await?.trim().to_owned();
    Plugin { scope }.succeed(&["kv", "put", "-s", "kv", "too-late", "1"]).await?;
    until_archived(&service, &first).await?;
    Ok(Expected { service: text(&service.resource().await?, "/status/serviceId"), time, contents })
}

/// Waits until the store reaches the service's current height. It must not have the backup `pruned`.
async fn until_archived(service: &Service, pruned: &str) -> Result {
    let height = service.leader().await?.1.applied.get();
    let list = ["/bin/lockstep", "backup", "list", "--store", s3::URL, "--output", "json"];
    wait::until("the archive of the last write", WITHIN, async || {
        let output = service.scope.kubectl(&[&["exec", "deployment/kv-archiver", "--"][..], &list].concat()).await?;
        let listed: Value = serde_json::from_str(&output)?;
        let reaches = listed["ranges"].as_array().into_iter().flatten().any(|it| number(it, "/toHeight") >= height);
        ensure!(reaches && !output.contains(pruned), "at height {height}, the store has {listed}");
        Ok(())
    })
    .await
}

async fn restore(scope: &Scope, store: &str, expected: &Expected) -> Result {
    s3::create_secret(scope, "restored").await?;
    let service =
        Service::apply(scope, "restored", 1, &format!("  restore: {{{store}, toHeight: 999999999}}\n")).await?;
    until_reason(&service, "Degraded", "RestoreFailed", "to height 999999999").await?;
    ensure!(service.condition("Available").await?.0 == "False", "the empty service is available");
    let early = Plugin { scope }.run(&["kv", "put", "-s", "restored", "early", "1", "--timeout", "2s"]).await?;
    ensure!(!early.ok, "the empty service accepts a write");

    let field = format!("  restore: {{{store}, toTime: '{}'}}\n", expected.time);
    service.change(&field).await?;
    service.until_ready(WITHIN).await?;
    is_restored(&service, &expected.service, &expected.contents).await?;
    let status = service.resource().await?["status"]["restore"].take();
    ensure!(status["complete"] == true, "the restore has {status}");

    let before = service.pods().await?;
    service.change("").await?;
    service.until_ready(READY_WITHIN).await?;
    service.change(&format!("  restore: {{{store}, toHeight: 1}}\n")).await?;
    until_reason(&service, "Degraded", "RestoreRefused", "existed before").await?;
    service.change(&field).await?;
    service.until_ready(READY_WITHIN).await?;
    is_undisturbed(&service, &before).await
}

async fn backups(scope: &Scope) -> Result<Vec<Value>> {
    let backups = items(&scope.get(&["replicatedservicebackups"]).await?).to_vec();
    ensure!(!backups.is_empty(), "there is no backup");
    Ok(backups)
}

/// Waits until a condition has this reason, and a message that contains `part`.
pub async fn until_reason(service: &Service, type_: &str, reason: &str, part: &str) -> Result {
    wait::until(&format!("{type_} with reason {reason}"), WITHIN, async || {
        let (_, found, message) = service.condition(type_).await?;
        ensure!(found == reason && message.contains(part), "it is {found}: {message}");
        Ok(())
    })
    .await
}

async fn is_undisturbed(service: &Service, before: &[Pod]) -> Result {
    service.is_ready().await?;
    let restarted = service.pods().await?.iter().zip(before).any(|(now, before)| now.restarted_since(before));
    ensure!(!restarted, "a replica of {} was restarted", service.name);
    Ok(())
}
