//! `kubectl lockstep recover`: starts a new service from the surviving volumes of one that has lost its quorum.
//!
//! The plugin only reads the volumes ([`inspect`]) and creates a resource ([`successor`]). The operator does the rest,
//! so the recovery continues if the plugin is interrupted after that. The old service is never changed, except that the
//! chosen claim gets the label that lets the new service read it.
//!
//! The [`guard`] keeps the command from starting a second service beside a live one. At one of several sites, it needs
//! a [`survey`] of the others.

mod guard;
mod inspect;
mod successor;
mod survey;

use std::time::Duration;

use clap::Args;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use lockstep_api::resource::{FaultModel, ReplicatedService, RestorePhase, consent_label};
use lockstep_backup::recover;
use serde_json::json;
use successor::Successor;
use survey::Survey;

use crate::CliError;
use crate::commands::recover::VersionOptions;
use crate::kubectl::k8s::access::{Access, ClusterOptions, refused};
use crate::kubectl::k8s::gather;
use crate::output::confirm;
use crate::output::print_raw;
use crate::output::progress::spinner;
use crate::text::one_line;
use crate::values::duration;

/// The name of the command. It replaces the one of `lockstep`, which reads local directories.
pub const NAME: &str = "recover";
/// The interval at which pods and the new resource are read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Start a new service from the surviving volumes of one that has lost its quorum.
///
/// The command inspects each volume read-only, says which writes may be lost, and asks for confirmation. It then
/// creates a ReplicatedService with the old one's spec and the most advanced state. The old service is not changed.
///
/// At one of several sites, it first asks the others. It refuses if they serve, have newer data, or do not respond.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kubectl lockstep recover -s kv --inspect
  kubectl lockstep recover -s kv --name kv2
  kubectl lockstep recover -s kv --name kv2 --lost b,c")]
pub struct RecoverArgs {
    /// Name of the new service. Defaults to the old name with the suffix -recovered.
    #[arg(long, value_name = "NEW")]
    name: Option<String>,
    /// Number of replicas of the new service. Defaults to that of the old one.
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,
    /// Image of the inspection and of the new service. Defaults to that of the old one.
    #[arg(long)]
    image: Option<String>,
    /// Time after which a volume counts as lost if no pod can be started on it.
    #[arg(long, default_value = "2m", value_parser = duration, value_name = "DURATION")]
    timeout: Duration,
    /// Other sites whose replicas do not respond and will never run again. If one of them does run, two services may
    /// accept writes.
    #[arg(long, value_delimiter = ',', value_name = "SITE,...")]
    lost: Vec<String>,
    #[command(flatten)]
    versions: VersionOptions,
    /// Only describe the volumes and what a recovery would lose.
    #[arg(long, conflicts_with = "yes")]
    inspect: bool,
    /// Do not ask for confirmation. This accepts the loss of writes that the inspection describes.
    #[arg(long)]
    yes: bool,
}

/// Returns the command's definition.
pub fn command() -> clap::Command {
    RecoverArgs::augment_args(clap::Command::new(NAME))
}

/// Runs the command.
///
/// # Errors
/// Fails if the service has or may have a quorum, another site has newer data, no volume is usable, the user does not
/// confirm, or the restore fails.
pub async fn run(cluster: &ClusterOptions, args: &RecoverArgs) -> Result<(), CliError> {
    let access = cluster.access().await?;
    let old = access.service(cluster.service.as_deref()).await?;
    tokio::select! {
        result = recover(&access, &old, args) => result,
        _ = tokio::signal::ctrl_c() => {
            inspect::remove_pods(&access, &old).await;
            let message = "interrupted; if the new service was created, the operator continues its recovery".to_owned();
            Err(CliError::Interrupted { code: 130, message })
        }
    }
}

async fn recover(access: &Access, old: &ReplicatedService, args: &RecoverArgs) -> Result<(), CliError> {
    let api: Api<ReplicatedService> = Api::namespaced(access.client.clone(), &access.namespace);
    let successor = Successor::of(old, args)?;
    let name = successor.name();
    let taken =
        api.get_opt(&name).await.map_err(|error| refused("get replicatedservices", &access.namespace, &error))?;
    if taken.is_some() && !args.inspect {
        return Err(CliError::Usage(format!("service {name} already exists; choose another with --name")));
    }

    let (pods, survey) = observe_outage(access, old, args).await?;
    if !survey.sites.is_empty() {
        print(&survey.describe())?;
    }

    let spinner = spinner("inspecting the volumes");
    let volumes = inspect::volumes(access, old, &pods, args).await;
    inspect::remove_pods(access, old).await;
    drop(spinner);
    let mut volumes = volumes?;
    if old.spec.fault_model == FaultModel::Byzantine {
        check_epochs(access, old, &mut volumes).await?;
    }
    let plan = recover::plan(&volumes).map_err(|error| match survey.survivors().next() {
        Some((site, _)) => {
            CliError::failed(format!("{error}\nrun the command at site {}, which has data", one_line(site)))
        }
        None => CliError::failed(error),
    })?;
    print(&plan.explanation)?;
    let chosen = &volumes[plan.chosen];
    match guard::obstacle(old, &survey, &volumes, chosen).map(one_line) {
        Some(obstacle) if args.inspect => return print(&format!("\nA recovery would be refused: {obstacle}")),
        Some(obstacle) => return Err(CliError::failed(obstacle)),
        None if args.inspect => return Ok(()),
        None => {}
    }
    for note in &successor.notes {
        print(note)?;
    }
    if !args.yes {
        let question = format!("\nRecover this state as service {name} in namespace {}?", access.namespace);
        confirm(&question, "the recovery").await?;
    }

    // The quorum may have returned while the user was reading.
    let current = if survey.sites.is_empty() { old.clone() } else { access.service(Some(&old.name_any())).await? };
    let (_, survey) = observe_outage(access, &current, args).await?;
    if let Some(obstacle) = guard::obstacle(&current, &survey, &volumes, chosen) {
        return Err(CliError::failed(one_line(obstacle)));
    }

    let resource = successor.restoring(chosen)?;
    allow_reading(access, &chosen.path, &name).await?;
    let created = api.create(&PostParams::default(), &resource).await;
    let created = created.map_err(|error| refused("create replicatedservices", &access.namespace, &error))?;
    if created.spec.restore.is_none() {
        return Err(CliError::failed(format!(
            "the installed CRD has no spec.restore, so service {name} is empty; delete it, and upgrade both charts"
        )));
    }

    print(&format!("\ncreated service {name}"))?;
    follow(access, &name).await?;
    if !old.spec.destinations().is_empty() {
        let resume = format!("{} outbox resume -n {} -s {name}", access.tools.lockstep, access.namespace);
        print(&format!("delivery is paused; review the messages with `outbox list`, then run:\n  {resume}"))?;
    }
    print(&retirement_advice(access, old, &name))
}

/// Lets the service with this name read a claim.
async fn allow_reading(access: &Access, claim: &str, service: &str) -> Result<(), CliError> {
    let api = Api::<PersistentVolumeClaim>::namespaced(access.client.clone(), &access.namespace);
    let patch = Patch::Merge(json!({"metadata": {"labels": {consent_label(service): "true"}}}));
    let patched = api.patch(claim, &PatchParams::default(), &patch).await;
    patched.map(drop).map_err(|error| refused("patch persistentvolumeclaims", &access.namespace, &error))
}

/// Holds the volumes against the genesis and the membership changes in the admin's Secret. The inspection pods cannot
/// do that: mounting the Secret would give the admin key to the node of every replica.
async fn check_epochs(
    access: &Access,
    service: &ReplicatedService,
    volumes: &mut [recover::VolumeReport],
) -> Result<(), CliError> {
    match access.credentials(&service.name_any()).await {
        Ok(credentials) => {
            let epochs = credentials.epochs();
            for volume in volumes {
                recover::check_report(volume, credentials.genesis(), epochs.history());
            }
            Ok(())
        }
        // The Secret may have been lost with the volumes.
        Err(error) => print(&format!(
            "The volumes were not compared with the known membership changes: {}\n",
            one_line(error.to_string())
        )),
    }
}

/// Returns the service's pods and the survey of its other sites, unless they show that it has a quorum.
async fn observe_outage(
    access: &Access,
    service: &ReplicatedService,
    args: &RecoverArgs,
) -> Result<(Vec<Pod>, Survey), CliError> {
    let survey = Survey::take(access, service, args).await?;

    let api = Api::<Pod>::namespaced(access.client.clone(), &access.namespace);
    let name = service.name_any();
    let listed = api.list(&ListParams::default().labels(&gather::selector(&name))).await;
    let mut pods = listed.map_err(|error| refused("list pods", &access.namespace, &error))?.items;
    pods.retain(|pod| gather::is_replica(&name, pod));
    let is_ready = |pod: &&Pod| {
        let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
    };
    let ready_pods = pods.iter().filter(is_ready).count();

    if let Some(evidence) = guard::sign_of_life(service, &survey, ready_pods) {
        return Err(CliError::failed(format!(
            "service {name} has a quorum: {}, so it needs no recovery; run `{} why -n {} -s {name}`",
            one_line(evidence),
            access.tools.lockstep,
            access.namespace
        )));
    }
    Ok((pods, survey))
}

fn fault_model(service: &ReplicatedService) -> lockstep_types::FaultModel {
    match service.spec.fault_model {
        FaultModel::Byzantine => lockstep_types::FaultModel::Byzantine,
        _ => lockstep_types::FaultModel::Crash,
    }
}

/// Returns the number of voters that the operator last saw, at all sites.
fn voters(service: &ReplicatedService) -> usize {
    let known = service.status.iter().flat_map(|status| &status.members).filter(|member| !member.standby).count();
    if known > 0 { known } else { usize::try_from(service.spec.replicas).unwrap_or(0) }
}

/// Returns the number of those voters that are not at another site.
fn local_voters(service: &ReplicatedService) -> usize {
    let members = service.status.iter().flat_map(|status| &status.members);
    let pods = members.filter(|member| !member.standby).filter_map(|member| member.pod.as_ref());
    // The pods of other sites are named SITE/POD.
    voters(service) - pods.filter(|pod| pod.contains('/')).count()
}

/// Prints the progress of the new service until it is ready.
async fn follow(access: &Access, name: &str) -> Result<(), CliError> {
    let mut shown = String::new();
    loop {
        let status = access.service(Some(name)).await?.status.unwrap_or_default();
        if let Some(restore) = &status.restore
            && matches!(restore.phase, RestorePhase::Failed | RestorePhase::Refused)
        {
            return Err(CliError::failed(one_line(restore.message.as_deref().unwrap_or_default())));
        }
        let Some(ready) = status.condition("Ready") else {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        match (ready.status == "True", &status.restore) {
            (true, Some(_)) => return Ok(()),
            (true, None) => {
                return Err(CliError::failed(format!(
                    "the operator is too old for spec.restore, so service {name} is empty; delete it and its claims, \
                     and upgrade the operator"
                )));
            }
            (false, _) if ready.message != shown => {
                eprintln!("{name}: {}", one_line(&ready.message));
                shown.clone_from(&ready.message);
            }
            (false, _) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Tells the user where the new service is, and how to stop and delete the old one.
fn retirement_advice(access: &Access, service: &ReplicatedService, new: &str) -> String {
    let old = &service.name_any();
    let kubectl = &access.tools.kubectl;
    let namespace = &access.namespace;
    let mut advice = format!(
        "service {new} is ready at {new}.{namespace}.svc:7400\n\n\
         Stop the old service now, so that it cannot regain a quorum:\n  \
         {kubectl} scale replicatedservice {old} -n {namespace} --replicas=0\n\
         Once you have checked the data and moved the clients, delete it and its volumes:\n  \
         {kubectl} delete replicatedservice {old} -n {namespace}\n  \
         {kubectl} delete pvc -n {namespace} -l {}",
        gather::selector(old)
    );
    if service.spec.site.is_some() {
        advice += "\nDo both at every site, and remove the sites' manifests from Git. docs/operations/recovery.md says \
                   how to spread the new service over sites.";
    }
    advice
}

#[cfg(test)]
mod tests;

fn print(text: &str) -> Result<(), CliError> {
    print_raw(format!("{text}\n").as_bytes())
}
