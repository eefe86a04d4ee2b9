//! A model of several sites: their resources, pods and volumes, one log, and a network that can cut off a site.

use std::collections::BTreeMap;

use lockstep_api::status::{Member, Operation, OperationKind};
use lockstep_client::{ListedSite, SiteStatement};
use lockstep_types::{Change, Configuration};

use super::super::*;
use crate::model::site::Site;

pub const NAMES: [&str; 3] = ["a", "b", "c"];

/// What a site's resource says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Spec {
    /// The site that is listed first.
    pub founder: usize,
    pub replicas: usize,
    pub is_leaving: bool,
    /// True for the new image.
    pub is_new: bool,
}

/// A volume, with the replica on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Volume {
    pub id: ReplicaId,
    pub joined: bool,
    pub caught_up: bool,
    pub marked: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process {
    pub is_new: bool,
    pub is_stable: bool,
    /// An index into the statements of the search.
    pub statement: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kubernetes {
    pub spec: Spec,
    /// The spec that will arrive from Git.
    pub next_spec: Spec,
    pub has_genesis: bool,
    /// The pod of each member in the status, and that of the replica which is being added.
    pub members: BTreeMap<ReplicaId, Option<String>>,
    pub newcomer: Option<(ReplicaId, usize)>,
    pub size: usize,
    pub pods: Vec<(Option<Volume>, Option<Process>)>,
    /// The number of volumes so far at each ordinal.
    pub generations: Vec<u8>,
    /// An action that the operator has chosen but not yet carried out, as an index into those of the search.
    pub pending: Option<usize>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct World {
    pub sites: Vec<Kubernetes>,
    /// The voters of the genesis. Empty before the service is founded.
    pub founders: Vec<ReplicaId>,
    pub changes: Vec<Change>,
    /// The voter that leads whenever it can.
    pub favourite: Option<ReplicaId>,
    /// The site that is cut off, and the number of changes at that time.
    pub cut: Option<(usize, usize)>,
    /// True if no replica starts with the new image.
    pub is_bad_image: bool,
    /// The faults that may still happen: cuts, lost volumes, and clusters that are rebuilt from Git.
    pub cuts: u8,
    pub losses: u8,
    pub rebuilds: u8,
}

/// Returns the site and the ordinal of the volume that had this replica.
pub fn origin(id: ReplicaId) -> (usize, usize) {
    (usize::from(id.as_bytes()[0]), usize::from(id.as_bytes()[1]))
}

impl Kubernetes {
    pub fn empty(spec: Spec, next_spec: Spec) -> Self {
        let most = spec.replicas.max(next_spec.replicas);
        let (pods, generations, members) = (vec![(None, None); most], vec![0; most], BTreeMap::new());
        Kubernetes {
            spec,
            next_spec,
            has_genesis: false,
            members,
            newcomer: None,
            size: 0,
            pods,
            generations,
            pending: None,
        }
    }
}

impl World {
    pub fn new(sites: Vec<Kubernetes>) -> Self {
        let (founders, changes) = (vec![], vec![]);
        World {
            sites,
            founders,
            changes,
            favourite: None,
            cut: None,
            is_bad_image: false,
            cuts: 0,
            losses: 0,
            rebuilds: 0,
        }
    }

    pub fn genesis(&self) -> Genesis {
        Genesis { voters: self.founders.clone(), ..genesis(1) }
    }

    fn after(&self, changes: usize) -> Configuration {
        let apply = |members: Configuration, change: &Change| members.apply(change).expect("a valid change");
        self.changes[..changes].iter().fold(self.genesis().configuration(), apply)
    }

    pub fn configuration(&self) -> Configuration {
        self.after(self.changes.len())
    }

    pub fn are_connected(&self, one: usize, other: usize) -> bool {
        self.cut.is_none_or(|(cut, _)| (one == cut) == (other == cut))
    }

    /// Returns the volume of a replica whose process runs.
    pub fn running(&self, id: ReplicaId) -> Option<Volume> {
        let (volume, process) = self.sites[origin(id).0].pods[origin(id).1];
        volume.filter(|volume| volume.id == id && process.is_some())
    }

    /// Returns the voters that run and that this site reaches.
    fn live_voters(&self, site: usize) -> Vec<ReplicaId> {
        let is_live =
            |id: &ReplicaId| self.are_connected(site, origin(*id).0) && self.running(*id).is_some_and(|it| it.joined);
        self.configuration().voters().values().copied().filter(is_live).collect()
    }

    /// Returns the leader, if this site reaches a quorum.
    pub fn leader(&self, site: usize) -> Option<ReplicaId> {
        let live = if self.founders.is_empty() { return None } else { self.live_voters(site) };
        let leader = self.favourite.filter(|id| live.contains(id)).or(live.first().copied());
        leader.filter(|_| live.len() >= self.configuration().quorum())
    }

    /// Returns the resource of a site.
    pub fn service(&self, example: &Service, site: usize) -> Service {
        let Kubernetes { spec, has_genesis, members, newcomer, .. } = &self.sites[site];
        let listed =
            (0..self.sites.len()).map(|index| (index + spec.founder) % self.sites.len()).map(|index| ListedSite {
                name: NAMES[index].to_owned(),
                addresses: (0..self.sites[index].pods.len()).map(|pod| format!("{}{pod}:7400", NAMES[index])).collect(),
            });
        let (name, is_leaving) = (NAMES[site].to_owned(), spec.is_leaving);
        let mut service = Service {
            replicas: if is_leaving { 0 } else { spec.replicas },
            site: Some(Site { name, is_leaving, sites: listed.collect(), ..Site::default() }),
            recorded: has_genesis.then(|| self.genesis()),
            ..example.clone()
        };
        let member = |(id, pod): (&ReplicaId, &Option<String>)| Member {
            pod: pod.clone(),
            slot: 0,
            replica_id: id.to_string(),
            standby: false,
        };
        service.status.members = members.iter().map(member).collect();
        service.status.operation = newcomer.map(|(id, ordinal)| Operation {
            kind: OperationKind::ScaleUp,
            target: None,
            newcomer: Some(id.to_string()),
            pod: Some(service.pod_name(ordinal)),
            step: None,
            since: None,
            waiting_for: None,
        });
        service
    }

    /// Returns the site and the ordinal of a place in the numbering of `service`.
    pub fn locate(service: &Service, place: Place) -> (usize, usize) {
        let mut sites = service.site.iter().flat_map(Site::all);
        let (listed, _) = sites.find(|(_, key)| *key == place.site()).expect("a site");
        (NAMES.iter().position(|name| *name == listed.name).expect("a name"), place.ordinal_at_site())
    }

    /// Returns what the operator of a site observes.
    pub fn observe(&self, service: &Service, site: usize, statements: &[SiteStatement]) -> Cluster {
        let own = &self.sites[site];
        let mut cluster = cluster_of_pods(&vec![(Ready, true); own.pods.len()]);
        cluster.size = Some(own.size);
        let (blank, leader) =
            (cluster_of_pods(&[(Fresh, true)]).replica(0).cloned().expect("a replica"), self.leader(site));
        let report = |volume: Volume| {
            let blank = Replica { id: volume.id, ..blank.clone() };
            if !volume.joined {
                return blank;
            }
            let known = self.cut.filter(|_| leader.is_none()).map_or(self.changes.len(), |(_, changes)| changes);
            let live = self.live_voters(site);
            let is_leader = leader == Some(volume.id);
            Replica {
                service: Some(FRESH),
                genesis: Some(self.genesis()),
                is_leader,
                not_ready: (leader.is_none() || !live.contains(&volume.id)).then_some(NotReadyCode::NoLeader),
                connected_peers: live.into_iter().filter(|id| is_leader && *id != volume.id).collect(),
                members: Some(Members { configuration: self.after(known), settled: true }),
                caught_up: volume.caught_up && leader.is_some(),
                ..blank
            }
        };
        for (ordinal, (volume, process)) in own.pods.iter().enumerate() {
            match volume {
                Some(volume) => {
                    cluster.claims.get_mut(&ordinal).expect("a claim").service = volume.marked.then_some(FRESH)
                }
                None => cluster.claims.retain(|other, _| *other != ordinal),
            }
            let Some((volume, process)) = volume.zip(*process) else {
                cluster.pods.remove(&ordinal);
                continue;
            };
            let pod = cluster.pods.get_mut(&ordinal).expect("a pod");
            (pod.replica, pod.stable) = (Some(report(volume)), process.is_stable);
            pod.revision = if process.is_new == own.spec.is_new { "new" } else { "old" }.to_owned();
            cluster.sites.statements.insert(Place::Local(ordinal), statements[process.statement].clone());
        }
        for (pod, _) in service.site.iter().flat_map(Site::remote_addresses) {
            let place = Place::Remote(pod);
            let (other, ordinal) = World::locate(service, place);
            if let (Some(volume), Some(process)) = self.sites[other].pods[ordinal]
                && self.are_connected(site, other)
            {
                cluster.sites.replicas.insert(pod, report(volume));
                cluster.sites.statements.insert(place, statements[process.statement].clone());
            }
        }
        cluster
    }

    /// Carries out an action, which may have been chosen some steps ago.
    pub fn act(&mut self, service: &Service, site: usize, action: &Action) {
        let is_leader = |world: &World, place: Place| {
            world.leader(site).is_some_and(|leader| origin(leader) == World::locate(service, place))
        };
        let mut edit = |ordinals: &[usize], edit: fn(&mut Volume)| {
            for ordinal in ordinals {
                self.sites[site].pods[*ordinal].0.iter_mut().for_each(edit);
            }
        };
        match action {
            Action::SendGenesis { targets, .. } => edit(targets, |it| (it.joined, it.caught_up) = (true, true)),
            Action::Join { ordinal, .. } => edit(&[*ordinal], |it| it.joined = true),
            Action::MarkVolumes { claims, .. } => edit(claims, |it| it.marked = true),
            Action::RecordGenesis { genesis, adopted } => {
                if !adopted {
                    let has_data =
                        |it: &Kubernetes| it.pods.iter().any(|(volume, _)| volume.is_some_and(|it| it.joined));
                    assert!(!self.sites.iter().any(|it| it.has_genesis || has_data(it)), "{self:?}: a second genesis");
                    (self.founders, self.changes) = (genesis.voters.clone(), vec![]);
                    self.cut = self.cut.map(|(site, _)| (site, 0));
                }
                self.sites[site].has_genesis = true;
            }
            Action::ChangeMembers { leader, change, epoch, .. } => {
                if is_leader(self, *leader) && *epoch == self.configuration().epoch() {
                    self.favourite = self.leader(site);
                    self.changes.push(*change);
                }
            }
            Action::HandOver { leader, target, .. } => {
                if is_leader(self, Place::Local(*leader)) {
                    self.favourite = Some(*target);
                }
            }
            Action::ReplacePod { ordinal, .. } => self.sites[site].pods[*ordinal].1 = None,
            Action::ReplaceVolume { ordinal, .. } => self.sites[site].pods[*ordinal] = (None, None),
            Action::DeleteClaims { claims } => claims.iter().for_each(|it| self.sites[site].pods[it.0] = (None, None)),
            other => panic!("{self:?}: {other:?}"),
        }
    }

    fn with(&self, change: impl FnOnce(&mut World)) -> World {
        let mut next = self.clone();
        change(&mut next);
        next
    }

    /// Returns the states that follow from recovery, from Git and from Kubernetes' own controllers.
    pub fn recoveries(&self) -> Vec<World> {
        let mut all = Vec::from_iter(self.cut.map(|_| self.with(|next| next.cut = None)));
        for (site, own) in self.sites.iter().enumerate() {
            // An operator numbers the places by its list, so the model lets its action end first.
            if own.spec != own.next_spec && own.pending.is_none() {
                all.push(self.with(|next| next.sites[site].spec = own.next_spec));
            }
            for (ordinal, (volume, process)) in own.pods.iter().copied().enumerate() {
                let mut set = |pod| all.push(self.with(|next| next.sites[site].pods[ordinal] = pod));
                match (volume, process) {
                    (_, Some(_)) if ordinal >= own.size => set((volume, None)),
                    (_, Some(process)) if !process.is_stable => {
                        set((volume, Some(Process { is_stable: true, ..process })))
                    }
                    (Some(it), Some(_)) if it.joined && !it.caught_up && self.leader(site).is_some() => {
                        set((Some(Volume { caught_up: true, ..it }), process));
                    }
                    (_, None) if ordinal < own.size && !(self.is_bad_image && own.spec.is_new) => {
                        all.push(self.with(|next| next.start(site, ordinal)));
                    }
                    _ => {}
                }
            }
        }
        all
    }

    /// Starts a pod. Only one with a new image needs time to prove itself.
    fn start(&mut self, site: usize, ordinal: usize) {
        let Kubernetes { spec, pods, generations, .. } = &mut self.sites[site];
        let volume = pods[ordinal].0.unwrap_or_else(|| {
            generations[ordinal] += 1;
            let mut id = [generations[ordinal]; 16];
            id[..2].copy_from_slice(&[site, ordinal].map(|number| u8::try_from(number).expect("small")));
            Volume { id: ReplicaId::from_bytes(id), joined: false, caught_up: false, marked: false }
        });
        pods[ordinal] = (Some(volume), Some(Process { is_new: spec.is_new, is_stable: !spec.is_new, statement: 0 }));
    }

    /// Returns the states that follow from a fault.
    pub fn faults(&self) -> Vec<World> {
        let mut all = vec![];
        for (site, own) in self.sites.iter().enumerate() {
            if self.cuts > 0 && self.cut.is_none() {
                all.push(self.with(|next| (next.cut, next.cuts) = (Some((site, self.changes.len())), self.cuts - 1)));
            }
            if self.rebuilds > 0 {
                let empty =
                    Kubernetes { generations: own.generations.clone(), ..Kubernetes::empty(own.spec, own.next_spec) };
                all.push(self.with(|next| (next.sites[site], next.rebuilds) = (empty, self.rebuilds - 1)));
            }
            // An action on a pod names it by an address and a UID, which the next pod does not have.
            for ordinal in
                (0..own.pods.len()).filter(|it| self.losses > 0 && own.pods[*it].0.is_some() && own.pending.is_none())
            {
                all.push(
                    self.with(|next| (next.sites[site].pods[ordinal], next.losses) = ((None, None), self.losses - 1)),
                );
            }
        }
        all
    }
}
