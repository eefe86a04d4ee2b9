//! A test harness that runs the replicas of a service as processes. Each replica has its own loopback address, so tests
//! never share a port.

use std::fs::{self, File};
use std::future::Future;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use hyper_util::rt::TokioIo;
use lockstep_tls::Certificates;
use lockstep_types::{FaultModel, Genesis, NotReadyCode, ReplicaId, ServiceId};
use lockstep_wire::v1::admin_client::AdminClient;
use lockstep_wire::v1::client_client::ClientClient;
use lockstep_wire::v1::key_value_client::KeyValueClient;
use lockstep_wire::v1::machine_client::MachineClient;
use lockstep_wire::v1::{self, GenesisRequest, StatusRequest};
use lockstep_wire::{ReplicaStatus, Role, StatusReport, limits};
use rustix::process::Signal;
use rustls::ClientConfig;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

/// The timeout of all waits. It suits a slow machine, and a passing test never reaches it.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// The admin token of all test services.
pub const TOKEN: &str = "a token for tests";
/// The environment variable that holds the options, one per line, for a replica hosted by the test binary.
pub const HOSTED_OPTIONS: &str = "HOSTED_REPLICA_OPTIONS";

/// Polls `probe` until it returns a value. Panics after [`TIMEOUT`].
pub async fn eventually<T, F: Future<Output = Option<T>>>(what: &str, probe: impl FnMut() -> F) -> T {
    within(TIMEOUT, what, probe).await
}

/// Like [`eventually`], with another timeout.
pub async fn within<T, F: Future<Output = Option<T>>>(limit: Duration, what: &str, mut probe: impl FnMut() -> F) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = probe().await {
            return found;
        }
        assert!(started.elapsed() < limit, "timed out after {limit:?} waiting until {what}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Returns a loopback address that no other test uses.
pub fn address() -> Ipv4Addr {
    /// The addresses of one test process.
    const BLOCK: u32 = 2048;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    assert!(number < BLOCK, "more replicas than addresses");
    Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 0).to_bits() + std::process::id() % 8000 * BLOCK + number)
}

/// Returns a channel that uses TLS if it has credentials.
pub fn channel(address: String, credentials: Option<Certificates>) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    let endpoint = endpoint.timeout(Duration::from_secs(20));
    let Some(credentials) = credentials else { return endpoint.connect_timeout(Duration::from_secs(1)).connect_lazy() };
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        let (address, config) = (address.clone(), credentials.current().client_config());
        async move { connect_tls(&address, config).await.map(TokioIo::new) }
    }))
}

/// Opens a TLS connection.
pub async fn connect_tls(address: &str, config: Arc<ClientConfig>) -> std::io::Result<TlsStream<TcpStream>> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    TlsConnector::from(config).connect("replica".try_into().expect("a valid name"), socket).await
}

/// One replica: its data directory, its address and, while it runs, its process.
pub struct Replica {
    pub ip: Ipv4Addr,
    pub data: PathBuf,
    /// The executable for the next start.
    pub program: PathBuf,
    log: PathBuf,
    options: Vec<String>,
    /// The size of a private in-memory file system for the data directory, if any.
    disk: Option<u32>,
    /// The options of `ulimit` for the next start, if any.
    pub ulimit: Option<String>,
    /// The environment variables for the next start.
    pub variables: Vec<(&'static str, String)>,
    /// The client certificate with which [`Self::channel`] connects. Without one, it uses plaintext.
    pub credentials: Option<Certificates>,
    child: Option<Child>,
}

impl Replica {
    fn new(dir: &TempDir, ip: Ipv4Addr, peers: &str) -> Self {
        let data = dir.path().join(format!("data-{ip}"));
        let log = dir.path().join(format!("log-{ip}"));
        let options = vec![
            format!("--data-dir={}", data.display()),
            format!("--client-listen={ip}:{}", limits::CLIENT_PORT),
            format!("--peer-listen={ip}:{}", limits::PEER_PORT),
            format!("--metrics-listen={ip}:{}", limits::METRICS_PORT),
            format!("--peers={peers}"),
            format!("--admin-token={TOKEN}"),
            // Zero-filling a segment of the default size takes longer than most tests.
            format!("--segment-bytes={}", 8 << 20),
            format!("--parent-pid={}", std::process::id()),
            "--log-level=debug,h2=info,hyper=info,tower=info".to_owned(),
        ];
        let program = env!("CARGO_BIN_EXE_lockstep-replica").into();
        Replica {
            ip,
            data,
            program,
            log,
            options,
            disk: None,
            ulimit: None,
            variables: Vec::new(),
            credentials: None,
            child: None,
        }
    }

    /// Sets an option, given as `--name` or `--name=value`, for the next start.
    pub fn option(&mut self, option: &str) {
        self.options.retain(|other| other.split('=').next() != option.split('=').next());
        self.options.push(option.to_owned());
    }

    /// Puts the data directory on a file system of `bytes` from the next start. The file system disappears with the
    /// process.
    pub fn small_disk(&mut self, bytes: u32) {
        fs::create_dir_all(&self.data).expect("create the directory");
        self.disk = Some(bytes);
        let namespaces = Command::new("unshare").args(["--user", "--map-root-user", "--mount", "true"]).status();
        assert!(namespaces.is_ok_and(|status| status.success()), "a small disk needs user and mount namespaces");
    }

    fn command(&self) -> Command {
        let program = &self.program;
        if let Some(options) = &self.ulimit {
            let mut command = Command::new("sh");
            command.args(["-c", &format!("ulimit {options} && exec \"$@\""), "sh"]).arg(program);
            return command;
        }
        let Some(bytes) = self.disk else { return Command::new(program) };
        let mut command = Command::new("unshare");
        let script = "mount -t tmpfs -o size=$1 tmpfs \"$2\" && shift 2 && exec \"$@\"";
        command.args(["--user", "--map-root-user", "--mount", "sh", "-c", script, "sh"]);
        command.arg(bytes.to_string()).arg(&self.data).arg(program);
        command
    }

    pub fn start(&mut self) {
        self.spawn(self.command().args(&self.options).env_clear().envs(self.variables.clone()));
    }

    /// Starts the replica inside a new process of this test binary, running the named test.
    pub fn start_hosted_by(&mut self, test: &str) {
        let mut command = Command::new(std::env::current_exe().expect("find the test binary"));
        command
            .args(["--exact", test, "--nocapture", "--include-ignored"])
            .env_clear()
            .env(HOSTED_OPTIONS, self.options.join("\n"));
        self.spawn(&mut command);
    }

    fn spawn(&mut self, command: &mut Command) {
        let log = File::options().create(true).append(true).open(&self.log).expect("create the file");
        let child = command
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        assert!(self.child.is_none(), "{} is already running", self.ip);
        self.child = Some(child.expect("start the replica"));
    }

    /// Moves the data directory of a stopped replica away, as if its disk had been replaced. Returns the new path.
    pub fn lose_disk(&mut self) -> PathBuf {
        assert!(self.child.is_none(), "{} is still running", self.ip);
        let kept = self.data.with_extension("kept");
        fs::rename(&self.data, &kept).expect("modify the test directory");
        kept
    }

    /// Flips a bit of `text` in the first segment of the log.
    pub fn damage_log(&self, text: &str) {
        let file = self.data.join("wal-000000000001.log");
        let mut bytes = fs::read(&file).expect("the file exists");
        let at = bytes.windows(text.len()).position(|window| window == text.as_bytes()).expect("the log has the text");
        bytes[at] ^= 1;
        fs::write(&file, bytes).expect("modify the file");
    }

    pub fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().expect("control the child process").is_none())
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the replica is running");
        child.kill().expect("control the child process");
        child.wait().expect("control the child process");
    }

    /// Returns whether the process has a thread with this name.
    #[cfg(target_os = "linux")]
    pub fn has_thread(&self, name: &str) -> bool {
        let id = self.child.as_ref().expect("the replica is running").id();
        let mut threads = fs::read_dir(format!("/proc/{id}/task")).expect("list the threads").flatten();
        threads.any(|thread| fs::read_to_string(thread.path().join("comm")).is_ok_and(|it| it.trim_end() == name))
    }

    /// Sends a signal. For SIGSTOP, waits until the process has stopped, because its threads keep running briefly.
    pub fn signal(&self, signal: Signal) {
        let child = self.child.as_ref().expect("the replica is running");
        let pid = rustix::process::Pid::from_child(child);
        rustix::process::kill_process(pid, signal).expect("control the child process");
        if signal == Signal::STOP {
            rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::UNTRACED)
                .expect("control the child process");
        }
    }

    /// Returns the data directory as the process sees it, which includes a [small disk](Self::small_disk).
    pub fn mounted_data(&self) -> PathBuf {
        let id = self.child.as_ref().expect("the replica is running").id();
        PathBuf::from(format!("/proc/{id}/root{}", self.data.display()))
    }

    /// Returns the peak resident memory of the process, in bytes.
    pub fn memory_peak(&self) -> u64 {
        let id = self.child.as_ref().expect("the replica is running").id();
        let status = fs::read_to_string(format!("/proc/{id}/status")).expect("read the process status");
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the status has VmHWM");
        let kilobytes: u64 = line.trim().trim_end_matches(" kB").parse().expect("a number");
        kilobytes << 10
    }

    /// Waits for the process to exit.
    pub async fn exited(&mut self) -> ExitStatus {
        let child = self.child.as_mut().expect("the replica is running");
        let started = Instant::now();
        loop {
            if let Some(status) = child.try_wait().expect("control the child process") {
                self.child = None;
                return status;
            }
            assert!(started.elapsed() < TIMEOUT, "{} did not exit", self.ip);
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Returns everything that the replica has logged, over all its starts.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub fn client_address(&self) -> String {
        format!("{}:{}", self.ip, limits::CLIENT_PORT)
    }

    pub fn peer_address(&self) -> String {
        format!("{}:{}", self.ip, limits::PEER_PORT)
    }

    pub fn metrics_address(&self) -> String {
        format!("{}:{}", self.ip, limits::METRICS_PORT)
    }

    pub fn channel(&self) -> Channel {
        channel(self.client_address(), self.credentials.clone())
    }

    pub fn kv(&self) -> KeyValueClient<Channel> {
        KeyValueClient::new(self.channel())
    }

    pub fn client(&self) -> ClientClient<Channel> {
        ClientClient::new(self.channel()).max_decoding_message_size(limits::FRAME_BYTES_MAX)
    }

    pub fn machine(&self) -> MachineClient<Channel> {
        MachineClient::new(self.channel())
    }

    pub fn admin(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel())
    }

    pub async fn status_report(&self) -> Option<StatusReport> {
        let answer = timeout(Duration::from_secs(2), self.admin().status(StatusRequest {})).await.ok()?.ok()?;
        Some(StatusReport::try_from(answer.into_inner()).expect("a valid status"))
    }

    pub async fn status(&self) -> Option<ReplicaStatus> {
        Some(self.status_report().await?.status)
    }

    /// Waits until the replica reports this not-ready code. `None` stands for ready.
    pub async fn reports(&self, code: Option<NotReadyCode>) -> ReplicaStatus {
        let probe = || async { self.status_report().await.filter(|report| report.not_ready_code == code) };
        eventually(&format!("the not-ready code is {code:?}"), probe).await.status
    }

    /// Waits until the replica answers, and returns its status.
    pub async fn up(&self) -> ReplicaStatus {
        eventually("the replica answers", || self.status()).await
    }

    /// Puts a value. Retries once if the outcome is unknown because the leader failed; the same put is harmless twice.
    pub async fn put(&self, key: &str, value: &str) -> Result<u64, Status> {
        let put = v1::PutRequest { key: key.to_owned().into(), value: value.to_owned().into() };
        let answer = match self.kv().put(put.clone()).await {
            Err(status) if status.code() == Code::Unknown => self.kv().put(put).await,
            answer => answer,
        };
        answer.map(|answer| answer.into_inner().version)
    }

    pub async fn get(&self, key: &str) -> Result<Option<String>, Status> {
        let answer = self.kv().get(v1::GetRequest { key: key.to_owned().into() }).await?.into_inner();
        Ok(answer.found.then(|| String::from_utf8(answer.value.to_vec()).expect("the value is UTF-8")))
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            eprintln!("--- log of {}\n{}", self.ip, self.log());
        }
    }
}

/// The replicas of one service.
pub struct Service {
    pub replicas: Vec<Replica>,
    pub genesis: Option<Genesis>,
    dir: TempDir,
}

impl Service {
    /// Starts replicas that have no genesis.
    pub async fn without_genesis(count: usize) -> Self {
        let mut service = Self::stopped(count);
        service.replicas.iter_mut().for_each(Replica::start);
        for replica in &service.replicas {
            replica.up().await;
        }
        service
    }

    /// Creates replicas without starting them.
    pub fn stopped(count: usize) -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        let ips: Vec<Ipv4Addr> = (0..count).map(|_| address()).collect();
        let peers: Vec<String> = ips.iter().map(|ip| format!("{ip}:{}", limits::PEER_PORT)).collect();
        let replicas = ips.iter().map(|ip| Replica::new(&dir, *ip, &peers.join(","))).collect();
        Service { replicas, genesis: None, dir }
    }

    /// Starts and bootstraps a service, and waits for a leader.
    pub async fn bootstrapped(count: usize) -> Self {
        Self::bootstrapped_with(count, |_| {}).await
    }

    /// Like [`Self::bootstrapped`], with a modified genesis.
    pub async fn bootstrapped_with(count: usize, change: impl FnOnce(&mut Genesis)) -> Self {
        let mut service = Self::without_genesis(count).await;
        service.bootstrap_with(change).await;
        service.leader().await;
        service
    }

    /// Waits until all running replicas report the same height and the same execution digest.
    pub async fn digests_agree(&mut self) {
        let running: Vec<&Replica> =
            self.replicas.iter_mut().filter_map(|replica| replica.is_running().then_some(&*replica)).collect();
        eventually("all replicas have the same digest", || async {
            let mut states = Vec::new();
            for replica in &running {
                let status = replica.status().await?;
                assert_eq!(status.divergence, None);
                states.push((status.applied, status.digest?));
            }
            states.iter().all(|state| *state == states[0]).then_some(())
        })
        .await;
    }

    /// Adds a stopped replica at an address that is not in the others' `--peers`. Returns its index.
    pub fn newcomer(&mut self) -> usize {
        let peers: Vec<String> = self.replicas.iter().map(Replica::peer_address).collect();
        let mut replica = Replica::new(&self.dir, address(), &peers.join(","));
        let advertised = replica.peer_address();
        replica.option(&format!("--advertise-peer={advertised}"));
        self.replicas.push(replica);
        self.replicas.len() - 1
    }

    /// Sends every replica a genesis that lists all of them as voters.
    pub async fn bootstrap(&mut self) {
        self.bootstrap_with(|_| {}).await;
    }

    /// Like [`Self::bootstrap`], with a modified genesis.
    pub async fn bootstrap_with(&mut self, change: impl FnOnce(&mut Genesis)) {
        let mut voters = Vec::new();
        for replica in &self.replicas {
            voters.push(replica.up().await.replica);
        }
        let mut genesis = genesis(1, voters);
        change(&mut genesis);
        for replica in &self.replicas {
            assert!(offer(replica, &genesis, TOKEN).await.expect("a valid genesis"), "the genesis is new");
        }
        self.genesis = Some(genesis);
    }

    /// Waits until all running replicas are ready and agree on a running leader. Returns the leader's index.
    pub async fn leader(&mut self) -> usize {
        let running: Vec<usize> = (0..self.replicas.len()).filter(|index| self.replicas[*index].is_running()).collect();
        let replicas = &self.replicas;
        eventually("all replicas follow one leader", || async {
            let mut leads = None;
            let mut named = Vec::new();
            for index in &running {
                let status = replicas[*index].status().await?;
                if status.role == Role::Leader {
                    leads = Some((*index, status.replica));
                }
                named.push(status.leader?);
                status.is_ready().then_some(())?;
            }
            let (index, leader) = leads?;
            named.iter().all(|named| *named == leader).then_some(index)
        })
        .await
    }
}

/// Returns a genesis with these voters and a service id derived from `number`.
pub fn genesis(number: u8, voters: Vec<ReplicaId>) -> Genesis {
    Genesis {
        service: ServiceId::from_bytes([number; 16]),
        fault_model: FaultModel::Crash,
        voters,
        machine: "KeyValue".to_owned(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    }
}

/// Sends a genesis to a replica. Returns whether it was new to the replica.
pub async fn offer(replica: &Replica, genesis: &Genesis, token: &str) -> Result<bool, Status> {
    let request = with_token(GenesisRequest { genesis: genesis.encode().into() }, token);
    replica.admin().genesis(request).await.map(|answer| answer.into_inner().created)
}

pub fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().expect("a valid header value"));
    request
}

pub fn with_key<T>(message: T, key: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("idempotency-key", key.parse().expect("a valid header value"));
    request
}
