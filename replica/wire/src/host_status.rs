//! The parts of a status that describe the replica's process and files: connections and corruption.

use std::time::Duration;

use crate::admin::millis;
use crate::v1;

/// The connections to a replica's client port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionsStatus {
    /// The connections that count against the limit.
    pub open: u64,
    /// The limit in force. At the limit, a new connection can only make status and health calls.
    pub limit: u64,
    /// What determines the limit.
    pub limit_source: ConnectionLimitSource,
    /// The connections that arrived at the limit since the process started.
    pub refused: u64,
    /// The time since the last of them.
    pub last_refused: Option<Duration>,
}

impl ConnectionsStatus {
    /// Returns whether the replica is at its limit, or has refused a connection within the last minute.
    pub fn is_limited(&self) -> bool {
        self.open >= self.limit || self.last_refused.is_some_and(|since| since < Duration::from_secs(60))
    }
}

/// What determines a replica's connection limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionLimitSource {
    /// A source that this release does not know.
    #[default]
    Unknown,
    /// The option `--max-connections`.
    MaxConnections,
    /// The process's hard limit on open files.
    OpenFiles,
    /// The process's memory limit.
    Memory,
}

/// Corruption that a replica found in its data directory since it started.
///
/// The replica repairs it from its peers or from memory, and is not ready while a repair affects its log or its state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Corruption {
    /// The files that were damaged, missing or unreadable.
    pub files: u64,
    /// Whether the log had lost blocks at startup, which the replica had to fetch from its peers.
    pub log: bool,
    /// A description of the most recent finding.
    pub last: String,
    /// The time since that finding.
    pub last_found: Duration,
}

impl From<ConnectionsStatus> for v1::ConnectionsStatus {
    fn from(status: ConnectionsStatus) -> Self {
        let source = match status.limit_source {
            ConnectionLimitSource::Unknown => v1::ConnectionLimitSource::Unspecified,
            ConnectionLimitSource::MaxConnections => v1::ConnectionLimitSource::MaxConnections,
            ConnectionLimitSource::OpenFiles => v1::ConnectionLimitSource::OpenFiles,
            ConnectionLimitSource::Memory => v1::ConnectionLimitSource::Memory,
        };
        v1::ConnectionsStatus {
            open: status.open,
            limit: status.limit,
            limit_source: source.into(),
            refused: status.refused,
            last_refused_ms: status.last_refused.map(millis),
        }
    }
}

impl From<v1::ConnectionsStatus> for ConnectionsStatus {
    fn from(status: v1::ConnectionsStatus) -> Self {
        let limit_source = match status.limit_source() {
            v1::ConnectionLimitSource::Unspecified => ConnectionLimitSource::Unknown,
            v1::ConnectionLimitSource::MaxConnections => ConnectionLimitSource::MaxConnections,
            v1::ConnectionLimitSource::OpenFiles => ConnectionLimitSource::OpenFiles,
            v1::ConnectionLimitSource::Memory => ConnectionLimitSource::Memory,
        };
        ConnectionsStatus {
            open: status.open,
            limit: status.limit,
            limit_source,
            refused: status.refused,
            last_refused: status.last_refused_ms.map(Duration::from_millis),
        }
    }
}

impl From<Corruption> for v1::Corruption {
    fn from(corruption: Corruption) -> Self {
        let Corruption { files, log, last, last_found } = corruption;
        v1::Corruption { files, log, last, last_found_ms: millis(last_found) }
    }
}

impl From<v1::Corruption> for Corruption {
    fn from(corruption: v1::Corruption) -> Self {
        let v1::Corruption { files, log, last, last_found_ms } = corruption;
        Corruption { files, log, last, last_found: Duration::from_millis(last_found_ms) }
    }
}
