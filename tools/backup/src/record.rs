//! The record of a backup. It is written after all its chunks, so a backup with a record is complete.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use lockstep_engine::snapshot_files::manifest::Manifest;
use lockstep_types::{DecodeError, Digest, Genesis, Height, LogTime, ServiceId};

use crate::{BackupError, format};

/// The longest name of a backup. It equals the limit for Kubernetes objects.
const NAME_BYTES_MAX: usize = 253;
/// The start of the names of the backups that an archiver takes.
pub(crate) const ARCHIVER_PREFIX: &str = "archive-";

/// The name of a backup. It is safe as a file name and as part of a URL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name(String);

impl Name {
    /// Returns a new name that consists of `prefix`, the time and four random digits.
    pub(crate) fn generate(prefix: &str) -> Self {
        Name(format!("{prefix}{}-{:04x}", jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S"), rand::random::<u16>()))
    }

    /// Returns the name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Name {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let starts_well = text.starts_with(|first: char| first.is_ascii_alphanumeric());
        if starts_well && text.len() <= NAME_BYTES_MAX && text.bytes().all(is_allowed) {
            return Ok(Name(text.to_owned()));
        }
        Err(format!(
            "a name has 1 to {NAME_BYTES_MAX} of the characters A-Z a-z 0-9 . _ - and starts with a letter or digit"
        ))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A backup: an agreed snapshot, and what is needed to load it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// The name, which is unique among the backups of one service.
    pub name: Name,
    /// The time of the state. It is the snapshot's log time, unless that lies before the request for the snapshot,
    /// which happens while the log time catches up after an outage.
    pub time: LogTime,
    /// The genesis of the service.
    pub genesis: Genesis,
    /// The manifest of the snapshot.
    pub manifest: Manifest,
}

impl Backup {
    /// Returns the id of the service.
    pub fn service(&self) -> ServiceId {
        self.genesis.service
    }

    /// Returns the height of the state.
    pub fn height(&self) -> Height {
        self.manifest.block.height
    }

    /// Returns the digest of the manifest, on which the replicas agreed.
    pub fn digest(&self) -> Digest {
        self.manifest.reference().manifest
    }

    /// Returns the size of all chunks, including those that other backups share.
    pub fn bytes(&self) -> u64 {
        self.manifest.bytes()
    }

    /// Returns the record. The name is not part of it.
    pub(crate) fn encode(&self) -> Bytes {
        format::seal(|out| {
            _ = out.u64(self.time.as_millis()).bytes(&self.genesis.encode()).bytes(&self.manifest.encode())
        })
    }

    /// Decodes the record at the location `object`, in the folder of `service`.
    pub(crate) fn decode(service: ServiceId, name: Name, object: String, bytes: Bytes) -> Result<Self, BackupError> {
        format::open(object, bytes, |reader| {
            let time = reader.log_time("time")?;
            let genesis = Genesis::decode(reader.bytes("genesis")?)?;
            let manifest = Manifest::decode(reader.bytes("manifest")?)?;
            if genesis.service != service || manifest.service != service {
                return Err(DecodeError::OutOfRange { what: "service id" });
            }
            Ok(Backup { name, time, genesis, manifest })
        })
    }
}
