//! The local files of a service that `lockstep dev` runs from the current directory. They let `why` print commands with
//! real paths.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use lockstep_types::{CodeId, ReplicaId};

use crate::local::running::{LocalReplica, RunningService};
use crate::view::Row;
use crate::view::replica_messages::fatal_error;

/// The local files of a service. Empty if the service does not run from the current directory.
#[derive(Clone, Debug, Default)]
pub struct LocalService {
    /// The path of the admin token file.
    pub token: Option<PathBuf>,
    /// The replicas by ID.
    pub replicas: BTreeMap<ReplicaId, ReplicaFiles>,
    /// The code that the resource names.
    pub wanted_code: Option<CodeId>,
}

/// The address and local state of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaFiles {
    /// The client address.
    pub address: String,
    /// The data directory.
    pub data: PathBuf,
    /// The fatal error at the end of the replica's log, if any.
    pub failed: Option<String>,
}

impl LocalService {
    /// Finds the files of the service that the replicas belong to, if it runs from a directory under `services`.
    pub fn of(rows: &[Row], services: &Path) -> Self {
        let Some(service) = rows.iter().find_map(|row| row.status()?.service) else { return LocalService::default() };
        let Some(running) = RunningService::find(services, service) else { return LocalService::default() };

        let mut replicas = BTreeMap::new();
        for LocalReplica { replica, address, data, log } in &running.replicas {
            // Skip an ID that appears in two directories, because it is unknown which one is the copy.
            let directories = running.replicas.iter().filter(|other| other.replica == *replica).count();
            if directories > 1 {
                continue;
            }
            let log_text = fs::read_to_string(log).unwrap_or_default();
            let failed = fatal_error(&log_text).map(str::to_owned);
            replicas.insert(*replica, ReplicaFiles { address: address.clone(), data: data.clone(), failed });
        }
        LocalService { token: Some(running.token), replicas, wanted_code: running.wanted_code }
    }
}
