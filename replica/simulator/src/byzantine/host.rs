//! A simulated machine: its key, its disk, its clocks and the replica process that runs on it.

use std::fmt;

use lockstep_consensus::Moment;
use lockstep_engine::{Engine, Identity, Job, Token};
use lockstep_faulty::Faulty;
use lockstep_wal::Writer;

use super::*;
use crate::disk::SimDisk;

/// The wall clock at simulated time 0, in milliseconds.
const EPOCH_MS: u64 = 1_800_000_000_000;

pub(super) struct Host {
    pub name: Name,
    pub signer: Arc<dyn Signer>,
    pub misconduct: Option<Misconduct>,
    pub disk: Arc<SimDisk>,
    /// An old copy of its volume.
    pub copy: Option<SimDisk>,
    /// Whether its log was ever corrupted.
    pub is_damaged: bool,
    /// The highest height at which any of its processes has offered its state to the front ends.
    pub served: Height,
    /// Whether it stays down.
    pub is_gone: bool,
    pub hangs_until: Micros,
    /// The rate of its monotonic clock: microseconds per thousand simulated microseconds.
    rate: u64,
    /// The milliseconds by which its wall clock is ahead, permanently and because of a jump.
    skew_ms: u64,
    pub jump_ms: i64,
    /// Identifies the current process. It increases at each crash.
    pub process: u64,
    pub running: Option<Box<Process>>,
}

/// A host's slot, and whether it is the second of two twins.
#[derive(Clone, Copy)]
pub(super) struct Name {
    pub slot: Slot,
    pub is_twin: bool,
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.slot, if self.is_twin { "'" } else { "" })
    }
}

/// A running replica.
pub(super) struct Process {
    pub engine: Engine<SimDisk>,
    pub writer: Writer<SimDisk>,
    pub faulty: Option<Faulty>,
    /// The frames that it has not answered yet.
    pub waiting: BTreeMap<Token, (Origin, Frame)>,
    pub next_token: u64,
    pub wake_at: Micros,
    /// The background jobs that are waiting. They run one at a time.
    pub jobs: VecDeque<Job>,
    pub job_runs: bool,
}

impl Host {
    /// Returns true if the host runs the unmodified code, and no other host has its key.
    pub fn is_correct(&self) -> bool {
        self.misconduct.is_none()
    }

    pub fn engine(&self) -> Option<&Engine<SimDisk>> {
        self.running.as_ref().map(|process| &process.engine)
    }

    /// Converts simulated time to the time on its monotonic clock.
    pub fn local(&self, now: Micros) -> Moment {
        Moment::from_micros(now * self.rate / 1_000)
    }

    /// Returns the earliest simulated time at which its monotonic clock shows `at`.
    pub fn global(&self, at: Moment) -> Micros {
        at.as_micros().saturating_mul(1_000).div_ceil(self.rate)
    }

    pub fn wall_ms(&self, now: Micros) -> u64 {
        (EPOCH_MS + self.skew_ms + now / 1_000).saturating_add_signed(self.jump_ms)
    }

    pub fn describe(&self, now: Micros) -> String {
        let Some(engine) = self.engine() else { return format!("{} is down", self.name) };
        let status = engine.status(self.local(now));
        format!(
            "{} {:?} epoch={} head={} applied={} base={} round={} {}",
            self.name,
            status.standing,
            status.epoch,
            status.head,
            status.applied,
            status.snapshots.log_begins_above,
            status.byzantine.map_or(0, |status| status.round),
            status.not_ready.unwrap_or_default(),
        )
    }
}

impl World {
    /// Creates the host of a member, or the two hosts of twins, and schedules their start.
    pub(super) fn add_member(&mut self, slot: Slot, signer: Arc<dyn Signer>) {
        let misconduct = self.plan.byzantine.faulty.get(&slot).cloned();
        let has_twin = matches!(misconduct, Some(Misconduct::Twins));
        self.count_if(misconduct.is_some(), if has_twin { Kind::Twins } else { Kind::FaultyReplica });
        for is_twin in [false].into_iter().chain(has_twin.then_some(true)) {
            let disk = Arc::new(SimDisk::default());
            let id = signer.public_key().replica_id();
            let mut identity = Identity::start(&*disk, *id.as_bytes()).expect("an empty disk accepts an identity");
            identity.join(self.genesis.clone(), slot, &*disk).expect("a new identity accepts a genesis");
            disk.complete();
            let is_late = self.plan.byzantine.straggler == Some(slot);
            let delay = if is_late { self.plan.chaos } else { self.random.below(20_000) };
            self.after(delay, Event::Start { host: self.hosts.len() });
            self.hosts.push(Host {
                name: Name { slot, is_twin },
                signer: Arc::clone(&signer),
                misconduct: misconduct.clone(),
                disk,
                copy: None,
                is_damaged: false,
                served: Height::ZERO,
                is_gone: false,
                hangs_until: 0,
                rate: self.random.between(1_000 - self.plan.drift, 1_000 + self.plan.drift),
                skew_ms: self.random.below(self.plan.byzantine.skew_ms),
                jump_ms: 0,
                process: 0,
                running: None,
            });
        }
    }

    /// Returns the hosts of the current members.
    pub(super) fn member_hosts(&self) -> Vec<usize> {
        let is_member = |host: &usize| self.checkers.configuration().member(self.hosts[*host].name.slot).is_some();
        (0..self.hosts.len()).filter(is_member).collect()
    }
}
