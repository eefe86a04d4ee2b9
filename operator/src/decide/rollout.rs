//! Rollouts: chooses the next outdated pod to replace, and decides when that is safe.
//!
//! Pods are replaced in this order:
//!
//! 1. Pods that cannot run at all ([`stuck`]). This is how a corrected image reaches a broken service.
//! 2. Pods whose replicas are not ready, if all other voters are ready. Otherwise [`heal`] decides.
//! 3. Ready followers, by eviction and one at a time. Every voter must be ready, and each updated pod must have stayed
//!    ready for a while.
//! 4. The leader, after a leadership transfer.
//!
//! A new template is treated as suspect until a pod has run with it, so a bad template stops the rollout at its first
//! pod. In a Byzantine service, that pod may be faulty instead. The rollout therefore continues past one
//! [straggler](Observed::straggler), but only while a quorum stays ready.
//!
//! A single voter has no pod to spare, so a [`Hold`](super::hold::Hold) keeps it until a trial pod has started.
//!
//! Unhealthy pods are not always updated first. Without a quorum, a replica that was ready before may be the one that
//! the quorum needs, so it does not get a template that has failed elsewhere.

use lockstep_types::Genesis;

use super::decision::{Action, Decision};
use super::readiness::not_ready;
use super::refusal::Refusal;
use super::sites;
use super::wait::Wait;
use crate::model::history::History;
use crate::model::memory;
use crate::model::observed::{Observed, Pod, Replica};
use crate::model::validate::Service;

/// Replaces an outdated pod that cannot run. Such a pod contributes nothing, so this does not wait for a quorum.
///
/// A pod that was ready once may be back in seconds, and may be the voter that a quorum needs. It is replaced only when
/// it is overdue and the current template does not appear to fail.
pub fn stuck(service: &Service, observed: &Observed) -> Option<Decision> {
    if observed.revision.as_ref().is_none_or(|revision| !revision.up_to_date) {
        return Some(Decision::Wait(Wait::Kubernetes));
    }
    // Do not try the template on a second pod while the first is still starting.
    let current: Vec<&Pod> = observed.current().iter().map(|ordinal| &observed.pods[ordinal]).collect();
    if current.iter().any(|pod| pod.is_starting()) {
        return None;
    }
    let all_respond = current.iter().all(|pod| pod.terminating || pod.replica.is_some());
    let seems_sound =
        all_respond && !service.recorded.as_ref().is_some_and(|genesis| template_fails(genesis, observed));
    let worked = |pod: &Pod| pod.was_ready && !(pod.overdue && seems_sound);
    // An unschedulable pod may get a node soon. Keep it while the new template is unproven, because that template may
    // request more than any node has.
    let only_waits = |pod: &Pod| pod.unschedulable && !all_respond;
    let stuck = |pod: &Pod| {
        !pod.terminating && pod.replica.is_none() && pod.stuck.is_some() && !worked(pod) && !only_waits(pod)
    };
    let deleting_claims = observed.deleting_claims();
    let next = |ordinal: &usize| stuck(&observed.pods[ordinal]) && !deleting_claims.contains(ordinal);
    let ordinal = observed.outdated().into_iter().find(next)?;
    Some(Decision::delete_pod(observed, ordinal, "it cannot run, and its template is outdated"))
}

/// Returns true if the current template appears to be broken: a quorum of voters responds, yet none of those that run
/// the template is ready. Retired replicas are ignored, because they are not ready with any template.
fn template_fails(genesis: &Genesis, observed: &Observed) -> bool {
    let members = observed.members(genesis).configuration;
    let votes = |replica: &Replica| !replica.retired && members.voters().values().any(|id| *id == replica.id);
    let responding = observed.everywhere().filter(|(_, replica)| votes(replica)).count();
    let mut tried = observed.current();
    tried.retain(|ordinal| observed.replica(*ordinal).is_some_and(votes));
    responding >= members.quorum()
        && !tried.is_empty()
        && tried.iter().all(|ordinal| !observed.is_ready(*ordinal, genesis))
}

/// Returns the next step of a rollout, or `None` if no pod needs to be replaced.
pub fn next(service: &Service, genesis: &Genesis, observed: &Observed, history: &History) -> Option<Decision> {
    // Skip pods that are being scaled away, and retired replicas, which a restart does not help.
    let mut outdated = observed.outdated();
    outdated.retain(|ordinal| *ordinal < service.replicas && !observed.has_retired(*ordinal));
    if outdated.is_empty() {
        return None;
    }
    // Pods with such a limit get ready, or at least pass a trial, so nothing else would stop this rollout.
    if let Some(shortage) = memory::lowered_too_far(service, observed) {
        return Some(Decision::Refuse(Refusal::MemoryTooLow(shortage)));
    }
    let waiting = not_ready(service, observed, |ordinal| observed.is_ready(ordinal, genesis));
    let terminating = |ordinal: &usize| observed.pods[ordinal].terminating;
    if outdated.iter().any(|ordinal| terminating(ordinal) && !observed.pods[ordinal].overdue) {
        return Some(Decision::Wait(Wait::Rolling(waiting)));
    }
    let (ready, unready): (Vec<usize>, Vec<usize>) = outdated
        .into_iter()
        .filter(|ordinal| !terminating(ordinal))
        .partition(|ordinal| observed.is_ready(*ordinal, genesis));
    // Without a reported membership, the number of other voters is unknown.
    if !observed.members_are_known(genesis) && service.status.members.len() > 1 {
        return Some(Decision::Wait(Wait::Rolling(waiting)));
    }
    // Only voters have to prove the template. Other replicas may never become ready, and must not block the rollout.
    let unstable = |ordinal: &usize| observed.is_ready(*ordinal, genesis) && !observed.pods[ordinal].stable;
    let (gated, fresh): (Vec<usize>, Vec<usize>) =
        observed.current().into_iter().filter(unstable).partition(|ordinal| observed.pods[ordinal].overdue);
    if !fresh.is_empty() {
        return Some(Decision::Wait(Wait::Stabilizing(fresh)));
    }
    // A restart would only begin the compilation again. Once the pod is overdue, the new template may be the remedy.
    let straggler = observed.straggler(genesis);
    let compiles = |ordinal: usize| {
        let is_overdue = observed.pods[&ordinal].overdue || straggler == Some(ordinal);
        observed.replica(ordinal).is_some_and(Replica::is_compiling) && !is_overdue
    };
    if let [ordinal, ..] = unready[..]
        && !compiles(ordinal)
        && observed.others_are_ready(genesis, ordinal)
    {
        return Some(Decision::delete_pod(observed, ordinal, "it is not ready, and its template is outdated"));
    }
    // Only voters count here. Pods that are not members yet may take long to start, and nothing depends on them.
    if !observed.all_are_ready(genesis) && straggler.is_none() {
        let wait = sites::absent_voters(service, genesis, observed).unwrap_or(Wait::Rolling(waiting));
        return heal(service, genesis, observed, &unready).or(Some(Decision::Wait(wait)));
    }
    // All voters are ready, so the rest is not urgent. It can wait for a membership change and for other services.
    if !observed.members(genesis).settled {
        return Some(Decision::Wait(Wait::Unsettled));
    }
    if history.rollout_limit_reached {
        return Some(Decision::Wait(Wait::RolloutLimit));
    }
    if ready.is_empty() {
        return Some(Decision::Wait(Wait::Rolling(waiting)));
    }
    if !gated.is_empty() {
        let why = "not ready in Kubernetes: check other containers and readiness gates";
        return Some(Decision::Wait(Wait::Rolling(gated.into_iter().map(|it| (it, Some(why.to_owned()))).collect())));
    }
    let (voters, quorum) = (observed.ready(genesis), observed.members(genesis).configuration.quorum());
    // Interrupted scaling can leave two voters. Restarting either would lose the quorum.
    if voters > 1 && voters - 1 < quorum {
        return Some(Decision::Wait(Wait::NoSpareVoter(voters, waiting)));
    }
    // Pods that are not members yet also run the new template. If none of its pods has responded, it may be broken.
    let untried = |ordinal: &usize| {
        *ordinal < service.replicas && observed.pods[ordinal].is_starting() && straggler != Some(*ordinal)
    };
    let current = observed.current();
    if current.iter().any(untried) && !current.iter().any(|ordinal| observed.replica(*ordinal).is_some()) {
        return Some(Decision::Wait(Wait::Rolling(waiting)));
    }
    if let Some(wait) = sites::before_restart(service, genesis, observed) {
        return Some(Decision::Wait(wait));
    }
    if let ([ordinal], 1) = (&ready[..], voters) {
        return Some(Decision::evict_pod(observed, *ordinal));
    }
    let leader = observed.leader(genesis);
    // Start with the highest ordinal, as a StatefulSet does.
    let follower = ready.iter().rev().find(|ordinal| Some(**ordinal) != leader);
    if observed.byzantine.is_some() {
        // A faulty leader could refuse a transfer for ever.
        return follower.or(ready.first()).map(|ordinal| Decision::evict_pod(observed, *ordinal));
    }
    let Some(leader) = leader else { return Some(Decision::Wait(Wait::NoLeader)) };
    if let Some(follower) = follower {
        return Some(Decision::evict_pod(observed, *follower));
    }
    // Only the leader is outdated. All other voters are ready, and the local ones are updated.
    let ready = |ordinal: usize| ordinal != leader && observed.is_ready(ordinal, genesis);
    let (to, replica) = observed.successor(ready)?;
    Some(Decision::Act(Action::HandOver { leader, to, target: replica.id, plan: None }))
}

/// Chooses an outdated pod that responds but is not ready, while other voters are not ready either.
///
/// A corrected template must reach such pods, or a service without a quorum would never recover. A recreated pod keeps
/// its volume, so no write is at risk. The risk is to break a voter that only lacks a quorum, by giving it a bad
/// template. These rules limit that risk:
///
/// - Every pod that is not ready must be overdue, so that elections and restarts can finish first.
/// - Pods with the new template must respond. If a quorum is ready, they must be ready too.
/// - Pods that have never been ready go first, because nothing shows that they ever worked.
/// - A pod that was ready once is replaced only if a quorum is ready without it, or if no unready pod has the new
///   template and a quorum of other replicas responds.
fn heal(service: &Service, genesis: &Genesis, observed: &Observed, unready: &[usize]) -> Option<Decision> {
    let in_transition = |ordinal: usize| {
        !observed.is_ready(ordinal, genesis) && observed.pods.get(&ordinal).is_none_or(|pod| !pod.overdue)
    };
    if (0..service.replicas).any(in_transition) {
        return None;
    }
    let tried: Vec<usize> = observed
        .current()
        .into_iter()
        .filter(|ordinal| !observed.is_ready(*ordinal, genesis) && !observed.pods[ordinal].terminating)
        .filter(|ordinal| !observed.has_retired(*ordinal))
        .collect();
    let quorum = observed.members(genesis).configuration.quorum();
    let quorum_ready = observed.ready(genesis) >= quorum;
    if tried.iter().any(|ordinal| quorum_ready || observed.replica(*ordinal).is_none()) {
        return None;
    }
    let mut responding = unready.iter().copied().filter(|ordinal| observed.replica(*ordinal).is_some());
    if let Some(ordinal) = responding.clone().find(|ordinal| !observed.pods[ordinal].was_ready) {
        return Some(Decision::delete_pod(observed, ordinal, "it has never been ready, and its template is outdated"));
    }
    let ordinal = responding.next()?;
    let rest = observed.everywhere().filter(|(other, replica)| *other != ordinal && !replica.retired).count();
    let spare = (quorum_ready || (tried.is_empty() && rest >= quorum)) && sites::may_heal(service, observed);
    spare.then(|| Decision::delete_pod(observed, ordinal, "it has long been not ready, and its template is outdated"))
}
