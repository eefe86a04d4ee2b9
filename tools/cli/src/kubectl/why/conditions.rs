//! Derives findings from the resource's conditions, and keeps the advice of all findings consistent.

use std::collections::BTreeSet;

use kube::ResourceExt;
use lockstep_api::resource::FaultModel;

use crate::commands::why::{Context, Finding, Reason, Severity};
use crate::kubectl::k8s::gather::ClusterState;

/// The next step for something that another problem blocks.
pub const BLOCKED_ADVICE: &str = "it continues once the problems above are fixed";

/// Returns the message of the Degraded condition if it holds for this reason.
pub fn degraded<'a>(state: &'a ClusterState, reason: &str) -> Option<&'a str> {
    let condition = state.resource.status.as_ref()?.condition("Degraded")?;
    (condition.status == "True" && condition.reason == reason).then_some(condition.message.as_str())
}

/// Returns findings for the conditions. `has_problem` is set if a specific cause is known.
pub fn findings(state: &ClusterState, context: &Context, has_problem: bool) -> Vec<Finding> {
    let Some(status) = &state.resource.status else { return Vec::new() };
    let kubectl = &context.kubectl;
    let name = state.resource.name_any();
    let namespace = state.namespace();
    let if_true = |type_| status.condition(type_).filter(|condition| condition.status == "True");
    let if_false = |type_| status.condition(type_).filter(|condition| condition.status == "False");
    let warned = |severity, message: &str, next: &str| Finding::new(severity, Reason::Warned, &name, message, next);
    let mut found = Vec::new();

    if let Some(degraded) = if_true("Degraded")
        && let Some(finding) = of_degraded(state, context, &degraded.reason, &degraded.message, has_problem)
    {
        found.push(finding);
    }

    for type_ in ["SitesConnected", "SitesAgree"] {
        // The finding for Degraded already names the missing links.
        if let Some(sites) = if_false(type_)
            && degraded(state, "ReplicasNotConnected").is_none_or(|_| sites.reason != "ReplicasNotConnected")
        {
            found.push(warned(Severity::Wrong, &sites.message, "see docs/reference/troubleshooting.md#sites"));
        }
    }

    // The replicas themselves report a pause, and another site reports on its own worker.
    if let Some(delivering) = status.condition("Delivering")
        && delivering.status != "True"
        && !["WaitingToDeliver", "DeliveryPaused", "DeliveredElsewhere"].contains(&delivering.reason.as_str())
    {
        let severity = if delivering.status == "False" { Severity::Wrong } else { Severity::Note };
        found.push(warned(severity, &delivering.message, "see docs/reference/troubleshooting.md#delivery-of-messages"));
    }

    let waiting_reasons = ["NoBackup", "WaitingForArchive"];
    if let Some(backups) = if_false("BackedUp")
        && !waiting_reasons.contains(&backups.reason.as_str())
    {
        let next = "see docs/reference/troubleshooting.md#backups-and-restores";
        let command = match backups.reason.as_str() {
            "ArchiveStale" | "ArchiverDown" => format!("{kubectl} logs -n {namespace} deployment/{name}-archiver"),
            _ => format!("{kubectl} get rsbackup -n {namespace} -o wide"),
        };
        found.push(warned(Severity::Wrong, &backups.message, next).with_command(command));
    }

    if let Some(security) = if_true("SecurityWarning") {
        found.push(warned(Severity::Note, &security.message, "see docs/reference/troubleshooting.md#security"));
    }

    // These are notes, because a service on a test cluster with one node is healthy.
    for type_ in ["Spread", "LeaderInPreferredZone"] {
        if let Some(placement) = if_false(type_)
            && placement.reason != "WaitingToMoveLeader"
        {
            let next = "see docs/reference/troubleshooting.md#nodes-and-zones";
            found.push(warned(Severity::Note, &placement.message, next));
        }
    }

    // A failed action has the same message in the Degraded condition.
    if let Some(progressing) = if_true("Progressing")
        && progressing.reason != "ActionFailed"
    {
        let next = advice_during(&progressing.reason, &progressing.message);
        found.push(Finding::new(Severity::Note, Reason::Progressing, &name, progressing.message.clone(), next));
    }
    found
}

/// Returns the next step for a Progressing condition. Not every wait of the operator ends by itself.
fn advice_during(reason: &str, message: &str) -> &'static str {
    // A message that names a field may ask for a change of it, such as of spec.storage.replaceAfter for a lost node.
    let advises_change = message.contains("spec.");
    match reason {
        "SiteLeft" => "follow the message",
        "WaitingForSites" => {
            "follow the message if it names a step for you; otherwise check the other sites if this lasts"
        }
        "EvictionHeldBack" | "GrowingVolumes" => "follow the message if this lasts",
        _ if advises_change => "follow the message if this lasts",
        _ => "wait; no action is needed",
    }
}

/// Returns the finding for a Degraded condition with this reason and message, unless other findings cover it.
fn of_degraded(
    state: &ClusterState,
    context: &Context,
    reason: &str,
    message: &str,
    has_problem: bool,
) -> Option<Finding> {
    let kubectl = &context.kubectl;
    let name = state.resource.name_any();
    let namespace = state.namespace();
    let on_resource = |verb: &str| format!("{kubectl} {verb} replicatedservice {name} -n {namespace}");
    let (reason, next, command) = match reason {
        "InvalidSpec" | "GenesisUnreadable" => (
            Reason::InvalidSpec,
            "correct the resource; until then the operator takes no action and the replicas keep running",
            on_resource("edit"),
        ),
        "PodsRejected" => (Reason::PodRejected, "follow the message; the operator then continues", on_resource("edit")),
        "ActionFailed" => {
            (Reason::ActionFailed, "fix the cause in the message; the operator keeps retrying", on_resource("describe"))
        }
        // These have a condition of their own.
        "SiteUnreachable" | "SiteListsDiffer" | "SiteServicesDiffer" | "SiteSettingsDiffer" => return None,
        "MemoryLimitTooLow" | "ForeignPods" | "MemberWithoutSite" | "RollbackBarrierPassed" | "Stalled" => {
            (Reason::Warned, "follow the message", on_resource("describe"))
        }
        // The findings about pods advise changes of the spec, which do not reach a held pod.
        "PodsStuck" | "ReplicasNotReady" if message.contains("spec.upgrade.canaryReplicas") => {
            (Reason::Warned, "follow the message", on_resource("edit"))
        }
        // The findings about pods explain these in more detail.
        "PodsStuck" | "ReplicasNotReady" | "StateDiverged" if has_problem => return None,
        "PodsStuck" | "ReplicasNotReady" | "StateDiverged" => (
            Reason::Degraded,
            "check the pods that the message names",
            format!("{kubectl} describe pods -n {namespace} -l app.kubernetes.io/instance={name}"),
        ),
        // So do the replicas, if they can be queried.
        "DiskNearlyFull"
        | "QuotaNearlyFull"
        | "ConnectionLimitReached"
        | "SnapshotsFailing"
        | "TimersFailing"
        | "ReplicaWarning"
        | "ConflictingVotes" => (Reason::Degraded, "follow the message", on_resource("describe")),
        _ => (Reason::Refused, "follow the message; the operator is waiting for you", on_resource("describe")),
    };
    Some(Finding::new(Severity::Wrong, reason, &name, message, next).with_command(command))
}

/// Returns the finding for a service that was stopped on purpose.
pub fn stopped(state: &ClusterState, context: &Context) -> Finding {
    let name = state.resource.name_any();
    let namespace = state.namespace();
    let members = state.resource.status.iter().flat_map(|status| &status.members);
    let voters = members.clone().filter(|member| !member.standby).count();
    // An interrupted membership change can leave a number of voters that spec.replicas does not allow.
    let replicas = if state.resource.spec.site.is_some() {
        // A site counts only its own pods. Those of the others are named SITE/POD.
        let pods = members.filter_map(|member| member.pod.as_deref());
        let own_pods: BTreeSet<&str> = pods.filter(|pod| !pod.contains('/')).collect();
        own_pods.len().max(1)
    } else if state.resource.spec.fault_model == FaultModel::Byzantine {
        // Round down to 3f+1.
        let tolerated = (voters.clamp(4, 10) - 1) / 3;
        3 * tolerated + 1
    } else if voters == 0 {
        3
    } else {
        // Round up to an odd number.
        (voters | 1).min(7)
    };
    let message = "the service is stopped, because spec.replicas is 0; its volumes are kept";
    Finding::new(Severity::Down, Reason::Stopped, &name, message, "start it when it is needed").with_command(format!(
        "{} scale replicatedservice {name} -n {namespace} --replicas={replicas}",
        context.kubectl
    ))
}

/// Withdraws the advice to wait for the operator if another finding shows that waiting does not help.
pub fn withdraw_waits(mut findings: Vec<Finding>) -> Vec<Finding> {
    // These either end without help, or are the waits themselves.
    let transient = [
        Reason::NoGenesis,
        Reason::NoCode,
        Reason::NoAnswer,
        Reason::ReplicaSilent,
        Reason::ReplicaNotReady,
        Reason::ExecutionStalled,
    ];
    let is_blocking = |finding: &Finding| finding.severity != Severity::Note && !transient.contains(&finding.reason);
    if !findings.iter().any(is_blocking) {
        return findings;
    }
    for finding in &mut findings {
        match finding.reason {
            Reason::Progressing => BLOCKED_ADVICE.clone_into(&mut finding.next),
            Reason::NoGenesis | Reason::NoCode => {
                finding.next = "fix the problems below first".to_owned();
                finding.command = None;
            }
            _ => {}
        }
    }
    findings
}
