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
    let claims = observed.claims.iter().filter(|(ordinal, claim)| **ordinal >= running && !claim.terminating);
    let found: Vec<_> = claims
        .filter_map(|(ordinal, claim)| Some((*ordinal, claim.service?)))
        .filter(|(_, found)| Some(*found) != ours)
        .collect();
    match (genesis, adopt) {
        _ if found.is_empty() => None,
        (Some(_), _) => {
            let next: Vec<_> = found.into_iter().filter(|(ordinal, _)| *ordinal < size(service, observed)).collect();
            (!next.is_empty()).then_some(Refusal::ForeignVolume { found: next })
        }
        (None, None) => Some(Refusal::VolumesFromAnotherService { found }),
        (None, Some(wanted)) => Some(Refusal::AdoptsAnother { wanted, found }),
    }
}

/// Refuses if two pods report the same identity, which means that a volume was cloned.
pub fn cloned(observed: &Observed) -> Option<Refusal> {
    let mut first_pod = BTreeMap::new();
    observed.replicas().find_map(|(ordinal, replica)| {
        let first = *first_pod.entry(replica.id).or_insert(ordinal);
        (first != ordinal).then_some(Refusal::ClonedVolume { pods: [first, ordinal], replica: replica.id })
    })
}

/// Returns the removed replicas that run in pods within `spec.replicas`.
pub fn removed(service: &Service, genesis: &Genesis, observed: &Observed) -> impl Iterator<Item = (usize, ReplicaId)> {
    let gone = observed.members(genesis).configuration.removed().clone();
    let stays = observed.pods.iter().filter(|(ordinal, pod)| **ordinal < service.replicas && !pod.terminating);
    // A removed replica of a Byzantine service destroys its key, and then cannot start again.
    let identify = |ordinal| observed.replica(ordinal).map(|it| it.id).or_else(|| observed.recorded_identity(ordinal));
    let identified = stays.filter_map(move |(ordinal, _)| Some((*ordinal, identify(*ordinal)?)));
    identified.filter(move |(_, id)| gone.values().any(|gone| gone == id))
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
    let pod = observed
        .pods
        .get(&ordinal)
        .filter(|pod| pod.replica.is_none() && !is_connected_to_leader(service, observed, ordinal))?;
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
    // Leave a claim alone once its replacement has deleted it.
    let open = |claim: &Claim| !(claim.terminating && claim.replacing.is_some());
    let update = |(ordinal, claim): (&usize, &Claim)| {
        let wanted = service.replace_after.and_then(|_| lost(service, observed, *ordinal)).map(|(_, outage, _)| outage);
        (wanted != claim.outage.as_ref() || claim.replacing.is_some()).then(|| (*ordinal, wanted.cloned()))
    };
    observed.claims.iter().filter(|(_, claim)| open(claim)).filter_map(update).collect()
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
    let removed = removed(service, genesis, observed).find(|(ordinal, _)| is_known(genesis, observed, *ordinal));
    let quorum = observed.members(genesis).configuration.quorum();
    let spare = |ordinal: usize| observed.ready_places(genesis).filter(|other| *other != ordinal).count() >= quorum;
    let unusable = removed
        .map(|(ordinal, _)| (ordinal, ReplaceReason::Removed))
        .or_else(|| interrupted(service, observed, history, spare))
        .or_else(|| expired(service, observed, history, |ordinal| may_delete(service, genesis, observed, ordinal)))?;
    Some(replace(observed, unusable))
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
    Some(replace(observed, interrupted(service, observed, history, is_empty)?))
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
    let after = service.replace_after?;
    observed.pods.keys().find_map(|ordinal| {
        let (cause, outage, lasted) = lost(service, observed, *ordinal)?;
        let recorded = observed.claims.get(ordinal).is_some_and(|claim| claim.outage.as_ref() == Some(outage));
        let due = recorded && lasted >= after && is_down(service, observed, history, *ordinal);
        (due && may_delete(*ordinal)).then(|| (*ordinal, ReplaceReason::Stranded(cause.clone())))
    })
}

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
    let marked = |at: usize| observed.claims.get(&at).is_some_and(|claim| claim.service == Some(genesis.service));
    let at = |id: &ReplicaId| last_known_pod(service, observed, *id);
    // The volume holds no voter.
    if !marked(ordinal) || configuration.standbys().values().any(|id| at(id) == Some(ordinal)) {
        return true;
    }
    // The last known pods of the voters that do not respond.
    let absent: Vec<Option<usize>> = configuration
        .voters()
        .values()
        .filter(|id| observed.pod_of(**id).is_none() && observed.manages(service, **id))
        .map(at)
        .collect();
    let is_intact = |at: usize| marked(at) && observed.replica(at).is_none();
    // A claim that is being deleted counts as lost, even if its replica still responds.
    let deleting = observed.claims.iter().any(|(at, claim)| *at != ordinal && claim.terminating);
    let elsewhere = || absent.iter().flatten().filter(|at| **at != ordinal);
    // A retired member has effectively lost its volume too.
    let retired =
        observed.replicas().any(|(_, replica)| replica.retired && configuration.slot_of(replica.id).is_some());
    // Two voters with the same pod are a lost voter and its replacement.
    let distinct = elsewhere().collect::<BTreeSet<_>>().len() == elsewhere().count();
    // A voter whose pod is unknown may be the one on this volume, unless another voter is known to be.
    let unlocated = absent.iter().filter(|at| at.is_none()).count();
    let here = absent.contains(&Some(ordinal));
    // A standby in a voter's pod is replacing that voter. One in another pod was added for scaling, and must not block
    // this deletion: it is not promoted while a voter is unreachable.
    let replaced = |pod: usize| configuration.standbys().values().any(|id| at(id).is_none_or(|at| at == pod));
    !deleting
        && !retired
        && distinct
        && elsewhere().all(|at| is_intact(*at) && !replaced(*at))
        && unlocated <= usize::from(!here)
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
    observed.claims.iter().filter(|(_, claim)| claim.terminating).find_map(|(ordinal, claim)| {
        let pod = observed.pods.get(ordinal).filter(|pod| claim.replacing.as_ref() == Some(&pod.uid))?;
        let responds = pod.replica.is_some();
        let force = !responds && pod.stranded.as_ref().is_some_and(|stranded| stranded.cause.is_bound());
        let terminates = pod.terminating && !force;
        let due = spare(*ordinal) && !terminates && (responds || is_down(service, observed, history, *ordinal));
        due.then_some((*ordinal, ReplaceReason::Interrupted { force }))
    })
}

/// Deletes the unused claims of removed replicas. A removed replica cannot rejoin, so its volume would obstruct the
/// next scale-up.
pub fn delete_unused(service: &Service, genesis: &Genesis, observed: &Observed) -> Option<Decision> {
    let claims = unused(service, genesis, observed);
    let of_removed = |ordinal: &usize| !may_run_a_member(service, genesis, observed, *ordinal);
    let claims: Vec<_> =
        claims.filter(of_removed).map(|ordinal| (ordinal, observed.claims[&ordinal].uid.clone())).collect();
    (!claims.is_empty()).then_some(Decision::Act(Action::DeleteClaims { claims }))
}

/// Returns the claims beyond the StatefulSet's size that have no pod and are marked with this service.
pub fn unused(service: &Service, genesis: &Genesis, observed: &Observed) -> impl Iterator<Item = usize> {
    let beyond = observed.size.map_or(usize::MAX, |size| size.max(service.replicas));
    let free = |ordinal: &usize| !observed.pods.contains_key(ordinal) && !observed.foreign_pods.contains_key(ordinal);
    let marked = |claim: &Claim| !claim.terminating && claim.service == Some(genesis.service);
    let claims = observed.claims.range(beyond..).filter(move |(ordinal, claim)| marked(claim) && free(ordinal));
    claims.map(|(ordinal, _)| *ordinal)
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
    let grows = match &decision {
        Decision::Refuse(Refusal::VolumeBeingDeleted { .. }) | Decision::Wait(_) | Decision::Converged => {
            service.recorded.is_some()
        }
        // With any other refusal, the volumes may belong to someone else.
        Decision::Refuse(_) | Decision::Act(_) => false,
    };
    // Kubernetes rejects the expansion of an unbound claim.
    let open = |claim: &Claim| !claim.terminating && claim.capacity.is_some();
    let small = |claim: &Claim| open(claim) && claim.request.is_some_and(|request| request < service.size_bytes);
    let claims: Vec<usize> =
        observed.claims.iter().filter(|(_, claim)| grows && small(claim)).map(|(ordinal, _)| *ordinal).collect();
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
    let (resource, owned) = (&service.owner.uid, !service.keep_volumes);
    let recorded = service.recorded.as_ref().map(|genesis| genesis.service);
    // A StatefulSet of an earlier release adds itself back as an owner until its retention policy is updated.
    let spec = observed.stateful_set().and_then(|set| set.spec.as_ref());
    let policy = spec.and_then(|spec| spec.persistent_volume_claim_retention_policy.as_ref());
    if policy.is_some_and(|policy| policy.when_deleted.as_deref() == Some("Delete")) {
        return vec![];
    }
    let is_ours = |ordinal: usize, claim: &Claim| match claim.service {
        Some(found) => Some(found) == recorded,
        None => observed.replica(ordinal).is_some_and(|replica| replica.service.is_none()),
    };
    let wrong = |(ordinal, claim): (&usize, &Claim)| {
        let unwanted =
            |(uid, kind): &(&String, &String)| *kind == Kind::StatefulSet.as_str() || (!owned && *uid == resource);
        let unwanted: Vec<String> = claim.owners.iter().filter(unwanted).map(|(uid, _)| uid.clone()).collect();
        let lacks = owned && !claim.owners.contains_key(resource);
        let wrong = (lacks || !unwanted.is_empty()) && (!owned || is_ours(*ordinal, claim));
        let unprotected = !owned && claim.prunable && claim.service.is_some() && claim.service == recorded;
        (wrong || unprotected).then_some((*ordinal, unwanted))
    };
    observed.claims.iter().filter(|(_, claim)| !claim.terminating).filter_map(wrong).collect()
}

/// Returns the claims within `spec.replicas` whose volumes are still smaller than requested.
pub fn growing(service: &Service, observed: &Observed) -> Vec<usize> {
    let small = |claim: &Claim| claim.capacity.is_some_and(|capacity| capacity < service.size_bytes);
    let claims = observed.claims.range(..service.replicas).filter(|(_, claim)| !claim.terminating && small(claim));
    claims.map(|(ordinal, _)| *ordinal).collect()
}
