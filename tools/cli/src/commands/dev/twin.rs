//! The part of `--demo` in which the leader signs two different blocks for one height, and is caught.
//!
//! The replica program has no faulty behaviour. The demo runs a *twin* instead: a second process on a copy of the
//! leader's directory, which includes its key. Each of the two proposes a block. So that the height stays undecided
//! until a voter has seen both, the demo stops f+1 other replicas for a moment.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use lockstep_client::{AdminClient, Role, Routes};
use tokio::process::Child;
use tokio::time::sleep;

use super::STARTUP_TIMEOUT;
use super::console::print_line;
use super::fleet::{ADMIN_TIMEOUT, Fleet, StopReason};
use super::process::spawn;
use crate::CliError;
use crate::connect::survey;

/// The number of attempts. On a busy machine, a process may not have proposed by the time that it is stopped.
const ATTEMPTS: u32 = 5;
/// The time for which the first attempt waits for a proposal. No status shows one.
const PROPOSAL_TIME: Duration = Duration::from_millis(300);
/// The time without a new block after which the service counts as idle.
const IDLE_TIME: Duration = Duration::from_millis(600);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Makes the leader equivocate, and prints the evidence that another replica has recorded.
///
/// # Errors
/// Fails if no replica records evidence.
pub async fn run(fleet: &mut Fleet, tolerated: usize) -> Result<(), StopReason> {
    for attempt in 0..ATTEMPTS {
        let leader = idle_leader(fleet).await?;
        let others: Vec<usize> = (0..fleet.len()).filter(|index| *index != leader).collect();
        let (stopped, witnesses) = others.split_at(tolerated + 1);
        print_line!("starting a twin of {} (leader) with a copy of its key", fleet.name(leader));
        for index in stopped {
            fleet.kill(*index)?;
        }

        let copy = tempfile::tempdir_in(&fleet.directory).map_err(copy_failed)?;
        copy_files(&fleet.replicas[leader].data, copy.path()).map_err(copy_failed)?;
        let twin = Twin { index: leader, data: copy.path(), timeout: PROPOSAL_TIME * (1 << attempt) };
        twin.propose_alone(fleet).await?;
        request_block(fleet, fleet.ports().client(leader), twin.timeout).await?;
        let evidence = twin.impersonate(fleet, witnesses[0]).await?;

        for index in stopped {
            fleet.restart(*index)?;
        }
        fleet.restart(leader)?;
        if let Some(evidence) = evidence {
            print_line!("caught: {} holds evidence that {evidence}", fleet.name(witnesses[0]));
            return fleet.all_ready(STARTUP_TIMEOUT, "the next step").await.map(drop);
        }
    }
    Err(CliError::failed("no replica recorded evidence against the twin; check the replicas' logs").into())
}

/// Waits until no block is being decided, because the copy must not contain a proposal yet. Replicas that have just
/// started need a few blocks to report their capacity.
async fn idle_leader(fleet: &mut Fleet) -> Result<usize, StopReason> {
    let started = Instant::now();
    let mut before = None;
    while started.elapsed() < STARTUP_TIMEOUT {
        let statuses = fleet.all_ready(STARTUP_TIMEOUT, "the twin starts").await?;
        let leader = statuses.iter().position(|status| status.role == Role::Leader);
        let now = leader.map(|leader| (leader, statuses[leader].head));
        if let Some((leader, head)) = now {
            let all_have_head = statuses.iter().all(|status| status.head == head);
            if all_have_head && now == before {
                return Ok(leader);
            }
        }
        before = now;
        fleet.supervise_until(sleep(IDLE_TIME)).await?;
    }
    Err(CliError::failed("the demo needs an idle service; stop the other clients").into())
}

/// A second process with the identity and the key of one replica.
struct Twin<'a> {
    /// The index of the original.
    index: usize,
    data: &'a Path,
    timeout: Duration,
}

impl Twin<'_> {
    /// Lets the twin propose a block that nobody receives yet.
    async fn propose_alone(&self, fleet: &mut Fleet) -> Result<(), StopReason> {
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|listener| listener.local_addr());
        let address = free.map_err(|error| CliError::Failed(format!("failed to find a free port: {error}")))?;
        let isolated = [
            format!("--client-listen={address}"),
            "--peer-listen=127.0.0.1:0".to_owned(),
            "--metrics-listen=127.0.0.1:0".to_owned(),
            // It finds nothing but itself there.
            format!("--peers={address}"),
        ];
        let mut process = self.spawn(fleet, &isolated)?;
        let admin = AdminClient::connect_by(&fleet.routes(), &address.to_string(), None).map_err(CliError::failed)?;
        let has_loaded = async || admin.status().await.ok()?.membership;
        fleet.supervise_until(poll(STARTUP_TIMEOUT, has_loaded)).await?;
        request_block(fleet, address, self.timeout).await?;
        let _ = process.kill().await;
        Ok(())
    }

    /// Runs the twin in the place of the original, which stays down. Returns the evidence that `witness` then has.
    async fn impersonate(&self, fleet: &mut Fleet, witness: usize) -> Result<Option<String>, StopReason> {
        fleet.kill(self.index)?;
        let ports =
            [fleet.ports().client(self.index), fleet.ports().peer(self.index), fleet.ports().metrics(self.index)];
        let are_free = async || ports.iter().all(|port| TcpListener::bind(port).is_ok()).then_some(());
        fleet.supervise_until(poll(STARTUP_TIMEOUT, are_free)).await?;
        let mut process = self.spawn(fleet, &[])?;
        let offender = lockstep_replica::identity_of(self.data).map(|identity| identity.replica);
        let address = fleet.ports().client(witness).to_string();
        let routes = fleet.routes();
        let reported = async || {
            let (row, _) = survey::query(routes.clone(), address.clone(), ADMIN_TIMEOUT).await;
            row.evidence.into_iter().find(|evidence| Some(evidence.offender()) == offender)
        };
        let evidence = fleet.supervise_until(poll(10 * self.timeout, reported)).await?;
        let _ = process.kill().await;
        Ok(evidence.map(|evidence| evidence.to_string()))
    }

    /// Starts the twin with the options of the original, except for `overrides`.
    fn spawn(&self, fleet: &Fleet, overrides: &[String]) -> Result<Child, CliError> {
        let mut options = [overrides, &[format!("--data-dir={}", self.data.display())]].concat();
        let name = |option: &str| option.split('=').next().map(str::to_owned);
        let overridden: Vec<Option<String>> = options.iter().map(|option| name(option)).collect();
        let original = fleet.replicas[self.index].options.iter();
        options.extend(original.filter(|option| !overridden.contains(&name(option))).cloned());
        spawn(&options, &fleet.directory.join("twin.log"))
    }
}

/// Sends a read to one process, which proposes a block for it. Without a quorum, the read times out.
async fn request_block(fleet: &mut Fleet, to: SocketAddr, timeout: Duration) -> Result<(), StopReason> {
    let routes = (0..fleet.len()).map(|index| (fleet.ports().client(index).to_string(), to));
    let client = fleet.client(Routes::new(routes).exclusive())?.with_timeout(timeout);
    fleet.supervise_until(client.kv().get("demo/twin")).await.map(drop)
}

/// Repeats `probe` until it finds something, or until the timeout expires.
async fn poll<T>(timeout: Duration, probe: impl AsyncFn() -> Option<T>) -> Option<T> {
    let started = Instant::now();
    loop {
        match probe().await {
            None if started.elapsed() < timeout => sleep(POLL_INTERVAL).await,
            found => return found,
        }
    }
}

/// Copies the directory of an idle replica.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}

fn copy_failed(error: io::Error) -> CliError {
    CliError::Failed(format!("failed to copy the leader's directory: {error}"))
}
