//! A simulated machine: its disk, its clocks and the replica process that runs on it.

use lockstep_types::BlockRef;

use super::*;

pub(super) struct Host {
    pub(super) id: ReplicaId,
    pub(super) stage: Stage,
    pub(super) disk: Arc<SimDisk>,
    /// The offset of its monotonic clock from simulated time.
    pub(super) offset: Micros,
    /// The rate of its monotonic clock: microseconds per thousand simulated microseconds.
    pub(super) rate: u64,
    /// The offset of its wall clock, in milliseconds.
    pub(super) wall_ms: u64,
    /// Identifies the current process. It increases at each start and stop, which invalidates the events of earlier
    /// processes.
    pub(super) process: u64,
    pub(super) state: State,
    pub(super) next_token: u64,
    pub(super) tokens: BTreeMap<Token, Waiting>,
    pub(super) wake_at: Micros,
    pub(super) poll_scheduled: bool,
    /// The number of events that the engine has handled since it was last polled.
    pub(super) events: usize,
    /// The background jobs that are waiting. They run one at a time.
    pub(super) jobs: VecDeque<Job>,
    pub(super) job_runs: bool,
    /// The epochs that the engine reported last.
    pub(super) epochs: (Epoch, Epoch, bool),
    /// The snapshot counters that the current process reported last.
    pub(super) snapshots: SnapshotCounters,
    /// The scrubbing counters that the current process reported last.
    pub(super) scrubbing: ScrubbingCounters,
    /// Whether corruption or an error was ever injected into its disk.
    pub(super) disk_faulted: bool,
    /// The state machine. It outlives restarts, so that a bit flip occurs only once per disk.
    pub(super) machine: Arc<KeyValueWithFaults>,
    pub(super) runtime: Runtime,
    /// The hub of the current process, once a watcher has connected.
    pub(super) watch_hub: Option<WatchHub>,
    /// The divergence counters that the current process reported last.
    pub(super) divergences: DivergenceCounters,
    /// Its divergence state after the last step.
    pub(super) divergence_state: Option<StateDoubt>,
    /// The last view for which it sent a vote while it was fenced.
    pub(super) fenced_vote: Option<View>,
    /// The applied height at which a value in its state was corrupted without a request.
    pub(super) latent_flip: Option<Height>,
    /// Whether the current process has received the proof that this state differs from a voter's.
    pub(super) knows_latent_flip: bool,
    pub(super) hangs_until: Micros,
    /// Whether a log write is in progress.
    pub(super) writes: bool,
    /// The time at which the last log write is durable.
    pub(super) written_at: Micros,
    /// The end of a pause, for each event source. The times differ slightly, so the sources resume in random order.
    pub(super) paused_until: [Micros; SOURCES],
    /// The end of a pause, and the clock reading from before the pause. The process still uses that stale reading for
    /// the first events after it resumes.
    pub(super) stale_clock: (Micros, Moment),
    /// The highest height at which any of its processes has offered its state to the front ends.
    pub(super) served: Height,
    pub(super) role: RoleName,
    pub(super) view: View,
    /// The boot report of the current process.
    pub(super) boot_report: BootReport,
    /// Whether the current process has sent an acknowledgement.
    pub(super) acknowledged: bool,
    /// For each peer, the start of that peer with which the current process has completed a handshake.
    pub(super) handshakes: BTreeMap<usize, u64>,
    /// An old copy of its volume.
    pub(super) copy: Option<rollback::VolumeCopy>,
    /// If its volume was rolled back, the replicas that are able to detect that.
    pub(super) rolled_back: Option<Vec<usize>>,
    /// Whether its volume was ever restored.
    pub(super) was_restored: bool,
    /// Whether its files were copied, and it has not yet recorded that they lack nothing.
    pub(super) runs_on_copy: bool,
    /// The last committed block at the time when its files were restored, until it votes again.
    pub(super) committed_at_restore: Option<BlockRef>,
}

impl Host {
    pub(super) fn new(
        replica: usize,
        disk: Arc<SimDisk>,
        id: ReplicaId,
        stage: Stage,
        drift: u64,
        random: &mut Random,
    ) -> Self {
        Host {
            id,
            stage,
            disk,
            offset: random.below(1 << 40),
            rate: random.between(1_000 - drift, 1_000 + drift),
            wall_ms: 1_800_000_000_000 + random.below(10_000),
            process: 0,
            state: State::Down,
            next_token: 0,
            tokens: BTreeMap::new(),
            wake_at: Micros::MAX,
            poll_scheduled: false,
            events: 0,
            jobs: VecDeque::new(),
            job_runs: false,
            epochs: (Epoch::FIRST, Epoch::FIRST, false),
            snapshots: SnapshotCounters::default(),
            scrubbing: ScrubbingCounters::default(),
            disk_faulted: false,
            machine: Arc::new(KeyValueWithFaults::named(slot(replica).to_string())),
            runtime: Runtime::default(),
            watch_hub: None,
            divergences: DivergenceCounters::default(),
            divergence_state: None,
            fenced_vote: None,
            latent_flip: None,
            knows_latent_flip: false,
            hangs_until: 0,
            writes: false,
            written_at: 0,
            paused_until: [0; SOURCES],
            served: Height::ZERO,
            stale_clock: (0, Moment::default()),
            role: RoleName::Follower,
            view: View::ZERO,
            boot_report: BootReport::default(),
            acknowledged: false,
            handshakes: BTreeMap::new(),
            copy: None,
            rolled_back: None,
            was_restored: false,
            runs_on_copy: false,
            committed_at_restore: None,
        }
    }
}

impl Host {
    /// Converts simulated time to the time that the process sees on its monotonic clock.
    pub(super) fn local(&self, now: Micros) -> Moment {
        let (until, stale_clock) = self.stale_clock;
        if now <= until {
            return stale_clock;
        }
        Moment::from_micros(self.offset + now * self.rate / 1_000)
    }

    /// Returns whether the replica is fenced, because a quorum disagrees with its state or the state is unreadable.
    pub(super) fn is_fenced(&self) -> bool {
        matches!(self.divergence_state, Some(StateDoubt::Fenced | StateDoubt::FencedAgain))
    }

    /// Returns whether the replica is fenced or suspects its state.
    pub(super) fn is_halted(&self) -> bool {
        self.divergence_state.is_some_and(|state| state != StateDoubt::Over)
    }

    /// Returns the earliest simulated time at which the monotonic clock shows `at`.
    pub(super) fn global(&self, at: Moment) -> Micros {
        let since = u128::from(at.as_micros().saturating_sub(self.offset));
        Micros::try_from((since * 1_000).div_ceil(u128::from(self.rate))).unwrap_or(Micros::MAX)
    }
}

/// The state of a host's replica process.
pub(super) enum State {
    Down,
    Starting(Box<Engine<SimDisk>>),
    Up { engine: Box<Engine<SimDisk>>, writer: Box<Writer<SimDisk>> },
}

/// A request that the replica has not answered yet.
pub(super) struct Waiting {
    pub(super) requester: Requester,
    /// The time at which it arrived.
    pub(super) since: Micros,
    /// The replica's view at that time.
    pub(super) view: View,
    /// The highest height that any replica had applied at that time.
    pub(super) height: Height,
}

/// The sender of a request. For the monitor, `generation` holds the linearizability floor and `attempt` holds the key
/// number.
#[derive(Clone, Debug)]
pub(super) struct Requester {
    pub(super) client: usize,
    pub(super) generation: u64,
    pub(super) attempt: AttemptId,
    pub(super) operation: ClientOperation,
}
