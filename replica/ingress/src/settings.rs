//! The options and the stored facts that decide how a replica serves its clients. They do not change after the start.

use std::time::Duration;

use lockstep_machine::MachineKind;
use lockstep_types::{FaultModel, ReplicaId};

/// The part of a replica's configuration that concerns its clients.
pub struct Settings {
    /// The id of this replica.
    pub replica: ReplicaId,
    /// The fault model for which it was started.
    pub fault_model: FaultModel,
    /// The state machine that the data directory named at the start. It is known while the log is still loading.
    pub stored_machine: Option<MachineKind>,
    /// Whether the data was rolled back, so that the engine will never start.
    pub is_retired: bool,
    /// Whether the replica has certificates.
    pub has_tls: bool,
    /// Whether an empty service refuses requests until it has been restored.
    pub await_restore: bool,
    /// The requests that one stream may have in flight.
    pub max_stream_requests: usize,
    /// The options of etcd's API.
    pub etcd: EtcdSettings,
}

impl Settings {
    /// Returns whether the service takes only signed requests.
    #[inline]
    pub fn is_byzantine(&self) -> bool {
        self.fault_model == FaultModel::Byzantine
    }
}

/// The options of etcd's API.
pub struct EtcdSettings {
    /// The interval between the progress notifications of an idle watch.
    pub progress_interval: Duration,
    /// Set if the leader compacts the history by itself.
    pub compaction: Option<Retention>,
    /// The most operations in a transaction.
    pub max_txn_ops: u16,
    /// The time after which an unused token expires.
    pub token_ttl: Duration,
    /// Whether the common name of a certificate names a user.
    pub common_name_users: bool,
}

/// The history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// This many revisions before the newest one.
    Revisions(u32),
    /// All revisions that were current within this time.
    Time(Duration),
}
