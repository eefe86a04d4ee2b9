//! The genesis and the membership changes that a client trusts, the key with which it signs, and their files.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use lockstep_proof::{AdminPin, History, KeyError, SecretKey, Signer};
use lockstep_types::{FaultModel, Genesis, ReplicaId, ServiceId};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;
use thiserror::Error;
use tracing::warn;

use crate::{Draft, Epochs};

/// The reason why credentials cannot be read or saved. It never quotes the key.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum CredentialsError {
    /// A file cannot be read or written.
    #[error("failed to {action} {}: {error}", path.display())]
    #[non_exhaustive]
    Io {
        /// `read` or `write`.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The genesis is malformed.
    #[error("invalid genesis: {0}")]
    Genesis(String),
    /// The key is malformed.
    #[error("invalid key: {0}")]
    Key(KeyError),
    /// Saving would destroy another key.
    #[error("{} already holds another key; choose another directory", .0.display())]
    OtherKey(PathBuf),
    /// The stored membership changes are malformed, or do not follow from the genesis.
    #[error("invalid epochs.json: {0}; replace the file with that of the service's owner")]
    Epochs(String),
}

/// What a client needs to use a service with the Byzantine fault model. Its `Debug` output does not show the secret.
///
/// Clients add the membership changes that they learn, and clones share them. They do not affect equality.
#[derive(Clone, Debug)]
pub struct Credentials {
    genesis: Genesis,
    key: SecretKey,
    epochs: Arc<Mutex<Option<Epochs>>>,
    /// Where clients store the changes that they learn.
    directory: Option<Arc<Path>>,
    draft: Option<Draft>,
}

impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        self.genesis == other.genesis && self.key == other.key
    }
}

impl Eq for Credentials {}

impl Credentials {
    /// The name of the genesis in a credentials directory or Secret.
    pub const GENESIS_FILE: &'static str = "genesis.json";
    /// The name of the key in a credentials directory or Secret.
    pub const KEY_FILE: &'static str = "key.pem";
    /// The name of the known membership changes in a credentials directory or Secret. The file is optional.
    pub const EPOCHS_FILE: &'static str = "epochs.json";

    /// Combines a genesis from a trusted source with the admin key or an authorized client key.
    pub fn new(genesis: Genesis, key: SecretKey) -> Self {
        Credentials { genesis, key, epochs: Arc::default(), directory: None, draft: None }
    }

    /// Makes clients start from these membership changes. Those of another service are ignored.
    #[must_use]
    pub fn with_epochs(self, epochs: Epochs) -> Self {
        if epochs.service != self.genesis.service {
            return self;
        }
        Credentials { epochs: Arc::new(Mutex::new(Some(epochs))), ..self }
    }

    /// Makes clients store the membership changes that they learn in `directory`. If that fails, they log a warning.
    #[must_use]
    pub fn storing_epochs_in(self, directory: impl AsRef<Path>) -> Self {
        // `absolute` rejects an empty path, which the join turns into the current directory.
        let directory = std::path::absolute(Path::new(".").join(directory));
        Credentials { directory: directory.ok().map(Arc::from), ..self }
    }

    /// Makes clients add their admin requests to `draft` instead of sending them, in order to propose them to a
    /// [council](crate::council). The calls then fail, except for an upload, so that its activation can follow.
    #[must_use]
    pub fn drafting(self, draft: Draft) -> Self {
        Credentials { draft: Some(draft), ..self }
    }

    /// Returns the draft that was passed to [`Self::drafting`].
    pub fn draft(&self) -> Option<&Draft> {
        self.draft.as_ref()
    }

    /// Parses the content of `genesis.json` and `key.pem`.
    ///
    /// # Errors
    /// One of them is malformed.
    pub fn from_files(genesis_json: &[u8], key_pem: &[u8]) -> Result<Self, CredentialsError> {
        Ok(Self::new(genesis_from_json(genesis_json)?, parse_key(key_pem)?))
    }

    /// Reads a credentials directory. Clients [store](Self::storing_epochs_in) later membership changes there.
    ///
    /// # Errors
    /// A file is missing, unreadable or malformed.
    pub fn load(directory: impl AsRef<Path>) -> Result<Self, CredentialsError> {
        let read = |name| {
            let path = directory.as_ref().join(name);
            fs::read(&path).map_err(|error| CredentialsError::Io { action: "read", path, error })
        };
        let credentials = Self::from_files(&read(Self::GENESIS_FILE)?, &read(Self::KEY_FILE)?)?;
        let epochs = match read(Self::EPOCHS_FILE) {
            Err(CredentialsError::Io { error, .. }) if error.kind() == io::ErrorKind::NotFound => credentials.epochs(),
            json => Epochs::from_json(&credentials.genesis, json?)?,
        };
        Ok(credentials.with_epochs(epochs).storing_epochs_in(directory))
    }

    /// Writes a credentials directory durably, and creates it if necessary. Only the owner can read the key.
    ///
    /// # Errors
    /// The directory cannot be written, or it holds another key.
    pub fn save(&self, directory: impl AsRef<Path>) -> Result<(), CredentialsError> {
        let directory = directory.as_ref();
        let failed = |path: &Path, error| CredentialsError::Io { action: "write", path: path.to_owned(), error };
        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(directory).map_err(|error| failed(directory, error))?;

        // The key comes first, so that nothing is replaced in a directory that holds another key.
        let path = directory.join(Self::KEY_FILE);
        let created = stage(directory, &self.key.to_pem()).and_then(|file| Ok(file.persist_noclobber(&path)?));
        if let Err(error) = created {
            if error.kind() != io::ErrorKind::AlreadyExists {
                return Err(failed(&path, error));
            }
            let is_same_key = fs::read(&path).is_ok_and(|pem| parse_key(&pem).is_ok_and(|key| key == self.key));
            if !is_same_key {
                return Err(CredentialsError::OtherKey(path));
            }
        }

        self.epochs().store(directory).map_err(|error| failed(&directory.join(Self::EPOCHS_FILE), error))?;

        let path = directory.join(Self::GENESIS_FILE);
        let save_genesis = || -> io::Result<()> {
            let staged = stage(directory, &genesis_to_json(&self.genesis))?;
            staged.persist(&path)?;
            File::open(directory)?.sync_all()
        };
        save_genesis().map_err(|error| failed(&path, error))
    }

    /// Returns the genesis, from which the client verifies every answer.
    pub fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    /// Returns the known membership changes, including those that clients with these credentials have learned.
    pub fn epochs(&self) -> Epochs {
        let known = self.epochs.lock().unwrap_or_else(PoisonError::into_inner).clone();
        known.unwrap_or_else(|| Epochs::new(&self.genesis))
    }

    /// Keeps a history that a client has verified, if it is longer than the known one.
    pub(super) fn remember(&self, history: &History) {
        let mut known = self.epochs.lock().unwrap_or_else(PoisonError::into_inner);
        if known.as_ref().is_some_and(|known| known.newest() >= history.newest().epoch()) {
            return;
        }
        let epochs = known.insert(Epochs { service: self.genesis.service, history: Arc::new(history.clone()) });
        if let Some(directory) = &self.directory
            && let Err(error) = epochs.store(directory)
        {
            let (directory, epoch) = (directory.display(), epochs.newest().get());
            warn!(%directory, epoch, %error, "failed to store the membership changes; supply a current epochs.json");
        }
    }

    /// Returns the secret key.
    pub fn key(&self) -> &SecretKey {
        &self.key
    }

    /// Returns true if the key is the service's admin key, even if a council has taken its rights.
    pub fn is_admin(&self) -> bool {
        AdminPin::of(&self.genesis).is_some_and(|admin| admin.matches(&self.key.public_key()))
    }
}

/// Writes a temporary file with the mode 0600.
pub(super) fn stage(directory: &Path, content: &str) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new_in(directory)?;
    file.write_all(content.as_bytes())?;
    file.as_file().sync_all()?;
    Ok(file)
}

fn parse_key(pem: &[u8]) -> Result<SecretKey, CredentialsError> {
    SecretKey::from_pem(&String::from_utf8_lossy(pem)).map_err(CredentialsError::Key)
}

/// The content of `genesis.json`.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", expecting = "an object with the fields of a genesis")]
struct GenesisFile {
    service_id: String,
    fault_model: String,
    voters: Vec<String>,
    state_machine: String,
    sessions_max: u32,
    reply_bytes_max: u64,
    snapshot_bytes: u64,
}

/// Returns the content of `genesis.json`.
pub fn genesis_to_json(genesis: &Genesis) -> String {
    let Genesis { service, fault_model, voters, machine, sessions_max, reply_bytes_max, snapshot_bytes } = genesis;
    to_json(&GenesisFile {
        service_id: service.to_string(),
        fault_model: fault_model.to_string(),
        voters: voters.iter().map(ToString::to_string).collect(),
        state_machine: machine.clone(),
        sessions_max: *sessions_max,
        reply_bytes_max: *reply_bytes_max,
        snapshot_bytes: *snapshot_bytes,
    })
}

/// Parses the content of `genesis.json`.
///
/// # Errors
/// It is malformed, or no service can start from it.
pub fn genesis_from_json(json: impl AsRef<[u8]>) -> Result<Genesis, CredentialsError> {
    let invalid = |reason: &str| CredentialsError::Genesis(reason.to_owned());
    let file: GenesisFile = from_json(json.as_ref()).map_err(CredentialsError::Genesis)?;

    let service =
        ServiceId::parse(&file.service_id).ok_or_else(|| invalid("serviceId must be 32 hexadecimal digits"))?;
    let fault_model = [FaultModel::Crash, FaultModel::Byzantine]
        .into_iter()
        .find(|model| model.to_string() == file.fault_model)
        .ok_or_else(|| invalid("faultModel must be Crash or Byzantine"))?;
    let voters: Option<Vec<ReplicaId>> = file.voters.iter().map(|voter| ReplicaId::parse(voter)).collect();
    let voters = voters.ok_or_else(|| invalid("each of the voters must be 32 hexadecimal digits"))?;

    let genesis = Genesis {
        service,
        fault_model,
        voters,
        machine: file.state_machine,
        sessions_max: file.sessions_max,
        reply_bytes_max: file.reply_bytes_max,
        snapshot_bytes: file.snapshot_bytes,
    };
    genesis.validate().map_err(|error| invalid(&error.to_string()))?;
    Ok(genesis)
}

pub(super) fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string_pretty(value).expect("strings and numbers can be serialized") + "\n"
}

/// Parses JSON that may start with a byte order mark. The error may quote the input, so it escapes control characters.
pub(super) fn from_json<T: for<'a> Deserialize<'a>>(json: &[u8]) -> Result<T, String> {
    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json);
    serde_json::from_slice(json).map_err(|error| error.to_string().chars().map(escape).collect())
}
