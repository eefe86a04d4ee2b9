//! Decisions about volumes: which may be used, which are replaced or deleted, who owns them, and which must grow.
//!
//! Deleting a claim is the only operator action that destroys data. It happens in three cases: the replica was removed
//! from the service, the volume has been [stranded](crate::model::stranded) for `replaceAfter`, or the resource is
//! deleted with `onDelete: Delete`. After bootstrap, the first two also require a ready quorum that does not need the
//! volume. So does a fourth case in a Byzantine service: the replica reports that its volume is empty, under a new
//! identity.
//!
//! Once a replica reports its service, the operator *marks* its claim with the service ID. The mark shows what a volume
//! holds even when no pod runs on it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lockstep_types::{Genesis, ReplicaId};

use super::decision::{Action, Decision, ReplaceReason};
use super::liveness::{is_connected_to_leader, is_down};
use super::ownership::service_to_adopt;
use super::placement::{blocker, last_known_pod, may_run_a_member, size};
use super::refusal::Refusal;
use crate::model::history::History;
use crate::model::object::Kind;
use crate::model::observed::{Claim, Observed};
use crate::model::site::Place;
use crate::model::stranded::{Cause, Outage, Verdict};
use crate::model::validate::Service;

/// Refuses to start pods on volumes that are marked with another service, whose replicas would elect a leader and serve
/// clients. Unmarked volumes are identified once their replicas start.
pub fn foreign(service: &Service, observed: &Observed) -> Option<Refusal> {
    let (genesis, running) = match (&service.recorded, observed.size) {
        (None, None | Some(0)) => (None, 0),
        (Some(genesis), Some(running)) => (Some(genesis), running),
        // The marks were checked before the StatefulSet was created, or the replicas will identify themselves.
        (None, Some(_)) | (Some(_), None) => return None,
    };
    let adopt = service_to_adopt(service, observed);
    let ours = genesis.map(|genesis| genesis.service).or(adopt);
    let unstarted = observed.claims.range(running..).filter(|(_, claim)| !claim.terminating);
    let found: Vec<_> = unstarted
        .filter_map(|(ordinal, claim)| Some((*ordinal, claim.service?)))
        .filter(|(_, found)| Some(*found) != ours)
        .collect();
    if found.is_empty() {
        return None;
    }

    match (genesis, adopt) {
        (Some(_), _) => {
            // A foreign volume does no harm to a running service until the StatefulSet grows to its ordinal.
            let next_size = size(service, observed);
            let found: Vec<_> = found.into_iter().filter(|(ordinal, _)| *ordinal < next_size).collect();
            (!found.is_empty()).then_some(Refusal::ForeignVolume { found })
        }
        (None, None) => Some(Refusal::VolumesFromAnotherService { found }),
        (None, Some(wanted)) => Some(Refusal::AdoptsAnother { wanted, found }),
    }
}

/// Refuses if two pods report the same identity, which means that a volume was cloned.
pub fn cloned(observed: &Observed) -> Option<Refusal> {
    let mut pod_by_identity = BTreeMap::new();
    for (ordinal, replica) in observed.replicas() {
        if let Some(first) = pod_by_identity.insert(replica.id, ordinal) {
            return Some(Refusal::ClonedVolume { pods: [first, ordinal], replica: replica.id });
        }
    }
    None
}

/// Returns the removed replicas that run in pods within `spec.replicas`.
pub fn removed(service: &Service, genesis: &Genesis, observed: &Observed) -> impl Iterator<Item = (usize, ReplicaId)> {
    let removed = observed.members(genesis).configuration.removed().clone();
    let staying = observed.pods.iter().filter(|(ordinal, pod)| **ordinal < service.replicas && !pod.terminating);
    let identify = |ordinal| match observed.replica(ordinal) {
        Some(replica) => Some(replica.id),
        // A removed replica of a Byzantine service destroys its key, and then cannot start again.
        None => observed.recorded_identity(ordinal),
    };
    let identified = staying.filter_map(move |(ordinal, _)| Some((*ordinal, identify(*ordinal)?)));
    identified.filter(move |(_, id)| removed.values().any(|removed_id| removed_id == id))
}

/// Returns true if the volume of a removed replica is marked with this service or that replica, or is empty. Otherwise
/// someone else supplied it, and the operator must not delete it.
pub fn is_known(genesis: &Genesis, observed: &Observed, ordinal: usize) -> bool {
    let marked = observed.claims.get(&ordinal).is_some_and(|claim| claim.service == Some(genesis.service));
    marked
        || observed.recorded_identity(ordinal).is_some()
        || observed.replica(ordinal).is_some_and(|replica| replica.service.is_none())
}

/// Returns the cause, outage and duration if this ordinal's volume is stranded. A volume is not stranded while its
/// replica responds or the leader is connected to it.
fn lost<'a>(service: &Service, observed: &'a Observed, ordinal: usize) -> Option<(&'a Cause, &'a Outage, Duration)> {
    let pod = observed.pods.get(&ordinal)?;
    if pod.replica.is_some() || is_connected_to_leader(service, observed, ordinal) {
        return None;
    }
    let stranded = pod.stranded.as_ref()?;
    match &stranded.verdict {
        Verdict::Lost { outage, lasted } => Some((&stranded.cause, outage, *lasted)),
        Verdict::Keep(_) => None,
    }
}

/// Returns the outage annotations that need to be set or cleared.
///
/// A claim carries one only while its volume is stranded and `replaceAfter` is set, so the countdown always starts from
/// zero. A claim with a leftover replacement intent is included too, because the update clears that intent.
pub fn outages(service: &Service, observed: &Observed) -> Vec<(usize, Option<Outage>)> {
    let mut updates = Vec::new();
    for (ordinal, claim) in &observed.claims {
        // Leave a claim alone once its replacement has deleted it.
        if claim.terminating && claim.replacing.is_some() {
            continue;
        }
        let outage = match service.replace_after {
            Some(_) => lost(service, observed, *ordinal).map(|(_, outage, _)| outage),
            None => None,
        };
        if outage != claim.outage.as_ref() || claim.replacing.is_some() {
            updates.push((*ordinal, outage.cloned()));
        }
    }
    updates
}

/// Replaces a volume that holds a removed replica, is stranded, or is half replaced. Requires a ready quorum that does
/// not need the volume.
pub fn replace_unusable(
    service: &Service,
    genesis: &Genesis,
    observed: &Observed,
    history: &History,
) -> Option<Decision> {
    if blocker(genesis, observed).is_some() {
        return None;
    }

    let known_removed = removed(service, genesis, observed).find(|(ordinal, _)| is_known(genesis, observed, *ordinal));
    if let Some((ordinal, _)) = known_removed {
        return Some(replace(observed, (ordinal, ReplaceReason::Removed)));
    }

    let quorum = observed.members(genesis).configuration.quorum();
    let can_spare = |ordinal: usize| {
        let other_ready_voters = observed.ready_places(genesis).filter(|other| *other != Place::Local(ordinal));
        other_ready_voters.count() >= quorum
    };
    if let Some(half_replaced) = interrupted(service, observed, history, can_spare) {
        return Some(replace(observed, half_replaced));
    }

    let stranded = expired(service, observed, history, |ordinal| may_delete(service, genesis, observed, ordinal))?;
    Some(replace(observed, stranded))
}

/// Replaces a stranded volume before bootstrap, unless it may hold an earlier service.
pub fn replace_before_bootstrap(service: &Service, observed: &Observed, history: &History) -> Option<Decision> {
    let unusable = expired(service, observed, history, |ordinal| is_blank(service, observed, ordinal))?;
    Some(replace(observed, unusable))
}

/// Completes an interrupted replacement before bootstrap, so that the genesis does not name a replica whose claim is
/// being deleted. If the volume turns out to hold a service, its pod and data stay until an administrator intervenes.
pub fn resume_before_bootstrap(service: &Service, observed: &Observed, history: &History) -> Option<Decision> {
    let is_empty = |ordinal: usize| observed.replica(ordinal).is_none_or(|replica| replica.service.is_none());
    let half_replaced = interrupted(service, observed, history, is_empty)?;
    Some(replace(observed, half_replaced))
}

/// Returns true if the volume cannot hold data: the service is not bootstrapped, and the claim was created for this
/// resource. An older or manually created claim may hold data.
fn is_blank(service: &Service, observed: &Observed, ordinal: usize) -> bool {
    let ours = |claim: &Claim| claim.service.is_none() && claim.made_for.as_ref() == Some(&service.owner.uid);
    service.recorded.is_none() && service.adopt.is_none() && observed.claims.get(&ordinal).is_some_and(ours)
}

/// Returns true if this ordinal's volume would be replaced after being stranded for `replaceAfter`.
pub fn is_replaceable(service: &Service, observed: &Observed, ordinal: usize) -> bool {
    service.recorded.is_some() || is_blank(service, observed, ordinal)
}

/// Finds a volume that has been stranded for `replaceAfter` and that `may_delete` allows to be deleted.
fn expired(
    service: &Service,
    observed: &Observed,
    history: &History,
    may_delete: impl Fn(usize) -> bool,
) -> Option<(usize, ReplaceReason)> {
    let replace_after = service.replace_after?;
    for &ordinal in observed.pods.keys() {
        let Some((cause, outage, lasted)) = lost(service, observed, ordinal) else { continue };
        let is_recorded = observed.claims.get(&ordinal).is_some_and(|claim| claim.outage.as_ref() == Some(outage));
        let has_expired = is_recorded && lasted >= replace_after;
        if has_expired && is_down(service, observed, history, ordinal) && may_delete(ordinal) {
            return Some((ordinal, ReplaceReason::Stranded(cause.clone())));
        }
    }
    None
}

/// Returns the action that deletes the pod of this ordinal, and its claim unless an interrupted replacement has.
fn replace(observed: &Observed, (ordinal, why): (usize, ReplaceReason)) -> Decision {
    let pod = observed.pods[&ordinal].uid.clone();
    let claim = match why {
        ReplaceReason::Removed | ReplaceReason::Stranded(_) => {
            observed.claims.get(&ordinal).map(|claim| claim.uid.clone())
        }
        ReplaceReason::Interrupted { .. } => None,
    };
    Decision::Act(Action::ReplaceVolume { ordinal, pod, claim, why })
}

/// Returns true if this volume holds no voter, or if no other voter of this site has lost its volume.
///
/// One lost voter is replaced completely before the next volume is deleted, even if the quorum could spare both.
fn may_delete(service: &Service, genesis: &Genesis, observed: &Observed, ordinal: usize) -> bool {
    let configuration = observed.members(genesis).configuration;
    let is_marked = |pod: usize| observed.claims.get(&pod).is_some_and(|claim| claim.service == Some(genesis.service));
    let pod_of = |id: &ReplicaId| last_known_pod(service, observed, *id);
    let standby_pods: Vec<Option<usize>> = configuration.standbys().values().map(pod_of).collect();

    let holds_no_voter = !is_marked(ordinal) || standby_pods.contains(&Some(ordinal));
    if holds_no_voter {
        return true;
    }

    // A claim that is being deleted counts as lost, even if its replica still responds.
    if observed.claims.iter().any(|(other, claim)| *other != ordinal && claim.terminating) {
        return false;
    }
    // A retired member has effectively lost its volume too.
    if observed.replicas().any(|(_, replica)| replica.retired && configuration.slot_of(replica.id).is_some()) {
        return false;
    }

    // Each other voter that does not respond must still have its own volume.
    let absent_voter_pods: Vec<Option<usize>> = configuration
        .voters()
        .values()
        .filter(|id| observed.pod_of(**id).is_none() && observed.manages(service, **id))
        .map(pod_of)
        .collect();
    let mut seen_pods = BTreeSet::new();
    for pod in absent_voter_pods.iter().flatten().copied().filter(|pod| *pod != ordinal) {
        // Two voters with the same pod are a lost voter and its replacement.
        let is_shared = !seen_pods.insert(pod);
        // A pod that responds does so as another replica, so the voter's data is gone.
        let is_intact = is_marked(pod) && observed.replica(pod).is_none();
        // A standby in a voter's pod is replacing that voter. One in another pod was added for scaling, and must not
        // block this deletion: it is not promoted while a voter is unreachable.
        let may_be_replaced = standby_pods.contains(&Some(pod)) || standby_pods.contains(&None);
        if is_shared || !is_intact || may_be_replaced {
            return false;
        }
    }

    // A voter whose pod is unknown may be the one on this volume, unless another voter is known to be.
    let unlocated = absent_voter_pods.iter().filter(|pod| pod.is_none()).count();
    let unlocated_max = if absent_voter_pods.contains(&Some(ordinal)) { 0 } else { 1 };
    unlocated <= unlocated_max
}

/// Finds a replacement that was interrupted after deleting the claim, and whose pod the service can `spare`.
///
/// The deletion of a claim cannot be undone, so the pod is deleted even if its replica responds again.
fn interrupted(
    service: &Service,
    observed: &Observed,
    history: &History,
    spare: impl Fn(usize) -> bool,
) -> Option<(usize, ReplaceReason)> {
    for (&ordinal, claim) in &observed.claims {
        let Some(pod) = observed.pods.get(&ordinal) else { continue };
        let is_half_replaced = claim.terminating && claim.replacing.as_ref() == Some(&pod.uid);
        if !is_half_replaced {
            continue;
        }

        // An unreachable node never confirms a deletion. Any other pod that is terminating goes by itself.
        let responds = pod.replica.is_some();
        let force = !responds && pod.stranded.as_ref().is_some_and(|stranded| stranded.cause.is_bound());
        if pod.terminating && !force {
            continue;
        }
        if spare(ordinal) && (responds || is_down(service, observed, history, ordinal)) {
            return Some((ordinal, ReplaceReason::Interrupted { force }));
        }
    }
    None
}

/// Deletes the unused claims of removed replicas. A removed replica cannot rejoin, so its volume would obstruct the
/// next scale-up.
pub fn delete_unused(service: &Service, genesis: &Genesis, observed: &Observed) -> Option<Decision> {
    let claims: Vec<_> = unused(service, genesis, observed)
        .filter(|ordinal| !may_run_a_member(service, genesis, observed, *ordinal))
        .map(|ordinal| (ordinal, observed.claims[&ordinal].uid.clone()))
        .collect();
    (!claims.is_empty()).then_some(Decision::Act(Action::DeleteClaims { claims }))
}

/// Returns the claims beyond the StatefulSet's size that have no pod and are marked with this service.
pub fn unused(service: &Service, genesis: &Genesis, observed: &Observed) -> impl Iterator<Item = usize> {
    let first_unused = match observed.size {
        Some(size) => size.max(service.replicas),
        // Without a StatefulSet, no claim counts as unused.
        None => usize::MAX,
    };
    let has_pod = |ordinal: &usize| observed.pods.contains_key(ordinal) || observed.foreign_pods.contains_key(ordinal);
    let is_marked = |claim: &Claim| !claim.terminating && claim.service == Some(genesis.service);
    observed
        .claims
        .range(first_unused..)
        .filter(move |(ordinal, claim)| is_marked(claim) && !has_pod(ordinal))
        .map(|(ordinal, _)| *ordinal)
}

/// Refuses while a claim is being deleted under a running pod.
pub fn deleting_claims(observed: &Observed) -> Option<Refusal> {
    let claims = observed.deleting_claims();
    (!claims.is_empty()).then_some(Refusal::VolumeBeingDeleted { claims })
}

/// Returns an action that corrects the owners of claims, or `decision` if they are all correct.
pub fn fix_owners(service: &Service, observed: &Observed, history: &History, decision: Decision) -> Decision {
    let claims = wrong_owners(service, observed);
    if claims.is_empty() {
        return decision;
    }
    Decision::Act(Action::OwnVolumes {
        claims,
        owned: !service.keep_volumes,
        underlying: Box::new(decision.visible(history)),
    })
}

/// Returns an action that grows claims, or `decision` if none needs to grow now.
pub fn grow(service: &Service, observed: &Observed, decision: Decision) -> Decision {
    let may_grow = match &decision {
        Decision::Refuse(Refusal::VolumeBeingDeleted { .. }) | Decision::Wait(_) | Decision::Converged => {
            service.recorded.is_some()
        }
        // With any other refusal, the volumes may belong to someone else.
        Decision::Refuse(_) | Decision::Act(_) => false,
    };
    if !may_grow {
        return decision;
    }

    // Kubernetes rejects the expansion of an unbound claim.
    let can_expand = |claim: &Claim| !claim.terminating && claim.capacity.is_some();
    let is_too_small = |claim: &Claim| claim.request.is_some_and(|request| request < service.size_bytes);
    let claims: Vec<usize> = observed
        .claims
        .iter()
        .filter(|(_, claim)| can_expand(claim) && is_too_small(claim))
        .map(|(ordinal, _)| *ordinal)
        .collect();
    if claims.is_empty() {
        decision
    } else {
        Decision::Act(Action::GrowVolumes { claims, underlying: Box::new(decision) })
    }
}

/// Returns the claims whose owners are wrong, each with the UIDs of the owners to remove.
///
/// With `onDelete: Delete` the resource owns a claim, once it is certain that the volume holds no earlier service. The
/// StatefulSet never owns one, because deleting the StatefulSet must not delete data. A claim that is kept
/// must also be protected from pruning, which the same patch does.
fn wrong_owners(service: &Service, observed: &Observed) -> Vec<(usize, Vec<String>)> {
    // A StatefulSet of an earlier release adds itself back as an owner until its retention policy is updated.
    let spec = observed.stateful_set().and_then(|set| set.spec.as_ref());
    let policy = spec.and_then(|spec| spec.persistent_volume_claim_retention_policy.as_ref());
    if policy.is_some_and(|policy| policy.when_deleted.as_deref() == Some("Delete")) {
        return vec![];
    }

    let resource = &service.owner.uid;
    let recorded = service.recorded.as_ref().map(|genesis| genesis.service);
    let mut corrections = Vec::new();
    for (&ordinal, claim) in observed.claims.iter().filter(|(_, claim)| !claim.terminating) {
        let mut unwanted = Vec::new();
        for (uid, kind) in &claim.owners {
            if kind == Kind::StatefulSet.as_str() || (service.keep_volumes && uid == resource) {
                unwanted.push(uid.clone());
            }
        }

        let is_marked_as_ours = claim.service.is_some() && claim.service == recorded;
        let needs_correction = if service.keep_volumes {
            let is_unprotected = claim.prunable && is_marked_as_ours;
            !unwanted.is_empty() || is_unprotected
        } else {
            let is_empty =
                claim.service.is_none() && observed.replica(ordinal).is_some_and(|replica| replica.service.is_none());
            let has_wrong_owners = !claim.owners.contains_key(resource) || !unwanted.is_empty();
            has_wrong_owners && (is_marked_as_ours || is_empty)
        };
        if needs_correction {
            corrections.push((ordinal, unwanted));
        }
    }
    corrections
}

/// Returns the claims within `spec.replicas` whose volumes are still smaller than requested.
pub fn growing(service: &Service, observed: &Observed) -> Vec<usize> {
    let small = |claim: &Claim| claim.capacity.is_some_and(|capacity| capacity < service.size_bytes);
    let claims = observed.claims.range(..service.replicas).filter(|(_, claim)| !claim.terminating && small(claim));
    claims.map(|(ordinal, _)| *ordinal).collect()
}
