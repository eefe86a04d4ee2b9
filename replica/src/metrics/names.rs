//! The names and help texts of the replica's metrics.

use super::Metrics;

/// The prefix of all metric names except the standard `process_*` ones.
const PREFIX: &str = "lockstep";

impl Metrics {
    pub(super) fn register(&mut self) {
        lockstep_telemetry::register(&mut self.registry, PREFIX, env!("CARGO_PKG_VERSION"));
        self.register_consensus();
        self.register_requests();
        self.register_disk();
        self.register_connections();
        self.register_snapshots();
        self.register_divergence();
        self.machine.register(self.registry.sub_registry_with_prefix(PREFIX));
        self.usage.register(self.registry.sub_registry_with_prefix(PREFIX));
        self.etcd.register(self.registry.sub_registry_with_prefix(PREFIX));
        self.tls.register(self.registry.sub_registry_with_prefix(PREFIX));
        self.byzantine.register(self.registry.sub_registry_with_prefix(PREFIX));
    }

    fn register_consensus(&mut self) {
        let registry = self.registry.sub_registry_with_prefix(PREFIX);
        registry.register(
            "replica_info",
            "Always 1 once the engine has started. Logs and `lockstep status` name a replica by its slot",
            self.info.clone(),
        );
        registry.register(
            "view_round",
            "Round of the current view; it increases with each new leader",
            self.view_round.clone(),
        );
        registry.register("is_leader", "1 if this replica is the leader", self.is_leader.clone());
        registry.register("role", "1 for the current role of this replica, 0 for the other roles", self.role.clone());
        registry.register(
            "ready",
            "1 if this replica is caught up, has a leader and can serve requests",
            self.ready.clone(),
        );
        registry.register("head_height", "Height of the highest block in the log", self.head.clone());
        registry.register(
            "committed_height",
            "Height of the highest block known to be committed",
            self.committed.clone(),
        );
        registry.register("applied_height", "Height of the highest applied block", self.applied.clone());
        registry.register(
            "lag_blocks",
            "Blocks in the leader's log that this replica has not applied",
            self.lag.clone(),
        );
        registry.register("view_changes", "View changes observed by this replica", self.view_changes.clone());
        registry.register(
            "leader_known",
            "1 if this replica is the leader or has heard from the leader recently",
            self.leader_known.clone(),
        );
        registry.register("leader_changes", "Leader changes observed by this replica", self.leader_changes.clone());
        registry.register(
            "voters",
            "Voters in this replica's latest configuration, running or not",
            self.voters.clone(),
        );
        registry.register(
            "standbys",
            "Non-voting members in this replica's latest configuration, running or not",
            self.standbys.clone(),
        );
        registry.register(
            "voters_connected",
            "Voters that responded to the leader recently, including the leader; 0 on other replicas",
            self.voters_connected.clone(),
        );
        registry.register(
            "failures_tolerated",
            "Connected voters that can fail without losing the quorum; 0 on replicas other than the leader",
            self.failures_tolerated.clone(),
        );
    }

    fn register_disk(&mut self) {
        let registry = self.registry.sub_registry_with_prefix(PREFIX);
        registry.register(
            "queued_bytes",
            "Bytes of blocks waiting to be written to the log",
            self.queued_bytes.clone(),
        );
        registry.register("requests_per_sync", "Commands made durable by one log sync", self.requests_per_sync.clone());
        registry.register("wal_sync_seconds", "Time to write and sync one log batch", self.wal_sync_seconds.clone());
        registry.register("wal_bytes", "Bytes written to the log", self.wal_bytes.clone());
        registry.register(
            "log_bytes",
            "Size of the log segments in use, including their preallocated space",
            self.log_bytes.clone(),
        );
        registry.register(
            "log_repairs",
            "Starts that found the log damaged and had to fetch the missing blocks from peers",
            self.log_repairs.clone(),
        );
        registry.register(
            "damaged_files",
            "Files in the data directory that were found damaged, missing or unreadable, including repaired ones",
            self.damaged_files.clone(),
        );
        registry.register(
            "volume_size_bytes",
            "Size of the file system that holds the data directory",
            self.volume_size.clone(),
        );
        registry.register(
            "volume_available_bytes",
            "Free space on the file system that holds the data directory",
            self.volume_available.clone(),
        );
    }

    fn register_connections(&mut self) {
        let registry = self.registry.sub_registry_with_prefix(PREFIX);
        registry.register(
            "peers_connected",
            "Peers to which this replica has an outgoing stream",
            self.peers_connected.clone(),
        );
        registry.register("peer_messages_sent", "Messages sent to peers", self.peer_sent.clone());
        registry.register(
            "peer_messages_dropped",
            "Messages dropped because the send queue of a connected peer was full",
            self.peer_dropped.clone(),
        );
        registry.register(
            "peer_messages_rejected",
            "Peer messages that consensus rejected, by reason; a few are normal after a leader or membership change",
            self.peer_rejected.clone(),
        );
        registry.register(
            "peer_streams_refused",
            "Incoming peer streams and connections that were refused",
            self.peer_refused.clone(),
        );
        registry.register("client_connections", "Open client connections", self.client_connections.clone());
        registry.register(
            "client_connections_limit",
            "Limit of client connections, from --max-connections and the limits on memory and open files",
            self.client_connections_limit.clone(),
        );
        registry.register(
            "client_memory_bytes",
            "Memory held for open calls, incoming requests and unread responses",
            self.client_memory.clone(),
        );
        registry.register(
            "client_connections_refused",
            "Client and metrics connections that arrived while the connection limit was reached",
            self.client_connections_refused.clone(),
        );
        registry.register("client_streams", "Open client request streams", self.client_streams.clone());
    }

    fn register_requests(&mut self) {
        let registry = self.registry.sub_registry_with_prefix(PREFIX);
        registry.register("sessions", "Open client sessions", self.sessions.clone());
        registry.register(
            "session_reply_bytes",
            "Bytes of replies cached in sessions for retried requests",
            self.reply_bytes.clone(),
        );
        registry.register("keys", "Keys in the state machine's store", self.keys.clone());
        registry.register("open_requests", "Client requests in flight on this replica", self.open_requests.clone());
        registry.register(
            "executed",
            "Requests executed by the state machine since the process started, including log replay",
            self.executed.clone(),
        );
        registry.register(
            "answered_from_table",
            "Retried requests answered from the session table without being executed again",
            self.answered_from_table.clone(),
        );
        registry.register(
            "session_evictions",
            "Sessions evicted because the session table was full",
            self.evictions.clone(),
        );
        registry.register("requests", "Client requests received by this replica, by kind", self.requests.clone());
        registry.register("refusals", "Client requests refused by this replica, by reason", self.refusals.clone());
        registry.register(
            "commit_seconds",
            "Time from receiving a command to answering it, including commit and execution",
            self.commit_seconds.clone(),
        );
        registry.register(
            "read_seconds",
            "Time from receiving a linearizable read to answering it",
            self.read_seconds.clone(),
        );
        registry.register(
            "core_queued_bytes",
            "Bytes of client requests and peer messages queued for the core thread",
            self.core_queued.clone(),
        );
    }

    fn register_divergence(&mut self) {
        let registry = self.registry.sub_registry_with_prefix(PREFIX);
        registry.register(
            "fenced",
            "1 while the state is unreadable or differs from a quorum's; it applies nothing and serves no reads",
            self.fenced.clone(),
        );
        registry.register(
            "state_in_doubt",
            "1 while a peer's state differs and neither side has a quorum; this replica applies and answers nothing",
            self.state_suspect.clone(),
        );
        registry.register(
            "divergences",
            "Times a peer's state differed while no quorum was known to agree with this replica",
            self.divergences.clone(),
        );
        registry.register(
            "fences",
            "Times this replica was fenced because its state differed from a quorum's",
            self.fences.clone(),
        );
        registry.register(
            "state_rebuilds",
            "Times the state was rebuilt because it diverged or was unreadable",
            self.rebuilds.clone(),
        );
    }

    fn register_snapshots(&mut self) {
        let registry = self.registry.sub_registry_with_prefix(PREFIX);
        registry.register(
            "snapshot_height",
            "Height of the newest snapshot on disk, or 0 if there is none",
            self.snapshot_height.clone(),
        );
        registry.register(
            "snapshot_agreed_height",
            "Height of the newest snapshot known to be identical on a quorum, or 0 if none is known since startup",
            self.snapshot_agreed_height.clone(),
        );
        registry.register(
            "log_begins_above_height",
            "Height up to which the log is compacted, or 0 if the log is complete",
            self.log_begins_above.clone(),
        );
        registry.register(
            "snapshot_fetching",
            "1 while this replica is fetching a snapshot from peers",
            self.snapshot_fetching.clone(),
        );
        registry.register(
            "snapshot_trouble",
            "1 if the last attempt to write or fetch a snapshot failed; the log and `lockstep status` show the error",
            self.snapshot_error.clone(),
        );
        registry.register("snapshots_taken", "Snapshots written", self.snapshots_taken.clone());
        registry.register(
            "snapshots_left_out",
            "Snapshots skipped because of a disk error or because the previous snapshot was still being written",
            self.snapshots_skipped.clone(),
        );
        registry.register(
            "snapshots_installed",
            "Snapshots fetched from peers and installed",
            self.snapshots_installed.clone(),
        );
        registry.register(
            "snapshots_install_failures",
            "Failed attempts to fetch and install a snapshot from peers",
            self.snapshot_install_failures.clone(),
        );
        registry.register(
            "snapshot_chunks_served",
            "Snapshot chunks and manifests sent to peers",
            self.snapshot_chunks_served.clone(),
        );
    }
}
