//! The running service, as a backup sees it.

use std::collections::BTreeMap;

use lockstep_client::{AdminClient, AdminError, Code, Epochs, ReplicaStatus, Role};
use lockstep_types::{Configuration, FaultModel, Genesis, Height, LogTime, ReplicaId};

use crate::BackupError;

/// A way to reach a running service.
pub trait Service {
    /// Finds the replicas and asks each for its status. For a Byzantine service, the genesis and the configuration must
    /// be those on which f+1 replicas agree.
    fn survey(&self) -> impl Future<Output = Result<Survey, BackupError>>;

    /// Commits a snapshot point and returns its height.
    fn request_snapshot(&self) -> impl Future<Output = Result<Height, BackupError>>;
}

/// The voters that responded to a status call.
#[derive(Debug)]
pub struct Survey {
    pub(crate) genesis: Genesis,
    pub(crate) configuration: Configuration,
    /// The membership changes that are known without asking these voters.
    pub(crate) epochs: Epochs,
    committed_max: Option<Height>,
    /// The time of the service, if a quorum has reported it.
    time: Option<LogTime>,
    /// The followers come first, because the leader has the most other work.
    pub(crate) voters: Vec<(AdminClient, ReplicaStatus)>,
    /// See [`Survey::with_own_replicas`].
    pub(crate) own_replicas: Option<Vec<(AdminClient, ReplicaStatus)>>,
}

/// How many of the replicas that deliver data must say the same, and how many of them may lie.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Witnesses {
    pub quorum: usize,
    pub liars_max: usize,
}

impl Witnesses {
    pub fn of(members: &Configuration) -> Self {
        Witnesses { quorum: members.quorum(), liars_max: members.liars_max() }
    }
}

impl Survey {
    /// Keeps one entry for each voter of `configuration`. The clients must be authorized for admin calls.
    pub fn new(genesis: Genesis, configuration: Configuration, mut voters: Vec<(AdminClient, ReplicaStatus)>) -> Self {
        let mut unseen: Vec<_> = configuration.voters().values().copied().collect();
        voters.retain(|(_, status)| {
            let Some(index) = unseen.iter().position(|voter| *voter == status.replica) else { return false };
            if status.genesis.as_ref() != Some(&genesis) {
                return false;
            }
            unseen.swap_remove(index);
            true
        });
        voters.sort_by_key(|(_, status)| (!status.is_ready(), status.role == Role::Leader));

        // The voters with the lowest heads form a quorum too, and the highest head among them is the tightest bound.
        let mut heads: Vec<Height> = voters.iter().map(|(_, status)| status.head).collect();
        heads.sort_unstable();
        let committed_max = heads.get(configuration.quorum() - 1).copied();
        let epochs = Epochs::new(&genesis);
        Survey { epochs, genesis, configuration, committed_max, time: None, voters, own_replicas: None }
    }

    /// Reads snapshots and blocks only from these replicas, and takes their word for what no certificate proves.
    ///
    /// An organisation is the admin of its own replicas only, so it cannot have f+1 voters confirm a snapshot. It need
    /// not, because a council compares the stores of its members before it restores one.
    #[must_use]
    pub fn with_own_replicas(self, mut replicas: Vec<(AdminClient, ReplicaStatus)>) -> Self {
        replicas.retain(|(_, status)| status.genesis.as_ref() == Some(&self.genesis));
        Survey { own_replicas: Some(replicas), ..self }
    }

    /// Returns the replicas that may deliver snapshots and blocks.
    pub(crate) fn sources(&self) -> impl Iterator<Item = &AdminClient> {
        self.own_replicas.as_ref().unwrap_or(&self.voters).iter().map(|(replica, _)| replica)
    }

    /// Returns what it takes to believe the [sources](Self::sources).
    pub(crate) fn witnesses(&self) -> Witnesses {
        match &self.own_replicas {
            Some(replicas) => Witnesses { quorum: replicas.len().max(1), liars_max: 0 },
            None => Witnesses::of(&self.configuration),
        }
    }

    /// Adds the membership changes of the credentials. The voters of earlier epochs can then vouch for nothing.
    #[must_use]
    pub fn with_epochs(self, epochs: Epochs) -> Self {
        Survey { epochs, ..self }
    }

    /// Adds the times that the replicas have reported. The median of a quorum lies between two correct clocks.
    #[must_use]
    pub fn with_times(self, times: &BTreeMap<ReplicaId, LogTime>) -> Self {
        let mut times: Vec<LogTime> =
            self.configuration.voters().values().filter_map(|voter| times.get(voter)).copied().collect();
        times.sort_unstable();
        let has_quorum = times.len() >= self.configuration.quorum();
        let time = if has_quorum { Some(times[(times.len() - 1) / 2]) } else { None };
        Survey { time, ..self }
    }

    /// Limits a reading of the local clock to the time of the service. The times in a store never decrease, so one
    /// reading that is far ahead would date all later blocks wrongly.
    pub(crate) fn clamp_time(&self, local: LogTime) -> LogTime {
        self.time.map_or(local, |time| time.min(local))
    }

    /// Disregards the heads in the statuses. The height of a fresh receipt counts in their place, if there is one.
    #[must_use]
    pub fn with_proven_height(self, proven_height: Option<Height>) -> Self {
        Survey { committed_max: proven_height, ..self }
    }

    pub(crate) fn is_byzantine(&self) -> bool {
        self.genesis.fault_model == FaultModel::Byzantine
    }

    /// Returns whether so many voters include a correct one.
    pub(crate) fn is_enough(&self, voters: usize) -> bool {
        voters > self.configuration.liars_max()
    }

    /// Returns a height that no block exceeds that was committed before the survey, if a quorum has responded. Every
    /// quorum has a voter with that block.
    pub(crate) fn committed_max(&self) -> Option<Height> {
        self.committed_max
    }

    /// Returns whether a quorum is ready. Otherwise the voters may lack committed blocks, or not know that they are.
    pub fn is_current(&self) -> bool {
        self.voters.iter().filter(|(_, status)| status.is_ready()).count() >= self.configuration.quorum()
    }

    /// Fails if the endpoints now lead to another service than that of `genesis`.
    pub(crate) fn require_genesis(self, genesis: &Genesis) -> Result<Self, BackupError> {
        if self.genesis == *genesis {
            return Ok(self);
        }
        let old = genesis.service;
        let new = self.genesis.service;
        Err(BackupError::Refused(format!("the endpoints served service {old}, but now they serve {new}")))
    }

    /// Returns the error for `what`, which too few voters delivered. It is permanent if too few others are left.
    pub(crate) fn failure(&self, what: &str, errors: &[AdminError]) -> BackupError {
        let describe = |error: &AdminError| match error {
            AdminError::Refused { address, code: Code::Unimplemented, .. } => {
                format!("replica {address} runs a release without backups")
            }
            error => error.to_string(),
        };
        let causes: Vec<String> = errors.iter().map(describe).collect();
        let message = if causes.is_empty() {
            format!("failed to read {what}: too few voters responded with the same data")
        } else {
            format!("failed to read {what}: {}", causes.join("; "))
        };

        let is_permanent = |error: &&AdminError| {
            matches!(
                error,
                AdminError::Refused { code: Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented, .. }
            )
        };
        let refusals = errors.iter().filter(is_permanent).count();
        let others = self.sources().count().saturating_sub(refusals);
        let liars_max = self.witnesses().liars_max;
        if refusals > liars_max && others <= liars_max {
            // The advice comes first, because a report may cut the message short.
            let is_admin_of_some = others > 0;
            let advice =
                if is_admin_of_some { "only your own replica answers, so pass --trust-endpoints; " } else { "" };
            return BackupError::Refused(format!("{advice}{message}"));
        }
        BackupError::Unavailable(message)
    }
}
