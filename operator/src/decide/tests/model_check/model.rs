//! The states and transitions of the model: a small service and the parts of Kubernetes that the operator uses.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use lockstep_api::reason::Reason;
use lockstep_types::{Change, Configuration, FaultModel};

use super::super::*;
use crate::decide::hold::HoldCause;
use crate::model::problem::Problem;
use crate::model::stranded::{Cause, Outage, Stranded, Verdict};

/// The volume and the pod of one ordinal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instance {
    /// The number of earlier volumes at this ordinal.
    pub generation: u8,
    /// The contents of the volume. `None` if there is no claim.
    pub disk: Option<Disk>,
    /// True if the pod exists.
    pub runs: bool,
    /// True if the pod does not respond.
    pub unresponsive: bool,
    /// True if the pod's node is gone, and the volume with it.
    pub stranded: bool,
    /// The outage annotation on the claim.
    pub outage: OutageState,
    /// True if an interrupted replacement has deleted the claim.
    pub replacing: bool,
    /// True if the pod will never respond again, for no visible reason.
    pub dead: bool,
    /// True if the pod has an old template.
    pub old: bool,
}

/// The state of a claim's outage annotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutageState {
    Clear,
    Recorded,
    /// The outage has lasted for `replaceAfter`.
    Expired,
}

/// The state of the replica on a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Disk {
    pub joined: bool,
    pub caught_up: bool,
    /// True if the claim is marked with the service.
    pub marked: bool,
}

/// One state of the model.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Model {
    pub fault_model: FaultModel,
    /// The number of initial voters.
    pub initial_voters: u8,
    pub instances: Vec<Instance>,
    /// The membership changes so far, which determine the configuration.
    pub changes: Vec<Change>,
    pub settled: bool,
    pub leader: Option<usize>,
    /// The value of `spec.replicas`.
    pub wanted: usize,
    /// The size of the StatefulSet.
    pub size: usize,
    /// The disruption budget's `minAvailable`.
    pub budget: usize,
    /// True if no replica could start with the Secret of its certificate.
    pub bad_certificate: bool,
    /// The faults and edits that may still happen.
    pub left: Bounds,
}

/// The bounds on faults and edits along one path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bounds {
    /// Pods that are unresponsive at the same time.
    pub unresponsive: u8,
    /// Lost volumes.
    pub losses: u8,
    /// Lost nodes.
    pub nodes: u8,
    /// Pods that stop responding permanently while their nodes stay ready.
    pub dead: u8,
    /// Edits of `spec.replicas`.
    pub edits: u8,
    /// Changes of the pod template.
    pub templates: u8,
    /// Stops of the service. Each is followed by a start with any size.
    pub stops: u8,
    /// Times that the replicas' certificate becomes unusable. An administrator repairs it eventually.
    pub certificates: u8,
}

impl Bounds {
    pub const NONE: Bounds =
        Bounds { unresponsive: 0, losses: 0, nodes: 0, dead: 0, edits: 0, templates: 0, stops: 0, certificates: 0 };
}

const EMPTY: Instance = Instance {
    generation: 0,
    disk: None,
    runs: false,
    unresponsive: false,
    stranded: false,
    dead: false,
    outage: OutageState::Clear,
    replacing: false,
    old: false,
};
const FRESH_DISK: Disk = Disk { joined: false, caught_up: false, marked: false };

impl Model {
    /// Returns a converged service of `n` replicas that can be scaled up to `most`.
    pub fn converged(fault_model: FaultModel, n: u8, most: u8, left: Bounds) -> Self {
        let member = Instance { disk: Some(Disk { joined: true, caught_up: true, marked: true }), runs: true, ..EMPTY };
        let instances = (0..n.max(most)).map(|ordinal| if ordinal < n { member } else { EMPTY }).collect();
        let size = usize::from(n);
        let budget = least(fault_model, size);
        Model {
            fault_model,
            initial_voters: n,
            instances,
            changes: vec![],
            settled: true,
            leader: Some(0),
            wanted: size,
            size,
            budget,
            bad_certificate: false,
            left,
        }
    }

    /// Returns the identity on the volume of this ordinal.
    pub fn id(&self, ordinal: usize) -> ReplicaId {
        let number = u8::try_from(ordinal).expect("small") + 1 + 16 * self.instances[ordinal].generation;
        ReplicaId::from_bytes([number; 16])
    }

    pub fn configuration(&self) -> Configuration {
        self.after(self.changes.len())
    }

    /// Returns the configuration after the first `changes` changes.
    fn after(&self, changes: usize) -> Configuration {
        let apply = |members: Configuration, change: &Change| members.apply(change).expect("a valid change");
        let first = Genesis { fault_model: self.fault_model, ..genesis(self.initial_voters) }.configuration();
        self.changes[..changes].iter().fold(first, apply)
    }

    /// Returns the configurations whose quorums are needed: the newest, and the previous one until the change has
    /// settled.
    pub fn in_force(&self) -> Vec<Configuration> {
        let first = self.changes.len() - usize::from(!self.settled);
        (first..=self.changes.len()).map(|changes| self.after(changes)).collect()
    }

    /// Returns true if this ordinal's volume holds a member of `configuration`.
    pub fn has_member(&self, configuration: &Configuration, ordinal: usize) -> bool {
        self.instances[ordinal].disk.is_some() && configuration.slot_of(self.id(ordinal)).is_some()
    }

    /// Returns true if the replica of this ordinal votes, responds and has caught up.
    pub fn is_ready_voter(&self, configuration: &Configuration, ordinal: usize) -> bool {
        let instance = &self.instances[ordinal];
        let votes = configuration.voters().values().any(|id| *id == self.id(ordinal));
        votes
            && instance.runs
            && !instance.unresponsive
            && instance.disk.is_some_and(|disk| disk.joined && disk.caught_up)
    }

    pub fn ready_voters(&self, configuration: &Configuration) -> usize {
        (0..self.instances.len()).filter(|ordinal| self.is_ready_voter(configuration, *ordinal)).count()
    }

    /// Returns the resource in this state, with the members' last known pods in its status.
    pub fn service(&self, example: &Service) -> Service {
        let mut service = Service { replicas: self.wanted, fault_model: self.fault_model, ..example.clone() };
        let is_crash = self.fault_model == FaultModel::Crash;
        service.recorded = Some(if is_crash { genesis } else { super::reports::sealed }(self.initial_voters));
        service.replace_after = Some(Duration::from_secs(600));
        service.status.members = self
            .configuration()
            .members()
            .map(|(slot, id)| lockstep_api::status::Member {
                pod: Some(service.pod_name(usize::from((id.as_bytes()[0] - 1) % 16))),
                slot: i64::from(slot.get()),
                replica_id: id.to_string(),
                standby: false,
            })
            .collect();
        service
    }

    /// Returns what the operator observes if all replicas report the truth.
    pub fn cluster(&self) -> Cluster {
        if self.fault_model == FaultModel::Crash {
            return self.truth();
        }
        let mut cluster = self.reported();
        self.examine(&mut cluster, false);
        cluster
    }

    /// Returns the pods and claims, with the true state of the replicas.
    pub fn truth(&self) -> Cluster {
        let configuration = self.configuration();
        let quorum = self.ready_voters(&configuration) >= configuration.quorum();
        let mut cluster = cluster_of_pods(&vec![(Ready, N); self.instances.len()]);
        (cluster.size, cluster.budget) = (Some(self.size), Some(self.budget));
        let cause = HoldCause::Problem(Problem { reason: Reason::CertificateInvalid, message: String::new() });
        cluster.hold = self.bad_certificate.then_some(Hold { cause, prevents_restarts: true });
        for (ordinal, instance) in self.instances.iter().enumerate() {
            match instance.disk {
                None => cluster.claims.remove(&ordinal).map(drop).unwrap_or_default(),
                Some(disk) => {
                    let claim = cluster.claims.get_mut(&ordinal).expect("a claim");
                    claim.service = disk.marked.then_some(FRESH);
                    claim.outage = (instance.outage != OutageState::Clear).then(|| outage_of(ordinal));
                    claim.terminating = instance.replacing;
                    claim.replacing = instance.replacing.then(|| format!("uid-{ordinal}"));
                }
            }
            let (Some(disk), true) = (instance.disk, instance.runs) else {
                cluster.pods.remove(&ordinal);
                continue;
            };
            let pod = cluster.pods.get_mut(&ordinal).expect("a pod");
            if instance.old {
                pod.revision = "old".into();
            }
            if instance.unresponsive {
                pod.replica = None;
                let cause = Cause::Node { name: "n".into(), gone: true };
                let lasted = Duration::from_secs(if instance.outage == OutageState::Expired { 600 } else { 599 });
                let verdict = Verdict::Lost { outage: outage_of(ordinal), lasted };
                pod.stranded = instance.stranded.then_some(Stranded { cause, verdict });
                cluster.set_down(ordinal, true);
                continue;
            }
            let replica = pod.replica.as_mut().expect("a replica");
            replica.id = self.id(ordinal);
            replica.is_leader = self.leader == Some(ordinal);
            replica.caught_up = disk.joined && disk.caught_up;
            replica.not_ready =
                (!quorum || !self.is_ready_voter(&configuration, ordinal)).then_some(NotReadyCode::NoLeader);
            replica.members =
                disk.joined.then(|| Members { configuration: configuration.clone(), settled: self.settled });
            if !disk.joined {
                (replica.service, replica.genesis) = (None, None);
            }
        }
        cluster
    }

    /// Returns the state after `action`.
    pub fn act(&self, action: &Action) -> Self {
        let mut next = self.clone();
        match action {
            Action::ChangeMembers { change, .. } => {
                next.changes.push(*change);
                next.settled = false;
            }
            Action::Join { ordinal, .. } => {
                let disk = next.instances[*ordinal].disk.as_mut().expect("a replica");
                (disk.joined, disk.caught_up) = (true, false);
            }
            Action::MarkVolumes { claims, .. } => {
                for ordinal in claims {
                    next.instances[*ordinal].disk.as_mut().expect("a claim").marked = true;
                }
            }
            Action::HandOver { to, .. } => next.leader = Some(to.local().expect("a local successor")),
            Action::ReplacePod { ordinal, .. } => next.stop(*ordinal),
            Action::ReplaceVolume { ordinal, .. } => {
                next.instances[*ordinal].replacing = true;
                next.stop(*ordinal);
            }
            Action::RecordOutages { outages, .. } => {
                for (ordinal, outage) in outages {
                    let outage = if outage.is_some() { OutageState::Recorded } else { OutageState::Clear };
                    next.instances[*ordinal].outage = outage;
                }
            }
            Action::DeleteClaims { claims } => claims.iter().for_each(|(ordinal, _)| next.delete_volume(*ordinal)),
            Action::Adopt(_)
            | Action::DeleteStatefulSet { .. }
            | Action::DeleteVacantClaims { .. }
            | Action::CreateToken
            | Action::CreateAdminKey
            | Action::StoreAdminKey { .. }
            | Action::RecordIdentities { .. }
            | Action::Apply(_)
            | Action::RecordGenesis { .. }
            | Action::SendGenesis { .. }
            | Action::OwnVolumes { .. }
            | Action::GrowVolumes { .. } => panic!("{self:?}: {action:?}"),
        }
        next
    }

    /// Returns the state after a replacement is interrupted between deleting the claim and deleting the pod.
    pub fn interrupted(&self, ordinal: usize) -> Self {
        let mut next = self.clone();
        next.instances[ordinal].replacing = true;
        next
    }

    /// Removes the pod of this ordinal, and with it a claim that is being deleted.
    pub fn stop(&mut self, ordinal: usize) {
        if self.instances[ordinal].replacing {
            self.delete_volume(ordinal);
        }
        let instance = &mut self.instances[ordinal];
        (instance.runs, instance.unresponsive, instance.stranded, instance.dead, instance.old) =
            (false, false, false, false, false);
        if self.leader == Some(ordinal) {
            self.leader = None;
        }
    }

    fn delete_volume(&mut self, ordinal: usize) {
        let instance = &mut self.instances[ordinal];
        (instance.disk, instance.generation) = (None, instance.generation + 1);
        (instance.outage, instance.replacing) = (OutageState::Clear, false);
    }

    /// Returns the states that follow from recovery and from Kubernetes' own controllers.
    pub fn recoveries(&self) -> Vec<Self> {
        let configuration = self.configuration();
        let mut all = vec![];
        let mut push = |change: &dyn Fn(&mut Self)| {
            let mut next = self.clone();
            change(&mut next);
            all.push(next);
        };
        let quorum = self.ready_voters(&configuration) >= configuration.quorum();
        for (ordinal, instance) in self.instances.iter().enumerate() {
            if instance.unresponsive && !instance.stranded && !instance.dead {
                push(&|next| next.instances[ordinal].unresponsive = false);
            }
            if instance.stranded && instance.outage == OutageState::Recorded {
                push(&|next| next.instances[ordinal].outage = OutageState::Expired);
            }
            if ordinal < self.size && !instance.runs {
                push(&|next| {
                    let instance = &mut next.instances[ordinal];
                    (instance.runs, instance.disk) = (true, Some(instance.disk.unwrap_or(FRESH_DISK)));
                });
            }
            if ordinal >= self.size && instance.runs {
                push(&|next| next.stop(ordinal));
            }
            if quorum
                && self.has_member(&configuration, ordinal)
                && instance.disk.is_some_and(|disk| disk.joined && !disk.caught_up)
            {
                push(&|next| next.instances[ordinal].disk.as_mut().expect("a disk").caught_up = true);
            }
            if quorum && self.leader != Some(ordinal) && self.is_ready_voter(&configuration, ordinal) {
                push(&|next| next.leader = Some(ordinal));
            }
        }
        if self.bad_certificate {
            push(&|next| next.bad_certificate = false);
        }
        if quorum && !self.settled {
            push(&|next| next.settled = true);
        }
        all
    }

    /// Returns the states that follow from a fault, from a node's return, or from an edit of the resource.
    pub fn faults(&self) -> Vec<Self> {
        let mut all = vec![];
        let unresponsive = self
            .instances
            .iter()
            .filter(|instance| instance.unresponsive && !instance.stranded && !instance.dead)
            .count();
        let unresponsive = unresponsive >= usize::from(self.left.unresponsive);
        for ordinal in (0..self.instances.len()).filter(|ordinal| self.instances[*ordinal].runs) {
            let mut next = self.clone();
            if next.leader == Some(ordinal) {
                next.leader = None;
            }
            let instance = self.instances[ordinal];
            if self.left.losses > 0 && !instance.stranded {
                let mut lost = next.clone();
                lost.left.losses -= 1;
                let (generation, outage, replacing) = (instance.generation + 1, instance.outage, instance.replacing);
                lost.instances[ordinal] =
                    Instance { generation, disk: Some(FRESH_DISK), runs: true, outage, replacing, ..EMPTY };
                all.push(lost);
            }
            if instance.stranded {
                let mut returned = self.clone();
                (returned.instances[ordinal].unresponsive, returned.instances[ordinal].stranded) = (false, false);
                all.push(returned);
            }
            if self.left.nodes > 0 && !instance.stranded {
                let mut lost = next.clone();
                lost.left.nodes -= 1;
                (lost.instances[ordinal].unresponsive, lost.instances[ordinal].stranded) = (true, true);
                all.push(lost);
            }
            if self.left.dead > 0 && !instance.stranded && !instance.dead {
                let mut lost = next.clone();
                lost.left.dead -= 1;
                (lost.instances[ordinal].unresponsive, lost.instances[ordinal].dead) = (true, true);
                all.push(lost);
            }
            if !unresponsive && !instance.unresponsive {
                next.instances[ordinal].unresponsive = true;
                all.push(next);
            }
        }
        let sizes = || self.fault_model.sizes().iter().copied().filter(|size| *size <= self.instances.len());
        for wanted in sizes().filter(|wanted| *wanted != self.wanted && self.left.edits > 0) {
            let mut edited = self.clone();
            edited.left.edits -= 1;
            edited.wanted = wanted;
            all.push(edited);
        }
        if self.wanted == 0 {
            all.extend(sizes().map(|wanted| Model { wanted, ..self.clone() }));
        } else if self.left.stops > 0 {
            all.push(Model { wanted: 0, left: Bounds { stops: self.left.stops - 1, ..self.left }, ..self.clone() });
        }
        if let Some(certificates) = self.left.certificates.checked_sub(1) {
            all.push(Model { bad_certificate: true, left: Bounds { certificates, ..self.left }, ..self.clone() });
        }
        if self.left.templates > 0 {
            let mut edited = self.clone();
            edited.left.templates -= 1;
            edited.instances.iter_mut().filter(|instance| instance.runs).for_each(|instance| instance.old = true);
            all.push(edited);
        }
        all
    }
}

fn outage_of(ordinal: usize) -> Outage {
    let since = Time(Timestamp::from_second(1_800_000_000).expect("a time"));
    Outage { pod: format!("uid-{ordinal}"), hosts: ["n".to_owned()].into(), since }
}
