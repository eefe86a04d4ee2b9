//! What is observed of a service's other sites, and which site a member belongs to.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_client::SiteStatement;
use lockstep_types::{Genesis, ReplicaId, ServiceId};

use crate::model::observed::{Observed, Replica};
use crate::model::site::{Place, RemotePod, Site, SiteKey, site_of};
use crate::model::validate::Service;

/// The responses that concern sites. It is empty for a service in one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sites {
    /// The replicas of other sites that responded. Each identity appears once, and not also in a local pod.
    pub replicas: BTreeMap<RemotePod, Replica>,
    /// Their client addresses.
    pub addresses: BTreeMap<RemotePod, String>,
    /// The pods at which TLS failed because of a certificate.
    pub rejected: BTreeSet<RemotePod>,
    /// Those of them whose own certificates have expired.
    pub expired: BTreeSet<RemotePod>,
    /// The statements of the local and remote replicas that can hold one, even if it is still empty. The local ones
    /// were read first.
    pub statements: BTreeMap<Place, SiteStatement>,
}

impl Sites {
    /// Returns the replicas of another site that responded.
    pub fn replicas_at(&self, site: SiteKey) -> impl Iterator<Item = (&RemotePod, &Replica)> {
        self.replicas.iter().filter(move |(pod, _)| pod.is_at(site))
    }

    /// Returns the statements that the local replicas show, even if they are still empty, with their ordinals.
    pub fn local_statements(&self) -> impl Iterator<Item = (usize, &SiteStatement)> {
        self.statements.iter().filter_map(|(place, statement)| Some((place.local()?, statement)))
    }

    /// Returns what operators have stated through the replicas at the places that are `selected`.
    fn stated_where(&self, selected: impl Fn(Place) -> bool) -> impl Iterator<Item = &SiteStatement> {
        let statements = self.statements.iter().filter(move |(place, _)| selected(**place));
        let statements = statements.map(|(_, statement)| statement);
        // A replica shows a statement without a name until an operator has given it one.
        statements.filter(|statement| !statement.name.is_empty())
    }

    /// Returns what the operator of this site has stated.
    pub fn stated(&self, site: SiteKey) -> impl Iterator<Item = &SiteStatement> {
        self.stated_where(move |place| place.site() == site)
    }

    /// Returns the statement that the replica at this place shows, if its operator has given it one.
    pub fn stated_at(&self, place: Place) -> Option<&SiteStatement> {
        self.stated_where(move |other| other == place).next()
    }

    /// Returns what the operators of all other sites have stated.
    pub fn stated_elsewhere(&self) -> impl Iterator<Item = &SiteStatement> {
        self.stated_where(|place| place.site() != SiteKey::Local)
    }

    /// Returns the service of a replica at another site.
    pub fn service(&self) -> Option<ServiceId> {
        self.replicas.values().find_map(|replica| replica.service)
    }
}

impl Observed {
    /// Returns the replicas of all sites that responded, with their places. The local ones come first.
    pub fn everywhere(&self) -> impl Iterator<Item = (Place, &Replica)> {
        let local = self.replicas().map(|(ordinal, replica)| (Place::Local(ordinal), replica));
        let remote = self.sites.replicas.iter().map(|(pod, replica)| (Place::Remote(*pod), replica));
        local.chain(remote)
    }

    /// Returns the number of other sites that may lie. Each faulty one has at least one voter.
    pub fn liars_max(&self) -> usize {
        let Some(facts) = &self.byzantine else { return 0 };
        match &facts.members {
            Some(members) => members.configuration.liars_max(),
            // Without a genesis, assume the smallest Byzantine service, which has four voters.
            None => 1,
        }
    }

    /// Returns the place at which the replica `id` responded.
    pub fn place_of(&self, id: ReplicaId) -> Option<Place> {
        self.everywhere().find(|(_, replica)| replica.id == id).map(|(place, _)| place)
    }

    /// Returns the places of the ready voters. The local ones come first.
    pub fn ready_places(&self, genesis: &Genesis) -> impl Iterator<Item = Place> {
        self.everywhere().map(|(place, _)| place).filter(|place| self.is_ready_at(*place, genesis))
    }

    /// Returns the number of ready voters in local pods.
    pub fn ready_here(&self, genesis: &Genesis) -> usize {
        self.ready_places(genesis).filter_map(Place::local).count()
    }

    /// Returns the local pod that should take a call which any replica accepts: the leader's, or else a ready one.
    pub fn contact(&self, genesis: &Genesis) -> Option<usize> {
        let leader = self.leader(genesis)?;
        leader.local().or_else(|| self.ready_places(genesis).find_map(Place::local))
    }

    /// Returns the name of the pod that runs the replica `id`, or else of the pod in which it was last seen.
    ///
    /// A site that has lost its resource learns from the others which members were its own.
    pub fn last_pod_name(&self, service: &Service, id: ReplicaId) -> Option<String> {
        if let Some(place) = self.place_of(id).or_else(|| self.claim_of(id).map(Place::Local)) {
            return Some(service.place_name(place));
        }

        let id = id.to_string();
        if let Some(member) = service.status.members.iter().find(|member| member.replica_id == id)
            && let Some(pod) = &member.pod
        {
            return Some(pod.clone());
        }

        // Only a site has further sources.
        let site = service.site.as_ref()?;
        // The status names a new member before the log does.
        if let Some(operation) = &service.status.operation
            && operation.newcomer.as_ref() == Some(&id)
            && let Some(pod) = &operation.pod
        {
            return Some(pod.clone());
        }
        self.pod_stated_by_others(site, &id)
    }

    /// Returns the pod in which f+1 other sites state that the member `id` runs, named as in the status of `site`.
    fn pod_stated_by_others(&self, site: &Site, id: &str) -> Option<String> {
        let sites_that_state = |pod: &String| {
            let names_pod = |statement: &SiteStatement| statement.members.get(id) == Some(pod);
            site.others().filter(|(_, key)| self.sites.stated(*key).any(names_pod)).count()
        };
        let mut candidates = self.sites.stated_elsewhere().filter_map(|statement| statement.members.get(id));
        let qualified_pod = candidates.find(|pod| sites_that_state(pod) > self.liars_max())?;

        // A statement has SITE/POD for every member, but the status omits the site of a local pod.
        let (site_name, pod) = qualified_pod.split_once('/')?;
        if site_name == site.name { Some(pod.to_owned()) } else { Some(qualified_pod.clone()) }
    }

    /// Returns true if this operator may promote or remove the member `id`. A site needs evidence that the member is
    /// its own. A resource without sites manages every member that it has not seen elsewhere.
    pub fn manages(&self, service: &Service, id: ReplicaId) -> bool {
        if self.pod_of(id).is_some() {
            return true;
        }
        match self.last_pod_name(service, id) {
            Some(pod) => site_of(&pod).is_none(),
            None => service.site.is_none(),
        }
    }

    /// Returns the numbers of the voters and of the standbys that this operator manages.
    pub fn own_members(&self, service: &Service, genesis: &Genesis) -> (usize, usize) {
        let configuration = self.members(genesis).configuration;
        let count =
            |members: &BTreeMap<_, ReplicaId>| members.values().filter(|id| self.manages(service, **id)).count();
        (count(configuration.voters()), count(configuration.standbys()))
    }
}
