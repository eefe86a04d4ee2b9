//! A machine with its disk, its clocks and the process on it.

use super::*;

pub(super) struct Host {
    pub(super) id: ReplicaId,
    pub(super) life: Life,
    pub(super) disk: Arc<SimDisk>,
    /// Its monotonic clock is ahead of the run's by this.
    pub(super) offset: Micros,
    /// It counts so many microseconds in a thousand.
    pub(super) rate: u64,
    /// Its wall clock is ahead by this many milliseconds.
    pub(super) wall_ms: u64,
    /// Number of starts; events of an earlier process are void.
    pub(super) process: u64,
    pub(super) state: State,
    pub(super) next_token: u64,
    pub(super) tokens: BTreeMap<Token, Waiting>,
    pub(super) wake_at: Micros,
    pub(super) poll_scheduled: bool,
    /// What it was told since it was polled last.
    pub(super) events: usize,
    /// Work on snapshots, one after the other.
    pub(super) jobs: VecDeque<Job>,
    pub(super) job_runs: bool,
    /// The epochs that it named last.
    pub(super) epochs: (Epoch, Epoch, bool),
    /// What was counted of this process's snapshots.
    pub(super) snapshots: SnapshotCounters,
    /// What was counted of the files that it read again.
    pub(super) scrubbing: ScrubbingCounters,
    /// A disk of it was ever made to rot or to fail.
    pub(super) disk_harmed: bool,
    /// The machine, whose faults happen once in the life of a disk.
    pub(super) machine: Arc<KeyValueWithFaults>,
    /// What was counted of this process's divergences.
    pub(super) divergences: DivergenceCounters,
    /// How its state stood after the last step.
    pub(super) doubt: Option<StateDoubt>,
    pub(super) hangs_until: Micros,
    /// A batch is on its way to its log.
    pub(super) writes: bool,
    /// When it last wrote to its log.
    pub(super) wrote: Micros,
    /// When the last batch is on its disk.
    pub(super) written_at: Micros,
    /// Stands still until then, by source of events: after that they come in no particular order of sources.
    pub(super) paused_until: [Micros; SOURCES],
    /// It had looked at its clock before it stood still: up to the moment at which it goes on, that is its time.
    pub(super) looked: (Micros, Moment),
    pub(super) role: RoleName,
    pub(super) view: View,
    /// What this start of it says of itself.
    pub(super) claim: Claim,
    /// This start of it has acknowledged something.
    pub(super) acknowledged: bool,
    /// The starts of others that this start of it has met.
    pub(super) met: BTreeMap<usize, u64>,
    /// An old copy of its volume.
    pub(super) copy: Option<amnesia::Copy>,
    /// It was given an old copy; these remember more than that.
    pub(super) forgot: Option<Vec<usize>>,
}

impl Host {
    pub(super) fn new(
        replica: usize,
        disk: Arc<SimDisk>,
        id: ReplicaId,
        life: Life,
        drift: u64,
        random: &mut Random,
    ) -> Self {
        Host {
            id,
            life,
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
            disk_harmed: false,
            machine: Arc::new(KeyValueWithFaults::named(slot(replica).to_string())),
            divergences: DivergenceCounters::default(),
            doubt: None,
            hangs_until: 0,
            writes: false,
            wrote: 0,
            written_at: 0,
            paused_until: [0; SOURCES],
            looked: (0, Moment::default()),
            role: RoleName::Follower,
            view: View::ZERO,
            claim: Claim::default(),
            acknowledged: false,
            met: BTreeMap::new(),
            copy: None,
            forgot: None,
        }
    }
}

impl Host {
    /// What the process takes for the time at a moment of the run: what its monotonic clock said when it last looked.
    pub(super) fn local(&self, now: Micros) -> Moment {
        let (until, looked) = self.looked;
        if now <= until {
            return looked;
        }
        Moment::from_micros(self.offset + now * self.rate / 1_000)
    }

    /// Whether a quorum is against its state, or nobody can read it.
    pub(super) fn is_fenced(&self) -> bool {
        matches!(self.doubt, Some(StateDoubt::Fenced | StateDoubt::FencedAgain))
    }

    /// When its monotonic clock says so: the first moment of the run.
    pub(super) fn global(&self, at: Moment) -> Micros {
        let since = u128::from(at.as_micros().saturating_sub(self.offset));
        Micros::try_from((since * 1_000).div_ceil(u128::from(self.rate))).unwrap_or(Micros::MAX)
    }
}

pub(super) enum State {
    Down,
    Starting(Box<Engine<SimDisk>>),
    Up { engine: Box<Engine<SimDisk>>, writer: Box<Writer<SimDisk>> },
}

/// A request that has no answer yet.
pub(super) struct Waiting {
    pub(super) asker: Asker,
    /// When it came.
    pub(super) since: Micros,
    /// The view that the replica was in then.
    pub(super) view: View,
}

/// Who waits for an answer. For the monitor the generation is what had been answered when it asked, the attempt the key.
#[derive(Clone, Debug)]
pub(super) struct Asker {
    pub(super) client: usize,
    pub(super) generation: u64,
    pub(super) attempt: AttemptId,
    pub(super) operation: ClientOperation,
}
