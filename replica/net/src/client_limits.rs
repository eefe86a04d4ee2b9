//! The shares of the process's memory and file descriptors that clients may use.
//!
//! Both are divided once, at startup. Clients can then never take what the log, the snapshots, the peers and the probes
//! need.

use lockstep_wire::ConnectionLimitSource;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::budget::Pool;

/// The largest default for the memory of all pools.
const CLIENT_BYTES_MAX: usize = 2 << 30;
/// The largest pool for requests that the engine holds. More would only lengthen the queue before the log.
const PENDING_BYTES_MAX: usize = 32 << 20;
/// The memory of a stream of watches or events, including that of its call.
pub const WATCH_STREAM_BYTES: usize = 12 << 10;
/// The streams that a connection may have beyond the watches for which there is memory.
pub const SPARE_STREAMS: usize = 256;
/// Up to this memory limit, a replica allows two connections for each MiB. Its fixed costs are covered then, and it
/// allows six for each further MiB.
const SMALL_MIB: usize = 512;
/// The largest default for the number of client connections.
const CONNECTIONS_MAX: usize = 65_536;

/// The connections beyond the client limit, for admin calls and health checks.
const SPARE_CONNECTIONS: usize = 64;
/// The connections to the peer port. A member needs one, and briefly a second.
const PEER_CONNECTIONS: usize = 64;
/// The connections to the metrics port.
const METRICS_CONNECTIONS: usize = 32;
/// Below this limit on open files, the three numbers above shrink in proportion.
const USUAL_FILES: usize = 1024;

/// The options of a replica that bear on the limits. `None` derives a limit from the memory.
#[derive(Clone, Copy, Debug, Default)]
pub struct LimitOptions {
    /// Whether connections may use TLS, which doubles their memory.
    pub has_tls: bool,
    /// The value of `--max-connections`.
    pub max_connections: Option<usize>,
    /// The value of `--client-memory-bytes`.
    pub client_memory_bytes: Option<usize>,
    /// The value of `--max-queued-bytes`.
    pub max_queued_bytes: usize,
    /// The value of `--max-streams`.
    pub max_streams: Option<u32>,
    /// The value of `--max-watchers`.
    pub max_watchers: Option<u16>,
}

/// The limits on the memory and the connections of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientLimits {
    /// The memory that the pools divide.
    client_bytes: usize,
    /// The bytes of requests that may wait for the core thread.
    pub queued_bytes: usize,
    /// The calls and streams of one connection.
    pub streams: u32,
    /// The event streams of all clients.
    pub event_streams: usize,
    /// The connections of ordinary clients.
    pub client_connections: usize,
    /// What determines `client_connections`.
    pub(crate) limit_source: ConnectionLimitSource,
    /// The further connections for admin calls and health checks.
    pub spare_connections: usize,
    /// The connections to the peer port.
    pub peer_connections: usize,
    /// The connections to the metrics port.
    pub metrics_connections: usize,
}

impl ClientLimits {
    /// Returns the size of a pool.
    pub fn bytes(&self, pool: Pool) -> usize {
        pool_bytes(self.client_bytes, pool)
    }

    /// Returns the size limit of a response that must be in memory all at once.
    pub fn response_bytes_max(&self) -> usize {
        self.bytes(Pool::Responses) / 4 * 3
    }

    /// Divides a limit of `memory` bytes and a limit of `files` descriptors.
    pub fn divide(options: &LimitOptions, memory: Option<u64>, files: usize) -> Self {
        let memory = memory.map_or(usize::MAX, |bytes| usize::try_from(bytes).unwrap_or(usize::MAX));

        // The connections for which there are file descriptors.
        let scaled = |connections: usize| (connections * files.min(USUAL_FILES) / USUAL_FILES).max(1);
        let spare_connections = scaled(SPARE_CONNECTIONS);
        let peer_connections = scaled(PEER_CONNECTIONS);
        let metrics_connections = scaled(METRICS_CONNECTIONS);
        // A quarter is for log segments, snapshot files, outgoing connections and the compiler's pipes.
        let for_files = (files - files / 4).saturating_sub(spare_connections + peer_connections + metrics_connections);

        // The connections for which there is memory.
        let mib = memory >> 20;
        let without_tls = 2 * mib + 4 * mib.saturating_sub(SMALL_MIB);
        let for_memory = if options.has_tls { without_tls / 2 } else { without_tls };

        // The option replaces the limit that the memory sets, but not the one that the descriptors set.
        let (wanted, wanted_source) = match options.max_connections {
            Some(connections) => (connections, ConnectionLimitSource::MaxConnections),
            None if for_memory < CONNECTIONS_MAX => (for_memory, ConnectionLimitSource::Memory),
            None => (CONNECTIONS_MAX, ConnectionLimitSource::MaxConnections),
        };
        let connections = wanted.min(for_files);
        let limit_source = if for_files < wanted { ConnectionLimitSource::OpenFiles } else { wanted_source };

        let default_bytes = CLIENT_BYTES_MAX.min(memory / 3);
        let client_bytes = options.client_memory_bytes.unwrap_or(default_bytes).min(memory / 2);
        // A client waits without an error for a free stream, so its watches must not be able to take them all.
        let watch_streams = pool_bytes(client_bytes, Pool::Watches) / WATCH_STREAM_BYTES;
        ClientLimits {
            client_bytes,
            queued_bytes: (memory / 64).max(2 << 20).min(options.max_queued_bytes),
            streams: options.max_streams.unwrap_or((watch_streams + SPARE_STREAMS).try_into().unwrap_or(u32::MAX)),
            event_streams: options.max_watchers.map_or(watch_streams / 4 * 3, usize::from),
            client_connections: connections.max(1),
            limit_source,
            spare_connections,
            peer_connections,
            metrics_connections,
        }
    }
}

fn pool_bytes(client_bytes: usize, pool: Pool) -> usize {
    let part = |sixteenths: usize, least_mib: usize| (client_bytes / 16 * sixteenths).max(least_mib << 20);
    match pool {
        Pool::Buffers | Pool::Messages => part(2, 10),
        Pool::Calls => part(3, 8),
        Pool::Pending => part(1, 4).min(PENDING_BYTES_MAX),
        Pool::Responses | Pool::Watches | Pool::Streams => part(4, 11),
    }
}

/// Raises the soft limit on open files as far as the system allows, and returns it.
pub fn raise_file_limit() -> usize {
    // The second number is the most that some versions of macOS accept, whatever the hard limit is.
    const WANTED: [u64; 2] = [1 << 20, 10_240];
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = current.unwrap_or(u64::MAX);
    let mut limit = current;
    for wanted in WANTED {
        let files = wanted.min(maximum.unwrap_or(u64::MAX));
        if files > current && setrlimit(Resource::Nofile, Rlimit { current: Some(files), maximum }).is_ok() {
            limit = files;
            break;
        }
    }
    usize::try_from(limit).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scarcest_resource_sets_the_connection_limit() {
        let limit = |memory, files| {
            let client_limits = ClientLimits::divide(&LimitOptions::default(), memory, files);
            (client_limits.client_connections, client_limits.limit_source)
        };
        assert_eq!(limit(None, usize::MAX), (65_536, ConnectionLimitSource::MaxConnections));
        assert_eq!(limit(Some(512 << 20), 4096), (1024, ConnectionLimitSource::Memory));
        assert_eq!(limit(Some(2 << 30), 1 << 20), (10_240, ConnectionLimitSource::Memory));
        assert_eq!(limit(Some(256 << 20), 4096), (512, ConnectionLimitSource::Memory));
        assert_eq!(limit(None, 1024), (608, ConnectionLimitSource::OpenFiles));
        assert_eq!(limit(None, 256), (152, ConnectionLimitSource::OpenFiles));
        let with_tls = LimitOptions { has_tls: true, ..LimitOptions::default() };
        assert_eq!(ClientLimits::divide(&with_tls, Some(256 << 20), 4096).client_connections, 256);
    }

    #[test]
    fn pools_get_at_most_a_third_of_the_memory() {
        for memory in (8..20).map(|shift| 1_usize << (20 + shift)) {
            let it = ClientLimits::divide(&LimitOptions::default(), Some(memory as u64), usize::MAX);
            assert!(Pool::ALL.map(|pool| it.bytes(pool)).iter().sum::<usize>() <= memory / 3, "{it:?}");
        }
    }
}
