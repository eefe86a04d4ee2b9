//! Reports the members of a Byzantine service that are proven to be faulty. The operator does not act on the evidence.

use lockstep_api::reason::Reason;
use lockstep_types::ReplicaId;

use super::{Draft, FAULT_TOLERANT, REPLICA_FAULTY, Report};
use crate::model::observed::Observed;
use crate::model::observed::proven::Facts;
use crate::model::problem::Problem;
use crate::model::site::Place;
use crate::model::validate::Service;

impl Report for Facts {
    fn write(&self, Draft { service, observed, list, problems, .. }: &mut Draft<'_>) {
        let Some(genesis) = &service.recorded else { return };
        if self.faulty.is_empty() && !self.is_confirmed {
            // The replicas that hold the evidence may be down.
            list.keep(REPLICA_FAULTY);
            return;
        }

        if self.faulty.is_empty() {
            list.push(REPLICA_FAULTY, false, Reason::NoEvidence, "there is no evidence against a member");
        } else {
            let descriptions: Vec<String> = self.faulty.iter().map(|id| describe(service, observed, *id)).collect();
            let message = descriptions.join("; ");
            list.push(REPLICA_FAULTY, true, Reason::ConflictingVotes, &message);
            problems.push(Problem { reason: Reason::ConflictingVotes, message });
        }

        // A faulty voter may be ready, but the service cannot count on it as a spare.
        let is_sound = |place: Place, id| observed.is_ready_at(place, genesis) && !self.faulty.contains(id);
        let sound = observed.everywhere().filter(|(place, replica)| is_sound(*place, &replica.id)).count();
        if list.holds(FAULT_TOLERANT) && sound <= observed.members(genesis).configuration.quorum() {
            let message = format!("{sound} replicas are ready and not known to be faulty; none may fail");
            list.push(FAULT_TOLERANT, false, Reason::NoSpareReplica, &message);
        }
    }
}

fn describe(service: &Service, observed: &Observed, id: ReplicaId) -> String {
    if !observed.manages(service, id) {
        let pod = observed.last_pod_name(service, id).unwrap_or_else(|| "another site".to_owned());
        return format!("replica {id} in {pod} signed conflicting votes; the council can replace it");
    }
    let Some(ordinal) = observed.claim_of(id) else {
        return format!("replica {id} signed conflicting votes; its volume is gone, so it is being replaced");
    };
    format!(
        "replica {id} in {} signed conflicting votes; cordon its node if that may be compromised, and once the other \
         replicas are ready, replace it: {}",
        service.pod_name(ordinal),
        service.replace_command(ordinal)
    )
}
