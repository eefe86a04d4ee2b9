//! The systems under test: etcd members and Lockstep replicas, all with durable writes.

mod members;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lockstep_client::{Client, ClientOptions, Credentials, Routes};
use lockstep_types::{Genesis, ServiceId};
use lockstep_wire::limits;
use tokio::runtime::Runtime;

use crate::process::{Memory, Metrics, Process, loopback};
use crate::{BenchError, bootstrap, tls};

/// How long a system may take to start or to elect a leader.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The delay between two readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The usual number of members of etcd and of a service in the crash model.
const MEMBERS: u8 = 3;
/// The number of replicas of a Byzantine service.
pub(crate) const BYZANTINE_MEMBERS: u8 = 4;
/// etcd's storage quota. A few minutes of puts would fill its default of 2 GB with history.
const ETCD_QUOTA: u64 = 8 << 30;

/// A running system. Dropping it kills its processes.
pub(crate) struct System {
    members: Vec<Member>,
    names: MetricNames,
    /// The service's identity. All zeros for etcd.
    pub(crate) service: ServiceId,
    /// Lockstep's admin token.
    pub(crate) token: Option<String>,
    /// The credentials of a Byzantine service.
    credentials: Option<Credentials>,
    /// Holds an admin certificate if the service requires TLS.
    pub(crate) routes: Routes,
}

struct Member {
    process: Process,
    start: Launch,
    client: SocketAddr,
    metrics: SocketAddr,
}

/// The command that starts or restarts a member.
struct Launch {
    name: String,
    program: PathBuf,
    options: Vec<String>,
    /// The data directory has the same name without the extension.
    log: PathBuf,
}

/// The names of a system's metrics.
struct MetricNames {
    /// A gauge that is 1 on a ready member.
    ready: &'static str,
    /// A gauge that is 1 on the leader.
    leads: &'static str,
    /// The counters of file syncs.
    syncs: &'static [&'static str],
}

const ETCD: MetricNames = MetricNames {
    ready: "etcd_server_has_leader",
    leads: "etcd_server_is_leader",
    syncs: &["etcd_disk_wal_fsync_duration_seconds_count", "etcd_disk_backend_commit_duration_seconds_count"],
};

const LOCKSTEP: MetricNames =
    MetricNames { ready: "lockstep_ready", leads: "lockstep_is_leader", syncs: &["lockstep_wal_sync_seconds_count"] };

impl System {
    /// Starts etcd with empty data directories under `folder`.
    pub(crate) fn etcd(program: &Path, folder: &Path, interrupted: &AtomicBool) -> Result<Self, BenchError> {
        System::etcd_of(MEMBERS, program, folder, interrupted)
    }

    /// Like [`Self::etcd`], with `count` members.
    pub(crate) fn etcd_of(
        count: u8,
        program: &Path,
        folder: &Path,
        interrupted: &AtomicBool,
    ) -> Result<Self, BenchError> {
        let url = |number: u8, port: u16| format!("http://{}:{port}", loopback(100 + number));
        let cluster: Vec<String> = (1..=count).map(|number| format!("m{number}={}", url(number, 2380))).collect();
        let mut members = Vec::new();
        for number in 1..=count {
            let name = format!("m{number}");
            let options = [
                format!("--name={name}"),
                format!("--data-dir={}", folder.join(&name).display()),
                format!("--listen-client-urls={}", url(number, 2379)),
                format!("--advertise-client-urls={}", url(number, 2379)),
                format!("--listen-peer-urls={}", url(number, 2380)),
                format!("--initial-advertise-peer-urls={}", url(number, 2380)),
                format!("--listen-metrics-urls={}", url(number, 2381)),
                format!("--initial-cluster={}", cluster.join(",")),
                "--initial-cluster-state=new".to_owned(),
                format!("--quota-backend-bytes={ETCD_QUOTA}"),
                "--log-level=warn".to_owned(),
            ];
            let start = Launch::new(format!("etcd {name}"), program, &options, folder.join(format!("{name}.log")));
            let address = |port| SocketAddr::from((loopback(100 + number), port));
            members.push(Member { process: start.process()?, start, client: address(2379), metrics: address(2381) });
        }
        let (service, routes) = (ServiceId::from_bytes([0; 16]), Routes::default());
        let mut system = System { members, names: ETCD, service, token: None, credentials: None, routes };
        system.wait(interrupted)?;
        Ok(system)
    }

    /// Starts Lockstep with empty data directories under `folder`.
    pub(crate) fn lockstep(
        program: &Path,
        folder: &Path,
        runtime: &Runtime,
        interrupted: &AtomicBool,
    ) -> Result<Self, BenchError> {
        System::lockstep_of(MEMBERS, program, folder, runtime, interrupted)
    }

    /// Like [`Self::lockstep`], with `count` replicas.
    pub(crate) fn lockstep_of(
        count: u8,
        program: &Path,
        folder: &Path,
        runtime: &Runtime,
        interrupted: &AtomicBool,
    ) -> Result<Self, BenchError> {
        System::bootstrap(System::replicas(program, 0, count, &[], folder)?, Genesis::MACHINES[0], runtime, interrupted)
    }

    /// Starts Lockstep with the named state machine. Services that run at the same time need different `index`es.
    pub(crate) fn with_machine(
        program: &Path,
        machine: &str,
        index: u8,
        folder: &Path,
        runtime: &Runtime,
        interrupted: &AtomicBool,
    ) -> Result<Self, BenchError> {
        System::bootstrap(
            System::replicas(program, index * MEMBERS, MEMBERS, &[], folder)?,
            machine,
            runtime,
            interrupted,
        )
    }

    /// Returns the addresses on which the replicas of [`Self::with_peers`] listen for their peers.
    pub(crate) fn peer_addresses() -> Vec<SocketAddr> {
        (1..=MEMBERS).map(|number| SocketAddr::from((loopback(number), limits::PEER_PORT))).collect()
    }

    /// Starts Lockstep with the named state machine. Each replica reaches the others at its list in `peers`.
    pub(crate) fn with_peers(
        program: &Path,
        machine: &str,
        peers: &[Vec<SocketAddr>],
        folder: &Path,
        runtime: &Runtime,
        interrupted: &AtomicBool,
    ) -> Result<Self, BenchError> {
        System::bootstrap(System::replicas_with_peers(program, 0, peers, &[], folder)?, machine, runtime, interrupted)
    }

    fn bootstrap(
        (mut system, token): (Self, String),
        machine: &str,
        runtime: &Runtime,
        interrupted: &AtomicBool,
    ) -> Result<Self, BenchError> {
        let clients: Vec<SocketAddr> = system.clients().collect();
        let (service, snapshot_bytes) = (system.service, Genesis::SNAPSHOT_BYTES);
        runtime.block_on(bootstrap::send_genesis(&clients, &token, service, machine, snapshot_bytes, || {
            system.check(interrupted)
        }))?;
        system.wait(interrupted)?;
        Ok(system)
    }

    /// Starts a key-value service that requires TLS on its client and peer ports. See also [`Self::with_machine`].
    pub(crate) fn with_tls(
        program: &Path,
        index: u8,
        folder: &Path,
        runtime: &Runtime,
        interrupted: &AtomicBool,
    ) -> Result<Self, BenchError> {
        let directory = folder.join("tls");
        let routes = Routes::default().with_tls(tls::issue(&directory)?);
        let [clients, peers] = ["clients", "peers"].map(|port| format!("--tls-{port}=required"));
        let options = [format!("--tls-dir={}", directory.display()), clients, peers];
        let (mut system, _) = System::replicas(program, index * MEMBERS, MEMBERS, &options, folder)?;
        let (clients, service) = (system.clients().collect::<Vec<_>>(), system.service);
        runtime.block_on(bootstrap::send_tls_genesis(&routes, &clients, service, || system.check(interrupted)))?;
        system.routes = routes;
        system.wait(interrupted)?;
        Ok(system)
    }

    /// Starts a Byzantine key-value service with empty data directories under `folder`.
    pub(crate) fn byzantine(
        program: &Path,
        folder: &Path,
        runtime: &Runtime,
        interrupted: &AtomicBool,
    ) -> Result<Self, BenchError> {
        let model = ["--fault-model=byzantine".to_owned()];
        let (mut system, token) = System::replicas(program, 0, BYZANTINE_MEMBERS, &model, folder)?;
        let clients: Vec<SocketAddr> = system.clients().collect();
        let credentials =
            runtime.block_on(bootstrap::send_byzantine_genesis(&clients, &token, || system.check(interrupted)))?;
        system.service = credentials.genesis().service;
        system.credentials = Some(credentials);
        system.wait(interrupted)?;
        Ok(system)
    }

    /// Starts replicas without a genesis, on the loopback addresses after `base`. Also returns their admin token.
    fn replicas(
        program: &Path,
        base: u8,
        count: u8,
        more_options: &[String],
        folder: &Path,
    ) -> Result<(Self, String), BenchError> {
        let all = (1..=count).map(|number| SocketAddr::from((loopback(base + number), limits::PEER_PORT))).collect();
        System::replicas_with_peers(program, base, &vec![all; count.into()], more_options, folder)
    }

    /// Like [`Self::replicas`], with one replica for each list of `peers`.
    fn replicas_with_peers(
        program: &Path,
        base: u8,
        peers: &[Vec<SocketAddr>],
        more_options: &[String],
        folder: &Path,
    ) -> Result<(Self, String), BenchError> {
        let token = format!("{:032x}", rand::random::<u128>());
        let token_file = folder.join("admin-token");
        fs::write(&token_file, &token)
            .map_err(|error| BenchError::Failed(format!("failed to write the admin token: {error}")))?;
        let address = |number: u8, port: u16| SocketAddr::from((loopback(base + number), port));
        let mut members = Vec::new();
        for (number, peers) in (1..).zip(peers) {
            let peers: Vec<String> = peers.iter().map(SocketAddr::to_string).collect();
            let name = format!("r{number}");
            let (client, metrics) = (address(number, limits::CLIENT_PORT), address(number, limits::METRICS_PORT));
            let options = [
                format!("--data-dir={}", folder.join(&name).display()),
                format!("--client-listen={client}"),
                format!("--peer-listen={}", address(number, limits::PEER_PORT)),
                format!("--metrics-listen={metrics}"),
                format!("--peers={}", peers.join(",")),
                format!("--admin-token-file={}", token_file.display()),
                "--log-level=warn".to_owned(),
            ];
            let options = [&options, more_options].concat();
            let start = Launch::new(format!("replica {name}"), program, &options, folder.join(format!("{name}.log")));
            members.push(Member { process: start.process()?, start, client, metrics });
        }
        let (service, routes) = (ServiceId::from_bytes(rand::random()), Routes::default());
        Ok((System { members, names: LOCKSTEP, service, token: Some(token.clone()), credentials: None, routes }, token))
    }

    /// Returns a client of Lockstep. That of a Byzantine service signs its requests and verifies each receipt.
    pub(crate) fn connect(&self, runtime: &Runtime, timeout: Duration) -> Result<Client, BenchError> {
        let _inside = runtime.enter();
        let options = ClientOptions::new(self.clients().map(|address| address.to_string())).with_timeout(timeout);
        let options = ClientOptions { routes: self.routes.clone(), ..options };
        let client = match &self.credentials {
            Some(credentials) => Client::connect_signed(options, credentials.clone()),
            None => Client::connect(options),
        };
        client.map_err(|error| BenchError::Failed(error.to_string()))
    }

    /// Waits until all members are ready and one is the leader.
    fn wait(&mut self, interrupted: &AtomicBool) -> Result<(), BenchError> {
        let began = Instant::now();
        loop {
            self.check(interrupted)?;
            let is = |member: &Member, name| {
                Metrics::scrape(member.metrics).is_ok_and(|metrics| metrics.value(name) == Some(1.0))
            };
            if self.members.iter().all(|member| is(member, self.names.ready)) && self.find_leader().is_some() {
                return Ok(());
            }
            if began.elapsed() > TIMEOUT {
                let name = self.names.ready;
                return Err(BenchError::Failed(format!("waited {TIMEOUT:?} for {name} to be 1 on all members")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Fails if the run was interrupted or a member has exited.
    pub(crate) fn check(&mut self, interrupted: &AtomicBool) -> Result<(), BenchError> {
        if interrupted.load(Ordering::Relaxed) {
            return Err(BenchError::Interrupted);
        }
        self.members.iter_mut().try_for_each(|member| member.process.check())
    }

    fn find_leader(&self) -> Option<SocketAddr> {
        let leads = |member: &&Member| {
            Metrics::scrape(member.metrics).is_ok_and(|metrics| metrics.value(self.names.leads) == Some(1.0))
        };
        self.members.iter().find(leads).map(|member| member.client)
    }

    /// Waits for the system to be ready and returns the leader's client address.
    pub(crate) fn leader(&mut self, interrupted: &AtomicBool) -> Result<SocketAddr, BenchError> {
        self.wait(interrupted)?;
        self.find_leader().ok_or_else(|| BenchError::Failed("the leader stepped down".to_owned()))
    }

    /// Returns the client addresses of all members.
    pub(crate) fn clients(&self) -> impl Iterator<Item = SocketAddr> {
        self.members.iter().map(|member| member.client)
    }

    /// Kills the member with this client address and waits for it to exit.
    pub(crate) fn kill(&mut self, client: SocketAddr) -> Result<(), BenchError> {
        self.member(client).process.kill()
    }

    /// Sends a signal to the member with this client address.
    pub(crate) fn signal(&mut self, client: SocketAddr, signal: rustix::process::Signal) -> Result<(), BenchError> {
        self.member(client).process.signal(signal)
    }

    /// Waits until a member that was resumed has noticed that it no longer leads.
    pub(crate) fn until_deposed(&mut self, client: SocketAddr, interrupted: &AtomicBool) -> Result<(), BenchError> {
        let began = Instant::now();
        // Its vote can start another view, which it may lead. That is rare, and the timeout then ends the wait.
        while self.leader(interrupted).ok().is_none_or(|leader| leader == client) && began.elapsed() < TIMEOUT {
            self.check(interrupted)?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Kills the member with this client address for good. Clients no longer get its address.
    pub(crate) fn remove(&mut self, client: SocketAddr) {
        self.members.retain(|member| member.client != client);
    }

    /// Restarts a member that was killed.
    pub(crate) fn restart(&mut self, client: SocketAddr) -> Result<(), BenchError> {
        let member = self.member(client);
        member.process = member.start.process()?;
        Ok(())
    }

    fn member(&mut self, client: SocketAddr) -> &mut Member {
        self.members.iter_mut().find(|member| member.client == client).expect("an address of this system")
    }

    /// Returns the processes of all members.
    pub(crate) fn processes(&self) -> impl Iterator<Item = &Process> {
        self.members.iter().map(|member| &member.process)
    }

    /// Returns the total CPU time of all members.
    pub(crate) fn cpu(&self) -> Result<Duration, BenchError> {
        self.members.iter().map(|member| member.process.cpu()).sum()
    }

    /// Returns the total number of file syncs that the members report.
    pub(crate) fn syncs(&self) -> Result<u64, BenchError> {
        let mut sum = 0;
        for member in &self.members {
            let metrics = Metrics::scrape(member.metrics)
                .map_err(|error| BenchError::Failed(format!("failed to read metrics: {error}")))?;
            for name in self.names.syncs {
                let value = metrics.value(name);
                sum += value.ok_or_else(|| BenchError::Failed(format!("metric {name} is missing")))? as u64;
            }
        }
        Ok(sum)
    }

    /// Returns the resident memory of each member.
    pub(crate) fn resident_bytes(&self) -> Result<Vec<u64>, BenchError> {
        self.members.iter().map(|member| Ok(member.process.memory()?.resident)).collect()
    }

    /// Returns the memory of the member with the largest resident set.
    pub(crate) fn memory(&self) -> Result<Memory, BenchError> {
        let all = self.members.iter().map(|member| member.process.memory()).collect::<Result<Vec<_>, _>>()?;
        Ok(all.into_iter().max_by_key(|memory| memory.resident).expect("there are members"))
    }
}

impl Launch {
    fn new(name: String, program: &Path, options: &[String], log: PathBuf) -> Self {
        Launch { name, program: program.to_owned(), options: options.to_vec(), log }
    }

    fn process(&self) -> Result<Process, BenchError> {
        Process::start(&self.name, &self.program, &self.options, &self.log)
    }
}
