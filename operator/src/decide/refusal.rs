//! The situations that the operator will not resolve by itself, usually because every way out risks data.
//!
//! Each message tells the administrator what is wrong and what the options are.

use std::collections::BTreeSet;

use lockstep_api::reason::Reason;
use lockstep_types::{Genesis, ReplicaId, ServiceId};

use super::text::{after_volume_deletion, names};
use crate::model::object::ObjectKey;
use crate::model::problem::{Problem, WHILE_AVAILABLE};
use crate::model::site::site_of;
use crate::model::validate::Service;

/// A situation that needs an administrator. It lasts until the cluster or the resource changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Objects that have the service's names belong to someone else.
    NameTaken {
        /// The objects.
        objects: Vec<ObjectKey>,
    },
    /// The service cannot use TLS as its spec asks.
    Tls(Problem),
    /// Another site disagrees about the service or the list of sites.
    Sites(Problem),
    /// No empty service is founded, because a store has its backups or cannot be searched for them.
    Store(Problem),
    /// The spec lowers the memory limit so far that the state or one call could exhaust it. This is the message.
    MemoryTooLow(String),
    /// The only replica would not start with the new template. This is what its trial has shown.
    TrialFailed(String),
    /// The Secret holds no token.
    TokenMalformed,
    /// The Secret for the admin key of a new Byzantine service exists, but holds no key.
    AdminKeyMalformed,
    /// The admin key of an existing Byzantine service is missing, or is another key.
    AdminKeyMissing {
        /// The service.
        id: ServiceId,
    },
    /// Pods of a Byzantine service report an identity or a service that they cannot have.
    WrongIdentity {
        /// Their ordinals.
        pods: Vec<usize>,
    },
    /// The volumes hold an earlier service, and `spec.serviceId` does not ask to adopt it.
    VolumesFromAnotherService {
        /// Ordinals and the services on their volumes.
        found: Vec<(usize, ServiceId)>,
    },
    /// The volumes hold a different service than `spec.serviceId` names.
    AdoptsAnother {
        /// The value of `spec.serviceId`.
        wanted: ServiceId,
        /// Ordinals and the services on their volumes.
        found: Vec<(usize, ServiceId)>,
    },
    /// No volume holds the service that `spec.serviceId` names.
    AdoptsNothing {
        /// The value of `spec.serviceId`.
        wanted: ServiceId,
    },
    /// The genesis of the service to adopt does not match the spec.
    AdoptsDifferent {
        /// The genesis on the volumes.
        genesis: Genesis,
    },
    /// The volumes hold less than a quorum of the service to adopt.
    AdoptsTooFew {
        /// The value of `spec.serviceId`.
        wanted: ServiceId,
        /// The number of voters found.
        present: usize,
        /// The number of voters needed.
        quorum: usize,
    },
    /// `spec.serviceId` differs from the service that this resource has recorded.
    IsAnother {
        /// The value of `spec.serviceId`.
        wanted: ServiceId,
        /// The service in the recorded genesis.
        recorded: ServiceId,
    },
    /// Claims are being deleted while their pods run. Each volume survives only as long as its pod.
    VolumeBeingDeleted {
        /// The ordinals of the claims.
        claims: Vec<usize>,
    },
    /// A volume of this service's pods holds another service.
    ForeignVolume {
        /// Ordinals and the services on their volumes.
        found: Vec<(usize, ServiceId)>,
    },
    /// Two volumes hold the same replica identity.
    ClonedVolume {
        /// Their ordinals.
        pods: [usize; 2],
        /// The identity.
        replica: ReplicaId,
    },
    /// Volumes hold replicas that were removed from the service.
    RemovedReplica {
        /// Their ordinals and identities.
        found: Vec<(usize, ReplicaId)>,
    },
    /// Replicas are retired because their data was rolled back.
    RetiredReplica {
        /// Their ordinals and identities.
        found: Vec<(usize, ReplicaId)>,
    },
    /// So many volumes are lost that the remaining voters are not a quorum, and so cannot admit replacements.
    ReplicaLost {
        /// The pods whose replicas are not voters.
        pods: Vec<usize>,
    },
    /// The same for a service with sites. Each pod is named SITE/POD.
    ReplicasLostAtSites {
        /// The pods whose voters are lost.
        lost: Vec<String>,
        /// The pods of the other voters.
        remaining: Vec<String>,
    },
}

impl Refusal {
    /// Returns the reason for events and conditions.
    pub fn reason(&self) -> Reason {
        match self {
            Refusal::NameTaken { .. } => Reason::NameTaken,
            Refusal::Tls(problem) | Refusal::Sites(problem) | Refusal::Store(problem) => problem.reason,
            Refusal::MemoryTooLow(_) => Reason::MemoryLimitTooLow,
            Refusal::TrialFailed(_) => Reason::TrialFailed,
            Refusal::TokenMalformed => Reason::TokenMalformed,
            Refusal::AdminKeyMalformed => Reason::AdminKeyMalformed,
            Refusal::AdminKeyMissing { .. } => Reason::AdminKeyMissing,
            Refusal::WrongIdentity { .. } => Reason::WrongIdentity,
            Refusal::VolumesFromAnotherService { .. } => Reason::VolumesFromAnotherService,
            Refusal::AdoptsAnother { .. } => Reason::AdoptsAnotherService,
            Refusal::AdoptsNothing { .. } => Reason::NothingToAdopt,
            Refusal::AdoptsDifferent { .. } => Reason::AdoptsDifferentService,
            Refusal::AdoptsTooFew { .. } => Reason::NoQuorumToAdopt,
            Refusal::IsAnother { .. } => Reason::ServiceIdDiffers,
            Refusal::VolumeBeingDeleted { .. } => Reason::VolumeBeingDeleted,
            Refusal::ForeignVolume { .. } => Reason::ForeignVolume,
            Refusal::ClonedVolume { .. } => Reason::ClonedVolume,
            Refusal::RemovedReplica { .. } => Reason::RemovedReplica,
            Refusal::RetiredReplica { .. } => Reason::RetiredReplica,
            Refusal::ReplicaLost { .. } | Refusal::ReplicasLostAtSites { .. } => Reason::ReplicaLost,
        }
    }

    /// Returns a message with the cause and the remedies.
    pub fn describe(&self, service: &Service) -> String {
        let name = &service.name;
        let claims = |ordinals: &mut dyn Iterator<Item = usize>| {
            ordinals.map(|ordinal| service.claim_name(ordinal)).collect::<Vec<_>>()
        };
        let holds = |found: &[(usize, ServiceId)]| {
            let volumes: Vec<_> =
                found.iter().map(|(ordinal, id)| format!("{} holds {id}", service.claim_name(*ordinal))).collect();
            volumes.join(", ")
        };
        match self {
            Refusal::NameTaken { objects } => {
                let (verbs, them) =
                    if objects.len() == 1 { ("exists and does", "it") } else { ("exist and do", "them") };
                format!(
                    "{} {verbs} not belong to this resource; create this resource under another name, or delete {them} \
                     if nothing needs {them}",
                    names(objects.iter().map(ToString::to_string))
                )
            }
            Refusal::Tls(problem) | Refusal::Sites(problem) | Refusal::Store(problem) => problem.message.clone(),
            Refusal::MemoryTooLow(shortage) => {
                format!("the pods keep their memory limit, because with the new one {shortage}")
            }
            Refusal::TrialFailed(finding) => format!(
                "the only replica keeps running with its old image and settings, because the new ones do not start: \
                 {finding}; correct or revert the spec"
            ),
            Refusal::TokenMalformed => format!(
                "Secret {} has no key \"token\"; delete it, and the operator creates a new one; then delete the pods, \
                 one at a time",
                service.token_name()
            ),
            Refusal::AdminKeyMalformed => format!(
                "Secret {} has no entry key.pem with an Ed25519 key in PEM format; correct it, or delete the Secret, \
                 and the operator creates a new one",
                service.admin_key_name()
            ),
            Refusal::AdminKeyMissing { .. } if service.is_byzantine_site() => format!(
                "Secret {} does not hold a usable key for this site; restore the Secret, or delete it, and the \
                 operator creates a new key, which the council must authorize",
                service.admin_key_name()
            ),
            Refusal::AdminKeyMissing { id } => format!(
                "Secret {} does not hold the admin credentials of service {id}, so its members, quota and code cannot \
                 change; restore the Secret from a backup, because no other key can replace this one",
                service.admin_key_name()
            ),
            Refusal::WrongIdentity { pods } => format!(
                "{} reports an identity or a service that it cannot have, so its volume is the wrong one or its \
                 replica is faulty; provide the right volume, or replace the replica {WHILE_AVAILABLE}: {}",
                names(pods.iter().map(|ordinal| service.pod_name(*ordinal))),
                names(pods.iter().map(|ordinal| service.replace_command(*ordinal)))
            ),
            Refusal::VolumesFromAnotherService { found } => {
                let mut ids: Vec<_> = found.iter().map(|(_, id)| *id).collect();
                ids.sort_unstable();
                ids.dedup();
                let beyond_spec =
                    found.iter().map(|(ordinal, _)| *ordinal).filter(|ordinal| *ordinal >= service.replicas);
                let discard = format!(
                    "to discard its data, delete this resource, then the claims {}, and create it again",
                    claims(&mut (0..service.replicas).chain(beyond_spec)).join(", ")
                );
                match ids.as_slice() {
                    [id] => format!(
                        "the volumes hold service {id}, retained from an earlier resource: to adopt it, set \
                         spec.serviceId: \"{id}\"; {discard}"
                    ),
                    _ => format!(
                        "the volumes hold several services ({}): to adopt one, provide its volumes and set \
                         spec.serviceId; {discard}",
                        holds(found)
                    ),
                }
            }
            // In these two cases, removing or correcting `spec.serviceId` is not the remedy.
            Refusal::AdoptsAnother { wanted, found } if service.adopt != Some(*wanted) => format!(
                "this resource continues service {wanted}, but {}; provide the volumes of one service",
                holds(found)
            ),
            Refusal::AdoptsNothing { wanted } if service.adopt != Some(*wanted) || service.restore.is_some() => {
                format!(
                    "the claims are marked with service {wanted}, but their volumes are empty; restore the volumes, or \
                 delete this resource and its claims to start a new service"
                )
            }
            Refusal::AdoptsAnother { wanted, found } => format!(
                "spec.serviceId names service {wanted}, but {}; correct spec.serviceId, or provide the volumes of that \
                 service",
                holds(found)
            ),
            Refusal::AdoptsNothing { wanted } => format!(
                "spec.serviceId names service {wanted}, but no volume holds it; provide its volumes, add spec.restore \
                 to start from a backup, or remove spec.serviceId to start an empty service"
            ),
            Refusal::AdoptsDifferent { genesis } => format!(
                "service {} on the volumes has fault model {}, state machine {}, snapshots.everyBytes {:?}; delete \
                 this resource and create it again with these values",
                genesis.service,
                genesis.fault_model,
                genesis.machine,
                genesis.snapshot_bytes.to_string()
            ),
            Refusal::AdoptsTooFew { wanted, present, quorum } => format!(
                "service {wanted} needs at least {quorum} of its volumes, but only {present} can be found; provide the \
                 others, or save their data in a new service with kubectl lockstep recover"
            ),
            Refusal::IsAnother { wanted, recorded } => format!(
                "spec.serviceId names service {wanted}, but this resource runs service {recorded}; correct \
                 spec.serviceId or remove it"
            ),
            Refusal::VolumeBeingDeleted { claims: deleting_claims } => {
                let pods: Vec<_> = deleting_claims.iter().map(|ordinal| service.pod_name(*ordinal)).collect();
                let pods = pods.join(", ");
                let claims = claims(&mut deleting_claims.iter().copied()).join(", ");
                let keep = "first set persistentVolumeReclaimPolicy: Retain on its PersistentVolume";
                if service.recorded.is_none() {
                    format!(
                        "volume claim {claims} is being deleted and will disappear with pod {pods}, so the service is \
                         not bootstrapped on it; if the volume holds an earlier service, {keep}; delete pod {pods}, \
                         and Kubernetes recreates both with an empty volume"
                    )
                } else {
                    format!(
                        "volume claim {claims} is being deleted and its data will be lost when pod {pods} is deleted, \
                         so no pod is replaced or stopped; leave pod {pods} running; to keep the data, {keep}; to give \
                         up a replica, delete pod {pods}, one at a time and only while the condition FaultTolerant is \
                         true"
                    )
                }
            }
            Refusal::ForeignVolume { found } => format!(
                "volumes hold a different service than this resource: {}; provide the right volumes or, if the data is \
                 not needed, delete claim {}, and pod {} if it exists",
                holds(found),
                claims(&mut found.iter().map(|(ordinal, _)| *ordinal)).join(", "),
                found.iter().map(|(ordinal, _)| service.pod_name(*ordinal)).collect::<Vec<_>>().join(", ")
            ),
            Refusal::ClonedVolume { pods: [first, second], replica } => format!(
                "{} and {} both hold replica {replica}: one is a copy, which must never run; make sure that \
                 spec.storage.onDelete is Keep, delete resource {name} and only the copied claim, then create the \
                 resource again with spec.serviceId",
                service.claim_name(*first),
                service.claim_name(*second)
            ),
            Refusal::RemovedReplica { found } => {
                format!(
                    "a replica that was removed from the service cannot rejoin: {}",
                    replacement_advice(service, found)
                )
            }
            Refusal::RetiredReplica { found } => format!(
                "a replica is retired and its peers ignore it, because its volume is an old copy or its disk lost \
                 synced writes: {}",
                replacement_advice(service, found)
            ),
            Refusal::ReplicaLost { pods } => format!(
                "{} came up empty, and the remaining voters have no quorum to admit a replacement; restore a lost \
                 volume, or start a new service from a backup or with kubectl lockstep recover",
                claims(&mut pods.iter().copied()).join(", ")
            ),
            Refusal::ReplicasLostAtSites { lost, remaining } => loss_at_sites(lost, remaining),
        }
    }
}

/// Describes a quorum that is lost, and the sites at which a recovery can find data.
fn loss_at_sites(lost: &[String], remaining: &[String]) -> String {
    let sites: BTreeSet<&str> = remaining.iter().filter_map(|pod| site_of(pod)).collect();
    let mut remedy = "restore a lost volume, or start a new service from a backup".to_owned();
    if !sites.is_empty() {
        let sites = Vec::from_iter(sites).join(" or ");
        remedy += &format!(" or with kubectl lockstep recover at site {sites}");
    }
    format!("{} came up empty, and no quorum remains to admit a replacement; {remedy}", lost.join(", "))
}

/// Describes which replicas the volumes hold, and how to replace them.
fn replacement_advice(service: &Service, found: &[(usize, ReplicaId)]) -> String {
    let each = |text: &dyn Fn(usize, ReplicaId) -> String| {
        found.iter().map(|(ordinal, id)| text(*ordinal, *id)).collect::<Vec<_>>().join(", ")
    };
    format!(
        "{}; {WHILE_AVAILABLE}, delete claim {} and pod {}; {}",
        each(&|ordinal, id| format!("{} holds {id}", service.claim_name(ordinal))),
        each(&|ordinal, _| service.claim_name(ordinal)),
        each(&|ordinal, _| service.pod_name(ordinal)),
        after_volume_deletion(service),
    )
}
