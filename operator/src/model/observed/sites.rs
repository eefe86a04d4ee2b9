//! What is observed of a service's other sites, and which site a member belongs to.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use lockstep_client::SiteStatement;
use lockstep_types::{Genesis, ReplicaId, ServiceId};

use crate::model::observed::proven::Facts;
use crate::model::observed::{Observed, Replica};
use crate::model::site::{REMOTE, site_of};
use crate::model::validate::Service;

/// The responses that concern sites, by [place](crate::model::site). It is empty for a service in one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sites {
    /// The replicas of other sites that responded. Each identity appears once, and not also in a local pod.
    pub replicas: BTreeMap<usize, Replica>,
    /// Their client addresses.
    pub addresses: BTreeMap<usize, String>,
    /// The places at which TLS failed because of a certificate.
    pub rejected: BTreeSet<usize>,
    /// The statements of the local and remote replicas that can hold one, even if it is still empty. The local ones
    /// were read first.
    pub statements: BTreeMap<usize, SiteStatement>,
}

impl Sites {
    /// Returns what the operator of these places has stated.
    pub fn stated(&self, places: Range<usize>) -> impl Iterator<Item = &SiteStatement> {
        self.statements.range(places).map(|(_, statement)| statement).filter(|it| !it.name.is_empty())
    }

    /// Returns what the operators of all other sites have stated.
    pub fn stated_elsewhere(&self) -> impl Iterator<Item = &SiteStatement> {
        self.stated(REMOTE..usize::MAX)
    }

    /// Returns the service of a replica at another site.
    pub fn service(&self) -> Option<ServiceId> {
        self.replicas.values().find_map(|replica| replica.service)
    }
}

impl Observed {
    /// Returns the replicas of all sites that responded, with their places. The local ones come first.
    pub fn everywhere(&self) -> impl Iterator<Item = (usize, &Replica)> {
        self.replicas().chain(self.sites.replicas.iter().map(|(place, replica)| (*place, replica)))
    }

    /// Returns the number of other sites that may lie. Each faulty one has at least one voter.
    pub fn liars_max(&self) -> usize {
        let members = |facts: &Facts| facts.members.as_ref().map_or(1, |it| it.configuration.liars_max());
        self.byzantine.as_ref().map_or(0, members)
    }

    /// Returns the place at which the replica `id` responded.
    pub fn place_of(&self, id: ReplicaId) -> Option<usize> {
        self.everywhere().find(|(_, replica)| replica.id == id).map(|(place, _)| place)
    }

    /// Returns the places of the ready voters. The local ones come first.
    pub fn ready_places(&self, genesis: &Genesis) -> impl Iterator<Item = usize> {
        self.everywhere().map(|(place, _)| place).filter(|place| self.is_ready(*place, genesis))
    }

    /// Returns the number of ready voters in local pods.
    pub fn ready_here(&self, genesis: &Genesis) -> usize {
        self.ready_places(genesis).filter(|place| *place < REMOTE).count()
    }

    /// Returns the local pod that should take a call which any replica accepts: the leader's, or else a ready one.
    pub fn contact(&self, genesis: &Genesis) -> Option<usize> {
        let leader = self.leader(genesis)?;
        [leader].into_iter().chain(self.ready_places(genesis)).find(|place| *place < REMOTE)
    }

    /// Returns the name of the pod that runs the replica `id`, or else of the pod in which it was last seen.
    ///
    /// A site that has lost its resource learns from the others which members were its own.
    pub fn last_pod_name(&self, service: &Service, id: ReplicaId) -> Option<String> {
        if let Some(place) = self.place_of(id).or_else(|| self.claim_of(id)) {
            return Some(service.pod_name(place));
        }
        let (id, status) = (id.to_string(), &service.status);
        let recorded = status.members.iter().find(|member| member.replica_id == id).and_then(|it| it.pod.clone());
        recorded.or_else(|| {
            let site = service.site.as_ref()?;
            // The status names a new member before the log does.
            let added = status.operation.as_ref().filter(|operation| operation.newcomer.as_ref() == Some(&id));
            added.and_then(|operation| operation.pod.clone()).or_else(|| {
                let tellers = |pod: &String| {
                    let tells = |places| self.sites.stated(places).any(|it| it.members.get(&id) == Some(pod));
                    site.others().filter(|(_, places)| tells(places.clone())).count()
                };
                let mut told = self.sites.stated_elsewhere().filter_map(|statement| statement.members.get(&id));
                let told = told.find(|pod| tellers(pod) > self.liars_max())?;
                let (name, pod) = told.split_once('/')?;
                Some(if name == site.name { pod } else { told }.to_owned())
            })
        })
    }

    /// Returns true if this operator may promote or remove the member `id`. A site needs evidence that the member is
    /// its own. A resource without sites manages every member that it has not seen elsewhere.
    pub fn manages(&self, service: &Service, id: ReplicaId) -> bool {
        self.pod_of(id).is_some()
            || self.last_pod_name(service, id).map_or(service.site.is_none(), |pod| site_of(&pod).is_none())
    }

    /// Returns the numbers of the voters and of the standbys that this operator manages.
    pub fn own_members(&self, service: &Service, genesis: &Genesis) -> (usize, usize) {
        let configuration = self.members(genesis).configuration;
        let count =
            |members: &BTreeMap<_, ReplicaId>| members.values().filter(|id| self.manages(service, **id)).count();
        (count(configuration.voters()), count(configuration.standbys()))
    }
}
