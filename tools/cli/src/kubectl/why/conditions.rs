//! Derives findings from the resource's conditions, and keeps the advice of all findings consistent.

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
    let holds = |type_| status.condition(type_).filter(|condition| condition.status == "True");
    let degraded = holds("Degraded").and_then(|it| of_degraded(state, context, &it.reason, &it.message, has_problem));
    // A failed action has the same message in both conditions.
    let progressing = holds("Progressing").filter(|it| it.reason != "ActionFailed").map(|progressing| {
        let (name, next) = (state.resource.name_any(), "wait; no action is needed");
        Finding::new(Severity::Note, Reason::Progressing, &name, progressing.message.clone(), next)
    });
    let is_wait = |reason: &str| ["NoBackup", "WaitingForArchive"].contains(&reason);
    let backups = status.condition("BackedUp").filter(|it| it.status == "False" && !is_wait(&it.reason)).map(|it| {
        let (name, next) = (state.resource.name_any(), "see docs/reference/troubleshooting.md#backups-and-restores");
        let (kubectl, namespace) = (&context.kubectl, state.namespace());
        let command = match it.reason.as_str() {
            "ArchiveStale" | "ArchiverDown" => format!("{kubectl} logs -n {namespace} deployment/{name}-archiver"),
            _ => format!("{kubectl} get rsbackup -n {namespace} -o wide"),
        };
        Finding::new(Severity::Wrong, Reason::Warned, &name, it.message.clone(), next).with_command(command)
    });
    let placement = ["Spread", "LeaderInPreferredZone"].into_iter().filter_map(|type_| status.condition(type_));
    // These are notes, because a service on a test cluster with one node is healthy.
    let placement = placement.filter(|it| it.status == "False" && it.reason != "WaitingToMoveLeader").map(|it| {
        let next = "see docs/reference/troubleshooting.md#nodes-and-zones";
        Finding::new(Severity::Note, Reason::Warned, &state.resource.name_any(), it.message.clone(), next)
    });
    let security = holds("SecurityWarning").map(|it| {
        let next = "see docs/reference/troubleshooting.md#security";
        Finding::new(Severity::Note, Reason::Warned, &state.resource.name_any(), it.message.clone(), next)
    });
    let sites = ["SitesConnected", "SitesAgree"].into_iter().filter_map(|type_| status.condition(type_));
    let sites = sites.filter(|it| it.status == "False").map(|it| {
        let next = "see docs/reference/troubleshooting.md#sites";
        Finding::new(Severity::Wrong, Reason::Warned, &state.resource.name_any(), it.message.clone(), next)
    });
    degraded.into_iter().chain(sites).chain(backups).chain(security).chain(placement).chain(progressing).collect()
}

fn of_degraded(
    state: &ClusterState,
    context: &Context,
    reason: &str,
    message: &str,
    has_problem: bool,
) -> Option<Finding> {
    let (kubectl, name, namespace) = (&context.kubectl, state.resource.name_any(), state.namespace());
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
        "MemoryLimitTooLow" | "ForeignPods" | "MemberWithoutSite" | "Stalled" => {
            (Reason::Warned, "follow the message", on_resource("describe"))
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
    let (name, namespace) = (state.resource.name_any(), state.namespace());
    let members = state.resource.status.iter().flat_map(|status| &status.members);
    // An interrupted membership change can leave an even number of voters.
    let replicas = match members.filter(|member| !member.standby).count() {
        voters if state.resource.spec.fault_model == FaultModel::Byzantine => (voters.clamp(4, 10) - 1) / 3 * 3 + 1,
        0 => 3,
        voters => (voters | 1).min(7),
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
    let passing = [
        Reason::NoGenesis,
        Reason::NoCode,
        Reason::NoAnswer,
        Reason::ReplicaSilent,
        Reason::ReplicaNotReady,
        Reason::ExecutionStalled,
    ];
    if findings.iter().all(|finding| finding.severity == Severity::Note || passing.contains(&finding.reason)) {
        return findings;
    }
    for finding in &mut findings {
        match finding.reason {
            Reason::Progressing => BLOCKED_ADVICE.clone_into(&mut finding.next),
            Reason::NoGenesis | Reason::NoCode => {
                (finding.next, finding.command) = ("fix the problems below first".to_owned(), None);
            }
            _ => {}
        }
    }
    findings
}
