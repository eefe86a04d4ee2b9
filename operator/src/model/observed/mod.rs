//! The observed state of one service: its Kubernetes objects, pods and volume claims, and what its replicas report.
//!
//! [`observe`](crate::observe) produces an [`Observed`] once per reconcile, and the later phases only read it. It is
//! plain data, so tests can construct any situation without a cluster.

mod details;
pub mod links;
pub mod proven;
pub mod sites;
pub mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use lockstep_api::quantity::Amount;
use lockstep_client::{ReportSet, StatusReport};
use lockstep_types::{Configuration, Deployment, Genesis, NotReadyCode, ReplicaId, ServiceId, View};

use crate::model::admin_key::AdminKey;
use crate::model::canary::Canary;
use crate::model::object::{Kind, Object, ObjectKey, controller};
use crate::model::observed::proven::Facts;
use crate::model::site::Place;
use crate::model::stranded::{Outage, Stranded};
pub use details::Details;

/// The time after which a pod that is not ready, or is past its deletion deadline, counts as overdue. An election takes
/// about a second and a restart a few more.
pub const OVERDUE_AFTER: Duration = Duration::from_secs(60);

/// The time for which an updated pod must be ready before a rollout replaces the next one. A template that fails soon
/// after starting then reaches only one replica.
pub const MIN_READY: Duration = Duration::from_secs(5);

/// Everything that one reconcile observed about a service.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Observed {
    /// The admin token.
    pub token: Token,
    /// The existing objects that have the names of the service's objects, regardless of their owner.
    pub objects: BTreeMap<ObjectKey, Object>,
    /// The revision of the template that was last applied for the spec. `None` until the StatefulSet's controller has
    /// reported one.
    pub revision: Option<Revision>,
    /// The state of a held rollout.
    pub canary: Canary,
    /// The StatefulSet's `spec.replicas`. `None` if it does not exist.
    pub size: Option<usize>,
    /// The disruption budget's `minAvailable`. `None` if it does not exist.
    pub budget: Option<usize>,
    /// The pods that the StatefulSet controls, by ordinal.
    pub pods: BTreeMap<usize, Pod>,
    /// The pods that have a replica's name but another owner, by ordinal. The operator does not contact them.
    pub foreign_pods: BTreeMap<usize, Owner>,
    /// The volume claims, by ordinal.
    pub claims: BTreeMap<usize, Claim>,
    /// The addresses of the pods that have an IP address, by ordinal.
    pub addresses: BTreeMap<usize, String>,
    /// The names of other pods that have the replicas' labels. The flag is true if the disruption budget counts the pod
    /// as healthy.
    pub lookalikes: BTreeMap<String, bool>,
    /// The admin key of a Byzantine service.
    pub admin_key: AdminKey,
    /// What is proven about a Byzantine service. `None` in the crash model.
    pub byzantine: Option<Facts>,
    /// The pods' use of TLS, and the operator's certificate.
    pub tls: tls::Seen,
    /// The replicas of other sites, and what all sites state.
    pub sites: sites::Sites,
    /// The links that running members lack.
    pub missing_links: links::MissingLinks,
    /// The sources of the fields above.
    pub details: Details,
}

/// The state of the Secret that holds the admin token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Token {
    /// The Secret does not exist.
    #[default]
    Missing,
    /// The Secret exists but holds no token.
    Malformed,
    /// The token.
    Present(String),
}

/// The StatefulSet's revision, as its controller reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revision {
    /// The revision that a rollout gives to the pods.
    pub update_revision: String,
    /// True if the controller has processed the latest spec.
    pub up_to_date: bool,
}

/// The controller of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The service's current StatefulSet.
    Set,
    /// A deleted StatefulSet of the same name. Kubernetes will delete the pod.
    FormerSet {
        /// True if the pod's deletion deadline passed more than [`OVERDUE_AFTER`] ago.
        overdue: bool,
    },
    /// No controller. The StatefulSet will adopt the pod if it can.
    Orphan,
    /// Another controller.
    Foreign,
}

/// A pod and the replica that runs in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    /// The UID, which distinguishes this pod from others that had the same name.
    pub uid: String,
    /// The StatefulSet revision that the pod was created from.
    pub revision: String,
    /// True if the pod is being deleted.
    pub terminating: bool,
    /// True if the pod has been not ready, or past its deletion deadline, for longer than [`OVERDUE_AFTER`].
    pub overdue: bool,
    /// False if the pod has certainly never been ready.
    pub was_ready: bool,
    /// True if the pod has been ready without interruption for [`MIN_READY`].
    pub stable: bool,
    /// The reason why the pod cannot run. The text stays the same while Kubernetes retries.
    pub stuck: Option<String>,
    /// True if the scheduler currently finds no node for the pod.
    pub unschedulable: bool,
    /// Set if the pod cannot run because its node, or the node of its volume, is unreachable.
    pub stranded: Option<Stranded>,
    /// The replica's status. `None` if it did not respond in this reconcile, which does not prove that it is down.
    pub replica: Option<Replica>,
}

/// The parts of a replica's status that decisions depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The replica's identity.
    pub id: ReplicaId,
    /// The service that the replica belongs to. `None` until it has a genesis.
    pub service: Option<ServiceId>,
    /// The replica's genesis.
    pub genesis: Option<Genesis>,
    /// True if the replica is the leader of `view`.
    pub is_leader: bool,
    /// The other members that a leader is connected to. Empty for other replicas.
    pub connected_peers: BTreeSet<ReplicaId>,
    /// The replica's current view.
    pub view: View,
    /// The reason why the replica is not ready. `None` if it is ready.
    pub not_ready: Option<NotReadyCode>,
    /// True if the replica's data was rolled back, so that its peers ignore it permanently.
    pub retired: bool,
    /// The divergence that the replica has detected since its process started.
    pub diverged: Option<Diverged>,
    /// The membership as this replica knows it. `None` without a genesis and while the replica loads its log.
    pub members: Option<Members>,
    /// True if the replica knows that it is a member, hears from a leader and has applied nearly all of the leader's
    /// blocks.
    pub caught_up: bool,
    /// The code that the replica holds. `None` if it does not report any.
    pub deployment: Option<Box<Deployment>>,
}

impl Replica {
    /// Returns true if the replica cannot execute blocks yet, which normally means that it is compiling their code.
    pub fn is_compiling(&self) -> bool {
        self.not_ready == Some(NotReadyCode::ExecutionStalled)
    }

    /// Returns true if the replica is still loading its log, and will report a membership afterwards. A retired replica
    /// never reports one.
    pub fn is_loading(&self) -> bool {
        self.service.is_some() && self.members.is_none() && !self.retired
    }
}

/// A replica's report that its state differed from that of its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diverged {
    /// True if the state agrees with a quorum again.
    pub resolved: bool,
    /// A description that names the block and the key.
    pub text: String,
}

/// The membership of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    /// The newest configuration known to be committed.
    pub configuration: Configuration,
    /// True if the change that produced this configuration has settled. A member that it removed is then not needed.
    pub settled: bool,
}

/// A replica's PersistentVolumeClaim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// The UID, which distinguishes this claim from others that had the same name.
    pub uid: String,
    /// The kinds of the claim's owners, by UID.
    pub owners: BTreeMap<String, String>,
    /// The requested size.
    pub request: Option<Amount>,
    /// The size of the bound volume. `None` until one is bound.
    pub capacity: Option<Amount>,
    /// True if the claim is being deleted.
    pub terminating: bool,
    /// The UID of the resource that the claim was created for. `None` if someone else created it.
    pub made_for: Option<String>,
    /// The service that the claim is marked with, which means that the volume holds that service's data.
    pub service: Option<ServiceId>,
    /// The [`mark`](crate::model::restore::mark) of the last resource that used the volume.
    pub restore: Option<String>,
    /// The identity of the replica on the volume. It is recorded only in a Byzantine service.
    pub replica: Option<ReplicaId>,
    /// The outage recorded on the claim while its volume is stranded.
    pub outage: Option<Outage>,
    /// The UID of the pod that the operator decided to replace together with this claim. The replacement may have been
    /// interrupted.
    pub replacing: Option<String>,
    /// The claim's resource version, if the claim certainly holds no data: a StatefulSet of the operator created it,
    /// and it is not marked, not bound, and names no volume and no data source.
    pub vacant: Option<String>,
    /// True if the claim lacks the annotation that keeps Argo CD from pruning it.
    pub prunable: bool,
}

impl Revision {
    /// Reads the revision of a StatefulSet. Returns `None` until its controller has reported one.
    pub fn read(set: &StatefulSet) -> Option<Self> {
        let status = set.status.as_ref()?;
        let update_revision = status.update_revision.clone().filter(|revision| !revision.is_empty())?;
        let up_to_date = status.observed_generation.is_some() && status.observed_generation >= set.metadata.generation;
        Some(Revision { update_revision, up_to_date })
    }
}

/// Returns the UID of the StatefulSet if the resource with UID `resource` controls it.
pub fn set_uid<'a>(set: &'a StatefulSet, resource: &str) -> Option<&'a str> {
    let owner = controller(&set.metadata)?;
    if owner.uid != resource {
        return None;
    }
    set.metadata.uid.as_deref()
}

impl Owner {
    /// Classifies the controller of a pod. `set` is the StatefulSet's name, and its UID if the resource controls it.
    pub fn read(pod: &ObjectMeta, set: (&str, Option<&str>), now: Timestamp) -> Self {
        let (set_name, set_uid) = set;
        match controller(pod) {
            None => Owner::Orphan,
            // Names can be reused, but UIDs cannot.
            Some(owner) if Some(owner.uid.as_str()) == set_uid => Owner::Set,
            Some(owner) if owner.kind == Kind::StatefulSet.as_str() && owner.name == set_name => {
                let due = pod.deletion_timestamp.as_ref();
                Owner::FormerSet { overdue: due.is_some_and(|due| is_long_ago(due, now)) }
            }
            Some(_) => Owner::Foreign,
        }
    }
}

impl Pod {
    /// Combines a Kubernetes pod with its replica's status and the result of the check for a stranded volume.
    pub fn read(pod: &core::Pod, replica: Option<Replica>, stranded: Option<Stranded>, now: Timestamp) -> Self {
        let labels = pod.metadata.labels.clone().unwrap_or_default();
        Pod {
            uid: pod.metadata.uid.clone().unwrap_or_default(),
            revision: labels.get("controller-revision-hash").cloned().unwrap_or_default(),
            terminating: pod.metadata.deletion_timestamp.is_some(),
            overdue: overdue(pod, now),
            was_ready: was_ready(pod),
            stable: is_stable(pod, now),
            stuck: pod.status.as_ref().and_then(stuck),
            unschedulable: pod.status.as_ref().is_some_and(is_unschedulable),
            stranded,
            replica,
        }
    }

    /// Returns true if a node is trying to run the pod but its replica has not responded, so that it is unknown whether
    /// the pod's template works. An unschedulable or stranded pod is no evidence about its template.
    pub fn is_starting(&self) -> bool {
        !self.terminating && self.replica.is_none() && !self.unschedulable && self.stranded.is_none()
    }
}

fn readiness(pod: &core::Pod) -> Option<&core::PodCondition> {
    pod.status.as_ref()?.conditions.iter().flatten().find(|condition| condition.type_ == "Ready")
}

fn overdue(pod: &core::Pod, now: Timestamp) -> bool {
    let since = match (&pod.metadata.deletion_timestamp, readiness(pod)) {
        // The deletion timestamp already includes the grace period.
        (Some(due), _) => Some(due),
        (None, Some(ready)) if ready.status == "True" => None,
        (None, Some(ready)) => ready.last_transition_time.as_ref(),
        // No kubelet has seen the pod yet.
        (None, None) => pod.metadata.creation_timestamp.as_ref(),
    };
    since.is_some_and(|since| is_long_ago(since, now))
}

fn is_long_ago(time: &Time, now: Timestamp) -> bool {
    now > time.0 && now.duration_since(time.0).unsigned_abs() > OVERDUE_AFTER
}

/// The kubelet records a pod's start time and its first "not ready" together. A later transition to "not ready" means
/// that the pod was ready in between.
fn was_ready(pod: &core::Pod) -> bool {
    let Some(ready) = readiness(pod) else { return false };
    let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    match (started, &ready.last_transition_time) {
        (Some(started), Some(since)) if ready.status != "True" => since.0.duration_since(started.0).as_secs() > 1,
        _ => true,
    }
}

/// The transition time comes from the node's clock. Taking the absolute difference keeps a clock that is far ahead from
/// blocking a rollout.
fn is_stable(pod: &core::Pod, now: Timestamp) -> bool {
    let Some(ready) = readiness(pod) else { return false };
    let Some(since) = &ready.last_transition_time else { return false };
    ready.status == "True" && now.duration_since(since.0).unsigned_abs() >= MIN_READY
}

fn is_unschedulable(status: &core::PodStatus) -> bool {
    let mut conditions = status.conditions.iter().flatten();
    let unscheduled = conditions.find(|condition| condition.type_ == "PodScheduled" && condition.status == "False");
    unscheduled.is_some_and(|condition| condition.reason.as_deref() == Some("Unschedulable"))
}

/// Returns the reason why a pod cannot run. Reasons that Kubernetes alternates between map to the same text.
fn stuck(status: &core::PodStatus) -> Option<String> {
    if is_unschedulable(status) {
        return Some("cannot be scheduled".to_owned());
    }
    status.container_statuses.iter().flatten().find_map(stuck_container)
}

fn stuck_container(container: &core::ContainerStatus) -> Option<String> {
    let state = container.state.as_ref();
    let waiting = state.and_then(|state| state.waiting.as_ref());
    match waiting.and_then(|waiting| waiting.reason.as_deref()) {
        Some("ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName") => {
            Some(format!("cannot pull image {}", container.image))
        }
        Some("CreateContainerConfigError" | "CreateContainerError" | "RunContainerError") => {
            Some("cannot create its container".to_owned())
        }
        _ => {
            // While a crashing container waits or runs again, only `last_state` has its exit code.
            let current_exit = state.and_then(|state| state.terminated.as_ref());
            let last_exit = current_exit.or_else(|| container.last_state.as_ref()?.terminated.as_ref())?;
            let keeps_crashing = !container.ready && container.restart_count > 0 && last_exit.exit_code != 0;
            keeps_crashing.then(|| format!("keeps crashing with exit code {}", last_exit.exit_code))
        }
    }
}

impl Observed {
    /// Returns the StatefulSet that has the service's name, regardless of its owner.
    pub fn stateful_set(&self) -> Option<&StatefulSet> {
        self.objects.values().find_map(Object::as_stateful_set)
    }

    /// Returns the claims that are being deleted and that only their pod still protects. Deleting such a pod destroys
    /// the data.
    pub fn deleting_claims(&self) -> Vec<usize> {
        let has_live_pod = |ordinal: &usize| self.pods.get(ordinal).is_some_and(|pod| !pod.terminating);
        let deleting_claims = self.claims.iter().filter(|(ordinal, claim)| claim.terminating && has_live_pod(ordinal));
        deleting_claims.map(|(ordinal, _)| *ordinal).collect()
    }

    /// Returns the replica of this ordinal if it responded and its pod is not known to be terminating.
    pub fn replica(&self, ordinal: usize) -> Option<&Replica> {
        self.pods.get(&ordinal).filter(|pod| !pod.terminating).and_then(|pod| pod.replica.as_ref())
    }

    /// Like [`Observed::replica`], for a pod at any site.
    pub fn replica_at(&self, place: Place) -> Option<&Replica> {
        match place {
            Place::Local(ordinal) => self.replica(ordinal),
            Place::Remote(pod) => self.sites.replicas.get(&pod),
        }
    }

    /// Returns true if the replica of this ordinal is retired. It responds but never becomes ready.
    pub fn has_retired(&self, ordinal: usize) -> bool {
        self.replica(ordinal).is_some_and(|replica| replica.retired)
    }

    /// Returns the local replicas that responded and whose pods are not terminating, with their ordinals.
    pub fn replicas(&self) -> impl Iterator<Item = (usize, &Replica)> {
        self.pods.keys().filter_map(|ordinal| Some((*ordinal, self.replica(*ordinal)?)))
    }

    /// Returns the ordinal at which the replica `id` responded.
    pub fn pod_of(&self, id: ReplicaId) -> Option<usize> {
        self.replicas().find(|(_, replica)| replica.id == id).map(|(ordinal, _)| ordinal)
    }

    /// Returns the committed membership with the highest epoch that any replica of the service reports. Falls back to
    /// the initial voters in `genesis`. For a Byzantine service, it returns the certified membership.
    pub fn members(&self, genesis: &Genesis) -> Members {
        if let Some(members) = self.byzantine.as_ref().and_then(|facts| facts.members.clone()) {
            return members;
        }
        self.everywhere()
            .filter(|(_, replica)| replica.service == Some(genesis.service))
            .filter_map(|(_, replica)| replica.members.as_ref())
            .max_by_key(|members| (members.configuration.epoch(), members.settled))
            .cloned()
            .unwrap_or_else(|| Members { configuration: genesis.configuration(), settled: false })
    }

    /// Returns true if at least one replica of the service reports a membership. A Byzantine service needs f+1 voters.
    pub fn members_are_known(&self, genesis: &Genesis) -> bool {
        if let Some(facts) = &self.byzantine {
            return facts.is_confirmed;
        }
        self.everywhere().any(|(_, replica)| replica.service == Some(genesis.service) && replica.members.is_some())
    }

    /// Returns true if no replica reports a membership yet, but one will once it has loaded its log.
    pub fn members_are_loading(&self, genesis: &Genesis) -> bool {
        let is_loading = |replica: &Replica| replica.service == Some(genesis.service) && replica.is_loading();
        !self.members_are_known(genesis) && self.replicas().any(|(_, replica)| is_loading(replica))
    }

    /// Returns true if the replica of this ordinal is a ready voter of the service.
    pub fn is_ready(&self, ordinal: usize, genesis: &Genesis) -> bool {
        self.is_ready_at(Place::Local(ordinal), genesis)
    }

    /// Like [`Observed::is_ready`], for a pod at any site.
    pub fn is_ready_at(&self, place: Place, genesis: &Genesis) -> bool {
        self.replica_at(place).is_some_and(|replica| {
            replica.service == Some(genesis.service)
                && replica.not_ready.is_none()
                && self.members(genesis).configuration.voters().values().any(|id| *id == replica.id)
        })
    }

    /// Returns true if the replica of this ordinal reports that it is much slower than other voters.
    pub fn is_degraded(&self, ordinal: usize) -> bool {
        let report = self.details.reports.get(&ordinal);
        report.is_some_and(|report| report.warnings.iter().any(|warning| warning.kind.is_degradation()))
    }

    /// Returns the first of the replicas at all sites that are `eligible` to lead. A degraded one comes last, because
    /// it would take the transfer for an admin's choice and keep leading.
    pub fn successor(&self, eligible: impl Fn(Place) -> bool) -> Option<(Place, &Replica)> {
        let is_degraded = |place: Place| place.local().is_some_and(|ordinal| self.is_degraded(ordinal));
        self.everywhere().filter(|(place, _)| eligible(*place)).min_by_key(|(place, _)| is_degraded(*place))
    }

    /// Returns the number of ready voters at all sites.
    pub fn ready(&self, genesis: &Genesis) -> usize {
        self.ready_places(genesis).count()
    }

    /// Returns the identities of the ready voters at all sites.
    pub fn ready_ids(&self, genesis: &Genesis) -> Vec<ReplicaId> {
        let ready = self.everywhere().filter(|(place, _)| self.is_ready_at(*place, genesis));
        ready.map(|(_, replica)| replica.id).collect()
    }

    /// Returns true if `claim` holds for the report of a voter. A Byzantine service needs f+1 of them.
    pub fn voters_confirm(&self, genesis: &Genesis, claim: impl Fn(&StatusReport) -> bool) -> bool {
        let reports = || {
            self.details
                .all_reports()
                .map(|(_, report)| report)
                .filter(|report| report.status.service == Some(genesis.service))
        };
        let report_of = |id| reports().find(|report| report.status.replica == id);
        let voters = ReportSet::voters(&self.members(genesis).configuration, report_of);
        voters.confirm(claim)
    }

    /// Returns true if enough voters are ready for requests to commit.
    pub fn has_quorum(&self, genesis: &Genesis) -> bool {
        self.members_are_known(genesis) && self.ready(genesis) >= self.members(genesis).configuration.quorum()
    }

    /// Returns true if at most one voter is missing from the ready voters in pods other than `ordinal`.
    pub fn others_are_ready(&self, genesis: &Genesis, ordinal: usize) -> bool {
        let ready = self.ready_places(genesis).filter(|other| *other != Place::Local(ordinal)).count();
        ready + 1 >= self.members(genesis).configuration.voters().len()
    }

    /// Returns true if every voter is ready.
    pub fn all_are_ready(&self, genesis: &Genesis) -> bool {
        self.ready(genesis) == self.members(genesis).configuration.voters().len()
    }

    /// Returns the place of the leader with the highest view.
    pub fn leader(&self, genesis: &Genesis) -> Option<Place> {
        self.everywhere()
            .filter(|(_, replica)| replica.is_leader && replica.service == Some(genesis.service))
            .max_by_key(|(_, replica)| replica.view)
            .map(|(place, _)| place)
    }

    /// Returns the pods that have an old template. Empty while the latest revision is unknown.
    pub fn outdated(&self) -> Vec<usize> {
        self.pods_where(|pod, latest| pod.revision != latest)
    }

    /// Returns the pods that have the latest template. Empty while the latest revision is unknown.
    pub fn current(&self) -> Vec<usize> {
        self.pods_where(|pod, latest| pod.revision == latest)
    }

    /// Returns the pods for which `matches` holds. Its second argument is the latest revision.
    fn pods_where(&self, matches: impl Fn(&Pod, &str) -> bool) -> Vec<usize> {
        let Some(set) = self.revision.as_ref().filter(|set| set.up_to_date) else { return vec![] };
        self.pods.iter().filter(|(_, pod)| matches(pod, &set.update_revision)).map(|(ordinal, _)| *ordinal).collect()
    }
}

#[cfg(test)]
mod tests;
