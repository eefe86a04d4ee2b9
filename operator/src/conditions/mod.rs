//! Computes the resource's status from the observed state, the decision and the [`Report`]s of the features.
//!
//! The same inputs always give the same status. Messages therefore contain nothing that changes on its own, such as a
//! lag or an elapsed time, and an idle service causes no writes.

mod claims;
mod deployment_tools;
mod divergence;
mod evidence;
mod health;
mod list;
mod operation;
mod problems;

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use lockstep_api::reason::Reason;
use lockstep_api::resource::{ProvenStatus, Status};
use lockstep_api::status::{Member, OperationKind};
use lockstep_types::Genesis;

use crate::build;
use crate::decide::{Action, Decision, Purpose, Wait, is_current};
use crate::model::history::History;
use crate::model::observed::Observed;
use crate::model::problem::Problem;
use crate::model::validate::{Invalid, Service, write_genesis};
use claims::unmarked;
use divergence::diverged;
pub use list::List;

/// The condition that all replicas are up to date and ready.
pub const READY: &str = "Ready";
/// The condition that a quorum is ready, so that requests commit.
pub const AVAILABLE: &str = "Available";
/// The condition that the service stays available if one more replica fails.
pub const FAULT_TOLERANT: &str = "FaultTolerant";
/// The condition that the operator is changing the service.
pub const PROGRESSING: &str = "Progressing";
/// The condition that something is wrong and may need an administrator.
pub const DEGRADED: &str = "Degraded";
/// The condition that the newest backup is recent and verified.
pub const BACKED_UP: &str = "BackedUp";
/// The condition that a member has signed conflicting votes. Only Byzantine services have it.
pub const REPLICA_FAULTY: &str = "ReplicaFaulty";
/// The condition that the code and the limits of the spec are active. Only WebAssembly services have it.
pub const CODE_ACTIVE: &str = "CodeActive";
/// The condition that a worker can deliver to every destination. Only services with destinations have it.
pub const DELIVERING: &str = "Delivering";
/// The condition that the web port has its settings and current keys. Only services with that port have it.
pub const WEB_CONFIGURED: &str = "WebConfigured";
/// The condition that no node or zone holds more voters than the service can lose.
pub const SPREAD: &str = "Spread";
/// The condition that the leader runs in the preferred zone. Only services that prefer one have it.
pub const LEADER_IN_PREFERRED_ZONE: &str = "LeaderInPreferredZone";
/// The condition that all sites respond. Only a site has it.
pub const SITES_CONNECTED: &str = "SitesConnected";
/// The condition that they state the same service, sites and settings. Only a site has it.
pub const SITES_AGREE: &str = "SitesAgree";
/// The condition that a part of the spec is not in force yet. It is absent unless it holds.
pub const RECONCILING: &str = "Reconciling";
/// The condition that a part of the spec needs an administrator. It is absent unless it holds.
pub const STALLED: &str = "Stalled";
/// The condition that the service is open to others, or uses their objects. It is absent unless it holds.
pub const SECURITY_WARNING: &str = "SecurityWarning";
/// The conditions that vouch for something that the operator must observe.
pub const OBSERVED: [&str; 10] = [
    AVAILABLE,
    FAULT_TOLERANT,
    CODE_ACTIVE,
    DELIVERING,
    WEB_CONFIGURED,
    BACKED_UP,
    SPREAD,
    LEADER_IN_PREFERRED_ZONE,
    SITES_CONNECTED,
    SITES_AGREE,
];

/// The seconds that a bootstrapping service may take to become ready before it counts as degraded.
const BOOTSTRAP_SECONDS: i64 = 60;

/// A finding that the status shows besides the decision, such as the result of a feature's step.
pub trait Report {
    /// Adds the finding to the status. It must not hide what a condition already says is wrong.
    fn write(&self, draft: &mut Draft<'_>);
}

impl<R: Report> Report for Option<R> {
    fn write(&self, draft: &mut Draft<'_>) {
        self.iter().for_each(|report| report.write(draft));
    }
}

impl Report for ProvenStatus {
    fn write(&self, draft: &mut Draft<'_>) {
        draft.status.proven = Some(self.clone());
    }
}

/// A status that describes the decision, and now collects the [`Report`]s.
pub struct Draft<'a> {
    pub service: &'a Service,
    pub observed: &'a Observed,
    pub decision: &'a Decision,
    /// The fields other than the conditions.
    pub status: Status,
    pub list: List<'a>,
    /// The problems so far. They make the service degraded.
    pub problems: Vec<Problem>,
}

/// Returns true if the Ready condition holds.
pub fn is_ready(status: &Status) -> bool {
    status.condition(READY).is_some_and(|condition| condition.status == "True")
}

/// Returns the decision that the status should describe: normally its [`Decision::visible`] part.
///
/// Recording on a claim that its volume is unreachable is normally invisible, but a failure to do so is reported.
pub fn subject<'a>(decision: &'a Decision, history: &History) -> Cow<'a, Decision> {
    match (&history.last_error, decision) {
        (Some(_), Decision::Act(Action::RecordOutages { .. })) => Cow::Borrowed(decision),
        (Some(_) | None, _) => Cow::Owned(decision.visible(history)),
    }
}

/// Returns the status that describes `decision`. `failure` is the error of the previous action, if it failed. Earlier
/// `reports` take precedence in the conditions that several share, and their problems are added last.
///
/// The status of [`Action::RecordGenesis`] contains the new genesis, so writing it carries out that action.
pub fn status(
    service: &Service,
    observed: &Observed,
    decision: &Decision,
    failure: Option<&str>,
    reports: &[&dyn Report],
    now: &Time,
) -> Status {
    let previous = &service.status;
    // Maintenance of claims runs alongside another decision, and must not hide that decision.
    let (main, maintenance) = match decision {
        Decision::Act(action @ (Action::OwnVolumes { underlying, .. } | Action::GrowVolumes { underlying, .. })) => {
            (&**underlying, Some(action))
        }
        Decision::Act(_) | Decision::Wait(_) | Decision::Refuse(_) | Decision::Converged => (decision, None),
    };
    let genesis = match main {
        Decision::Act(Action::RecordGenesis { genesis, .. }) => Some(genesis),
        _ => service.recorded.as_ref(),
    };
    let ready = genesis.map_or(0, |genesis| observed.ready(genesis));
    let mut list = List::new(&previous.conditions, service.generation, now);
    let bootstrapping = is_bootstrapping(service, main, now);
    if let Decision::Wait(wait) = main
        && wait.is_absence()
    {
        stopped(&mut list, service, wait);
    } else {
        conditions(&mut list, service, observed, main, failure.filter(|_| maintenance.is_none()), ready, bootstrapping);
    }
    if let Some(action) = maintenance {
        report_maintenance(&mut list, service, action, failure);
    }
    let under_way = if *main == Decision::Converged { decision } else { main };
    let mut status = Status::default();
    status.observed_generation = service.generation;
    status.replicas = count(observed.pods.len());
    status.ready_replicas = count(genesis.map_or(0, |genesis| observed.ready_here(genesis)));
    status.voters = count(genesis.map_or(0, |genesis| observed.members(genesis).configuration.voters().len()));
    status.selector = Some(build::selector_text(&service.name));
    status.service_id = genesis.map(|genesis| genesis.service.to_string());
    status.genesis = genesis.map(write_genesis);
    status.leader = genesis.and_then(|genesis| observed.leader(genesis)).map(|ordinal| service.pod_name(ordinal));
    status.members = genesis.map(|genesis| members(service, observed, genesis)).unwrap_or_default();
    status.operation = operation::operation(service, observed, under_way, genesis.is_some() && !bootstrapping, now);
    status.volume_size = claims::granted(observed);
    status.storage_class_name = claims::class(observed);
    let mut draft = Draft { service, observed, decision, status, list, problems: vec![] };
    reports.iter().for_each(|report| report.write(&mut draft));
    draft.problems.extend(claims::other_class(service, observed));
    problems::add(&mut draft);
    draft.status.conditions = draft.list.finish();
    draft.status
}

/// Returns the status of an invalid resource. The conditions report the error, and the other fields are preserved.
pub fn invalid(previous: &Status, generation: Option<i64>, invalid: &Invalid, now: &Time) -> Status {
    let mut list = List::new(&previous.conditions, generation, now);
    let text = invalid.to_string();
    list.push(READY, false, invalid.reason(), &text);
    // The replicas keep running, but they were not observed.
    OBSERVED.iter().for_each(|type_| list.doubt(type_, invalid.reason(), "the operator does not observe the service"));
    [REPLICA_FAULTY, SECURITY_WARNING].iter().for_each(|type_| list.keep(type_));
    list.push(PROGRESSING, false, invalid.reason(), "waiting for the resource to be corrected");
    list.push(DEGRADED, true, invalid.reason(), &text);
    list.push(STALLED, true, invalid.reason(), &text);
    let mut status = previous.clone();
    (status.observed_generation, status.conditions) = (generation, list.finish());
    status
}

/// Sets the conditions of a service that was stopped on purpose, which is not a problem.
fn stopped(list: &mut List<'_>, service: &Service, wait: &Wait) {
    let (reason, message) = (wait.reason(), wait.describe(service));
    for type_ in [READY, AVAILABLE, FAULT_TOLERANT] {
        list.push(type_, false, reason, &message);
    }
    list.push(PROGRESSING, matches!(wait, Wait::Stopping(_)), reason, &message);
    list.push(DEGRADED, wait.is_overdue(), if wait.is_overdue() { Reason::PodsStuck } else { reason }, &message);
}

fn conditions(
    list: &mut List<'_>,
    service: &Service,
    observed: &Observed,
    decision: &Decision,
    failure: Option<&str>,
    ready: usize,
    bootstrapping: bool,
) {
    let members = service.recorded.as_ref().map(|genesis| observed.members(genesis).configuration);
    let (n, quorum) = members
        .as_ref()
        .map_or((service.replicas, service.quorum()), |members| (members.voters().len(), members.quorum()));
    // A site is ready without the others, as long as they make a quorum together.
    let complete = service.recorded.as_ref().is_some_and(|genesis| {
        observed.own_members(service, genesis) == (service.replicas, 0)
            && observed.ready_here(genesis) == service.replicas
    });
    let (reason, message) = match decision {
        Decision::Act(action) => action.progress(service),
        Decision::Wait(wait) => (wait.reason(), wait.describe(service)),
        Decision::Refuse(refusal) => (refusal.reason(), refusal.describe(service)),
        Decision::Converged => (Reason::Converged, "nothing to do".to_owned()),
    };
    let (reason, message) = match (failure, decision) {
        (Some(failure), Decision::Act(_)) => (Reason::ActionFailed, failure.to_owned()),
        _ => (reason, message),
    };

    let refused = matches!(decision, Decision::Refuse(_));
    // Applying objects may make the pods outdated, so the service is not Ready in the meantime.
    let changing = matches!(
        decision,
        Decision::Act(Action::Adopt(_) | Action::Apply(_) | Action::CreateToken)
            | Decision::Wait(Wait::FormerObject { .. })
    );
    let failed = reason == Reason::ActionFailed;
    let serves = complete && service.replicas > 0 && ready >= quorum;
    if serves && !changing && is_current(service, observed) && !refused && !failed {
        let message = match n {
            1 => "the replica is ready".to_owned(),
            _ if ready == n => format!("all {n} replicas are ready"),
            _ => format!("the replicas of this site are ready, and {ready} of all {n}"),
        };
        list.push(READY, true, Reason::AllReplicasReady, &message);
    } else {
        list.push(READY, false, reason, &message);
    }

    let counted = format!("{ready} of {n} replicas are ready");
    let bootstrapped = service.recorded.is_some() && (!bootstrapping || ready >= quorum);
    if bootstrapped {
        let is_stalled = ready >= quorum && health::is_stalled(service, observed, ready - quorum);
        if is_stalled {
            let message = format!("{counted}, but they commit no blocks");
            list.push(AVAILABLE, false, Reason::NoProgress, &message);
            if list.holds(READY) {
                list.push(READY, false, Reason::NoProgress, &message);
            }
        } else if ready >= quorum {
            list.push(AVAILABLE, true, Reason::QuorumReady, &format!("{counted}; {quorum} are enough"));
        } else {
            list.push(AVAILABLE, false, Reason::NoQuorum, &format!("{counted}; {quorum} are needed"));
        }
        if n == 1 {
            list.push(FAULT_TOLERANT, false, Reason::SingleReplica, "a single replica cannot tolerate a failure");
        } else if ready > quorum && !is_stalled {
            let spare = ready - quorum;
            list.push(FAULT_TOLERANT, true, Reason::SpareReplicas, &format!("{counted}; {spare} more may fail"));
        } else {
            list.push(FAULT_TOLERANT, false, Reason::NoSpareReplica, &format!("{counted}; none may fail"));
        }
    } else {
        list.push(AVAILABLE, false, Reason::NoGenesis, "the service is not bootstrapped yet");
        list.push(FAULT_TOLERANT, false, Reason::NoGenesis, "the service is not bootstrapped yet");
    }

    match decision {
        Decision::Act(_) => list.push(PROGRESSING, true, reason, &message),
        Decision::Wait(Wait::NotReady(_)) if !bootstrapping => {
            list.push(PROGRESSING, false, reason, "nothing for the operator to do")
        }
        Decision::Refuse(_) | Decision::Wait(Wait::ReplacementRejected(..)) => {
            list.push(PROGRESSING, false, reason, "waiting for an administrator")
        }
        Decision::Wait(_) => list.push(PROGRESSING, true, reason, &message),
        Decision::Converged => list.push(PROGRESSING, false, reason, &message),
    }
    // A rollout is expected to wait for a restarting replica. It is degraded only once a pod is overdue.
    let straggles = service.recorded.as_ref().is_some_and(|genesis| observed.straggler(genesis).is_some());
    let is_held_up = straggles && matches!(decision, Decision::Wait(Wait::NoSpareVoter(..)));
    let any_overdue = is_held_up || observed.pods.values().any(|pod| pod.overdue);
    let stuck = observed.pods.values().any(|pod| pod.stuck.is_some() && pod.replica.is_none());
    let divergence = diverged(service, observed, false);
    match decision {
        Decision::Refuse(_) | Decision::Wait(Wait::ReplacementRejected(..)) => {
            list.push(DEGRADED, true, reason, &message)
        }
        _ if divergence.is_some() => list.push(DEGRADED, true, Reason::StateDiverged, &divergence.unwrap_or_default()),
        Decision::Wait(Wait::NotReady(_)) if !bootstrapping => list.push(DEGRADED, true, reason, &message),
        Decision::Act(_) if failed => list.push(DEGRADED, true, reason, &message),
        Decision::Wait(wait) if stuck || wait.is_overdue() => list.push(DEGRADED, true, Reason::PodsStuck, &message),
        Decision::Wait(Wait::Rolling(_) | Wait::NoSpareVoter(..)) if any_overdue => {
            list.push(DEGRADED, true, Reason::ReplicasNotReady, &message)
        }
        // During scaling, a pod that is not a voter may stay not ready for long without degrading the service.
        Decision::Wait(Wait::Members(plan, ..)) if any_overdue && (plan.purpose == Purpose::Replace || ready < n) => {
            list.push(DEGRADED, true, Reason::ReplicasNotReady, &message)
        }
        Decision::Act(_) | Decision::Wait(_) | Decision::Converged => match diverged(service, observed, true) {
            Some(rebuilt) => list.push(DEGRADED, false, Reason::StateRebuilt, &rebuilt),
            None => match unmarked(service, observed) {
                Some(unmarked) => list.push(DEGRADED, false, Reason::VolumeClaimsUnmarked, &unmarked),
                None => list.push(DEGRADED, false, Reason::AsExpected, "nothing is wrong"),
            },
        },
    }
}

/// Adds a claim maintenance `action`, or its failure, to the conditions without replacing what they already report.
fn report_maintenance(list: &mut List<'_>, service: &Service, action: &Action, failure: Option<&str>) {
    let (reason, message) = match (failure, action.progress(service)) {
        (Some(failure), _) => (Reason::ActionFailed, failure.to_owned()),
        (None, progress) => progress,
    };
    if !list.holds(PROGRESSING) {
        list.push(PROGRESSING, true, reason, &message);
    }
    if failure.is_some() && list.holds(READY) {
        list.push(READY, false, reason, &message);
    }
    match failure {
        Some(failure) if list.holds(DEGRADED) => list.amend(DEGRADED, None, failure),
        Some(failure) => list.push(DEGRADED, true, Reason::ActionFailed, failure),
        None => {}
    }
}

/// Returns true while the bootstrap is in progress and has not exceeded [`BOOTSTRAP_SECONDS`].
fn is_bootstrapping(service: &Service, decision: &Decision, now: &Time) -> bool {
    let bootstraps = service.status.operation.as_ref().is_some_and(|it| it.kind == OperationKind::Bootstrap);
    let since = service.status.condition(PROGRESSING).map(|condition| &condition.last_transition_time);
    let recent = since.is_none_or(|since| now.0.as_second() - since.0.as_second() <= BOOTSTRAP_SECONDS);
    bootstraps && recent && matches!(decision, Decision::Act(_) | Decision::Wait(_))
}

fn members(service: &Service, observed: &Observed, genesis: &Genesis) -> Vec<Member> {
    let known = observed.members_are_known(genesis);
    if !known && !service.status.members.is_empty() {
        return service.status.members.clone();
    }
    let configuration = observed.members(genesis).configuration;
    configuration
        .members()
        .map(|(slot, id)| {
            // A member that does not respond keeps its last known pod.
            let (replica_id, pod) = (id.to_string(), observed.last_pod_name(service, id));
            let standby = configuration.voter(slot).is_none();
            Member { pod, slot: i64::from(slot.get()), replica_id, standby }
        })
        .collect()
}

/// Converts a number of pods or members for the status.
pub fn count(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

#[cfg(test)]
pub mod tests;
