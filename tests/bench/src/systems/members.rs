//! Observing and replacing single replicas of a key-value service.

use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lockstep_client::{AdminClient, AdminError, ReplicaStatus, Role};
use lockstep_types::{Change, Slot};
use tokio::runtime::Runtime;

use super::{Member, POLL_INTERVAL, System};
use crate::BenchError;
use crate::process::{Metrics, Process};
use crate::rounds::io;

/// How long a replica may take to load or to fetch a large state.
const TIMEOUT: Duration = Duration::from_secs(900);
/// The number of lines of each log that a failed run shows.
const LOG_LINES: usize = 15;

/// A function that is called while waiting, and can abort the wait.
pub(crate) type Tick<'a> = &'a mut dyn FnMut(&mut System) -> Result<(), BenchError>;

/// A new replica that has not joined yet, and the one that it replaces.
pub(crate) struct Replacement {
    address: SocketAddr,
    old: Slot,
    new: Slot,
}

impl System {
    fn find(&self, client: SocketAddr) -> &Member {
        self.members.iter().find(|member| member.client == client).expect("an address of this system")
    }

    /// Returns the process of the member with this client address.
    pub(crate) fn process(&self, client: SocketAddr) -> &Process {
        &self.find(client).process
    }

    /// Returns a function that reads a metric of a member. It returns `None` while the member does not answer.
    pub(crate) fn metric(&self, client: SocketAddr, name: &'static str) -> impl Fn() -> Option<f64> + Send + use<> {
        let address = self.find(client).metrics;
        move || Metrics::scrape(address).ok()?.value(name)
    }

    /// Returns the last lines that each member has logged.
    pub(crate) fn logs(&self) -> String {
        let tail = |member: &Member| {
            let text = fs::read_to_string(&member.start.log).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            let last = lines[lines.len().saturating_sub(LOG_LINES)..].iter();
            last.map(|line| format!("{}: {line}\n", member.start.name)).collect::<String>()
        };
        self.members.iter().map(tail).collect()
    }

    /// Repeats `attempt` until it returns a value. The last error becomes part of the message if it never does.
    pub(crate) fn until<T>(
        &mut self,
        what: &str,
        tick: Tick<'_>,
        mut attempt: impl FnMut(&System) -> Result<Option<T>, AdminError>,
    ) -> Result<T, BenchError> {
        let began = Instant::now();
        loop {
            let reason = match attempt(self) {
                Ok(Some(value)) => return Ok(value),
                Ok(None) => String::new(),
                Err(error) => format!(": {error}"),
            };
            if began.elapsed() > TIMEOUT {
                return Err(BenchError::Failed(format!("waited {TIMEOUT:?} for {what}{reason}")));
            }
            tick(self)?;
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn status(&self, client: SocketAddr, runtime: &Runtime) -> Result<ReplicaStatus, AdminError> {
        runtime.block_on(async { self.admin(client)?.status().await })
    }

    /// Returns the address and the status of the leader, if a replica that answers leads.
    pub(crate) fn leading(&self, runtime: &Runtime) -> Option<(SocketAddr, ReplicaStatus)> {
        let mut statuses = self.clients().filter_map(|client| Some((client, self.status(client, runtime).ok()?)));
        statuses.find(|(_, status)| status.role == Role::Leader)
    }

    fn admin(&self, client: SocketAddr) -> Result<AdminClient, AdminError> {
        AdminClient::connect(&client.to_string(), self.token.as_deref())
    }

    /// Waits until a replica is ready.
    pub(crate) fn await_ready(
        &mut self,
        client: SocketAddr,
        runtime: &Runtime,
        tick: Tick<'_>,
    ) -> Result<(), BenchError> {
        self.until("a ready replica", tick, |system| Ok(system.status(client, runtime)?.is_ready().then_some(())))
    }

    /// Takes a snapshot, and waits until all replicas have written it and know that they agree on it.
    pub(crate) fn snapshot(&mut self, runtime: &Runtime, tick: Tick<'_>) -> Result<(), BenchError> {
        let counters = self.until("the snapshot counters", tick, |system| {
            let of_replica = |client| Ok((client, system.status(client, runtime)?.snapshots));
            system.clients().map(of_replica).collect::<Result<Vec<_>, _>>().map(Some)
        })?;
        let first = self.members[0].client;
        let height = self.until("a snapshot point", tick, |system| {
            runtime.block_on(async { system.admin(first)?.take_snapshot().await.map(Some) })
        })?;
        for (client, before) in counters {
            let is_agreed = self.until("a snapshot", tick, |system| {
                let now = system.status(client, runtime)?.snapshots;
                let is_agreed = now.agreed >= Some(height);
                // The replica was writing an earlier snapshot, and has finished that.
                let has_missed_point = now.left_out > before.left_out && now.taken > before.taken;
                Ok((is_agreed || has_missed_point).then_some(is_agreed))
            })?;
            if !is_agreed {
                return self.snapshot(runtime, tick);
            }
        }
        Ok(())
    }

    /// Kills a follower, starts an empty replica in its place, and adds that as a standby.
    pub(crate) fn wipe(
        &mut self,
        address: SocketAddr,
        runtime: &Runtime,
        tick: Tick<'_>,
    ) -> Result<Replacement, BenchError> {
        let old = self.until("a member's slot", tick, |system| Ok(system.status(address, runtime)?.slot))?;
        self.kill(address)?;
        fs::remove_dir_all(self.find(address).start.log.with_extension("")).map_err(io)?;
        self.restart(address)?;
        let replica = self.until("a new replica", tick, |system| Ok(Some(system.status(address, runtime)?.replica)))?;
        let new = self.change(Change::AddStandby { replica }, runtime, tick)?;
        Ok(Replacement { address, old, new })
    }

    /// Lets the new replica join, and waits until it has applied what the leader had committed one poll earlier.
    pub(crate) fn catch_up(&mut self, new: &Replacement, runtime: &Runtime, tick: Tick<'_>) -> Result<(), BenchError> {
        self.until("the new replica to join", tick, |system| {
            let Some(genesis) = system.leading(runtime).and_then(|(_, status)| status.genesis) else { return Ok(None) };
            runtime.block_on(async { system.admin(new.address)?.join(&genesis, new.new).await.map(Some) })
        })?;
        let mut committed = None;
        self.until("the new replica to catch up", tick, |system| {
            let applied = system.status(new.address, runtime)?.applied;
            let earlier = std::mem::replace(&mut committed, system.leading(runtime).map(|(_, it)| it.committed));
            Ok(earlier.filter(|earlier| applied >= *earlier).map(drop))
        })
    }

    /// Promotes the new replica and removes the old one.
    pub(crate) fn promote(&mut self, new: Replacement, runtime: &Runtime, tick: Tick<'_>) -> Result<(), BenchError> {
        self.change(Change::Promote { slot: new.new }, runtime, tick)?;
        self.change(Change::Remove { slot: new.old }, runtime, tick)?;
        self.await_ready(new.address, runtime, tick)
    }

    fn change(&mut self, change: Change, runtime: &Runtime, tick: Tick<'_>) -> Result<Slot, BenchError> {
        self.until("a change of the members", tick, |system| {
            let Some((leader, ReplicaStatus { membership: Some(members), .. })) = system.leading(runtime) else {
                return Ok(None);
            };
            let changed = async { system.admin(leader)?.change_members(change, members.configuration.epoch()).await };
            Ok(Some(runtime.block_on(changed)?.1))
        })
    }
}
