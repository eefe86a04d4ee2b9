//! Reports the members of a Byzantine service that are proven to be faulty. The operator does not act on the evidence.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use lockstep_api::resource::Status;
use lockstep_types::ReplicaId;

use super::{FAULT_TOLERANT, List, Problem};
use crate::observed::Observed;
use crate::validate::Service;

/// The condition that a member has signed conflicting votes. Only Byzantine services have it.
pub const REPLICA_FAULTY: &str = "ReplicaFaulty";
/// The reason while there is evidence against a member.
pub const CONFLICTING_VOTES: &str = "ConflictingVotes";

/// Adds the condition [`REPLICA_FAULTY`] to `status`, and returns the problem if it holds.
pub fn add_evidence(status: &mut Status, service: &Service, observed: &Observed, now: &Time) -> Option<Problem> {
    let (facts, genesis) = observed.byzantine.as_ref().zip(service.recorded.as_ref())?;
    if facts.faulty.is_empty() && !facts.is_confirmed {
        // The replicas that hold the evidence may be down.
        status.conditions.extend(service.status.condition(REPLICA_FAULTY).cloned());
        return None;
    }
    let conditions = std::mem::take(&mut status.conditions);
    let mut list = List { previous: &service.status.conditions, generation: service.generation, now, conditions };
    let each: Vec<String> = facts.faulty.iter().map(|id| describe(service, observed, *id)).collect();
    let problem = (!each.is_empty()).then(|| Problem { reason: CONFLICTING_VOTES, message: each.join("; ") });
    match &problem {
        Some(Problem { reason, message }) => list.push(REPLICA_FAULTY, true, reason, message),
        None => list.push(REPLICA_FAULTY, false, "NoEvidence", "there is no evidence against a member"),
    }
    let is_sound = |ordinal: usize, id| observed.is_ready(ordinal, genesis) && !facts.faulty.contains(id);
    let sound = observed.replicas().filter(|(ordinal, replica)| is_sound(*ordinal, &replica.id)).count();
    if list.holds(FAULT_TOLERANT).is_some() && sound <= observed.members(genesis).configuration.quorum() {
        let message = format!("{sound} replicas are ready and not known to be faulty; none may fail");
        list.push(FAULT_TOLERANT, false, "NoSpareReplica", &message);
    }
    status.conditions = list.conditions;
    problem
}

fn describe(service: &Service, observed: &Observed, id: ReplicaId) -> String {
    let Some(ordinal) = observed.claim_of(id) else {
        return format!("replica {id} signed conflicting votes; its volume is gone, so the operator replaces it");
    };
    format!(
        "replica {id} in {} signed conflicting votes; cordon its node if that may be compromised, then replace it: {}",
        service.pod_name(ordinal),
        service.replace_command(ordinal)
    )
}
