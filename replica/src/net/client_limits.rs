//! The shares of the process's memory and file descriptors that clients may use.
//!
//! Both are divided once, at startup. Clients can then never take what the log, the snapshots, the peers and the probes
//! need.

use lockstep_wire::ConnectionLimitSource;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::args::Args;

/// The largest budget for open calls and for the requests that they are receiving.
const REQUEST_BYTES_MAX: usize = 128 << 20;
/// The largest budget for requests that wait for their result.
const PENDING_BYTES_MAX: usize = 64 << 20;
/// The largest budget for responses that clients have not read.
const RESPONSE_BYTES_MAX: usize = 128 << 20;
/// The memory of a connection outside these budgets: its buffers, and the allowance of its account.
const CONNECTION_BYTES: usize = 64 << 10;
/// The further memory of a connection with TLS: its keys, its certificates and four buffers of about one record each.
const TLS_BYTES: usize = 64 << 10;

/// The connections beyond the client limit, for admin calls and health checks.
const SPARE_CONNECTIONS: usize = 64;
/// The connections to the peer port. A member needs one, and briefly a second.
const PEER_CONNECTIONS: usize = 64;
/// The connections to the metrics port.
const METRICS_CONNECTIONS: usize = 32;
/// Below this limit on open files, the three numbers above shrink in proportion.
const USUAL_FILES: usize = 1024;

/// The limits on the memory and the connections of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientLimits {
    pub request_bytes: usize,
    pub queued_bytes: usize,
    pub pending_bytes: usize,
    pub response_bytes: usize,
    pub client_connections: usize,
    /// What determines `client_connections`.
    pub limit_source: ConnectionLimitSource,
    pub spare_connections: usize,
    pub peer_connections: usize,
    pub metrics_connections: usize,
}

impl ClientLimits {
    /// Returns the memory for etcd's watches and their streams.
    pub fn watch_bytes(&self) -> usize {
        self.request_bytes / 2
    }

    /// Divides a limit of `memory` bytes and a limit of `files` descriptors. Clients get less than a third of the
    /// memory, unless that is too little for one request of the largest size.
    pub fn divide(args: &Args, memory: Option<u64>, files: usize) -> Self {
        let memory = memory.map_or(usize::MAX, |bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        let scaled = |connections: usize| (connections * files.min(USUAL_FILES) / USUAL_FILES).max(1);
        let others @ [spare_connections, peer_connections, metrics_connections] =
            [SPARE_CONNECTIONS, PEER_CONNECTIONS, METRICS_CONNECTIONS].map(scaled);
        // A quarter is for log segments, snapshot files, outgoing connections and the compiler's pipes.
        let files_left = (files - files / 4).saturating_sub(others.iter().sum());
        let connection_bytes = CONNECTION_BYTES + if args.tls_dir.is_some() { TLS_BYTES } else { 0 };
        let limits = [
            (args.max_connections, ConnectionLimitSource::MaxConnections),
            (files_left, ConnectionLimitSource::OpenFiles),
            (memory / 8 / connection_bytes, ConnectionLimitSource::Memory),
        ];
        let (connections, limit_source) = limits.into_iter().min_by_key(|(limit, _)| *limit).unwrap_or_default();
        ClientLimits {
            request_bytes: (memory / 16).clamp(16 << 20, REQUEST_BYTES_MAX),
            queued_bytes: (memory / 64).max(2 << 20).min(args.max_queued_bytes),
            pending_bytes: (memory / 32).clamp(4 << 20, PENDING_BYTES_MAX),
            response_bytes: (memory / 16).clamp(8 << 20, RESPONSE_BYTES_MAX),
            client_connections: connections.max(1),
            limit_source,
            spare_connections,
            peer_connections,
            metrics_connections,
        }
    }
}

/// Raises the soft limit on open files as far as the system allows, and returns it.
pub(crate) fn raise_file_limit() -> usize {
    // The second number is the most that some versions of macOS accept, whatever the hard limit is.
    const WANTED: [u64; 2] = [1 << 20, 10_240];
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = current.unwrap_or(u64::MAX);
    let mut higher = WANTED.into_iter().map(|files| files.min(maximum.unwrap_or(u64::MAX))).filter(|it| *it > current);
    let raised = higher.find(|files| setrlimit(Resource::Nofile, Rlimit { current: Some(*files), maximum }).is_ok());
    usize::try_from(raised.unwrap_or(current)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scarcest_resource_sets_the_connection_limit() {
        let limit = |memory, files| {
            let client_limits = ClientLimits::divide(&Args::default(), memory, files);
            (client_limits.client_connections, client_limits.limit_source)
        };
        assert_eq!(limit(None, usize::MAX), (1024, ConnectionLimitSource::MaxConnections));
        assert_eq!(limit(Some(512 << 20), 4096), (1024, ConnectionLimitSource::MaxConnections));
        assert_eq!(limit(Some(256 << 20), 4096), (512, ConnectionLimitSource::Memory));
        assert_eq!(limit(None, 1024), (608, ConnectionLimitSource::OpenFiles));
        assert_eq!(limit(None, 256), (152, ConnectionLimitSource::OpenFiles));
        let with_tls = Args { tls_dir: Some("tls".into()), ..Args::default() };
        assert_eq!(ClientLimits::divide(&with_tls, Some(256 << 20), 4096).client_connections, 256);
    }

    #[test]
    fn clients_get_less_than_a_third_of_the_memory() {
        for memory in (8..20).map(|shift| 1_usize << (20 + shift)) {
            let it = ClientLimits::divide(&Args::default(), Some(memory as u64), usize::MAX);
            let budgets = it.request_bytes + it.queued_bytes + it.pending_bytes + it.response_bytes;
            assert!(budgets + it.client_connections * CONNECTION_BYTES < memory / 3, "{it:?}");
        }
    }
}
