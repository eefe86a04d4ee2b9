//! Decisions for a resource that has no genesis yet.
//!
//! The *genesis* names a service and its initial voters. The operator waits until every pod responds, collects the
//! identities of their replicas and records a genesis in the status. Only a later reconcile sends it to the replicas.
//! An operator that crashes in between finds the recorded genesis and sends the same one, so a resource never starts
//! two services.
//!
//! If the volumes already hold a service, the operator adopts its genesis, but only if `spec.serviceId` names it,
//! they were last used with the same `spec.restore`, or the resource has inherited the StatefulSet that runs it. A
//! resource also takes the genesis of the service that its other [`sites`] run, or the one in `spec.site.genesis`.
//! It founds no empty service beside the backups that it has [`stored`].

use std::collections::{BTreeMap, BTreeSet};

use lockstep_types::{Genesis, ReplicaId, ServiceId};

use super::decision::{Action, Decision, OUTDATED};
use super::ownership::service_to_adopt;
use super::readiness::{not_ready, why_not_ready};
use super::refusal::Refusal;
use super::wait::Wait;
use super::{identity, sites, stored, volumes};
use crate::model::history::History;
use crate::model::observed::{Observed, Replica};
use crate::model::validate::Service;

/// Returns the next step toward a recorded genesis. A new service gets the ID `fresh`, unless it is Byzantine.
pub fn bootstrap(service: &Service, observed: &Observed, history: &History, fresh: ServiceId) -> Decision {
    if let Some(resume) = volumes::resume_before_bootstrap(service, observed, history) {
        return resume;
    }
    if let Some(refusal) = volumes::deleting_claims(observed) {
        return Decision::Refuse(refusal);
    }

    // A faulty replica must not block the adoption of a Byzantine service whose quorum has responded.
    let certified_members = observed.byzantine.as_ref().and_then(|facts| facts.members.as_ref());
    let has_quorum = certified_members.is_some_and(|members| members.settled);
    // Before bootstrap, a pod that reports no service can be restarted at any time.
    let is_idle = |ordinal: &usize| {
        let pod = &observed.pods[ordinal];
        let reports_service = pod.replica.as_ref().is_some_and(|replica| replica.service.is_some());
        !pod.terminating && !reports_service
    };
    if !has_quorum && let Some(ordinal) = observed.outdated().into_iter().find(is_idle) {
        return Decision::delete_pod(observed, ordinal, OUTDATED);
    }

    if let Some(refusal) = volumes::cloned(observed) {
        return Decision::Refuse(refusal);
    }
    if let Some(problem) = sites::disagreement(service, observed) {
        return Decision::Refuse(Refusal::Sites(problem));
    }
    if service.is_byzantine_site() {
        return record_agreed_genesis(service);
    }

    let retained: BTreeMap<usize, &Replica> =
        observed.replicas().filter(|(_, replica)| replica.service.is_some()).collect();
    let wanted = service_to_adopt(service, observed);
    if wanted.is_none() && !retained.is_empty() {
        let found = retained.iter().filter_map(|(ordinal, replica)| Some((*ordinal, replica.service?))).collect();
        return Decision::Refuse(Refusal::VolumesFromAnotherService { found });
    }
    if let Some(wanted) = wanted
        && let Some(refusal) = identity::missing_key(service, observed, wanted)
    {
        return Decision::Refuse(refusal);
    }

    let unresponsive = not_ready(service, observed, |ordinal| observed.replica(ordinal).is_some());
    if !unresponsive.is_empty() && !has_quorum {
        // A pod with a stranded volume would never respond, so such a volume is tracked and replaced even now.
        let wait = Decision::Wait(Wait::Starting(unresponsive));
        let outages = volumes::outages(service, observed);
        if !outages.is_empty() {
            return Decision::Act(Action::RecordOutages { outages, underlying: Box::new(wait) });
        }
        return volumes::replace_before_bootstrap(service, observed, history).unwrap_or(wait);
    }

    match wanted {
        Some(wanted) => adopt(service, observed, &retained, wanted),
        None => found_service(service, observed, history, fresh),
    }
}

/// Founds a new service, whose initial voters are the replicas in the first pods.
fn found_service(service: &Service, observed: &Observed, history: &History, fresh: ServiceId) -> Decision {
    // Every site reports the trouble with its own store, although only the first one founds the service.
    if let Some(decision) = stored::check_own(service, observed, &history.stored) {
        return decision;
    }
    if let Some(wait) = sites::before_founding(service, observed) {
        return Decision::Wait(wait);
    }
    if let Some(decision) = stored::check_others(service, observed, &history.stored) {
        return decision;
    }

    // A site may have an even number of replicas. The last one then joins like those of the other sites.
    let valid_sizes = service.fault_model.sizes().iter().copied();
    let size = valid_sizes.filter(|size| *size <= service.replicas).max().unwrap_or(0);
    let voters = observed.replicas().filter(|(ordinal, _)| *ordinal < size).map(|(_, replica)| replica.id).collect();
    let genesis = Genesis {
        service: fresh,
        fault_model: service.fault_model,
        voters,
        machine: service.machine.clone(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes: service.snapshot_bytes,
    };
    identity::new_service(service, observed, genesis)
}

/// Records the genesis that the spec of a Byzantine site holds. Such a site would not believe one from a replica.
fn record_agreed_genesis(service: &Service) -> Decision {
    match service.site.as_ref().and_then(|site| site.genesis.clone()) {
        Some(genesis) if matches_spec(service, &genesis) => {
            Decision::Act(Action::RecordGenesis { genesis, adopted: true })
        }
        Some(genesis) => Decision::Refuse(Refusal::AdoptsDifferent { genesis }),
        None => Decision::Wait(Wait::Sites(
            "waiting for spec.site.genesis; `lockstep council found` makes it from the replicaIds in each site's status"
                .to_owned(),
        )),
    }
}

fn matches_spec(service: &Service, genesis: &Genesis) -> bool {
    genesis.fault_model == service.fault_model
        && genesis.machine == service.machine
        && genesis.snapshot_bytes == service.snapshot_bytes
}

/// Adopts the retained volumes if they hold a quorum of the service `wanted` and no other service.
fn adopt(service: &Service, observed: &Observed, retained: &BTreeMap<usize, &Replica>, wanted: ServiceId) -> Decision {
    let others: Vec<_> = retained
        .iter()
        .filter_map(|(ordinal, replica)| Some((*ordinal, replica.service?)))
        .filter(|(_, found)| *found != wanted)
        .collect();
    if !others.is_empty() {
        return Decision::Refuse(Refusal::AdoptsAnother { wanted, found: others });
    }

    // The local and the remote replicas must all have the same genesis.
    let replicas = retained.values().copied().chain(observed.sites.replicas.values());
    let reported: Vec<&Genesis> = replicas.filter_map(|replica| replica.genesis.as_ref()).collect();
    let Some(genesis) = reported.first().copied().cloned() else {
        let may_be_elsewhere =
            observed.sites.service().is_some() || sites::until_others_are_empty(service, observed).is_some();
        if may_be_elsewhere {
            return Decision::Wait(Wait::Sites(format!("waiting for a replica of service {wanted} at any site")));
        }
        return Decision::Refuse(Refusal::AdoptsNothing { wanted });
    };
    let distinct: BTreeSet<Vec<u8>> = reported.into_iter().map(Genesis::encode).collect();
    if distinct.len() > 1 || genesis.service != wanted {
        return Decision::Refuse(Refusal::AdoptsNothing { wanted });
    }
    if !matches_spec(service, &genesis) {
        return Decision::Refuse(Refusal::AdoptsDifferent { genesis });
    }

    // The quorum of a site's service is elsewhere.
    if service.site.is_some() {
        if retained.is_empty()
            && let Some(wait) = sites::before_joining(observed, wanted)
        {
            return Decision::Wait(wait);
        }
        return Decision::Act(Action::RecordGenesis { genesis, adopted: true });
    }

    // The genesis lists only the initial voters. The current ones are known once the replicas have loaded their logs.
    let loading = retained.iter().filter(|(_, replica)| replica.is_loading());
    let loading: Vec<_> = loading.map(|(ordinal, _)| (*ordinal, why_not_ready(service, observed, *ordinal))).collect();
    if !loading.is_empty() {
        return Decision::Wait(Wait::Starting(loading));
    }
    let memberships = retained.values().filter_map(|replica| replica.members.as_ref());
    let configuration = match memberships.max_by_key(|members| members.configuration.epoch()) {
        Some(newest) => newest.configuration.clone(),
        None => genesis.configuration(),
    };
    let is_voter = |id: ReplicaId| configuration.voters().values().any(|voter| *voter == id);
    let present = retained.values().filter(|replica| is_voter(replica.id)).count();
    let quorum = configuration.quorum();
    if present < quorum {
        return Decision::Refuse(Refusal::AdoptsTooFew { wanted, present, quorum });
    }
    Decision::Act(Action::RecordGenesis { genesis, adopted: true })
}
