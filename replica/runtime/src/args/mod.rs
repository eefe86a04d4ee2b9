//! Command-line options of a replica. An option `--some-name` can also be set as `LOCKSTEP_SOME_NAME`.

mod etcd;
mod log_targets;

use std::io::IsTerminal;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use lockstep_replica_ingress::token::AdminToken;
use lockstep_replica_net::client_limits::LimitOptions;
use lockstep_tls::{Guests, Port};
use lockstep_types::{FaultModel, FeatureLevel};
use lockstep_wire::limits;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

pub use lockstep_replica_ingress::settings::Retention;

use crate::error::RunError;

/// The most requests that one library client keeps in flight: its write window plus its reads.
const STREAM_REQUESTS_MIN: usize = 576;
/// The lower bound of [`Args::peer_timeout`], and so the longest round trip that works with the default options.
const PEER_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// The default of `--shutdown-delay-ms` in a pod. kube-proxy updates its rules at most once per second.
const POD_SHUTDOWN_DELAY_MS: u64 = 3_000;

/// The configuration of a replica.
///
/// [`Args::default`] matches the command-line defaults. `--data-dir` is required on the command line, because a default
/// directory could silently create a new, empty replica.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Directory for the log, snapshots and identity. An empty directory creates a new replica
    #[arg(long, env = "LOCKSTEP_DATA_DIR", value_name = "DIR")]
    pub data_dir: PathBuf,

    /// Fault model of the service. A Byzantine replica creates a signing key in its data directory and uses TLS with
    /// its peers. The model cannot change after the first start
    #[arg(
        long,
        env = "LOCKSTEP_FAULT_MODEL",
        value_name = "MODEL",
        default_value = "crash",
        ignore_case = true,
        value_parser = PossibleValuesParser::new(["crash", "byzantine"]).map(fault_model)
    )]
    pub fault_model: FaultModel,

    /// Address on which to serve clients (gRPC and HTTP), admin calls, health checks and gRPC reflection. In all
    /// three listen addresses, 0.0.0.0 and [::] both mean all IPv4 and IPv6 addresses
    #[arg(long, env = "LOCKSTEP_CLIENT_LISTEN", value_name = "ADDRESS", default_value_t = any(limits::CLIENT_PORT))]
    pub client_listen: SocketAddr,

    /// Address on which to serve the other replicas
    #[arg(long, env = "LOCKSTEP_PEER_LISTEN", value_name = "ADDRESS", default_value_t = any(limits::PEER_PORT))]
    pub peer_listen: SocketAddr,

    /// Address on which to serve Prometheus metrics, at /metrics, and gRPC health checks. It never uses TLS
    #[arg(long, env = "LOCKSTEP_METRICS_LISTEN", value_name = "ADDRESS", default_value_t = any(limits::METRICS_PORT))]
    pub metrics_listen: SocketAddr,

    /// Address on which to serve users, guests and webhooks, such as 0.0.0.0:7403. They reach only the routes that the
    /// state machine opens to them [default: none]
    #[arg(long, env = "LOCKSTEP_WEB_LISTEN", value_name = "ADDRESS")]
    pub web_listen: Option<SocketAddr>,

    /// JSON file with the allowed origins, and the issuers of users' tokens with their keys. A new version takes effect
    /// without a restart
    #[arg(long, env = "LOCKSTEP_WEB_CONFIG", value_name = "FILE")]
    pub web_config: Option<PathBuf>,

    /// Peer addresses of the members, in any order; may include this replica. Names are resolved periodically, and the
    /// replica connects to every resolved address. It learns further addresses from peers that connect to it
    #[arg(long, env = "LOCKSTEP_PEERS", value_name = "HOST:PORT,...", value_delimiter = ',')]
    pub peers: Vec<String>,

    /// Client address to advertise, used to redirect clients to the leader. Defaults to --client-listen, unless that is
    /// a wildcard address. The Etcd machine then uses the host of the peer address, or else the host name
    #[arg(long, env = "LOCKSTEP_ADVERTISE_CLIENT", value_name = "HOST:PORT")]
    pub advertise_client: Option<String>,

    /// Peer address to advertise to members that do not have this replica in their --peers
    #[arg(long, env = "LOCKSTEP_ADVERTISE_PEER", value_name = "HOST:PORT")]
    pub advertise_peer: Option<String>,

    /// For the operator, whose pods share their options: POD=HOST:PORT, the client address to advertise if this replica
    /// runs in that pod. The peer address has the next port
    #[arg(long, hide = true, env = "LOCKSTEP_SITE_ADDRESSES", value_delimiter = ',', value_parser = site_address)]
    pub site_addresses: Vec<(String, String, u16)>,

    /// For the operator: the pod in which this replica runs
    #[arg(long, hide = true, env = "POD_NAME")]
    pub pod_name: Option<String>,

    /// File with the admin token, which mutating admin calls require. It is read on every call, so the token can be
    /// rotated without a restart
    #[arg(long, env = "LOCKSTEP_ADMIN_TOKEN_FILE", value_name = "FILE")]
    pub admin_token_file: Option<PathBuf>,

    /// The admin token. Prefer the file or the environment variable, because other users can see command lines
    #[arg(long, env = "LOCKSTEP_ADMIN_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    pub admin_token: Option<String>,

    /// Directory with this replica's tls.crt, tls.key and ca.crt, which enables mutual TLS. New files take effect
    /// without a restart
    #[arg(long, env = "LOCKSTEP_TLS_DIR", value_name = "DIR")]
    pub tls_dir: Option<PathBuf>,

    /// Whether clients must use TLS [default with --tls-dir: required]
    #[arg(long, env = "LOCKSTEP_TLS_CLIENTS", value_name = "MODE", value_enum, ignore_case = true)]
    pub tls_clients: Option<TlsMode>,

    /// Whether peers must use TLS. Byzantine peers always use it, with their own keys [default with --tls-dir:
    /// required]
    #[arg(long, env = "LOCKSTEP_TLS_PEERS", value_name = "MODE", value_enum, ignore_case = true)]
    pub tls_peers: Option<TlsMode>,

    /// Log level (error, warn, info, debug, trace or off), or a filter such as info,lockstep_replica=debug
    #[arg(long, env = "LOCKSTEP_LOG_LEVEL", value_name = "LEVEL", default_value = "info", value_parser = log_filter)]
    pub log_level: String,

    /// Log format
    #[arg(long, env = "LOCKSTEP_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,

    /// Interval between leader heartbeats, in milliseconds. Use the same value on all replicas
    #[arg(long, env = "LOCKSTEP_HEARTBEAT_MS", value_name = "MS", default_value_t = 50)]
    pub heartbeat_ms: u64,

    /// Shortest election timeout in milliseconds, at least four heartbeat intervals. A slow network extends it. Use the
    /// same value on all replicas
    #[arg(long, env = "LOCKSTEP_ELECTION_MS", value_name = "MS", default_value_t = 500)]
    pub election_ms: u64,

    /// Use no feature that this older release lacks, so that the service can go back to it. Set it on all replicas
    #[arg(long, env = "LOCKSTEP_COMPATIBLE_WITH", value_name = "RELEASE", value_parser = level_of_release)]
    pub compatible_with: Option<FeatureLevel>,

    /// Maximum number of client connections. A low limit on open files reduces it. Further connections can only make
    /// admin calls and health checks [default: by the memory limit; 10240 with 2 GiB]
    #[arg(long, env = "LOCKSTEP_MAX_CONNECTIONS", value_name = "COUNT")]
    pub max_connections: Option<usize>,

    /// Memory for the calls, requests, responses and watches of all clients; at most half of the memory limit
    /// [default: a third of the memory limit, at most 2 GiB]
    #[arg(long, env = "LOCKSTEP_CLIENT_MEMORY_BYTES", value_name = "BYTES")]
    pub client_memory_bytes: Option<usize>,

    /// Maximum number of concurrent calls and streams per connection; further ones wait [default: by the client memory]
    #[arg(long, env = "LOCKSTEP_MAX_STREAMS", value_name = "COUNT")]
    pub max_streams: Option<u32>,

    /// Maximum number of requests in flight per client stream; at the limit, the replica stops reading the stream
    #[arg(
        long,
        env = "LOCKSTEP_MAX_STREAM_REQUESTS",
        value_name = "COUNT",
        default_value_t = limits::STREAM_REQUESTS_MAX
    )]
    pub max_stream_requests: usize,

    /// Refuse client requests until a state has been restored into the new service. It has no effect on a service that
    /// has data
    #[arg(long, env = "LOCKSTEP_AWAIT_RESTORE")]
    pub await_restore: bool,

    /// Maximum number of event streams; further ones are refused [default: by the client memory]
    #[arg(long, env = "LOCKSTEP_MAX_WATCHERS", value_name = "COUNT")]
    pub max_watchers: Option<u16>,

    /// Maximum bytes of requests queued for processing; at the limit, the replica stops reading requests. A low memory
    /// limit reduces it
    #[arg(long, env = "LOCKSTEP_MAX_QUEUED_BYTES", value_name = "BYTES", default_value_t = 64 << 20)]
    pub max_queued_bytes: usize,

    /// Size of a preallocated log segment file: a multiple of 4096 between 8 MiB and 1 GiB. A volume that holds fewer
    /// than 12 such segments gets smaller ones
    #[arg(long, env = "LOCKSTEP_SEGMENT_BYTES", value_name = "BYTES", default_value_t = 64 << 20)]
    pub segment_bytes: u64,

    /// Maximum rate at which to send snapshots to lagging replicas, in bytes per second. By default, the disks and the
    /// network set the rate; a Byzantine service sends at most 64 MiB per second
    #[arg(long, env = "LOCKSTEP_SNAPSHOT_BANDWIDTH", value_name = "BYTES")]
    pub snapshot_bandwidth: Option<u64>,

    /// Bytes of log that the leader retains for a lagging but responsive replica. A replica that lags further needs a
    /// snapshot. With a large state, this grows by the same factor as the snapshot interval
    #[arg(long, env = "LOCKSTEP_RETAIN_BYTES", value_name = "BYTES", default_value_t = 256 << 20)]
    pub retain_bytes: u64,

    /// Time for which the replica keeps serving after SIGTERM, in milliseconds, so that load balancers can stop routing
    /// to it [default: 3000 in a Kubernetes pod, otherwise 0]
    #[arg(long, env = "LOCKSTEP_SHUTDOWN_DELAY_MS", value_name = "MS")]
    pub shutdown_delay_ms: Option<u64>,

    /// Interval between progress notifications to idle etcd watches that ask for them, such as 5s. At least 100ms
    #[arg(
        long,
        env = "LOCKSTEP_ETCD_PROGRESS_INTERVAL",
        value_name = "TIME",
        default_value = "10m",
        value_parser = etcd::progress_interval
    )]
    pub etcd_progress_interval: Duration,

    /// Compact the history of the etcd state machine automatically, and keep this many revisions (10000) or those of
    /// this time (90s, 30m, 1h). Use the same value on all replicas [default: only clients compact]
    #[arg(long, env = "LOCKSTEP_ETCD_COMPACTION", value_name = "REVISIONS|TIME", value_parser = etcd::retention)]
    pub etcd_compaction: Option<Retention>,

    /// Most operations in a branch of an etcd transaction, as etcd's --max-txn-ops. At most 16384
    #[arg(
        long,
        env = "LOCKSTEP_ETCD_MAX_TXN_OPS",
        value_name = "COUNT",
        default_value_t = etcd::TXN_OPERATIONS,
        value_parser = clap::value_parser!(u16).range(1..=lockstep_etcd::limits::TXN_TOTAL_MAX as i64)
    )]
    pub etcd_max_txn_ops: u16,

    /// Time after which an unused token of an etcd user expires, such as 1h. At least 1s
    #[arg(
        long,
        env = "LOCKSTEP_ETCD_TOKEN_TTL",
        value_name = "TIME",
        default_value = "5m",
        value_parser = etcd::token_ttl
    )]
    pub etcd_token_ttl: Duration,

    /// Let etcd's clients use TLS without a client certificate. They can do everything in etcd's API until its
    /// authentication is enabled
    #[arg(long, env = "LOCKSTEP_ETCD_CLIENT_CERTIFICATE_OPTIONAL")]
    pub etcd_client_certificate_optional: bool,

    /// Accept any client certificate from a trusted CA for etcd's API, and take its common name as the etcd user, as
    /// etcd's --client-cert-auth does
    #[arg(long, env = "LOCKSTEP_ETCD_COMMON_NAME_USERS")]
    pub etcd_common_name_users: bool,

    /// Directory for the native code of all replicas that `lockstep dev` runs, so that only one of them compiles it
    #[arg(long, hide = true, value_name = "DIR")]
    pub shared_code_dir: Option<PathBuf>,

    /// For tests: read even a small state from the volume, with this much memory for recent writes and for the cache
    #[arg(long, hide = true, value_name = "BYTES")]
    pub spill_bytes: Option<u32>,

    /// Exit when this process is not the replica's parent any more
    #[arg(long, hide = true, value_name = "PID")]
    pub parent_pid: Option<i32>,

    /// Faulty behaviours of this Byzantine replica, for tests
    #[cfg(feature = "faulty")]
    #[arg(long, env = "LOCKSTEP_FAULTY", value_name = "NAME,...")]
    pub faulty: Option<String>,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Whether a port also accepts plaintext.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum TlsMode {
    /// Accept TLS and plaintext.
    Optional,
    /// Refuse plaintext.
    Required,
}

fn fault_model(name: String) -> FaultModel {
    if name.eq_ignore_ascii_case("byzantine") { FaultModel::Byzantine } else { FaultModel::Crash }
}

fn site_address(text: &str) -> Result<(String, String, u16), &'static str> {
    let invalid = "expected POD=HOST:PORT";
    let (pod, address) = text.split_once('=').ok_or(invalid)?;
    let (host, port) = address.rsplit_once(':').ok_or(invalid)?;
    let port: u16 = port.parse().map_err(|_| invalid)?;
    // The peer address needs the next port.
    if port == u16::MAX {
        return Err(invalid);
    }
    Ok((pod.to_owned(), host.to_owned(), port))
}

fn is_host_and_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok()
}

fn any(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))
}

fn level_of_release(release: &str) -> Result<FeatureLevel, &'static str> {
    FeatureLevel::shared_with(release).ok_or("expected a release from 0.1.3 on, such as 0.1.3")
}

impl Default for Args {
    fn default() -> Self {
        Args {
            data_dir: PathBuf::new(),
            fault_model: FaultModel::Crash,
            client_listen: any(limits::CLIENT_PORT),
            peer_listen: any(limits::PEER_PORT),
            metrics_listen: any(limits::METRICS_PORT),
            web_listen: None,
            web_config: None,
            peers: Vec::new(),
            advertise_client: None,
            advertise_peer: None,
            site_addresses: Vec::new(),
            pod_name: None,
            admin_token_file: None,
            admin_token: None,
            tls_dir: None,
            tls_clients: None,
            tls_peers: None,
            log_level: "info".to_owned(),
            log_format: LogFormat::Text,
            heartbeat_ms: 50,
            election_ms: 500,
            compatible_with: None,
            max_connections: None,
            client_memory_bytes: None,
            max_streams: None,
            await_restore: false,
            max_watchers: None,
            max_stream_requests: limits::STREAM_REQUESTS_MAX,
            max_queued_bytes: 64 << 20,
            segment_bytes: 64 << 20,
            snapshot_bandwidth: None,
            retain_bytes: 256 << 20,
            shutdown_delay_ms: None,
            etcd_progress_interval: Duration::from_secs(600),
            etcd_compaction: None,
            etcd_client_certificate_optional: false,
            etcd_common_name_users: false,
            etcd_max_txn_ops: etcd::TXN_OPERATIONS,
            etcd_token_ttl: Duration::from_secs(300),
            shared_code_dir: None,
            spill_bytes: None,
            parent_pid: None,
            #[cfg(feature = "faulty")]
            faulty: None,
        }
    }
}

/// Run one replica of a replicated service.
#[derive(clap::Parser)]
#[command(name = "lockstep-replica", version)]
struct CommandLine {
    #[command(flatten)]
    args: Args,
}

impl Args {
    /// Parses the command line of `lockstep-replica`. It exits after a usage error, `--help` or `--version`.
    pub fn from_command_line() -> Self {
        <CommandLine as clap::Parser>::parse().args
    }

    /// Replaces the advertised addresses with those at which other sites reach this replica's pod, if there are any.
    #[must_use]
    pub fn at_site(mut self) -> Self {
        self.site_addresses.retain(|(pod, ..)| Some(pod) == self.pod_name.as_ref());
        if let Some((_, host, port)) = self.site_addresses.first() {
            self.advertise_client = Some(format!("{host}:{port}"));
            self.advertise_peer = Some(format!("{host}:{}", port + 1));
        }
        self
    }

    /// Validates value ranges and the constraints between options.
    pub fn check(&self) -> Result<(), RunError> {
        let invalid = |option: &'static str, reason: String| Err(RunError::Option { option, reason });
        if self.heartbeat_ms == 0 {
            return invalid("--heartbeat-ms", "must be at least 1".to_owned());
        }
        if self.election_ms < 4 * self.heartbeat_ms {
            let reason = format!(
                "{} ms is less than four heartbeats of {} ms; a delayed heartbeat would trigger an election",
                self.election_ms, self.heartbeat_ms
            );
            return invalid("--election-ms", reason);
        }
        if self.max_queued_bytes < 2 * limits::FRAME_BYTES_MAX || self.max_queued_bytes > u32::MAX as usize {
            let reason = format!("must be between {} and {}", 2 * limits::FRAME_BYTES_MAX, u32::MAX);
            return invalid("--max-queued-bytes", reason);
        }
        // A segment below 8 MiB may be too small for a batch that holds the largest block.
        if !(8 << 20..=1 << 30).contains(&self.segment_bytes) || !self.segment_bytes.is_multiple_of(4096) {
            return invalid("--segment-bytes", "must be a multiple of 4096 between 8 MiB and 1 GiB".to_owned());
        }
        if self.max_connections == Some(0) || self.max_streams == Some(0) {
            return invalid("--max-connections and --max-streams", "must be at least 1".to_owned());
        }
        if self.max_stream_requests < STREAM_REQUESTS_MIN {
            let reason = format!("must be at least {STREAM_REQUESTS_MIN}, the number of requests one client may send");
            return invalid("--max-stream-requests", reason);
        }
        if self.tls_dir.is_none() && (self.tls_clients.is_some() || self.tls_peers.is_some()) {
            return invalid("--tls-clients and --tls-peers", "need certificates; set --tls-dir".to_owned());
        }
        if self.tls_dir.is_none() && (self.etcd_client_certificate_optional || self.etcd_common_name_users) {
            let options = "--etcd-client-certificate-optional and --etcd-common-name-users";
            return invalid(options, "need certificates; set --tls-dir".to_owned());
        }
        if self.is_byzantine() && (self.web_listen.is_some() || self.web_config.is_some()) {
            let reason = "belong to `lockstep gateway` in the Byzantine model".to_owned();
            return invalid("--web-listen and --web-config", reason);
        }
        if let Err(reason) = log_filter(&self.log_level) {
            return invalid("--log-level", reason);
        }
        for address in self.peers.iter().chain(&self.advertise_client).chain(&self.advertise_peer) {
            if !is_host_and_port(address) {
                return invalid(
                    "--peers, --advertise-client or --advertise-peer",
                    format!("expected host:port, got {address:?}"),
                );
            }
        }
        Ok(())
    }

    /// Returns the client address to advertise, or an empty string if it is unknown.
    pub(crate) fn client_address(&self, bound: SocketAddr) -> String {
        match &self.advertise_client {
            Some(address) => address.clone(),
            None if bound.ip().is_unspecified() => String::new(),
            None => bound.to_string(),
        }
    }

    pub(crate) fn is_byzantine(&self) -> bool {
        self.fault_model == FaultModel::Byzantine
    }

    /// Returns the election timeout.
    pub(crate) fn election(&self) -> Duration {
        Duration::from_millis(self.election_ms)
    }

    /// Returns the time within which a peer must accept a connection or answer a ping, and the silence before a ping.
    /// Pings detect a machine that vanished without closing its connections.
    pub(crate) fn peer_timeout(&self) -> Duration {
        self.election().max(PEER_TIMEOUT_MIN)
    }

    /// Returns the time for which the replica keeps serving after a signal.
    pub(crate) fn shutdown_delay(&self) -> Duration {
        if let Some(millis) = self.shutdown_delay_ms {
            return Duration::from_millis(millis);
        }
        // The kubelet sets this variable in every container, so existing pods need no new argument.
        let is_in_pod = std::env::var_os("KUBERNETES_SERVICE_HOST").is_some();
        if is_in_pod { Duration::from_millis(POD_SHUTDOWN_DELAY_MS) } else { Duration::ZERO }
    }

    /// Returns the timing options of the consensus core.
    pub(crate) fn consensus(&self) -> lockstep_consensus::Options {
        lockstep_consensus::Options {
            heartbeat: self.heartbeat_ms.saturating_mul(1000),
            election: self.election_ms.saturating_mul(1000),
            ..lockstep_consensus::Options::default()
        }
    }

    /// Returns the options for serving snapshots and retaining the log.
    pub(crate) fn snapshots(&self) -> lockstep_engine::SnapshotOptions {
        lockstep_engine::SnapshotOptions {
            serve_bytes_per_second: self.snapshot_bandwidth,
            retain_bytes: self.retain_bytes,
            ..lockstep_engine::SnapshotOptions::default()
        }
    }

    /// Returns the source of the admin token, and checks that its file is readable.
    pub(crate) fn admin_token(&self) -> Result<AdminToken, RunError> {
        match (&self.admin_token_file, &self.admin_token) {
            (Some(path), _) => match std::fs::read_to_string(path) {
                Ok(_) => Ok(AdminToken::File(path.clone())),
                Err(source) => Err(RunError::AdminToken { path: path.clone(), source }),
            },
            (None, Some(token)) => Ok(AdminToken::Value(token.clone())),
            (None, None) => Ok(AdminToken::None),
        }
    }

    pub(crate) fn limit_options(&self) -> LimitOptions {
        let Args { max_connections, client_memory_bytes, max_queued_bytes, max_streams, max_watchers, .. } = *self;
        let has_tls = self.tls_dir.is_some();
        LimitOptions { has_tls, max_connections, client_memory_bytes, max_queued_bytes, max_streams, max_watchers }
    }

    /// Returns whether a port refuses plaintext, provided that the replica has certificates.
    pub(crate) fn requires_tls(&self, port: Port) -> bool {
        if port == Port::Peers {
            self.tls_peers != Some(TlsMode::Optional) || self.is_byzantine()
        } else {
            self.tls_clients != Some(TlsMode::Optional)
        }
    }

    /// Returns which of etcd's clients may connect without a certificate of this service.
    pub(crate) fn anonymous_etcd_clients(&self) -> Guests {
        let mut anonymous = Guests::default();
        anonymous.without_certificate = self.etcd_client_certificate_optional;
        anonymous.without_identity = self.etcd_common_name_users;
        anonymous
    }

    /// Starts logging to standard error. Does nothing if the process already has a log subscriber.
    pub fn start_logging(&self) {
        // `check` rejects an invalid filter later. Until then, log at the default level.
        let filter =
            EnvFilter::try_new(log_targets::expand(&self.log_level)).unwrap_or_else(|_| EnvFilter::new("info"));
        let logs = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_ansi(std::io::stderr().is_terminal())
            .with_writer(std::io::stderr);
        // An error only means that a subscriber is already installed.
        let _ = match self.log_format {
            LogFormat::Text => logs.try_init(),
            // Like the operator, put an event's fields at the top level of the object, next to level and time.
            LogFormat::Json => {
                logs.json().flatten_event(true).with_current_span(false).with_span_list(false).try_init()
            }
        };
    }
}

/// Validates a log filter. `EnvFilter` alone would take a misspelled level for a module name and then log nothing.
fn log_filter(text: &str) -> Result<String, String> {
    let is_level = |level: &str| !level.is_empty() && level.parse::<LevelFilter>().is_ok();
    let ends_in_level = |directive: &str| directive.rsplit('=').next().is_some_and(is_level);
    if text.split(',').all(ends_in_level) && EnvFilter::try_new(text).is_ok() {
        return Ok(text.to_owned());
    }
    Err(format!(
        "{text:?} is not a valid log level; use error, warn, info, debug, trace, off, or a filter such as \
         info,lockstep_replica=debug"
    ))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn default_matches_command_line_defaults() {
        let parsed = Cli::try_parse_from(["replica", "--data-dir=data"]).expect("no other option is needed").args;
        assert_eq!(format!("{parsed:?}"), format!("{:?}", Args { data_dir: "data".into(), ..Args::default() }));
        parsed.check().expect("the default is valid");
    }

    #[test]
    fn short_election_timeout_is_rejected() {
        let args = Args { election_ms: 150, ..Args::default() };
        let error = args.check().expect_err("three heartbeats are too few");
        assert_eq!(
            error.to_string(),
            "--election-ms: 150 ms is less than four heartbeats of 50 ms; a delayed heartbeat would trigger an election"
        );
    }

    #[test]
    fn invalid_log_level_is_rejected() {
        for level in ["loud", "info,loud", "lockstep_replica=loud", ""] {
            let reason = format!(
                "{level:?} is not a valid log level; use error, warn, info, debug, trace, off, or a filter such as \
                 info,lockstep_replica=debug"
            );
            let options = ["replica", "--data-dir=data", "--log-level", level];
            let error = Cli::try_parse_from(options).map(|_| ()).expect_err("invalid level");
            assert!(error.to_string().contains(&reason), "{error}");
            let error = Args { log_level: level.to_owned(), ..Args::default() }.check().expect_err("invalid level");
            assert_eq!(error.to_string(), format!("--log-level: {reason}"));
        }
        for level in ["debug", "WARN", "info,lockstep_replica=debug"] {
            Args { log_level: level.to_owned(), ..Args::default() }.check().expect(level);
        }
    }

    #[test]
    fn peer_address_without_port_is_rejected() {
        let args = Args { peers: vec!["localhost".to_owned()], ..Args::default() };
        let error = args.check().expect_err("a port is needed");
        assert_eq!(
            error.to_string(),
            "--peers, --advertise-client or --advertise-peer: expected host:port, got \"localhost\""
        );
    }
}
