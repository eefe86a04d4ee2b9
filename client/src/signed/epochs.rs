//! The membership changes that a client has verified, and the file in which it keeps them.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use lockstep_proof::{Encoding, EpochChange, History, ProofError};
use lockstep_types::{Epoch, Genesis, ServiceId};
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::VERIFIER;
use super::credentials::{from_json, stage, to_json};
use crate::{AdminClient, Credentials, CredentialsError};

/// The version of the JSON format.
const VERSION: u32 = 1;
/// The time after which an update asks a replica for no further page. Only its own calls count.
const REPLICA_TIME_MAX: Duration = Duration::from_secs(5);

/// The verified membership changes of a service, from its genesis on. The keys of an epoch that they have ended can no
/// longer deceive a client. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Epochs {
    pub(super) service: ServiceId,
    pub(super) history: Arc<History>,
}

/// The content of `epochs.json`.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with membership changes")]
struct EpochsFile {
    version: u32,
    service_id: String,
    epoch_changes: Vec<String>,
}

impl Epochs {
    /// Returns the first epoch alone.
    pub fn new(genesis: &Genesis) -> Self {
        Epochs { service: genesis.service, history: Arc::new(History::new(genesis)) }
    }

    /// Parses and verifies the content of `epochs.json`. A file that another service has left behind adds nothing.
    ///
    /// # Errors
    /// The file is malformed, or its changes do not follow from `genesis`.
    pub fn from_json(genesis: &Genesis, json: impl AsRef<[u8]>) -> Result<Self, CredentialsError> {
        let service = genesis.service;
        let mut history = History::new(genesis);
        let changes = changes_in(json.as_ref(), service).map_err(CredentialsError::Epochs)?;
        for (epoch, digits) in (1..).zip(changes) {
            let mut learn = || -> Result<(), Box<dyn std::error::Error>> {
                let bytes = hex::decode(&digits)?;
                let change = EpochChange::decode(bytes.into())?;
                history.learn(service, &**VERIFIER, change)?;
                Ok(())
            };
            learn().map_err(|error| CredentialsError::Epochs(format!("change {epoch}: {error}")))?;
        }
        Ok(Epochs { service, history: Arc::new(history) })
    }

    /// Returns the content of `epochs.json`.
    pub fn to_json(&self) -> String {
        let epoch_changes = self.changes().iter().map(|change| hex::encode(change.encode())).collect();
        to_json(&EpochsFile { version: VERSION, service_id: self.service.to_string(), epoch_changes })
    }

    /// Returns the service.
    pub fn service(&self) -> ServiceId {
        self.service
    }

    /// Returns the newest known epoch.
    pub fn newest(&self) -> Epoch {
        self.history.newest().epoch()
    }

    /// Returns the members of each known epoch.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Adds the later changes that any of `replicas` can prove. It ignores failed calls and invalid changes.
    ///
    /// # Errors
    /// [`ProofError::Fork`] if the replicas prove conflicting changes. Nothing is added then.
    pub async fn update(&mut self, replicas: &[AdminClient]) -> Result<(), ProofError> {
        let mut history = Arc::clone(&self.history);
        // Each replica continues from its own last change, so that a longer false history cannot hide a true one.
        // A cursor holds a replica, the epoch at which its next page starts, and the time that its calls have taken.
        let mut cursors: Vec<_> = replicas.iter().map(|replica| (replica, self.newest(), Duration::ZERO)).collect();
        while !cursors.is_empty() {
            let began = Instant::now();
            let mut calls = Vec::new();
            for (replica, from, spent) in cursors.drain(..) {
                calls.push(async move {
                    let page = replica.epochs(from).await;
                    (replica, from, page, spent + began.elapsed())
                });
            }

            for (replica, from, page, spent) in join_all(calls).await {
                let page = page.inspect_err(|error| debug!(%error, "failed to fetch membership changes"));
                let changes = page.unwrap_or_default();
                match Arc::make_mut(&mut history).learn_page(self.service, &**VERIFIER, from, changes) {
                    Ok(next) => {
                        let has_advanced = next > from;
                        if has_advanced && spent < REPLICA_TIME_MAX {
                            cursors.push((replica, next, spent));
                        }
                    }
                    Err(fork @ ProofError::Fork { .. }) => return Err(fork),
                    Err(error) => debug!(%error, address = replica.address(), "invalid membership change"),
                }
            }
        }
        self.history = history;
        Ok(())
    }

    /// Replaces the file in a credentials directory, unless that already has as many changes.
    pub(super) fn store(&self, directory: &Path) -> io::Result<()> {
        let path = directory.join(Credentials::EPOCHS_FILE);
        let is_ahead = || {
            let stored = fs::read(&path).ok().and_then(|json| changes_in(&json, self.service).ok());
            // A file that is missing or unreadable counts as empty.
            let stored_count = stored.map_or(0, |changes| changes.len());
            self.changes().len() > stored_count
        };
        if !is_ahead() {
            return Ok(());
        }
        let staged = stage(directory, &self.to_json())?;
        // The file holds no secret, and its writer may be another user than the key's.
        #[cfg(unix)]
        staged.as_file().set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
        // Another process may have been faster. A lock would let a suspended one block this client.
        if is_ahead() {
            staged.persist(&path)?;
        }
        File::open(directory)?.sync_all()
    }

    fn changes(&self) -> &[EpochChange] {
        self.history.changes_from(Epoch::FIRST)
    }
}

impl PartialEq for Epochs {
    fn eq(&self, other: &Self) -> bool {
        let headers = self.changes().iter().map(|change| &change.header);
        self.service == other.service && headers.eq(other.changes().iter().map(|change| &change.header))
    }
}

impl Eq for Epochs {}

/// Returns the encoded changes that a file has for `service`.
fn changes_in(json: &[u8], service: ServiceId) -> Result<Vec<String>, String> {
    let file: EpochsFile = from_json(json)?;
    if file.version != VERSION {
        return Err(format!("it has version {}, but this release reads version {VERSION}", file.version));
    }
    let owner = ServiceId::parse(&file.service_id).ok_or("serviceId must be 32 hexadecimal digits")?;
    Ok(if owner == service { file.epoch_changes } else { Vec::new() })
}
