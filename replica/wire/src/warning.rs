//! The part of a status that names what is about to expire, fill up or drift too far (`docs/reference/diagnosis.md`).

use crate::v1;

/// A replica's warning about something that the service depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Warning {
    /// The subject.
    pub kind: WarningKind,
    /// True if the limit has been reached. Otherwise it is near.
    pub is_reached: bool,
    /// A description with the current figures.
    pub message: String,
}

/// The subject of a [`Warning`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WarningKind {
    /// Work waits, and no block is committed.
    Progress,
    /// The space on the volume.
    Disk,
    /// The number of files that the volume can hold.
    Inodes,
    /// The memory of the replica's process.
    Memory,
    /// The table of sessions.
    Sessions,
    /// The table of idempotency keys.
    IdempotencyKeys,
    /// The number of timers, which include etcd's leases.
    Timers,
    /// The number of client connections.
    Connections,
    /// The number of event streams.
    Watchers,
    /// The wall clock.
    Clock,
    /// The validity of a CA certificate.
    Authority,
    /// The validity of a connected client's certificate.
    ClientCertificate,
    /// A test write to the disk hangs or has failed, so the replica could not vote.
    DiskStalled,
    /// The memory for requests, responses and watches.
    ClientMemory,
    /// The time for which idempotency keys or events are kept.
    Retention,
    /// The replica's disk is much slower than that of other voters.
    SlowDisk,
    /// The replica executes blocks much more slowly than other voters.
    SlowExecution,
    /// The replica's process is stopped again and again.
    SlowProcess,
    /// The replica's links to a quorum have become much slower than those of other voters.
    SlowLink,
    /// The replica hears the leader, but its own messages do not arrive.
    OneWayLink,
    /// The data directory is a copy, and the replica does not vote until it is known to lack nothing.
    CopiedVolume,
    /// The replica has blocks that the service has lost, and that may have been acknowledged.
    LostBlocks,
}

impl WarningKind {
    /// All kinds.
    pub const ALL: &[WarningKind] = &[
        Self::Progress,
        Self::Disk,
        Self::Inodes,
        Self::Memory,
        Self::Sessions,
        Self::IdempotencyKeys,
        Self::Timers,
        Self::Connections,
        Self::Watchers,
        Self::Clock,
        Self::Authority,
        Self::ClientCertificate,
        Self::DiskStalled,
        Self::ClientMemory,
        Self::Retention,
        Self::SlowDisk,
        Self::SlowExecution,
        Self::SlowProcess,
        Self::SlowLink,
        Self::OneWayLink,
        Self::CopiedVolume,
        Self::LostBlocks,
    ];

    /// Returns whether the replica is slower than other voters, and should not lead.
    pub fn is_degradation(self) -> bool {
        matches!(self, Self::SlowDisk | Self::SlowExecution | Self::SlowProcess | Self::SlowLink | Self::OneWayLink)
    }

    /// Returns the stable name for the status and the metrics.
    pub fn name(self) -> &'static str {
        self.texts().0
    }

    /// Returns a description without figures, which follows the name of a replica.
    pub fn summary(self) -> &'static str {
        self.texts().1
    }

    /// Returns what an administrator should do. It is not sent, so that a faulty replica cannot give advice.
    pub fn remedy(self) -> &'static str {
        self.texts().2
    }

    /// Returns the name, the summary and the remedy.
    fn texts(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Progress => {
                ("progress", "commits no blocks", "check the voters' disks, and the network between them")
            }
            Self::Disk => {
                ("disk", "is running out of disk space", "delete data, free the file system or expand the volume")
            }
            Self::Inodes => {
                ("inodes", "is running out of inodes", "remove other files from the file system, or expand the volume")
            }
            Self::Memory => ("memory", "is near its memory limit", "raise the memory limit, or delete data"),
            Self::Sessions => ("sessions", "has a full session table", "let programs share and close their clients"),
            Self::IdempotencyKeys => (
                "idempotency_keys",
                "is running out of space for idempotency keys",
                "give the replicas more memory and disk, return smaller replies, or use sessions",
            ),
            Self::Timers => (
                "timers",
                "is running out of timers or leases",
                "cancel those that are not needed, or let several tasks share one",
            ),
            Self::Connections => {
                ("connections", "is near its limit of connections", "let clients share connections and close idle ones")
            }
            Self::Watchers => (
                "watchers",
                "is running out of event streams",
                "spread the streams over the replicas, or raise --max-watchers",
            ),
            Self::Clock => (
                "clock",
                "has a clock that differs from the time of the service",
                "check the time synchronization of all nodes",
            ),
            Self::Authority => (
                "authority",
                "has a CA certificate at the end of its validity",
                "replace the CA, or remove it from ca.crt if nothing uses it",
            ),
            Self::DiskStalled => ("disk_stalled", "cannot write to its disk", "check the volume and its node"),
            Self::ClientMemory => (
                "client_memory",
                "is running out of memory for clients",
                "look for clients that read slowly or hold many calls or watches, or raise the memory limit",
            ),
            Self::Retention => (
                "retention",
                "has too little space to keep idempotency keys or events for their period",
                "raise the quota or expand the volumes, or set a shorter spec.retention",
            ),
            Self::SlowDisk => (
                "slow_disk",
                "has a much slower disk than other voters",
                "check its volume and what else uses that disk, or replace the replica",
            ),
            Self::SlowExecution => (
                "slow_execution",
                "executes blocks much more slowly than other voters",
                "give it as much CPU and memory as the others, or move it to a less busy node",
            ),
            Self::SlowProcess => (
                "slow_process",
                "is stopped again and again",
                "check its CPU limit, and its node for swapping and overload",
            ),
            Self::SlowLink => (
                "slow_link",
                "has much slower links than other voters",
                "check the network of its node, or move it to another node",
            ),
            Self::OneWayLink => (
                "one_way_link",
                "hears the leader but cannot reach it",
                "check that it can connect to the leader's peer port: firewalls, network policies and peer addresses",
            ),
            Self::CopiedVolume => (
                "copied_volume",
                "does not vote, because its data directory is a copy",
                "start all other voters; if one is lost, and you accept that its latest writes may be lost too, delete \
                 the file `origin` in the copied directory and restart its replica (see LockstepVolumeCopied in \
                 docs/reference/runbooks.md)",
            ),
            Self::LostBlocks => (
                "lost_blocks",
                "has writes that the service has lost",
                "read the files lost-blocks-*.txt in its data directory, repeat the writes that you need, and delete \
                 the files (see LockstepBlocksLost in docs/reference/runbooks.md)",
            ),
            Self::ClientCertificate => (
                "client_certificate",
                "has a client whose certificate is at the end of its validity",
                "renew the client's certificate",
            ),
        }
    }
}

impl Warning {
    /// Creates a warning.
    pub fn new(kind: WarningKind, is_reached: bool, message: String) -> Self {
        Warning { kind, is_reached, message }
    }

    /// Returns false if a healthy service can have this warning. Abandoned sessions stay until new ones displace them,
    /// and only a period that an administrator has set is a promise.
    pub fn needs_action(&self) -> bool {
        self.is_reached || !matches!(self.kind, WarningKind::Sessions | WarningKind::Retention)
    }

    /// Returns the first warning of each kind that this release knows.
    pub(crate) fn of_known_kinds(sent: &[v1::Warning]) -> Vec<Warning> {
        let first = |kind: &WarningKind| {
            let sent = sent.iter().find(|sent| sent.kind == kind.name())?;
            Some(Warning::new(*kind, sent.reached, sent.message.clone()))
        };
        WarningKind::ALL.iter().filter_map(first).collect()
    }
}

impl From<Warning> for v1::Warning {
    fn from(Warning { kind, is_reached, message }: Warning) -> Self {
        v1::Warning { kind: kind.name().to_owned(), reached: is_reached, message }
    }
}
