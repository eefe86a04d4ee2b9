//! The result of [`decide`](super::decide), the actions that it can choose, and their descriptions for users.

use std::fmt;

use lockstep_api::reason::Reason;
use lockstep_types::{Change, Epoch, Genesis, ReplicaId, ServiceId, Slot};

use super::change::{MemberChange, Purpose};
use super::refusal::Refusal;
use super::text::names;
use super::wait::Wait;
use crate::model::history::History;
use crate::model::object::ObjectKey;
use crate::model::observed::Observed;
use crate::model::site::Place;
use crate::model::stranded::{Cause, Outage};
use crate::model::validate::Service;

/// The default reason for replacing a pod.
pub const OUTDATED: &str = "its template is outdated";

/// The next step for a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Carry out this action, then reconcile again.
    Act(Action),
    /// Do nothing until the cluster has changed.
    Wait(Wait),
    /// Do nothing until an administrator has intervened.
    Refuse(Refusal),
    /// The service matches its spec.
    Converged,
}

impl Decision {
    /// Returns the decision to delete the pod that was observed at `ordinal`.
    pub(super) fn delete_pod(observed: &Observed, ordinal: usize, why: &'static str) -> Self {
        let uid = observed.pods[&ordinal].uid.clone();
        Decision::Act(Action::ReplacePod { ordinal, uid, by: Removal::Deletion, why })
    }

    /// Returns the decision to evict the healthy but outdated pod that was observed at `ordinal`.
    pub(super) fn evict_pod(observed: &Observed, ordinal: usize) -> Self {
        let uid = observed.pods[&ordinal].uid.clone();
        Decision::Act(Action::ReplacePod { ordinal, uid, by: Removal::Eviction, why: OUTDATED })
    }

    /// Returns the decision as it appears to users. A blocked or rejected replacement is retried in every reconcile but
    /// appears as a wait, and an update of outage annotations does not appear at all.
    pub fn visible(&self, history: &History) -> Decision {
        if let Decision::Act(Action::ReplacePod { ordinal, uid, .. }) = self
            && let Some((rejected_uid, why)) = &history.rejection
            && uid == rejected_uid
        {
            return Decision::Wait(Wait::ReplacementRejected(*ordinal, why.clone()));
        }
        match self {
            Decision::Act(Action::RecordOutages { underlying, .. }) => underlying.visible(history),
            Decision::Act(Action::ReplacePod { ordinal, uid, by: Removal::Eviction, .. })
                if Some(uid) == history.blocked_eviction.as_ref() =>
            {
                Decision::Wait(Wait::EvictionBlocked(*ordinal))
            }
            Decision::Act(_) | Decision::Wait(_) | Decision::Refuse(_) | Decision::Converged => self.clone(),
        }
    }
}

impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Decision::Act(action) => write!(f, "act: {}", action.reason()),
            Decision::Wait(wait) => write!(f, "wait: {}", wait.reason()),
            Decision::Refuse(refusal) => write!(f, "refuse: {}", refusal.reason()),
            Decision::Converged => f.write_str("converged"),
        }
    }
}

/// One change to the cluster or to the replicas. Local pods and claims are identified by their ordinals. A pod that may
/// be at another site has a [`Place`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Become the controller of these objects, which have none.
    Adopt(Vec<ObjectKey>),
    /// Delete a StatefulSet that never had a volume, because its claim template is outdated.
    DeleteStatefulSet {
        /// The UID of the observed StatefulSet.
        uid: String,
    },
    /// Delete claims that never had a volume.
    DeleteVacantClaims {
        /// The ordinals, UIDs and resource versions of the observed claims.
        claims: Vec<(usize, String, String)>,
    },
    /// Create the Secret with a new admin token.
    CreateToken,
    /// Create the Secret with a new admin key.
    CreateAdminKey,
    /// Store the recorded genesis beside the admin key, and set the Secret's owner as for the claims.
    StoreAdminKey {
        /// The recorded genesis.
        genesis: Genesis,
    },
    /// Annotate claims with the identities of their replicas.
    RecordIdentities {
        /// The claims, each with its identity.
        claims: Vec<(usize, ReplicaId)>,
    },
    /// Apply the objects that are missing or have drifted. Each comes with the path of a field that differs.
    Apply(Vec<(ObjectKey, String)>),
    /// Record the genesis in the status. No replica receives it before that.
    RecordGenesis {
        /// The genesis.
        genesis: Genesis,
        /// True if the genesis comes from retained volumes.
        adopted: bool,
    },
    /// Send the recorded genesis to initial voters that lack it.
    SendGenesis {
        /// The recorded genesis.
        genesis: Genesis,
        /// The pods to send it to.
        targets: Vec<usize>,
    },
    /// Transfer leadership, so that the leader can be restarted or removed.
    HandOver {
        /// The leader's pod, which is local.
        leader: usize,
        /// The successor's pod.
        to: Place,
        /// The successor's identity.
        target: ReplicaId,
        /// The membership change that requires the transfer. `None` in a rollout.
        plan: Option<MemberChange>,
    },
    /// Ask the leader to change the membership.
    ChangeMembers {
        /// The leader's pod. A Byzantine service gets the change through any replica.
        leader: Place,
        /// The change.
        change: Change,
        /// The epoch that the decision is based on. The leader rejects the change in any other epoch.
        epoch: Epoch,
        /// The larger change that this step belongs to.
        plan: MemberChange,
    },
    /// Tell a new standby its service and its slot.
    Join {
        /// The standby's pod.
        ordinal: usize,
        /// The standby's slot.
        slot: Slot,
        /// The recorded genesis.
        genesis: Genesis,
        /// The larger change that this step belongs to.
        plan: MemberChange,
    },
    /// Remove a pod, so that the StatefulSet recreates it from the current template.
    ReplacePod {
        /// The pod.
        ordinal: usize,
        /// The UID of the observed pod. A newer pod of the same name is not affected.
        uid: String,
        /// The way to remove it.
        by: Removal,
        /// The reason, for the event.
        why: &'static str,
    },
    /// Delete a claim and its pod, so that the StatefulSet recreates both. This destroys the replica's data.
    ReplaceVolume {
        /// The ordinal of both.
        ordinal: usize,
        /// The UID of the observed pod.
        pod: String,
        /// The UID of the observed claim. `None` if there is no claim left to delete.
        claim: Option<String>,
        /// The reason.
        why: ReplaceReason,
    },
    /// Delete the claims of removed replicas.
    DeleteClaims {
        /// The ordinals and UIDs of the observed claims.
        claims: Vec<(usize, String)>,
    },
    /// Annotate claims with the service whose data their volumes hold.
    MarkVolumes {
        /// The service.
        service: ServiceId,
        /// The claims.
        claims: Vec<usize>,
    },
    /// Set or clear the outage annotation of claims. The status describes the underlying decision instead.
    RecordOutages {
        /// The new value for each claim. `None` clears the annotation.
        outages: Vec<(usize, Option<Outage>)>,
        /// The decision that would apply without this action.
        underlying: Box<Decision>,
    },
    /// Correct the owner references of claims, which determine whether they are deleted with the resource.
    OwnVolumes {
        /// The claims, each with the UIDs of the owners to remove.
        claims: Vec<(usize, Vec<String>)>,
        /// True if the resource becomes an owner.
        owned: bool,
        /// The decision that would apply without this action. The status describes both.
        underlying: Box<Decision>,
    },
    /// Request larger volumes.
    GrowVolumes {
        /// The claims.
        claims: Vec<usize>,
        /// The decision that would apply without this action. The status describes both, because expansion may fail
        /// indefinitely.
        underlying: Box<Decision>,
    },
}

/// The way in which a pod is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// An eviction, which a disruption budget can block. Used for healthy pods.
    Eviction,
    /// A deletion. Used for pods that contribute nothing to the service.
    Deletion,
}

/// The reason for replacing a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplaceReason {
    /// Its replica was removed from the service and cannot rejoin.
    Removed,
    /// It is stranded on an unreachable node.
    Stranded(Cause),
    /// An earlier replacement was interrupted after deleting the claim.
    Interrupted {
        /// True if the pod is bound to an unreachable node.
        force: bool,
    },
}

impl Action {
    /// Returns the reason for the event that follows the action.
    pub fn reason(&self) -> Reason {
        match self {
            Action::Adopt(_) => Reason::ObjectsAdopted,
            Action::DeleteStatefulSet { .. } | Action::DeleteVacantClaims { .. } => Reason::StorageReset,
            Action::CreateToken => Reason::TokenCreated,
            Action::CreateAdminKey => Reason::AdminKeyCreated,
            Action::StoreAdminKey { .. } => Reason::AdminKeyUpdated,
            Action::RecordIdentities { .. } => Reason::IdentitiesRecorded,
            Action::Apply(_) => Reason::Applied,
            Action::RecordGenesis { adopted: false, .. } => Reason::GenesisRecorded,
            Action::RecordGenesis { adopted: true, .. } => Reason::VolumesAdopted,
            Action::SendGenesis { .. } => Reason::GenesisSent,
            Action::HandOver { .. } => Reason::LeaderHandedOver,
            Action::ChangeMembers { change: Change::AddStandby { .. }, .. } => Reason::StandbyAdded,
            Action::ChangeMembers { change: Change::Promote { .. }, .. } => Reason::StandbyPromoted,
            Action::ChangeMembers { change: Change::Remove { .. }, .. } => Reason::MemberRemoved,
            Action::Join { .. } => Reason::StandbyJoined,
            Action::ReplacePod { .. } => Reason::PodReplaced,
            Action::ReplaceVolume { .. } => Reason::VolumeReplaced,
            Action::DeleteClaims { .. } => Reason::VolumesDeleted,
            Action::MarkVolumes { .. } => Reason::VolumesMarked,
            Action::RecordOutages { .. } => Reason::VolumesOutOfReach,
            Action::OwnVolumes { .. } => Reason::VolumesOwned,
            Action::GrowVolumes { .. } => Reason::VolumesGrown,
        }
    }

    /// Returns the reason and the message that conditions show while the action is in progress.
    pub fn progress(&self, service: &Service) -> (Reason, String) {
        match self {
            Action::Adopt(_)
            | Action::DeleteStatefulSet { .. }
            | Action::DeleteVacantClaims { .. }
            | Action::CreateToken
            | Action::CreateAdminKey
            | Action::StoreAdminKey { .. }
            | Action::RecordIdentities { .. }
            | Action::Apply(_) => (Reason::Building, "creating and updating the objects".to_owned()),
            Action::RecordGenesis { .. } | Action::SendGenesis { .. } => {
                (Reason::Bootstrapping, "sending the genesis to all replicas".to_owned())
            }
            Action::HandOver { leader: ordinal, plan: None, .. } | Action::ReplacePod { ordinal, .. } => {
                (Reason::Rolling, format!("replacing pods one by one; {} is next", service.pod_name(*ordinal)))
            }
            Action::HandOver { plan: Some(plan), .. }
            | Action::ChangeMembers { plan, .. }
            | Action::Join { plan, .. } => (plan.reason(), plan.describe(service)),
            Action::ReplaceVolume { ordinal, why, .. } => (
                Reason::ReplacingMember,
                format!("replacing the volume of {}: {}", service.pod_name(*ordinal), why.describe()),
            ),
            Action::DeleteClaims { .. } => {
                (Reason::ScalingDown, "deleting the volume claims of removed replicas".to_owned())
            }
            Action::MarkVolumes { .. } => {
                (Reason::Bootstrapping, "marking the volume claims with the service ID".to_owned())
            }
            Action::RecordOutages { .. } => {
                (Reason::NotingVolumes, "recording which volumes are unreachable".to_owned())
            }
            Action::OwnVolumes { .. } => (Reason::OwningVolumes, "updating the owners of the volume claims".to_owned()),
            Action::GrowVolumes { .. } => (Reason::GrowingVolumes, format!("growing the volumes to {}", service.size)),
        }
    }

    /// Returns true if the action disrupts a healthy pod as part of a rollout, and so is subject to the limit on
    /// concurrent rollouts.
    pub fn is_rollout_step(&self) -> bool {
        match self {
            Action::HandOver { plan: None, .. } | Action::ReplacePod { by: Removal::Eviction, .. } => true,
            Action::HandOver { plan: Some(_), .. }
            | Action::ReplacePod { by: Removal::Deletion, .. }
            | Action::ReplaceVolume { .. }
            | Action::DeleteClaims { .. }
            | Action::Adopt(_)
            | Action::DeleteStatefulSet { .. }
            | Action::DeleteVacantClaims { .. }
            | Action::CreateToken
            | Action::CreateAdminKey
            | Action::StoreAdminKey { .. }
            | Action::RecordIdentities { .. }
            | Action::Apply(_)
            | Action::RecordGenesis { .. }
            | Action::SendGenesis { .. }
            | Action::ChangeMembers { .. }
            | Action::Join { .. }
            | Action::MarkVolumes { .. }
            | Action::RecordOutages { .. }
            | Action::OwnVolumes { .. }
            | Action::GrowVolumes { .. } => false,
        }
    }

    /// Returns the pod that the action concerns, if there is exactly one.
    pub fn pod(&self) -> Option<usize> {
        match self {
            Action::HandOver { leader: ordinal, .. }
            | Action::ReplacePod { ordinal, .. }
            | Action::ReplaceVolume { ordinal, .. }
            | Action::Join { ordinal, .. } => Some(*ordinal),
            Action::ChangeMembers { plan, .. } => plan.newcomer.and_then(|(_, ordinal)| ordinal),
            Action::DeleteClaims { .. }
            | Action::Adopt(_)
            | Action::DeleteStatefulSet { .. }
            | Action::DeleteVacantClaims { .. }
            | Action::CreateToken
            | Action::CreateAdminKey
            | Action::StoreAdminKey { .. }
            | Action::RecordIdentities { .. }
            | Action::Apply(_)
            | Action::RecordGenesis { .. }
            | Action::SendGenesis { .. }
            | Action::MarkVolumes { .. }
            | Action::RecordOutages { .. }
            | Action::OwnVolumes { .. }
            | Action::GrowVolumes { .. } => None,
        }
    }

    /// Returns the message for the event that follows the action.
    pub fn describe(&self, service: &Service) -> String {
        match self {
            Action::Adopt(objects) => format!("adopted {}", names(objects.iter().map(ToString::to_string))),
            Action::DeleteStatefulSet { .. } => {
                format!("deleted StatefulSet {}, which had no volume yet, to apply spec.storage", service.name)
            }
            Action::DeleteVacantClaims { claims } => format!(
                "deleted {}, which never had a volume",
                names(claims.iter().map(|(ordinal, ..)| service.claim_name(*ordinal)))
            ),
            Action::CreateToken => format!("created Secret {} with a new admin token", service.token_name()),
            Action::CreateAdminKey => format!("created Secret {} with a new admin key", service.admin_key_name()),
            Action::StoreAdminKey { .. } => {
                let effect = if service.keep_volumes { "kept when the resource is deleted" } else { "deleted with it" };
                format!("Secret {} holds the genesis of the resource, and is {effect}", service.admin_key_name())
            }
            Action::RecordIdentities { claims } => {
                let each = claims.iter().map(|(ordinal, id)| format!("{id} on {}", service.claim_name(*ordinal)));
                format!("recorded replica {}", names(each))
            }
            Action::Apply(objects) => {
                let list: Vec<_> = objects.iter().map(|(key, _)| key.to_string()).collect();
                format!("applied {}", list.join(", "))
            }
            Action::RecordGenesis { genesis, adopted: false } => {
                format!("recorded the genesis of service {} with {} voters", genesis.service, genesis.voters.len())
            }
            Action::RecordGenesis { genesis, adopted: true } if service.site.is_some() => {
                format!("recorded the genesis of the existing service {}", genesis.service)
            }
            Action::RecordGenesis { genesis, adopted: true } => {
                format!("adopted the retained volumes of service {}", genesis.service)
            }
            Action::SendGenesis { targets, .. } => {
                format!("sent the genesis to {}", names(targets.iter().map(|ordinal| service.pod_name(*ordinal))))
            }
            Action::HandOver { leader, to, plan, .. } => {
                let aim = if plan.is_some() { "remove it from the service" } else { "replace its pod" };
                let leader = service.pod_name(*leader);
                let to = service.place_name(*to);
                format!("transferred leadership from {leader} to {to}, in order to {aim}")
            }
            Action::ChangeMembers { change: Change::AddStandby { replica }, plan, .. } => {
                let pod = plan.newcomer.and_then(|(_, ordinal)| ordinal).map(|ordinal| service.pod_name(ordinal));
                format!("added replica {replica} in {} as a standby", pod.unwrap_or_default())
            }
            Action::ChangeMembers { change: Change::Promote { slot }, .. } => {
                format!("promoted the standby in {slot} to a voter")
            }
            Action::ChangeMembers { change: Change::Remove { slot }, plan, .. } => match plan.purpose {
                Purpose::Replace => format!("removed the lost member in {slot}"),
                Purpose::ScaleUp | Purpose::ScaleDown => format!("removed the surplus member in {slot}"),
            },
            Action::Join { ordinal, slot, .. } => {
                format!("the replica in {} joined the service in {slot}", service.pod_name(*ordinal))
            }
            Action::ReplacePod { ordinal, by, why, .. } => {
                let did = match by {
                    Removal::Eviction => "evicted",
                    Removal::Deletion => "deleted",
                };
                format!("{did} pod {}: {why}", service.pod_name(*ordinal))
            }
            Action::ReplaceVolume { ordinal, claim, why, .. } => {
                let claim = claim.as_ref().map(|_| format!("volume claim {} and ", service.claim_name(*ordinal)));
                format!("deleted {}pod {}: {}", claim.unwrap_or_default(), service.pod_name(*ordinal), why.describe())
            }
            Action::DeleteClaims { claims } => format!(
                "deleted {}, whose replicas were removed",
                names(claims.iter().map(|(ordinal, _)| service.claim_name(*ordinal)))
            ),
            Action::MarkVolumes { service: id, claims } => {
                let claims = names(claims.iter().map(|ordinal| service.claim_name(*ordinal)));
                format!("marked {claims} with service {id}")
            }
            Action::RecordOutages { outages, .. } => {
                let each = outages.iter().map(|(ordinal, outage)| {
                    let claim = service.claim_name(*ordinal);
                    match outage {
                        Some(outage) => {
                            let hosts = outage.hosts.iter().cloned().collect::<Vec<_>>().join(", ");
                            format!("{claim}: pinned to unreachable host {hosts}")
                        }
                        None => format!("{claim}: outage cleared"),
                    }
                });
                format!("annotated volume claims: {}", each.collect::<Vec<_>>().join("; "))
            }
            Action::OwnVolumes { claims, owned, .. } => {
                let claims = names(claims.iter().map(|(ordinal, _)| service.claim_name(*ordinal)));
                let effect = if *owned { "deleted with the resource" } else { "kept when the resource is deleted" };
                format!("set {claims} to be {effect}")
            }
            Action::GrowVolumes { claims, .. } => format!(
                "requested {} for {}",
                service.size,
                names(claims.iter().map(|ordinal| service.claim_name(*ordinal)))
            ),
        }
    }
}

impl ReplaceReason {
    /// Returns true if the pod must be deleted by force, because its node would never confirm that it has stopped.
    pub fn force(&self) -> bool {
        match self {
            ReplaceReason::Removed => false,
            ReplaceReason::Stranded(cause) => cause.is_bound(),
            ReplaceReason::Interrupted { force } => *force,
        }
    }

    fn describe(&self) -> String {
        match self {
            ReplaceReason::Removed => "its replica was removed from the service and cannot rejoin".to_owned(),
            ReplaceReason::Stranded(cause) => cause.to_string(),
            ReplaceReason::Interrupted { .. } => {
                "an interrupted replacement already deleted its volume claim".to_owned()
            }
        }
    }
}
