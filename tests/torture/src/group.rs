//! Three replicas of one service as processes, each on an address of its own, with a network that can be harmed in between.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::future::join_all;
use lockstep_bench::process::{Process, loopback};
use lockstep_bench::{BenchError, birth};
use lockstep_client::{AdminClient, ReplicaStatus, Role};
use lockstep_types::ServiceId;
use lockstep_wal::is_segment_in_use;
use lockstep_wire::limits;
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::disk::Disk;
use crate::network::Network;
use crate::switch::{self, Cable};

/// Replicas of a group.
pub(crate) const REPLICAS: usize = 3;
/// How long a group may take to be well again once nothing harms it. A busy machine is slow; one that hangs is found all the
/// same.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);
/// Between two looks.
const LOOK: Duration = Duration::from_millis(20);
/// How long a replica may take to say how it is.
const STATUS: Duration = Duration::from_secs(2);
/// Small, so that snapshots, and logs that are cut, are part of every run, and who was away for a second needs one.
const SNAPSHOT_BYTES: u64 = 64 << 10;
const RETAIN_BYTES: u64 = 64 << 10;
const SEGMENT_BYTES: u64 = 8 << 20;
/// How long a replica goes on with a full disk before it starts again there.
const FULL: Duration = Duration::from_millis(500);
/// How long a replica with a broken disk has for ending before it is asked why it does not.
const ENDING: Duration = Duration::from_secs(2);

/// A group, running. Dropped, its processes end.
pub(crate) struct Group {
    replicas: Vec<Replica>,
    pub(crate) network: Network,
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
    /// In namespaces of its own, each replica has a disk for itself,
    disk: Option<Disk>,
    /// and a cable.
    cable: Option<Cable>,
}

impl Group {
    /// Starts a new service below `folder`, which is made. `number` tells groups of this program apart, from 0.
    pub(crate) async fn start(
        program: &Path,
        folder: &Path,
        number: u8,
        own_namespaces: bool,
    ) -> Result<Self, BenchError> {
        let failed = |what: &str, error: io::Error| BenchError::Failed(format!("failed to {what}: {error}"));
        fs::create_dir_all(folder).map_err(|error| failed("make the folder of a group", error))?;
        let token = format!("{:032x}", rand::random::<u128>());
        let token_file = folder.join("admin-token");
        fs::write(&token_file, &token).map_err(|error| failed("write the admin token", error))?;
        let address = |replica: usize, port: u16| {
            let replica = u8::try_from(replica).expect("there are few replicas") + 1;
            let own = if own_namespaces { [10, 53, number, replica].into() } else { loopback(number * 8 + replica) };
            SocketAddr::from((own, port))
        };
        // Each dials the others at ports of its own, which nobody else has on the machine at the switch.
        let entrance = |(from, to): (usize, usize)| {
            let link = (usize::from(number) * REPLICAS + from) * REPLICAS + to;
            let host = if own_namespaces { switch::HERE } else { address(to, 0).ip() };
            SocketAddr::from((host, limits::PEER_PORT + 100 + u16::try_from(link).expect("there are few groups")))
        };
        let network = Network::start(REPLICAS, entrance, |to| address(to, limits::PEER_PORT))
            .await
            .map_err(|error| failed("listen between the replicas", error))?;
        let mut replicas = Vec::new();
        for replica in 0..REPLICAS {
            let name = format!("r{}", replica + 1);
            let data = folder.join(&name);
            let disk = own_namespaces.then(|| Disk::new(&format!("g{number}{name}"), &data)).transpose()?;
            let peers: Vec<String> =
                (0..REPLICAS).filter(|&to| to != replica).map(|to| entrance((replica, to)).to_string()).collect();
            let client = address(replica, limits::CLIENT_PORT);
            let cable = own_namespaces.then(|| Cable::lay(number, replica, client.ip())).transpose()?;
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
            let mut program = program.to_owned();
            if let Some(cable) = &cable {
                let [enter, end @ ..] = cable.enter();
                options.splice(..0, end.into_iter().chain([program.display().to_string()]));
                program = enter.into();
            }
            let log = folder.join(format!("{name}.log"));
            let process = Process::start(&name, &program, &options, &log)?;
            let admin = AdminClient::connect(&client.to_string(), None)
                .map_err(|error| BenchError::Failed(error.to_string()))?
                .with_timeout(STATUS);
            replicas.push(Replica { name, program, options, log, process, client, admin, data, disk, cable });
        }
        let mut group = Group { replicas, network };
        let clients: Vec<SocketAddr> = group.replicas.iter().map(|replica| replica.client).collect();
        let service = ServiceId::from_bytes(rand::random());
        birth::give(&clients, &token, service, SNAPSHOT_BYTES, || group.check()).await?;
        Ok(group)
    }

    /// Where the replicas take requests.
    pub(crate) fn clients(&self) -> Vec<String> {
        self.replicas.iter().map(|replica| replica.client.to_string()).collect()
    }

    /// An error if a replica ended by itself.
    pub(crate) fn check(&mut self) -> Result<(), BenchError> {
        self.replicas.iter_mut().try_for_each(|replica| replica.process.check())
    }

    /// An error if a thread or task of a replica panicked, whatever became of its process.
    pub(crate) fn check_for_panics(&self) -> Result<(), BenchError> {
        for Replica { name, log, .. } in &self.replicas {
            let said = fs::read(log).map_err(|error| BenchError::Failed(format!("failed to read a log: {error}")))?;
            let said = String::from_utf8_lossy(&said);
            if let Some(line) = said.lines().find(|line| line.contains("panicked at")) {
                return Err(BenchError::Failed(format!("{name}: {line}")));
            }
        }
        Ok(())
    }

    /// Waits until all replicas are ready; gives the number of the leader.
    pub(crate) async fn settled(&mut self) -> Result<usize, BenchError> {
        let began = Instant::now();
        loop {
            self.check()?;
            let said = join_all(self.replicas.iter().map(|replica| replica.admin.status())).await;
            let trouble: Vec<String> = self
                .replicas
                .iter()
                .zip(&said)
                .filter_map(|(replica, said)| {
                    let why = match said {
                        Ok(status) => status.not_ready.clone()?,
                        Err(error) => error.to_string(),
                    };
                    Some(format!("{}: {why}", replica.name))
                })
                .collect();
            for (replica, status) in self.replicas.iter().zip(&said) {
                if let Some(why) = status.as_ref().ok().and_then(harmed) {
                    return Err(BenchError::Failed(format!("{} {why}", replica.name)));
                }
            }
            let leads = |status: &ReplicaStatus| status.role == Role::Leader;
            let leader = said.iter().position(|status| status.as_ref().is_ok_and(leads));
            if let (true, Some(leader)) = (trouble.is_empty(), leader) {
                return Ok(leader);
            }
            if began.elapsed() > PATIENCE {
                let trouble = if trouble.is_empty() { "nobody leads".to_owned() } else { trouble.join("; ") };
                return Err(BenchError::Failed(format!("not well again {PATIENCE:?} after all faults: {trouble}")));
            }
            sleep(LOOK).await;
        }
    }

    /// Sends a signal to a replica.
    pub(crate) fn signal(&self, replica: usize, signal: Signal) -> Result<(), BenchError> {
        self.replicas[replica].process.signal(signal)
    }

    /// Starts a replica again that was killed, once it is gone.
    pub(crate) async fn start_again(&mut self, replica: usize) -> Result<(), BenchError> {
        let replica = &mut self.replicas[replica];
        replica.ended().await?;
        replica.process = Process::start(&replica.name, &replica.program, &replica.options, &replica.log)?;
        Ok(())
    }

    /// Flips one bit in one file of a replica that was killed, once it is gone, where something is written. Not in the segment that its
    /// log ends with: damage to its very last batch is taken for a write that was never done, and is one fault too many (crate `wal`).
    pub(crate) async fn damage_a_file(&mut self, replica: usize) -> Result<(), BenchError> {
        let replica = &mut self.replicas[replica];
        replica.ended().await?;
        let failed = |error: io::Error| BenchError::Failed(format!("failed to damage a file: {error}"));
        let mut written = Vec::new();
        for file in fs::read_dir(&replica.data).map_err(failed)? {
            let file = file.map_err(failed)?.path();
            let bytes = fs::read(&file).map_err(failed)?;
            // Neither a lock, nor a segment that was never used.
            if bytes.iter().any(|byte| *byte != 0) {
                written.push((file, bytes));
            }
        }
        let is_in_use = |file: &Path, bytes: &[u8]| {
            file.file_name().and_then(|name| name.to_str()).is_some_and(|name| is_segment_in_use(name, bytes))
        };
        let last = written.iter().filter(|(file, bytes)| is_in_use(file, bytes)).map(|(file, _)| file).max().cloned();
        written.retain(|(file, _)| Some(file) != last.as_ref());
        let (file, mut bytes) = written.swap_remove(rand::random_range(0..written.len()));
        let places: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        bytes[places[rand::random_range(0..places.len())]] ^= 1 << rand::random_range(0..8);
        fs::write(file, bytes).map_err(failed)
    }

    /// Pulls the cable of a replica for as long as `meanwhile` takes, and sees that it is not reached.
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
                return Err(BenchError::Failed(format!("{name} is reached though its cable is pulled")));
            }
        }
        cable.plug()
    }

    /// Copies the disks, which go with the group, to where they stay: beside the places of the replicas' data.
    pub(crate) fn save(&mut self) -> Result<(), BenchError> {
        for replica in &mut self.replicas {
            let Some(disk) = &replica.disk else { continue };
            replica.process.kill()?;
            // It may be the broken one.
            disk.start_again()?;
            disk.save(&replica.log.with_extension("data"))?;
        }
        Ok(())
    }

    /// Cuts the power of replicas, and starts them again after `meanwhile`: what the kernel had not written to their disks is gone.
    pub(crate) async fn cut_power(
        &mut self,
        of: &[usize],
        meanwhile: impl Future<Output = Result<(), BenchError>>,
    ) -> Result<(), BenchError> {
        // The disks first: a process that is killed waits for the sync that it is in, and that one would succeed.
        of.iter().filter_map(|replica| self.replicas[*replica].disk.as_ref()).try_for_each(Disk::fail)?;
        for &replica in of {
            self.signal(replica, Signal::KILL)?;
        }
        for &replica in of {
            self.replicas[replica].ended().await?;
        }
        meanwhile.await?;
        of.iter().filter_map(|replica| self.replicas[*replica].disk.as_ref()).try_for_each(Disk::start_again)?;
        for &replica in of {
            self.start_again(replica).await?;
        }
        Ok(())
    }

    /// Has the disk of a running replica fail. It must end by itself, unless it has nothing to write to its log, and is started again on the
    /// disk as that then is.
    pub(crate) async fn break_disk(&mut self, number: usize) -> Result<(), BenchError> {
        let replica = &mut self.replicas[number];
        let Some(disk) = &replica.disk else { return Ok(()) };
        disk.fail()?;
        match timeout(PATIENCE, replica.given_up()).await {
            Ok(ended) => ended?,
            Err(_) => return Err(BenchError::Failed(format!("{} goes on without its disk", replica.name))),
        }
        replica.disk.iter().try_for_each(Disk::start_again)?;
        self.start_again(number).await
    }

    /// Leaves no room on the disk of a replica, and has it start again there, for as long as `meanwhile` takes. It may end by itself.
    pub(crate) async fn fill_disk(
        &mut self,
        replica: usize,
        meanwhile: impl Future<Output = ()>,
    ) -> Result<(), BenchError> {
        let failed = |error: io::Error| BenchError::Failed(format!("failed to fill a disk, or to empty it: {error}"));
        let Some(disk) = &self.replicas[replica].disk else { return Ok(()) };
        disk.fill().map_err(failed)?;
        sleep(FULL).await;
        self.replicas[replica].process.kill()?;
        self.start_again(replica).await?;
        meanwhile.await;
        self.replicas[replica].disk.iter().try_for_each(Disk::empty).map_err(failed)?;
        // One that met the full disk may be on its way out.
        self.replicas[replica].process.kill()?;
        self.start_again(replica).await
    }
}

impl Replica {
    /// Waits until its process, which has a reason to end, is gone.
    async fn ended(&mut self) -> Result<(), BenchError> {
        while !self.process.has_ended()? {
            sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    /// Waits until one whose disk is broken has ended. Only an error of its log ends it, and one that needs a snapshot first writes none:
    /// that one is killed, once it says that it is not ready and cannot store what it fetches.
    async fn given_up(&mut self) -> Result<(), BenchError> {
        let cannot_fetch = |status: ReplicaStatus| {
            !status.is_ready() && status.snapshots.trouble.is_some() && status.snapshots.install_failures > 0
        };
        loop {
            if let Ok(ended) = timeout(ENDING, self.ended()).await {
                return ended;
            }
            if self.admin.status().await.is_ok_and(cannot_fetch) {
                return self.process.kill();
            }
        }
    }
}

/// What no fault of this program may do to a replica. A state whose file was damaged is built anew; nobody differs from it.
fn harmed(status: &ReplicaStatus) -> Option<String> {
    let retired = status.retired.as_ref().map(|why| format!("retired: {why}"));
    let differs = status.divergence.as_ref().filter(|found| found.witness.is_some());
    retired.or_else(|| differs.map(|found| format!("executed something else: {found:?}")))
}
