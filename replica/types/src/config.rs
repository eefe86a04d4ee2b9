//! The settings that are fixed when a service is bootstrapped: its fault model and its genesis.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::ops::RangeInclusive;

use bytes::Bytes;
use thiserror::Error;

use crate::codec::{DecodeError, Reader, Writer};
use crate::ids::{ReplicaId, ServiceId};
use crate::limits::{BYZANTINE_VOTERS_MAX, FORMAT_VERSION, VOTERS_MAX};
use crate::membership::Configuration;

/// The kind of failures that a service tolerates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum FaultModel {
    /// Up to f of 2f+1 voters may crash. Replicas never send false information.
    #[default]
    Crash,
    /// Up to f of 3f+1 voters may behave arbitrarily.
    Byzantine,
}

impl FaultModel {
    /// Returns the number of failures that `voters` replicas tolerate.
    pub fn tolerated(self, voters: usize) -> usize {
        match self {
            FaultModel::Crash => voters.saturating_sub(1) / 2,
            FaultModel::Byzantine => voters.saturating_sub(1) / 3,
        }
    }

    /// Returns the size of a quorum among `voters` replicas. Any two quorums have a correct voter in common.
    pub fn quorum(self, voters: usize) -> usize {
        match self {
            FaultModel::Crash => voters / 2 + 1,
            FaultModel::Byzantine => 2 * voters / 3 + 1,
        }
    }

    /// Returns the numbers of voters with which a service can start.
    pub fn sizes(self) -> &'static [usize] {
        match self {
            FaultModel::Crash => &[1, 3, 5, 7],
            FaultModel::Byzantine => &[4, 7, 10],
        }
    }

    /// Returns the numbers of voters that a service can have, including those in the middle of a change.
    pub fn voter_range(self) -> RangeInclusive<usize> {
        match self {
            FaultModel::Crash => 1..=VOTERS_MAX,
            FaultModel::Byzantine => 4..=BYZANTINE_VOTERS_MAX,
        }
    }

    fn describe_sizes(self) -> &'static str {
        match self {
            FaultModel::Crash => "1, 3, 5 or 7",
            FaultModel::Byzantine => "4, 7 or 10",
        }
    }

    pub(crate) fn tag(self) -> u8 {
        match self {
            FaultModel::Crash => 1,
            FaultModel::Byzantine => 2,
        }
    }

    pub(crate) fn from_tag(tag: u8) -> Result<Self, DecodeError> {
        match tag {
            1 => Ok(FaultModel::Crash),
            2 => Ok(FaultModel::Byzantine),
            tag => Err(DecodeError::UnknownTag { what: "fault model", tag }),
        }
    }
}

impl fmt::Display for FaultModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FaultModel::Crash => f.write_str("Crash"),
            FaultModel::Byzantine => f.write_str("Byzantine"),
        }
    }
}

/// The reason why a genesis is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum GenesisError {
    /// The number of voters does not fit the fault model.
    #[error("fault model {model} requires {} voters, not {voters}", model.describe_sizes())]
    Voters {
        /// The fault model.
        model: FaultModel,
        /// The number of voters given.
        voters: usize,
    },
    /// The same identity appears twice among the voters.
    #[error("replica {replica} is listed twice")]
    Twice {
        /// The identity.
        replica: ReplicaId,
    },
    /// `sessions_max` is 0.
    #[error("sessions_max must be at least 1")]
    Sessions,
    /// `snapshot_bytes` is so small that snapshots would be taken all the time.
    #[error(
        "snapshot_bytes must be at least {}, got {bytes}; the default is {}",
        Genesis::SNAPSHOT_BYTES_MIN,
        Genesis::SNAPSHOT_BYTES
    )]
    SnapshotBytes {
        /// The value given.
        bytes: u64,
    },
    /// This release has no state machine of that name.
    #[error("unknown state machine {machine:?}; this release has KeyValue, Wasm and, for the crash model only, Etcd")]
    Machine {
        /// The name given.
        machine: String,
    },
}

/// The initial configuration and the permanent settings of a service.
///
/// All replicas must start from the same genesis, so it is recorded durably before any replica receives it
/// (counterexample "unrecorded-genesis").
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Genesis {
    /// The identity of the service. In the Byzantine model, it is derived from the admin key and the other fields.
    pub service: ServiceId,
    /// The kind of failures that the service tolerates.
    pub fault_model: FaultModel,
    /// The initial voters, which get slots 1, 2, 3 and so on in this order.
    pub voters: Vec<ReplicaId>,
    /// The name of the state machine, one of [`Genesis::MACHINES`].
    pub machine: String,
    /// The maximum number of sessions. Beyond it, the least recently used sessions are evicted.
    pub sessions_max: u32,
    /// The maximum total size of the cached replies of all sessions.
    pub reply_bytes_max: u64,
    /// The snapshot interval, in bytes of blocks including their headers. The block that reaches it is a snapshot
    /// point. At least [`Genesis::SNAPSHOT_BYTES_MIN`].
    pub snapshot_bytes: u64,
}

impl Genesis {
    /// The default for `sessions_max`.
    pub const SESSIONS_MAX: u32 = 4096;
    /// The default for `reply_bytes_max`.
    pub const REPLY_BYTES_MAX: u64 = 64 << 20;
    /// The default for `snapshot_bytes`.
    pub const SNAPSHOT_BYTES: u64 = 64 << 20;
    /// The minimum for `snapshot_bytes`.
    pub const SNAPSHOT_BYTES_MIN: u64 = 4096;
    /// The name of the state machine that runs a user's WebAssembly code.
    pub const WASM: &'static str = "Wasm";
    /// The name of the state machine that serves etcd's API. It needs the crash model.
    pub const ETCD: &'static str = "Etcd";
    /// The names of the state machines. The second one injects faults for drills and tests.
    pub const MACHINES: [&'static str; 4] = ["KeyValue", "KeyValueWithFaults", Self::WASM, Self::ETCD];

    /// Checks that a service can start from this genesis.
    ///
    /// # Errors
    /// See [`GenesisError`].
    pub fn validate(&self) -> Result<(), GenesisError> {
        let voters = self.voters.len();
        if !self.fault_model.sizes().contains(&voters) {
            return Err(GenesisError::Voters { model: self.fault_model, voters });
        }
        let mut seen = BTreeSet::new();
        for replica in &self.voters {
            if !seen.insert(*replica) {
                return Err(GenesisError::Twice { replica: *replica });
            }
        }
        if self.sessions_max == 0 {
            return Err(GenesisError::Sessions);
        }
        if self.snapshot_bytes < Self::SNAPSHOT_BYTES_MIN {
            return Err(GenesisError::SnapshotBytes { bytes: self.snapshot_bytes });
        }
        let is_byzantine_etcd = self.machine == Self::ETCD && self.fault_model != FaultModel::Crash;
        if is_byzantine_etcd || !Self::MACHINES.contains(&self.machine.as_str()) {
            return Err(GenesisError::Machine { machine: self.machine.clone() });
        }
        Ok(())
    }

    /// Returns the configuration of the first epoch.
    pub fn configuration(&self) -> Configuration {
        Configuration::first(self.fault_model, &self.voters)
    }

    /// Returns the canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::default();
        out.u16(FORMAT_VERSION).raw(self.service.as_bytes()).u8(self.fault_model.tag());
        out.u32(u32::try_from(self.voters.len()).expect("a handful of voters"));
        for voter in &self.voters {
            out.raw(voter.as_bytes());
        }
        out.bytes(self.machine.as_bytes()).u32(self.sessions_max).u64(self.reply_bytes_max);
        out.u64(self.snapshot_bytes);
        out.finish()
    }

    /// Decodes a genesis. Does not [`validate`](Self::validate) it.
    ///
    /// # Errors
    /// The input is malformed or has a later format version.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        reader.version("genesis")?;
        let service = reader.service("genesis service")?;
        let fault_model = FaultModel::from_tag(reader.u8("fault model")?)?;
        let count = reader.u32("voter count")?;
        let voters = (0..count).map(|_| reader.replica("voter")).collect::<Result<_, _>>()?;
        let machine = reader.bytes("machine")?;
        let machine = core::str::from_utf8(&machine).map_err(|_| DecodeError::OutOfRange { what: "machine name" })?;
        let genesis = Genesis {
            service,
            fault_model,
            voters,
            machine: machine.into(),
            sessions_max: reader.u32("session limit")?,
            reply_bytes_max: reader.u64("reply limit")?,
            snapshot_bytes: reader.u64("snapshot limit")?,
        };
        reader.finish("genesis")?;
        Ok(genesis)
    }
}
