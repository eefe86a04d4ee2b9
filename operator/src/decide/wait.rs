//! The things that the operator waits for, and their descriptions for users.

use std::collections::BTreeSet;
use std::time::Duration;

use lockstep_api::reason::Reason;
use lockstep_types::FaultModel;

use super::change::{Blocker, MemberChange, scaling_progress};
use super::text::{PodReasons, list, names, overdue_pod};
use crate::model::object::Kind;
use crate::model::observed::MIN_READY;
use crate::model::problem;
use crate::model::site::site_of;
use crate::model::validate::Service;

/// The reason why the operator does nothing for now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// An object of a deleted resource or StatefulSet of the same name still exists.
    FormerObject {
        /// The object's kind.
        kind: Kind,
        /// The object's name.
        name: String,
        /// True for a pod that is long past its deletion deadline.
        overdue: bool,
    },
    /// The StatefulSet controller has not caught up yet.
    Kubernetes,
    /// Bootstrap needs a response from these replicas.
    Starting(PodReasons),
    /// Bootstrap needs to know whether the store has backups.
    Store,
    /// A rollout needs these replicas to be ready before it replaces the next pod.
    Rolling(PodReasons),
    /// A rollout needs these updated pods to stay ready for [`MIN_READY`].
    Stabilizing(Vec<usize>),
    /// A rollout needs a trial pod to start before it replaces the only voter. That pod may have met this obstacle.
    Trial(Option<String>),
    /// A rollout needs to know the leader.
    NoLeader,
    /// A rollout needs the last membership change to settle.
    Unsettled,
    /// A rollout cannot spare any of this number of voters until these replicas vote as well.
    NoSpareVoter(usize, PodReasons),
    /// A rollout needs the links without which the other voters are no quorum while this pod restarts.
    Links(usize),
    /// A disruption budget blocks the eviction of this pod. The operator keeps retrying.
    EvictionBlocked(usize),
    /// The API server would reject the replacement of this pod, with this message. The operator keeps retrying.
    ReplacementRejected(usize, String),
    /// Pods are outdated, but the limit on concurrent rollouts is reached.
    RolloutLimit,
    /// The next step of a membership change is blocked, by these pods if they are known.
    Members(MemberChange, Blocker, PodReasons),
    /// The service has this number of voters, and scaling up needs these pods to start.
    NewPods(usize, PodReasons),
    /// These pods were scaled away but still exist. The flag is true if a pod is stuck terminating.
    SurplusPods(Vec<(usize, bool)>),
    /// These claims were scaled away. They are deleted once every member has responded from another pod.
    SurplusClaims(Vec<usize>),
    /// These claims request a size that the storage has not granted yet.
    Growing(Vec<usize>),
    /// These replicas are not ready, and the operator can do nothing about it.
    NotReady(PodReasons),
    /// The service is being stopped, and these pods still exist. The flag is true if a pod is stuck terminating.
    Stopping(Vec<(usize, bool)>),
    /// The service is stopped.
    Stopped,
    /// Founding or a membership change needs another site. This is the message.
    Sites(String),
    /// A rollout needs this to be true of another site.
    Turn(String),
    /// The site has handed over its votes, and has no pod and no claim.
    Left,
}

impl Wait {
    /// The minutes after which a wait that has a [`Wait::stall_remedy`] is a problem.
    pub const STALLED_MINUTES: u64 = 5;
    /// The same as a duration.
    pub const STALLED_AFTER: Duration = Duration::from_secs(60 * Self::STALLED_MINUTES);

    /// Returns the remedy for a wait that can last forever without any pod showing a problem.
    pub fn stall_remedy(&self) -> Option<&'static str> {
        match self {
            Wait::FormerObject { .. } => Some("check the object's finalizers"),
            Wait::Kubernetes => Some("check kube-controller-manager"),
            Wait::EvictionBlocked(_) => Some("check for a second budget that selects the replicas"),
            Wait::Trial(_) => Some("correct the spec, or delete the replica's pod to replace it without a trial"),
            Wait::Growing(_) => Some("check that the storage driver supports expansion"),
            _ => None,
        }
    }

    /// Returns true if the resource asks for no replicas, so that it is not expected to be ready.
    pub fn expects_no_replicas(&self) -> bool {
        matches!(self, Wait::Stopping(_) | Wait::Stopped | Wait::Left)
    }

    /// Returns true if the wait is for a pod that is stuck terminating, which may need an administrator.
    pub fn is_overdue(&self) -> bool {
        match self {
            Wait::FormerObject { overdue, .. } => *overdue,
            Wait::SurplusPods(pods) | Wait::Stopping(pods) => pods.iter().any(|(_, overdue)| *overdue),
            Wait::Kubernetes
            | Wait::Starting(_)
            | Wait::Store
            | Wait::Rolling(_)
            | Wait::Stabilizing(_)
            | Wait::Trial(_)
            | Wait::NoLeader
            | Wait::Unsettled
            | Wait::NoSpareVoter(..)
            | Wait::Links(_)
            | Wait::EvictionBlocked(_)
            | Wait::ReplacementRejected(..)
            | Wait::Stopped
            | Wait::RolloutLimit
            | Wait::Members(..)
            | Wait::NewPods(..)
            | Wait::SurplusClaims(_)
            | Wait::Growing(_)
            | Wait::Sites(_)
            | Wait::Turn(_)
            | Wait::Left
            | Wait::NotReady(_) => false,
        }
    }

    /// Returns the reason for conditions.
    pub fn reason(&self) -> Reason {
        match self {
            Wait::FormerObject { .. } => Reason::WaitingForDeletion,
            Wait::Kubernetes => Reason::WaitingForPods,
            Wait::Starting(_) | Wait::Store => Reason::ReplicasStarting,
            Wait::Rolling(_)
            | Wait::Stabilizing(_)
            | Wait::Trial(_)
            | Wait::NoLeader
            | Wait::Unsettled
            | Wait::NoSpareVoter(..)
            | Wait::Links(_) => Reason::Rolling,
            Wait::EvictionBlocked(_) => Reason::EvictionHeldBack,
            Wait::ReplacementRejected(..) => Reason::PodsRejected,
            Wait::Stopping(_) => Reason::Stopping,
            Wait::Stopped => Reason::Stopped,
            Wait::Sites(_) | Wait::Turn(_) => Reason::WaitingForSites,
            Wait::Left => Reason::SiteLeft,
            Wait::RolloutLimit => Reason::WaitingForTurn,
            Wait::Members(plan, ..) => plan.reason(),
            Wait::NewPods(..) => Reason::ScalingUp,
            Wait::SurplusPods(_) | Wait::SurplusClaims(_) => Reason::ScalingDown,
            Wait::Growing(_) => Reason::GrowingVolumes,
            Wait::NotReady(_) => Reason::ReplicasNotReady,
        }
    }

    /// Returns the message for conditions.
    pub fn describe(&self, service: &Service) -> String {
        let list = |pods: &[(usize, Option<String>)]| list(service, pods);
        match self {
            Wait::FormerObject { kind, name, overdue } => {
                let why = if *overdue { format!("; it {}", overdue_pod(name)) } else { String::new() };
                format!("waiting until {kind} {name} of a former resource or StatefulSet of this name is gone{why}")
            }
            Wait::Kubernetes => "waiting until Kubernetes has created the pods".to_owned(),
            Wait::Starting(pods) => format!("waiting for a first response from {}", list(pods)),
            Wait::Store => "searching the store for backups of an earlier service".to_owned(),
            Wait::Rolling(pods) => format!("replacing pods one by one; waiting until {} is ready", list(pods)),
            Wait::Stabilizing(pods) => format!(
                "replacing pods one by one; waiting until {} has been ready for {} s",
                names(pods.iter().map(|ordinal| service.pod_name(*ordinal))),
                MIN_READY.as_secs()
            ),
            Wait::Trial(obstacle) => format!(
                "the only replica keeps running until a trial pod has started with the new image and settings{}",
                obstacle.as_ref().map(|obstacle| format!("; {obstacle}")).unwrap_or_default()
            ),
            Wait::NoLeader => "replacing pods one by one; waiting until a leader is known".to_owned(),
            Wait::Unsettled => {
                "replacing pods one by one; waiting until the last membership change has settled".to_owned()
            }
            Wait::NoSpareVoter(voters, pods) => {
                let more =
                    if pods.is_empty() { "one of them is removed".to_owned() } else { format!("{} votes", list(pods)) };
                format!(
                    "replacing pods one by one; {voters} replicas vote and none can be spared, waiting until {more}"
                )
            }
            Wait::Links(pod) => format!(
                "replacing pods one by one; the voters beside {0} are not all connected, so its restart would pause the \
                 service; repair the links, or delete the pod {0} to accept the pause",
                service.pod_name(*pod)
            ),
            Wait::EvictionBlocked(pod) => format!(
                "replacing pods one by one; a disruption budget blocks the eviction of {}; see kubectl get \
                 poddisruptionbudgets",
                service.pod_name(*pod)
            ),
            Wait::ReplacementRejected(pod, rejection) => format!(
                "pod {} is kept, because its replacement would be rejected: {}",
                service.pod_name(*pod),
                problem::explain(rejection)
            ),
            Wait::Stopped => {
                let size = size_to_start(service);
                format!("the service is stopped and keeps its volumes; to start it, set spec.replicas to {size}")
            }
            Wait::Sites(message) => message.clone(),
            Wait::Turn(condition) => format!("replacing pods one by one; waiting until {condition}"),
            Wait::Left => {
                "this site has left; remove it from spec.site.sites elsewhere, and delete its resource".to_owned()
            }
            Wait::RolloutLimit => {
                "pods are outdated; waiting for the rollouts of other services, because the operator limits how many \
                 run at a time (--concurrent-rolls)"
                    .to_owned()
            }
            Wait::Members(plan, blocker, pods) => {
                format!("{}; {}", plan.describe(service), blocker.describe(service, pods))
            }
            Wait::NewPods(voters, pods) => {
                format!("{}; waiting for {}", scaling_progress(*voters, service.replicas), list(pods))
            }
            Wait::SurplusPods(pods) | Wait::Stopping(pods) => {
                let why = |ordinal: usize, overdue: bool| overdue.then(|| overdue_pod(&service.pod_name(ordinal)));
                let pods: Vec<_> = pods.iter().map(|(ordinal, overdue)| (*ordinal, why(*ordinal, *overdue))).collect();
                format!("scaled to {}; waiting until {} is gone", service.replicas, list(&pods))
            }
            Wait::SurplusClaims(claims) => format!(
                "scaled to {}; volume claim {} will be deleted once every member responds from another pod",
                service.replicas,
                names(claims.iter().map(|ordinal| service.claim_name(*ordinal)))
            ),
            Wait::Growing(claims) => format!(
                "waiting until the storage has grown {} to {}; see kubectl describe pvc for the cause, or revert \
                 spec.storage.size",
                names(claims.iter().map(|ordinal| service.claim_name(*ordinal))),
                service.size
            ),
            Wait::NotReady(pods) => format!("waiting until {} is ready", list(pods)),
        }
    }
}

/// Returns the value of `spec.replicas` with which a stopped service gets its members back.
fn size_to_start(service: &Service) -> String {
    let members = &service.status.members;
    if service.site.is_some() {
        // The members of other sites do not count here. A pod may have both a lost member and its replacement.
        let pods = members.iter().filter_map(|member| member.pod.as_deref());
        let own_pods: BTreeSet<&str> = pods.filter(|pod| site_of(pod).is_none()).collect();
        return if own_pods.is_empty() { "its earlier value".to_owned() } else { own_pods.len().to_string() };
    }

    let voters = members.iter().filter(|member| !member.standby).count();
    match service.fault_model {
        model if model.sizes().contains(&voters) => voters.to_string(),
        FaultModel::Byzantine => "4, 7 or 10".to_owned(),
        _ => "1, 3, 5 or 7".to_owned(),
    }
}
