//! What is proven about a Byzantine service.

use std::collections::BTreeSet;

use lockstep_client::Usage;
use lockstep_types::{Genesis, ReplicaId};

use crate::model::observed::{Members, Observed};

/// What is proven about a Byzantine service, beyond the state of each replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// The newest certified membership. It is settled once a quorum of its voters reports it. `None` without a genesis.
    pub members: Option<Members>,
    /// True if f+1 voters report that membership. Otherwise those that respond may be withholding a newer one.
    pub is_confirmed: bool,
    /// The members that f+1 voters are connected to. A voter is connected to itself.
    pub connected: BTreeSet<ReplicaId>,
    /// The pods whose reports are disregarded.
    pub strangers: BTreeSet<usize>,
    /// The pods that are old enough to have become ready.
    pub aged: BTreeSet<usize>,
    /// A report of the state's size and quota with which f+1 voters agree.
    pub usage: Option<Usage>,
    /// The members against which there is evidence.
    pub faulty: BTreeSet<ReplicaId>,
}

impl Observed {
    /// Returns the identity that this ordinal's claim records, in a Byzantine service.
    pub fn recorded_identity(&self, ordinal: usize) -> Option<ReplicaId> {
        self.byzantine.as_ref()?;
        self.claims.get(&ordinal)?.replica
    }

    /// Returns the ordinal of the claim that records this identity, in a Byzantine service.
    pub fn claim_of(&self, id: ReplicaId) -> Option<usize> {
        self.claims.keys().copied().find(|ordinal| self.recorded_identity(*ordinal) == Some(id))
    }

    /// Returns the pods whose reports are disregarded, except those that are terminating.
    pub fn strangers(&self) -> impl Iterator<Item = usize> {
        let strangers = self.byzantine.iter().flat_map(|facts| &facts.strangers);
        strangers.copied().filter(|ordinal| self.pods.get(ordinal).is_some_and(|pod| !pod.terminating))
    }

    /// Returns the pod of the only voter that is not ready, if it has had its time to start. A faulty voter may never
    /// become ready, so operations do not wait for this one as long as they keep a quorum without it.
    ///
    /// The voters of all sites count. Only a local one can be the straggler, because the age of a remote pod is
    /// unknown.
    pub fn straggler(&self, genesis: &Genesis) -> Option<usize> {
        let facts = self.byzantine.as_ref()?;
        let voters = facts.members.as_ref()?.configuration.voters();
        let is_ready = |id: ReplicaId| self.place_of(id).is_some_and(|place| self.is_ready_at(place, genesis));
        let unready: Vec<ReplicaId> = voters.values().copied().filter(|id| !is_ready(*id)).collect();
        let [id] = unready[..] else { return None };

        let ordinal = self.claim_of(id)?;
        let pod = self.pods.get(&ordinal)?;
        let had_time_to_start = facts.aged.contains(&ordinal);
        let is_being_replaced = pod.terminating && !pod.overdue;
        (had_time_to_start && !is_being_replaced).then_some(ordinal)
    }
}
