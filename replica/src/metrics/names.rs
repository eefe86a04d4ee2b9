//! Under which name each metric is registered, and its help text.

use super::Metrics;

/// In front of all names but those of `process_…`.
const PREFIX: &str = "lockstep";

impl Metrics {
    pub(super) fn register(&mut self) {
        lockstep_telemetry::register(&mut self.registry, PREFIX, env!("CARGO_PKG_VERSION"));
        self.register_agreement();
        self.register_requests();
        self.register_disk();
        self.register_connections();
        self.register_snapshots();
        self.register_divergence();
    }

    fn register_agreement(&mut self) {
        let registry = self.registry.sub_registry_with_prefix(PREFIX);
        registry.register(
            "replica_info",
            "Always 1 once the service is born; the slot, such as r3, is how logs and `lockstep status` call this replica",
            self.info.clone(),
        );
        registry.register(
            "view_round",
            "Round of the current view; each new leader has a higher one",
            self.view_round.clone(),
        );
        registry.register("is_leader", "1 if this replica leads", self.is_leader.clone());
        registry.register("role", "1 for the role of this replica in its view, 0 for the others", self.role.clone());
        registry.register(
            "ready",
            "1 if this replica is caught up and has a leader: it should get requests",
            self.ready.clone(),
        );
        registry.register("head_height", "Height of the highest block in the log", self.head.clone());
        registry.register(
            "committed_height",
            "Height up to which blocks are known to be committed",
            self.committed.clone(),
        );
        registry.register("applied_height", "Height up to which blocks are executed", self.applied.clone());
        registry.register(
            "lag_blocks",
            "Blocks that the leader has and this replica has not executed",
            self.lag.clone(),
        );
        registry.register(
            "view_changes",
            "Times that this replica was seen in another view than before",
            self.view_changes.clone(),
        );
        registry.register(
            "leader_known",
            "1 if this replica leads or has heard a leader recently",
            self.leader_known.clone(),
        );
        registry.register(
            "leader_changes",
            "Times that another replica than before was found to lead",
            self.leader_changes.clone(),
        );
        registry.register("voters", "Replicas that vote, up or not, as this one knows", self.voters.clone());
        registry.register(
            "standbys",
            "Replicas that are told everything and have no vote, up or not, as this one knows",
            self.standbys.clone(),
        );
        registry.register(
            "voters_connected",
            "On the leader: voters that answered it recently, itself included; 0 on others",
            self.voters_connected.clone(),
        );
        registry.register(
            "failures_tolerated",
            "On the leader: how many of the connected voters may fail before the service stops; 0 on others",
            self.failures_tolerated.clone(),
        );
    }

    fn register_disk(&mut self) {
        let registry = self.registry.sub_registry_with_prefix(PREFIX);
        registry.register("queued_bytes", "Bytes of blocks that wait for the disk", self.queued_bytes.clone());
        registry.register(
            "requests_per_sync",
            "Commands that one sync of the log made durable",
            self.requests_per_sync.clone(),
        );
        registry.register(
            "wal_sync_seconds",
            "Time to write and sync one batch of the log",
            self.wal_sync_seconds.clone(),
        );
        registry.register("wal_bytes", "Bytes written to the log", self.wal_bytes.clone());
        registry.register(
            "log_bytes",
            "Bytes of the log's files that count, zero-filled ahead",
            self.log_bytes.clone(),
        );
        registry.register(
            "log_repairs",
            "Starts that found the log damaged: the other replicas bring what was missing",
            self.log_repairs.clone(),
        );
        registry.register(
            "damaged_files",
            "Files in the data directory that were found damaged, missing or unreadable, repaired or not",
            self.damaged_files.clone(),
        );
        registry.register("volume_size_bytes", "Size of the file system with the data", self.volume_size.clone());
        registry.register(
            "volume_available_bytes",
            "Bytes of the file system with the data that may still be written",
            self.volume_available.clone(),
        );
    }

    fn register_connections(&mut self) {
        let registry = self.registry.sub_registry_with_prefix(PREFIX);
        registry.register(
            "peers_connected",
            "Other replicas that this one has a stream to",
            self.peers_connected.clone(),
        );
        registry.register("peer_messages_sent", "Messages handed to streams to other replicas", self.peer_sent.clone());
        registry.register(
            "peer_messages_dropped",
            "Messages dropped because the queue to a connected replica was full",
            self.peer_dropped.clone(),
        );
        registry.register(
            "peer_streams_refused",
            "Streams of other replicas that were refused",
            self.peer_refused.clone(),
        );
        registry.register("client_connections", "Connections of clients", self.client_connections.clone());
        registry.register(
            "client_connections_refused",
            "Connections closed because there were too many",
            self.client_connections_refused.clone(),
        );
        registry.register("client_streams", "Request streams of clients", self.client_streams.clone());
    }

    fn register_requests(&mut self) {
        let registry = self.registry.sub_registry_with_prefix(PREFIX);
        registry.register("sessions", "Client sessions that are alive", self.sessions.clone());
        registry.register(
            "session_reply_bytes",
            "Bytes of replies kept for clients that ask again",
            self.reply_bytes.clone(),
        );
        registry.register("keys", "Keys in the state machine's store", self.keys.clone());
        registry.register("open_requests", "Client requests that wait for an answer here", self.open_requests.clone());
        registry.register(
            "executed",
            "Requests that the state machine executed since the start, those of a replayed log included",
            self.executed.clone(),
        );
        registry.register(
            "answered_from_table",
            "Requests that were sent again and answered as before, without executing them",
            self.answered_from_table.clone(),
        );
        registry.register(
            "session_evictions",
            "Sessions that ended because too many were open",
            self.evictions.clone(),
        );
        registry.register("requests", "Client requests that arrived here, by kind", self.requests.clone());
        registry.register("refusals", "Client requests that were refused here, by reason", self.refusals.clone());
        registry.register(
            "commit_seconds",
            "Time from a command's arrival here to its answer: committed by a quorum and executed",
            self.commit_seconds.clone(),
        );
        registry.register(
            "read_seconds",
            "Time from a linearizable read's arrival here to its answer",
            self.read_seconds.clone(),
        );
        registry.register(
            "core_queued_bytes",
            "Bytes that wait for the core thread, of clients and of peers",
            self.core_queued.clone(),
        );
    }

    fn register_divergence(&mut self) {
        let registry = self.registry.sub_registry_with_prefix(PREFIX);
        registry.register(
            "fenced",
            "1 while the state of this replica is not that of a quorum: it applies nothing and answers no reads",
            self.fenced.clone(),
        );
        registry.register(
            "state_in_doubt",
            "1 while another replica has another state and no side has a quorum: nothing is applied or answered",
            self.doubted.clone(),
        );
        registry.register(
            "divergences",
            "Times that another replica was found to have another state and no quorum was known to agree with this one",
            self.divergences.clone(),
        );
        registry.register("fences", "Times that a quorum had another state than this replica", self.fences.clone());
        registry.register(
            "state_rebuilds",
            "States built anew: after a divergence, or because they could not be read",
            self.rebuilds.clone(),
        );
    }

    fn register_snapshots(&mut self) {
        let registry = self.registry.sub_registry_with_prefix(PREFIX);
        registry.register(
            "snapshot_height",
            "Height of the newest snapshot on the disk, 0 if there is none",
            self.snapshot_height.clone(),
        );
        registry.register(
            "snapshot_agreed_height",
            "Height of the newest snapshot that a quorum has alike, as known since the start, 0 if none",
            self.snapshot_agreed_height.clone(),
        );
        registry.register(
            "log_begins_above_height",
            "The log holds the blocks above this height, 0 if it holds all",
            self.log_begins_above.clone(),
        );
        registry.register(
            "snapshot_fetching",
            "1 while a snapshot of peers is being fetched",
            self.snapshot_fetching.clone(),
        );
        registry.register(
            "snapshot_trouble",
            "1 while the last snapshot was not taken or not fetched; the log and `lockstep status` say why",
            self.snapshot_trouble.clone(),
        );
        registry.register("snapshots_taken", "Snapshots written", self.snapshots_taken.clone());
        registry.register(
            "snapshots_left_out",
            "Snapshot points left out: the disk refused, or the snapshot before was still being written",
            self.snapshots_left_out.clone(),
        );
        registry.register(
            "snapshots_installed",
            "Snapshots of peers that took the place of the state",
            self.snapshots_installed.clone(),
        );
        registry.register(
            "snapshots_install_failures",
            "Attempts to fetch a snapshot of peers that came to nothing",
            self.snapshots_not_installed.clone(),
        );
        registry.register(
            "snapshot_chunks_served",
            "Chunks and manifests of snapshots sent to peers",
            self.snapshot_chunks_served.clone(),
        );
    }
}
