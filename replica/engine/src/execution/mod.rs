//! Owns the executor and lends it to one [`Task`] at a time, so that a slow state machine never delays consensus.
//!
//! While a task runs, the engine keeps replicating, voting and serving snapshots. It knows the state only through a
//! [`Summary`] from before the task. Everything that judges or replaces the state waits until the task is done. The
//! other components therefore see the same sequences of events as if the task had run on the consensus thread, which is
//! what a [built-in machine](lockstep_machine::StateMachine::runs_inline) does.
//!
//! Execution *stalls* if the machine is unavailable on this replica, usually because it is compiling code. The engine
//! then avoids leadership and tries again shortly.
//!
//! The state goes back to a snapshot at every restart, and after a divergence. It is *rebuilding* until it has reached
//! every height that clients may have seen at this replica's address. The log cannot tell that height, because a
//! follower applies blocks before its own disk has them, and a replacement has no log at all. The replica therefore
//! learns a *floor* from the service after each start.

mod task;

use std::collections::VecDeque;

use lockstep_consensus::Moment;
use lockstep_machine::{Executor, MachineView, Stats, Tables, Unavailable};
use lockstep_types::{Digest, FeatureLevel, Height, ImportState, MachineStatus, Quota, planted};

pub(crate) use task::{ExecutedBlock, ReadyRead, Results, Work};
pub use task::{Task, TaskDone};

use crate::jobs::JobDone;
use crate::output::NEVER;

/// Microseconds between two attempts to end a stall.
const STALL_RETRY: u64 = 20_000;

/// The execution component.
#[derive(Debug)]
pub(crate) struct Execution {
    /// The executor, unless a task has it.
    executor: Option<Box<Executor>>,
    summary: Summary,
    runs_inline: bool,
    stall: Option<Stall>,
    /// A height that includes everything that was committed before this process started.
    floor: Option<Height>,
    /// The highest height of any state that has been replaced.
    replaced: Height,
    /// Whether the last task applied blocks. Reads then go first.
    reads_next: bool,
    /// The status in the last [`MachineView`] that the host received.
    published: Option<(MachineStatus, ImportState)>,
    /// Whether the state has changed since it was last compared with `published`.
    is_dirty: bool,
    /// Job results that wait for the running task, in order.
    held_jobs: VecDeque<JobDone>,
}

/// The state as of the end of the last task.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Summary {
    pub applied: Height,
    pub digest: Digest,
    pub stats: Stats,
    pub tables: Tables,
    pub level: FeatureLevel,
    pub quota: Quota,
    pub import: ImportState,
    pub instance_memory_bytes: u64,
    /// Microseconds of the service clock until the next timer is due.
    pub next_timer: Option<u64>,
}

impl Summary {
    fn of(executor: &Executor) -> Self {
        Summary {
            applied: executor.applied(),
            digest: executor.digest(),
            stats: executor.stats(),
            tables: executor.tables(),
            level: executor.feature_level(),
            quota: executor.quota(),
            import: executor.import_state(),
            instance_memory_bytes: executor.instance_memory_bytes(),
            next_timer: executor.next_timer(),
        }
    }
}

#[derive(Debug)]
struct Stall {
    reason: Unavailable,
    retry_at: Moment,
}

impl Execution {
    pub fn new(now: Moment, executor: Executor) -> Self {
        Execution {
            summary: Summary::of(&executor),
            runs_inline: executor.machine().runs_inline(),
            stall: check_code(now, &executor),
            executor: Some(Box::new(executor)),
            floor: None,
            replaced: Height::ZERO,
            reads_next: false,
            published: None,
            is_dirty: true,
            held_jobs: VecDeque::new(),
        }
    }

    pub fn summary(&self) -> &Summary {
        &self.summary
    }

    pub fn applied(&self) -> Height {
        self.summary.applied
    }

    /// Returns the executor, unless a task is running.
    pub fn executor(&self) -> Option<&Executor> {
        self.executor.as_deref()
    }

    pub fn is_busy(&self) -> bool {
        self.executor.is_none()
    }

    pub fn runs_inline(&self) -> bool {
        self.runs_inline
    }

    pub fn reads_next(&self) -> bool {
        self.reads_next
    }

    /// Returns the reason why execution is stalled, if it is.
    pub fn stall(&self) -> Option<&Unavailable> {
        self.stall.as_ref().map(|stall| &stall.reason)
    }

    pub fn lacks_floor(&self) -> bool {
        self.floor.is_none()
    }

    pub fn set_floor(&mut self, height: Height) {
        self.floor = Some(height);
    }

    /// Returns the number of blocks until the state is rebuilt, if the floor is known.
    pub fn blocks_to_rebuild(&self) -> Option<u64> {
        Some(self.floor?.max(self.replaced).above(self.applied()))
    }

    pub fn is_rebuilding(&self) -> bool {
        self.blocks_to_rebuild() != Some(0) && !planted!("old-state-served")
    }

    /// Returns whether a task may start.
    pub fn is_ready(&self, now: Moment) -> bool {
        !self.is_busy() && self.stall.as_ref().is_none_or(|stall| now >= stall.retry_at)
    }

    pub fn deadline(&self) -> Moment {
        self.stall.as_ref().filter(|_| !self.is_busy()).map_or(NEVER, |stall| stall.retry_at)
    }

    /// Retries a stall when there is no work that would do so.
    pub fn retry_stall(&mut self, now: Moment) {
        if self.stall.is_some()
            && self.is_ready(now)
            && let Some(executor) = &self.executor
        {
            self.stall = check_code(now, executor);
        }
    }

    /// Hands the executor to a task.
    pub fn start(&mut self, work: Work) -> Task {
        self.reads_next = !self.runs_inline && matches!(work, Work::Blocks(_));
        Task { executor: self.executor.take().expect("only one task runs at a time"), work }
    }

    /// Takes the executor back.
    pub fn finish(&mut self, now: Moment, TaskDone { executor, results, unavailable }: TaskDone) -> Results {
        let was_importing = self.summary.import.is_running();
        if let Results::Blocks(_) = results {
            (self.summary, self.is_dirty) = (Summary::of(&executor), true);
        }
        // Reads need only the active code, so their success does not end a stall on the code of a later block.
        if unavailable.is_some() || matches!(results, Results::Blocks(_)) {
            self.stall = unavailable.map(|reason| Stall { reason, retry_at: now.plus(STALL_RETRY) });
        }
        // Imported code is compiled at once, and not for the first request.
        if was_importing && !self.summary.import.is_running() && self.stall.is_none() {
            self.stall = check_code(now, &executor);
        }
        assert!(self.executor.replace(executor).is_none(), "a task finished twice");
        results
    }

    /// Replaces the state with that of a snapshot or of the genesis.
    pub fn replace(&mut self, now: Moment, executor: Executor) {
        assert!(!self.is_busy(), "the state was replaced while a task was running");
        self.replaced = self.replaced.max(self.applied());
        (self.summary, self.is_dirty, self.stall) = (Summary::of(&executor), true, check_code(now, &executor));
        self.executor = Some(Box::new(executor));
        // A state that has diverged can have the right status and the wrong events.
        self.published = None;
    }

    /// Returns a new view for the host, if the machine's status has changed since the last one.
    pub fn take_view(&mut self) -> Option<MachineView> {
        let executor = self.executor.as_ref()?;
        if !std::mem::take(&mut self.is_dirty) {
            return None;
        }
        let status = Some((executor.machine_status(), executor.import_state()));
        (status != self.published).then(|| {
            self.published = status;
            executor.view()
        })
    }

    /// Returns a job's result, or holds it back if it could replace the state or compact the log under a running task.
    /// Later results queue up behind it, except for round reservations, on which the log depends.
    pub fn admit_job(&mut self, done: JobDone) -> Option<JobDone> {
        let must_wait = match done {
            JobDone::Installed(..) | JobDone::Loaded(..) | JobDone::BaseStored(..) => self.is_busy(),
            JobDone::RoundsReserved(_) => false,
            _ => !self.held_jobs.is_empty(),
        };
        if !must_wait {
            return Some(done);
        }
        self.held_jobs.push_back(done);
        None
    }

    pub fn take_held_jobs(&mut self) -> VecDeque<JobDone> {
        std::mem::take(&mut self.held_jobs)
    }
}

/// Returns a stall if the active code is unavailable. Asking also makes the machine start to compile it.
fn check_code(now: Moment, executor: &Executor) -> Option<Stall> {
    executor.reader().err().map(|reason| Stall { reason, retry_at: now.plus(STALL_RETRY) })
}
