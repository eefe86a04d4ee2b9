//! The identity of a replica, which is tied to its data directory.
//!
//! The replica id is generated when a replica first starts on an empty directory. It never derives from a pod name or
//! ordinal: a pod that loses its volume has lost its votes and must join as a new replica. For the same reason, a
//! directory that holds a log but no identity is rejected.
//!
//! The identity is stored in one small file with a copy (see [`sealed`]). The file holds the format version, the
//! replica id, the boot count, the genesis and slot if known, whether a log was created, and the reason for retirement.

use bytes::Bytes;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::config::GenesisError;
use lockstep_types::limits::FORMAT_VERSION;
use lockstep_types::{DecodeError, Digest, Genesis, ReplicaId, ServiceId, Slot};
use lockstep_wal::Disk;
use thiserror::Error;

use crate::damage::Damage;
use crate::sealed::{self, Sealed};
use crate::snapshot_files::manifest::is_snapshot_file;

/// The name of the identity file.
pub const FILE: &str = "identity";

/// The identity of this replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The random replica id.
    pub replica: ReplicaId,
    /// The boot count: the number of starts, including this one. Peers reject a replica whose boot count goes
    /// backwards.
    pub boot: u64,
    /// The genesis of the replica's service, once known. It never changes.
    pub genesis: Option<Genesis>,
    /// The replica's slot, from the genesis or assigned when it joined. Set together with the genesis.
    pub slot: Option<Slot>,
    /// True once a log was created in this directory. From then on, a missing log, `rounds` or `inventory` file counts
    /// as damage.
    pub has_log: bool,
    /// The reason why the replica retired, if it did. A replica retires when a rollback of its data is detected, and
    /// never votes again.
    pub retired: Option<String>,
    /// A random number that identifies this start. Not stored.
    pub start: u64,
    /// The damage that this start found and repaired in the file or its copy. Not stored.
    pub damage: Vec<Damage>,
}

/// The reason why an identity cannot be loaded, changed or used.
#[derive(Debug, Error)]
pub enum IdentityError {
    /// A disk operation failed.
    #[error(
        "failed to {action} file {FILE} in the data directory: {source}; check the volume, then restart the replica"
    )]
    Disk {
        /// The operation that failed.
        action: &'static str,
        /// The I/O error.
        source: std::io::Error,
    },
    /// The file and its copy are corrupt.
    #[error(
        "file {FILE} in the data directory is damaged: {reason}; the replica cannot start; \
         do not restore a backup; if the others form a quorum, \
         give this replica an empty directory so that it joins as a new replica"
    )]
    Damaged {
        /// A description of the corruption.
        reason: String,
    },
    /// A newer release wrote the file.
    #[error(
        "file {FILE} in the data directory has format version {found}, this release reads up to {FORMAT_VERSION}; \
         run the release that wrote it, or a newer one"
    )]
    Newer {
        /// The format version of the file.
        found: u16,
    },
    /// The directory holds a log or a snapshot, but no identity.
    #[error(
        "the data directory holds a log ({file}) but no file {FILE}: the file was lost, or this is not a Lockstep data \
         directory; do not restore a backup; if the others form a quorum, \
         give this replica an empty directory so that it joins as a new replica"
    )]
    Lost {
        /// One of the files that were found.
        file: String,
    },
    /// The offered genesis is for another service.
    #[error("this replica belongs to service {current}; it refuses the genesis of {offered}")]
    OtherGenesis {
        /// The service that the replica belongs to.
        current: ServiceId,
        /// The service that was offered.
        offered: ServiceId,
    },
    /// The offered genesis has the same service id but different contents.
    #[error("this replica has another genesis for service {service}; only the one recorded first is ever valid")]
    ConflictingGenesis {
        /// The service.
        service: ServiceId,
    },
    /// The offered genesis does not list this replica.
    #[error(
        "the genesis of service {service} does not name replica {replica}; \
         add the replica to the running service as a standby"
    )]
    NotInGenesis {
        /// The service.
        service: ServiceId,
        /// This replica.
        replica: ReplicaId,
    },
    /// The offered slot differs from the replica's slot.
    #[error("replica {replica} is {current} of its service; it refuses to become {offered}")]
    OtherSlot {
        /// The replica.
        replica: ReplicaId,
        /// The replica's slot.
        current: Slot,
        /// The slot offered.
        offered: Slot,
    },
    /// The replica retired because a rollback of its data was detected.
    #[error(
        "replica {replica} has retired: {reason}; its volume is an old copy, or its disk lost synced writes; \
         do not restore a backup; if the others form a quorum, \
         give this replica an empty directory so that it joins as a new replica"
    )]
    Retired {
        /// The replica.
        replica: ReplicaId,
        /// The evidence of the rollback.
        reason: String,
    },
    /// The offered genesis is invalid.
    #[error(transparent)]
    Invalid(#[from] GenesisError),
}

/// Returns a file of the log or of a snapshot, if the directory has one.
fn find_data_file(disk: &impl Disk) -> Result<Option<String>, IdentityError> {
    let files = disk.list().map_err(|source| IdentityError::Disk { action: "look for", source })?;
    Ok(files.into_iter().find(|file| lockstep_wal::is_segment(file) || is_snapshot_file(file)))
}

impl Identity {
    /// Loads the identity, or generates one from `random` if the directory is empty. Increments and stores the boot
    /// count.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the identity is corrupt, lost or in a newer format. A rejected identity is left
    /// unchanged.
    pub fn start(disk: &impl Disk, random: [u8; 16]) -> Result<Self, IdentityError> {
        let mut identity = if let Some(identity) = Self::load(disk)? {
            identity
        } else if let Some(file) = find_data_file(disk)? {
            return Err(IdentityError::Lost { file });
        } else {
            Identity {
                replica: ReplicaId::from_bytes(random),
                boot: 0,
                genesis: None,
                slot: None,
                has_log: false,
                retired: None,
                start: 0,
                damage: Vec::new(),
            }
        };
        // Before the replica has a genesis, a crash may have left only one of the two files, which is not damage.
        if identity.genesis.is_some() {
            identity.damage.extend(sealed::damage(disk, FILE));
        }

        let overflow = || IdentityError::Damaged { reason: "the boot count overflows".to_owned() };
        identity.boot = identity.boot.checked_add(1).ok_or_else(overflow)?;
        let mut random_digest = Reader::new(Bytes::copy_from_slice(Digest::of(&random).as_bytes()));
        identity.start = random_digest.u64("start").expect("a digest is longer than 8 bytes");
        identity.store(disk)?;
        Ok(identity)
    }

    /// Permanently adopts a genesis that lists this replica as a voter. Returns false if the replica already has this
    /// genesis.
    ///
    /// # Errors
    /// Fails if the replica has a different genesis, if the genesis is invalid or does not list the replica, or on an
    /// I/O error.
    pub fn adopt(&mut self, genesis: Genesis, disk: &impl Disk) -> Result<bool, IdentityError> {
        match genesis.configuration().slot_of(self.replica) {
            Some(slot) => self.become_member(genesis, slot, disk),
            None if self.genesis.is_some() => self.check_genesis(&genesis).map(|()| false),
            None => Err(IdentityError::NotInGenesis { service: genesis.service, replica: self.replica }),
        }
    }

    /// Joins a running service in the slot that a committed `Change::AddStandby` assigned. Returns false if the replica
    /// has already joined in this slot.
    ///
    /// # Errors
    /// Fails if the replica has a different genesis or slot, if the genesis is invalid, or on an I/O error.
    pub fn join(&mut self, genesis: Genesis, slot: Slot, disk: &impl Disk) -> Result<bool, IdentityError> {
        self.become_member(genesis, slot, disk)
    }

    fn become_member(&mut self, genesis: Genesis, slot: Slot, disk: &impl Disk) -> Result<bool, IdentityError> {
        self.check_not_retired()?;
        self.check_genesis(&genesis)?;
        match self.slot {
            Some(current) if current == slot => return Ok(false),
            Some(current) => return Err(IdentityError::OtherSlot { replica: self.replica, current, offered: slot }),
            None => {}
        }
        genesis.validate()?;
        let member = Identity { genesis: Some(genesis), slot: Some(slot), ..self.clone() };
        member.store(disk)?;
        *self = member;
        Ok(true)
    }

    /// Permanently retires the replica, so that it never votes again.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn retire(&mut self, reason: String, disk: &impl Disk) -> Result<(), IdentityError> {
        let retired = Identity { retired: Some(reason), ..self.clone() };
        retired.store(disk)?;
        *self = retired;
        Ok(())
    }

    /// Checks that the replica may run.
    ///
    /// # Errors
    /// Fails if the replica has retired.
    pub fn check_not_retired(&self) -> Result<(), IdentityError> {
        match &self.retired {
            None => Ok(()),
            Some(reason) => Err(IdentityError::Retired { replica: self.replica, reason: reason.clone() }),
        }
    }

    /// Checks that `genesis` equals the replica's genesis, if it has one.
    fn check_genesis(&self, genesis: &Genesis) -> Result<(), IdentityError> {
        match &self.genesis {
            Some(current) if current == genesis => Ok(()),
            Some(current) if current.service == genesis.service => {
                Err(IdentityError::ConflictingGenesis { service: genesis.service })
            }
            Some(current) => Err(IdentityError::OtherGenesis { current: current.service, offered: genesis.service }),
            None => Ok(()),
        }
    }

    /// Records on disk that the log was created.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(crate) fn record_log_created(&self, disk: &impl Disk) -> Result<(), IdentityError> {
        if self.has_log {
            return Ok(());
        }
        Identity { has_log: true, ..self.clone() }.store(disk)
    }

    fn store(&self, disk: &impl Disk) -> Result<(), IdentityError> {
        let mut out = Writer::default();
        out.u16(FORMAT_VERSION).raw(self.replica.as_bytes()).u64(self.boot);
        match &self.genesis {
            None => out.u8(0),
            Some(genesis) => out.u8(1).bytes(&genesis.encode()).u32(self.slot.map_or(0, Slot::get)),
        };
        out.u8(self.has_log.into());
        out.bytes(self.retired.as_deref().unwrap_or_default().as_bytes());
        sealed::overwrite(disk, FILE, out.finish()).map_err(|source| IdentityError::Disk { action: "write", source })
    }

    pub(crate) fn load(disk: &impl Disk) -> Result<Option<Self>, IdentityError> {
        match sealed::load(disk, FILE).map_err(|source| IdentityError::Disk { action: "read", source })? {
            Sealed::Missing => Ok(None),
            Sealed::Damaged(reason) => Err(IdentityError::Damaged { reason: reason.to_owned() }),
            Sealed::Intact(bytes) => Self::parse(bytes).map(Some),
        }
    }

    /// Parses the contents of an identity file without counting a start.
    ///
    /// # Errors
    /// Fails if the bytes are corrupt or in a newer format.
    pub fn read(bytes: Vec<u8>) -> Result<Self, IdentityError> {
        let contents = sealed::open(bytes).map_err(|reason| IdentityError::Damaged { reason: reason.to_owned() })?;
        Self::parse(contents)
    }

    fn parse(bytes: Vec<u8>) -> Result<Self, IdentityError> {
        Self::decode(Bytes::from(bytes)).map_err(|error| match error {
            DecodeError::NewerVersion { found, .. } => IdentityError::Newer { found },
            error => IdentityError::Damaged { reason: error.to_string() },
        })
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let found = reader.u16("identity version")?;
        if found > FORMAT_VERSION {
            return Err(DecodeError::NewerVersion { what: "identity", found, known: FORMAT_VERSION });
        }
        let replica = reader.replica("replica id")?;
        let boot = reader.u64("boot counter")?;
        let (genesis, slot) = match reader.u8("genesis flag")? {
            0 => (None, None),
            1 => {
                let genesis = Genesis::decode(reader.bytes("genesis")?)?;
                let slot = Slot::new(reader.u32("slot")?);
                (Some(genesis), Some(slot))
            }
            tag => return Err(DecodeError::UnknownTag { what: "genesis flag", tag }),
        };
        let has_log = reader.u8("log flag")? != 0;
        let reason = reader.bytes("retirement")?;
        let retired = if reason.is_empty() { None } else { Some(String::from_utf8_lossy(&reason).into_owned()) };
        reader.finish("identity")?;
        Ok(Identity { replica, boot, genesis, slot, has_log, retired, start: 0, damage: Vec::new() })
    }
}
