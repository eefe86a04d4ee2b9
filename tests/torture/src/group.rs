//! A group: the replica processes of one service, each with its own address, connected through faultable proxies.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::future::join_all;
use lockstep_bench::process::{Process, loopback};
use lockstep_bench::{BenchError, bootstrap};
use lockstep_client::proof::{AdminPin, SecretKey, Signer as _};
use lockstep_client::{AdminClient, Credentials, ReplicaStatus, Role, Routes};
use lockstep_types::{Genesis, ReplicaId, ServiceId};
use lockstep_wire::limits;
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::admin::Admin;
use crate::api::guest::REQUESTED_FAILURE;
use crate::corruption::Corruption;
use crate::disk::Disk;
use crate::network::Network;
use crate::service::{Endpoints, Service};
use crate::switch::{self, Cable};

/// The number of addresses that each group has for its replicas.
const REPLICAS_MAX: usize = 4;
/// The port of the first group's gateway.
const GATEWAY_PORT: u16 = 7300;
/// The time that a group may take to recover after a fault. It is generous for busy machines, and still detects a hang.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Parts of log lines that no injected fault explains. A replica may repair such a problem before a client notices it.
const ALARMS: [&str; 4] = [
    "suspected state divergence",
    "differs from that of a quorum",
    "the data directory is a copy",
    "the service has lost blocks",
];
/// The interval between two status polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout of a status call.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The snapshot interval and the retained log are small. Every run therefore takes snapshots and compacts its logs, and
/// a replica that is down for a second needs a snapshot.
const SNAPSHOT_BYTES: u64 = 64 << 10;
const RETAIN_BYTES: u64 = 64 << 10;
const SEGMENT_BYTES: u64 = 8 << 20;
/// The memory for the recent writes of a state on the disk.
const SPILL_BYTES: u64 = 8 << 10;
/// The time for which a replica runs on a full disk before it is restarted on that disk.
const FULL_DISK_TIME: Duration = Duration::from_millis(500);
/// The time to wait for a replica with a failed disk to exit before its status is queried.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The programs under test.
#[derive(clap::Args, Clone)]
pub(crate) struct Programs {
    /// The release build of lockstep-replica
    #[arg(long, value_name = "FILE", default_value = "target/release/lockstep-replica")]
    replica: PathBuf,

    /// The release build of lockstep
    #[arg(long, value_name = "FILE", default_value = "target/release/lockstep")]
    cli: PathBuf,

    /// The two modules between which the WebAssembly services change
    #[arg(long, value_name = "FILE", num_args = 2)]
    #[arg(default_values = ["target/machines/registers-rust.wasm", "target/machines/registers-typescript.wasm"])]
    guests: Vec<PathBuf>,
}

/// A running group. Dropping it ends its processes.
pub(crate) struct Group {
    replicas: Vec<Replica>,
    gateway: Option<Process>,
    pub(crate) network: Network,
    pub(crate) endpoints: Endpoints,
    pub(crate) admin: Admin,
    pub(crate) guests: Vec<PathBuf>,
}

struct Replica {
    name: String,
    program: PathBuf,
    options: Vec<String>,
    log: PathBuf,
    process: Process,
    client: SocketAddr,
    admin: AdminClient,
    data: PathBuf,
    /// Its own disk. `None` without `--own-namespaces`.
    disk: Option<Disk>,
    /// Its network cable. `None` without `--own-namespaces`.
    cable: Option<Cable>,
}

impl Group {
    /// Creates `folder` and starts a new service in it. `number` is the zero-based index of the group in this run.
    pub(crate) async fn start(
        programs: &Programs,
        service: Service,
        folder: &Path,
        number: u8,
        own_namespaces: bool,
    ) -> Result<Self, BenchError> {
        let failed = |what: &str, error: io::Error| BenchError::Failed(format!("failed to {what}: {error}"));
        fs::create_dir_all(folder).map_err(|error| failed("create the group's directory", error))?;
        let token = format!("{:032x}", rand::random::<u128>());
        let token_file = folder.join("admin-token");
        fs::write(&token_file, &token).map_err(|error| failed("write the admin token", error))?;
        let address = |replica: usize, port: u16| {
            let replica = u8::try_from(replica).expect("there are few replicas") + 1;
            let own = if own_namespaces { [10, 53, number, replica].into() } else { loopback(number * 8 + replica) };
            SocketAddr::from((own, port))
        };
        // Each directed link has its own proxy port, which is unique across all groups.
        let entrance = |(from, to): (usize, usize)| {
            let link = (usize::from(number) * REPLICAS_MAX + from) * REPLICAS_MAX + to;
            let host = if own_namespaces { switch::ADDRESS } else { address(to, 0).ip() };
            SocketAddr::from((host, limits::PEER_PORT + 100 + u16::try_from(link).expect("there are few groups")))
        };
        let network = Network::start(service.replicas(), entrance, |to| address(to, limits::PEER_PORT))
            .await
            .map_err(|error| failed("start the proxies between the replicas", error))?;
        let mut replicas = Vec::new();
        for replica in 0..service.replicas() {
            let name = format!("r{}", replica + 1);
            let data = folder.join(&name);
            let disk = own_namespaces.then(|| Disk::new(&format!("g{number}{name}"), &data)).transpose()?;
            let peers: Vec<String> = (0..service.replicas())
                .filter(|&to| to != replica)
                .map(|to| entrance((replica, to)).to_string())
                .collect();
            let client = address(replica, limits::CLIENT_PORT);
            let cable = own_namespaces.then(|| Cable::create(number, replica, client.ip())).transpose()?;
            let data = data.join("data");
            let mut options = vec![
                format!("--data-dir={}", data.display()),
                format!("--client-listen={client}"),
                format!("--peer-listen={}", address(replica, limits::PEER_PORT)),
                format!("--metrics-listen={}", address(replica, limits::METRICS_PORT)),
                format!("--peers={}", peers.join(",")),
                format!("--admin-token-file={}", token_file.display()),
                format!("--segment-bytes={SEGMENT_BYTES}"),
                format!("--retain-bytes={RETAIN_BYTES}"),
            ];
            options.extend((service == Service::Byzantine).then(|| "--fault-model=byzantine".to_owned()));
            // Half of the replicas read their state from the disk.
            options.extend((replica % 2 == 0).then(|| format!("--spill-bytes={SPILL_BYTES}")));
            let mut program = programs.replica.clone();
            if let Some(cable) = &cable {
                let [enter, end @ ..] = cable.enter();
                options.splice(..0, end.into_iter().chain([program.display().to_string()]));
                program = enter.into();
            }
            let log = folder.join(format!("{name}.log"));
            let process = Process::start(&name, &program, &options, &log)?;
            let admin = AdminClient::connect(&client.to_string(), None)
                .map_err(|error| BenchError::Failed(error.to_string()))?
                .with_timeout(STATUS_TIMEOUT);
            replicas.push(Replica { name, program, options, log, process, client, admin, data, disk, cable });
        }
        let credentials = create_service(service, &mut replicas, &token).await?;
        let gateway = credentials.as_ref().map(|_| (loopback(1), GATEWAY_PORT + u16::from(number)).into());
        let clients = replicas.iter().map(|replica| replica.client).collect();
        let endpoints = Endpoints { service, replicas: clients, gateway, credentials };
        let admin = Admin::new(&programs.cli, folder, &endpoints, token)?;
        let mut group = Group { replicas, gateway: None, network, endpoints, admin, guests: programs.guests.clone() };
        if service.has_guest() {
            group.admin.deploy(&group.guests[0]).await?;
        }
        group.restart_gateway()?;
        Ok(group)
    }

    /// Returns an error if a process has exited unexpectedly.
    pub(crate) fn check(&mut self) -> Result<(), BenchError> {
        self.gateway.iter_mut().try_for_each(Process::check)?;
        self.replicas.iter_mut().try_for_each(|replica| replica.process.check())
    }

    /// Returns an error if any log contains a panic, even one that its process survived, or one of the [`ALARMS`].
    pub(crate) fn check_logs(&self) -> Result<(), BenchError> {
        let gateway = self.gateway.as_ref().map(|_| self.admin.gateway_log());
        for log in self.replicas.iter().map(|replica| &replica.log).chain(&gateway) {
            let text = fs::read(log).map_err(|error| BenchError::Failed(format!("failed to read a log: {error}")))?;
            let text = String::from_utf8_lossy(&text);
            let is_panic = |line: &str| line.contains("panicked at") && !line.contains(REQUESTED_FAILURE);
            let is_alarm = |line: &str| ALARMS.iter().any(|alarm| line.contains(alarm));
            if let Some(line) = text.lines().find(|line| is_panic(line) || is_alarm(line)) {
                return Err(BenchError::Failed(format!("{}: {line}", log.display())));
            }
        }
        Ok(())
    }

    /// Waits until all replicas are ready, and returns the index of the leader.
    pub(crate) async fn wait_until_ready(&mut self) -> Result<usize, BenchError> {
        let began = Instant::now();
        loop {
            self.check()?;
            let statuses = join_all(self.replicas.iter().map(|replica| replica.admin.status())).await;
            let problems: Vec<String> = self
                .replicas
                .iter()
                .zip(&statuses)
                .filter_map(|(replica, status)| {
                    let reason = match status {
                        Ok(status) => status.not_ready.clone()?,
                        Err(error) => error.to_string(),
                    };
                    Some(format!("{}: {reason}", replica.name))
                })
                .collect();
            for (replica, status) in self.replicas.iter().zip(&statuses) {
                if let Some(reason) = status.as_ref().ok().and_then(forbidden_state) {
                    return Err(BenchError::Failed(format!("{} {reason}", replica.name)));
                }
            }
            let leads = |status: &ReplicaStatus| status.role == Role::Leader;
            let leader = statuses.iter().position(|status| status.as_ref().is_ok_and(leads));
            if let (true, Some(leader)) = (problems.is_empty(), leader) {
                return Ok(leader);
            }
            if began.elapsed() > RECOVERY_TIMEOUT {
                let problems = if problems.is_empty() { "there is no leader".to_owned() } else { problems.join("; ") };
                return Err(BenchError::Failed(format!(
                    "not ready {RECOVERY_TIMEOUT:?} after the last fault: {problems}"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends a signal to a replica.
    pub(crate) fn signal(&self, replica: usize, signal: Signal) -> Result<(), BenchError> {
        self.replicas[replica].process.signal(signal)
    }

    /// Waits for a killed replica to exit, then restarts it.
    pub(crate) async fn restart(&mut self, replica: usize) -> Result<(), BenchError> {
        let replica = &mut self.replicas[replica];
        replica.wait_for_exit().await?;
        replica.process = Process::start(&replica.name, &replica.program, &replica.options, &replica.log)?;
        Ok(())
    }

    /// Kills a replica and restarts it.
    pub(crate) async fn crash(&mut self, replica: usize) -> Result<(), BenchError> {
        self.signal(replica, Signal::KILL)?;
        self.restart(replica).await
    }

    /// Kills the gateway, if it runs, and starts it again.
    pub(crate) fn restart_gateway(&mut self) -> Result<(), BenchError> {
        self.gateway = None;
        self.gateway = self.endpoints.gateway.map(|address| self.admin.start_gateway(address)).transpose()?;
        Ok(())
    }

    /// Returns the identity of a replica that is ready.
    pub(crate) async fn identity(&self, replica: usize) -> Result<ReplicaId, BenchError> {
        let status = self.replicas[replica].admin.clone().with_timeout(RECOVERY_TIMEOUT).status().await;
        status.map(|status| status.replica).map_err(|error| BenchError::Failed(error.to_string()))
    }

    /// Kills a replica, and starts an empty one at its address.
    pub(crate) async fn wipe(&mut self, replica: usize) -> Result<(), BenchError> {
        let Replica { process, data, .. } = &mut self.replicas[replica];
        process.kill()?;
        fs::remove_dir_all(data).map_err(|error| BenchError::Failed(format!("failed to delete data: {error}")))?;
        self.restart(replica).await
    }

    /// Waits for killed replicas to exit, then flips one bit in the files of each.
    pub(crate) async fn corrupt_files(&mut self, replicas: impl IntoIterator<Item = usize>) -> Result<(), BenchError> {
        let mut corruption = Corruption::default();
        for replica in replicas {
            let replica = &mut self.replicas[replica];
            replica.wait_for_exit().await?;
            let flipped = corruption.flip_bit(&replica.data);
            flipped.map_err(|error| BenchError::Failed(format!("failed to damage a file: {error}")))?;
        }
        Ok(())
    }

    /// Pulls a replica's cable until `meanwhile` completes, and verifies that the replica is unreachable in that time.
    pub(crate) async fn unplug(
        &self,
        replica: usize,
        meanwhile: impl Future<Output = Result<(), BenchError>>,
    ) -> Result<(), BenchError> {
        let Replica { name, client, cable: Some(cable), .. } = &self.replicas[replica] else { return Ok(()) };
        cable.pull()?;
        tokio::select! {
            done = meanwhile => done?,
            Ok(_) = TcpStream::connect(client) => {
                return Err(BenchError::Failed(format!("{name} is reachable although its cable is pulled")));
            }
        }
        cable.plug()
    }

    /// Copies each disk to a permanent directory next to its replica's log, because the disks disappear with the group.
    pub(crate) fn save(&mut self) -> Result<(), BenchError> {
        for replica in &mut self.replicas {
            let Some(disk) = &replica.disk else { continue };
            replica.process.kill()?;
            // The disk may have been shut down.
            disk.remount()?;
            disk.save(&replica.log.with_extension("data"))?;
        }
        Ok(())
    }

    /// Cuts the power of some replicas and restarts them after `meanwhile`. Data that the kernel had not written is
    /// lost.
    pub(crate) async fn cut_power(
        &mut self,
        targets: &[usize],
        meanwhile: impl Future<Output = Result<(), BenchError>>,
    ) -> Result<(), BenchError> {
        // Fail the disks first. A killed process finishes a sync that is in progress, and that sync would succeed.
        targets.iter().filter_map(|replica| self.replicas[*replica].disk.as_ref()).try_for_each(Disk::fail)?;
        for &replica in targets {
            self.signal(replica, Signal::KILL)?;
        }
        for &replica in targets {
            self.replicas[replica].wait_for_exit().await?;
        }
        meanwhile.await?;
        targets.iter().filter_map(|replica| self.replicas[*replica].disk.as_ref()).try_for_each(Disk::remount)?;
        for &replica in targets {
            self.restart(replica).await?;
        }
        Ok(())
    }

    /// Fails the disk of a running replica, then restarts the replica on what the disk kept. The replica must exit by
    /// itself, unless it has nothing to write to its log.
    pub(crate) async fn break_disk(&mut self, number: usize) -> Result<(), BenchError> {
        let replica = &mut self.replicas[number];
        let Some(disk) = &replica.disk else { return Ok(()) };
        disk.fail()?;
        match timeout(RECOVERY_TIMEOUT, replica.wait_for_failure()).await {
            Ok(exited) => exited?,
            Err(_) => return Err(BenchError::Failed(format!("{} keeps running after its disk failed", replica.name))),
        }
        replica.disk.iter().try_for_each(Disk::remount)?;
        self.restart(number).await
    }

    /// Fills a replica's disk and restarts the replica on it. Frees the space when `meanwhile` completes. The replica
    /// is allowed to exit in that time.
    pub(crate) async fn fill_disk(
        &mut self,
        replica: usize,
        meanwhile: impl Future<Output = ()>,
    ) -> Result<(), BenchError> {
        let failed = |error: io::Error| BenchError::Failed(format!("failed to fill or empty a disk: {error}"));
        let Some(disk) = &self.replicas[replica].disk else { return Ok(()) };
        disk.fill().map_err(failed)?;
        sleep(FULL_DISK_TIME).await;
        self.replicas[replica].process.kill()?;
        self.restart(replica).await?;
        meanwhile.await;
        self.replicas[replica].disk.iter().try_for_each(Disk::empty).map_err(failed)?;
        // The replica may be about to exit because of the full disk, so restart it in any case.
        self.replicas[replica].process.kill()?;
        self.restart(replica).await
    }
}

impl Replica {
    /// Waits until the process has exited.
    async fn wait_for_exit(&mut self) -> Result<(), BenchError> {
        let began = Instant::now();
        while !self.process.has_ended()? {
            if began.elapsed() > RECOVERY_TIMEOUT {
                return Err(BenchError::Failed(format!("{} does not exit", self.name)));
            }
            sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    /// Waits until a replica with a failed disk has exited.
    ///
    /// Only a log error ends a replica, and one that is waiting for a snapshot does not write to its log. Such a
    /// replica is killed once it reports that it is not ready and cannot store the snapshot.
    async fn wait_for_failure(&mut self) -> Result<(), BenchError> {
        let cannot_fetch = |status: ReplicaStatus| {
            !status.is_ready() && status.snapshots.trouble.is_some() && status.snapshots.install_failures > 0
        };
        loop {
            if let Ok(exited) = timeout(EXIT_TIMEOUT, self.wait_for_exit()).await {
                return exited;
            }
            if self.admin.status().await.is_ok_and(cannot_fetch) {
                return self.process.kill();
            }
        }
    }
}

/// Makes empty replicas a service. Returns the admin's credentials in the Byzantine model.
async fn create_service(
    service: Service,
    replicas: &mut [Replica],
    token: &str,
) -> Result<Option<Credentials>, BenchError> {
    let key = (service == Service::Byzantine).then(SecretKey::generate);
    let adapt = |genesis| {
        let (id, machine) = (ServiceId::from_bytes(rand::random()), service.machine().to_owned());
        let genesis = Genesis { service: id, machine, snapshot_bytes: SNAPSHOT_BYTES, ..genesis };
        match &key {
            Some(key) => AdminPin::seal(genesis, &key.public_key()),
            None => genesis,
        }
    };
    let clients: Vec<SocketAddr> = replicas.iter().map(|replica| replica.client).collect();
    let check = || replicas.iter_mut().try_for_each(|replica| replica.process.check());
    let genesis = bootstrap::send(&Routes::default(), &clients, Some(token), adapt, check).await?;
    Ok(key.map(|key| Credentials::new(genesis, key)))
}

/// Describes a state that no injected fault may cause: a retired identity, or a divergence from a peer. A state with a
/// corrupted file is rebuilt and never differs from a peer's.
fn forbidden_state(status: &ReplicaStatus) -> Option<String> {
    let retired = status.retired.as_ref().map(|reason| format!("retired: {reason}"));
    let differs = status.divergence.as_ref().filter(|found| found.witness.is_some());
    retired.or_else(|| differs.map(|found| format!("diverged: {found:?}")))
}
