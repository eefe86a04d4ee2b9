//! The contract between Lockstep and a state machine, and the lookup of built-in machines by name.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_types::inspect::Repair;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use lockstep_types::outbox::Answer;
use lockstep_types::{Caller, CodeId, CodeLimits, Digest, Failure, FailureCode, FeatureLevel, Height, LogTime};
use thiserror::Error;

use crate::faults::KeyValueWithFaults;
use crate::key_value::KeyValue;
use crate::kind::MachineKind;
use crate::store::{Key, ReadFault, Store};
use crate::system::Retention;
use crate::transaction::Transaction;

/// The stack size of every thread that calls a user's state machine. The memory is only reserved: an endless recursion
/// typically touches 1 to 20 MiB of it.
pub const STACK_BYTES: usize = 200 << 20;

/// The largest request to a user's state machine that the leader accepts while a disk is nearly full.
pub const LOW_DISK_REQUEST_BYTES: usize = 16 << 10;

/// A kind of replicated state machine. It creates the [`Instance`]s that do the work.
///
/// # Determinism
///
/// Every replica runs its own copy of the machine on the same calls, and runs it again when it replays the log after a
/// restart. All these runs must produce the same results and the same writes, in the same order. A call may therefore
/// depend only on its arguments and on earlier calls of the same instance. In particular, a machine must not:
///
/// - read a clock, or use randomness other than [`Context::seed`];
/// - do I/O, read the environment or depend on thread scheduling;
/// - let the iteration order of a `HashMap`, or platform-dependent floating-point results, affect its output;
/// - change its behaviour for an existing request in a later release.
///
/// Replicas compare a digest of all writes and replies. A replica that disagrees with a quorum fences itself, and stays
/// fenced if executing the blocks again does not fix the difference.
///
/// # Errors
///
/// A request is already committed when the machine sees it. A panic or an endless loop would therefore take down all
/// replicas permanently. A machine must return a [`Failure`] instead, which rolls back the call.
pub trait StateMachine: Debug + Send + Sync {
    /// Creates an instance for the calls of one block, or for queries at one height. `code` is `None` for a built-in
    /// machine. This method must not block.
    ///
    /// # Errors
    /// This replica cannot run the code now. It applies no blocks and asks again later.
    fn instantiate(&self, code: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable>;

    /// Returns whether this replica could run code that is not active yet, and otherwise starts to compile it. This
    /// method must not block.
    fn is_compiled(&self, code: &Code) -> bool {
        self.instantiate(Some(code)).is_ok()
    }

    /// Checks that this machine could have written the entry. A snapshot with an invalid entry is rejected, so an
    /// instance may assume that stored entries are valid.
    ///
    /// # Errors
    /// A short description of the problem.
    fn check(&self, _key: &[u8], _value: &[u8]) -> Result<(), &'static str> {
        Ok(())
    }

    /// Returns the feature level from which every member accepts an entry with this key in an import.
    fn level_of(&self, _key: &[u8]) -> FeatureLevel {
        FeatureLevel::BASE
    }

    /// Returns whether the machine runs code from the log. Its requests then fail until code has been activated.
    fn runs_code(&self) -> bool {
        false
    }

    /// Returns whether one call can write a large part of the state. A block's writes are in memory until it ends, so
    /// such a machine must keep to [`Transaction::block_memory`], and needs feature level 6 to outgrow the memory.
    fn has_large_writes(&self) -> bool {
        false
    }

    /// Returns whether most blocks take only a few milliseconds. The engine then executes those on the consensus
    /// thread, which saves two thread switches for each block and each batch of reads.
    fn runs_inline(&self) -> bool {
        false
    }

    /// Returns whether a block with these requests and due timers is too much work to [run inline](Self::runs_inline).
    /// The result is an estimate, and affects no outcome.
    fn is_slow(&self, _requests: Inputs<'_, '_>, _timers: TimerNames<'_, '_>, _store: &Store) -> bool {
        false
    }

    /// Returns whether a request may be one that frees space. While a disk is nearly full, the leader refuses all other
    /// requests without writing them to the log. The result need not be the same in every release.
    fn may_free_space(&self, request: &[u8]) -> bool {
        request.len() <= LOW_DISK_REQUEST_BYTES
    }

    /// Returns the size limit of a session's request. A larger one is malformed. The limit must be the same in every
    /// release, and between the default and [`LARGE_REQUEST_BYTES_MAX`](lockstep_types::limits).
    fn request_bytes_max(&self) -> usize {
        REQUEST_BYTES_MAX
    }

    /// Returns the feature level of a new service. A machine that starts at [`FeatureLevel::BASE`] must not use events
    /// or timers.
    fn initial_level(&self) -> FeatureLevel {
        FeatureLevel::MACHINES
    }

    /// Ends a restore, for a machine whose clients resume from numbers that it assigns. The original service may have
    /// assigned later numbers than this state knows. The machine must continue at `skip(newest)`, and refuse clients
    /// that resume from below that. `skip` returns at most 2⁶¹, unless its argument is larger.
    ///
    /// # Errors
    /// The state is invalid, and the restore does not finish.
    fn skip_numbers(&self, _skip: &dyn Fn(u64) -> u64, _transaction: &mut Transaction) -> Result<(), Failure> {
        Ok(())
    }

    /// Returns how long events and idempotency keys are kept. Only simulations override this.
    fn retention(&self) -> Retention {
        Retention::default()
    }
}

/// The bodies of requests, or the names of timers.
pub type Inputs<'i, 'a> = &'i mut dyn Iterator<Item = &'a [u8]>;
/// The names of the timers that a block would fire.
pub type TimerNames<'i, 'a> = &'i mut dyn Iterator<Item = Key<'a>>;

/// A key and its value.
pub type Entry<'a> = (&'a [u8], &'a [u8]);

/// The error of code that inherits work from an application, as after a rollback.
pub const NO_HANDLER: &str = "the active code cannot handle answers and backfills";

/// A running state machine. No instance outlives its block, so all lasting state must be in the store.
///
/// Each call is atomic. If it returns a [`Failure`], its writes, events and timers are discarded.
pub trait Instance {
    /// Executes a request and returns the reply. Retries have already been filtered out.
    ///
    /// # Errors
    /// The request failed.
    fn apply(&mut self, context: &Context, request: &[u8], transaction: &mut Transaction) -> Result<Bytes, Failure>;

    /// Serves a read-only request on one replica.
    ///
    /// # Errors
    /// The query failed.
    fn query(&mut self, context: &Context, request: &[u8], store: &Store) -> Result<Bytes, Failure>;

    /// Handles a timer or a schedule that is due. A timer is no longer set.
    ///
    /// # Errors
    /// The handler failed. The timer fires again after [`TIMER_RETRY_MS`](crate::TIMER_RETRY_MS) or later.
    fn on_timer(&mut self, _context: &Context, _name: &[u8], _transaction: &mut Transaction) -> Result<(), Failure> {
        Ok(())
    }

    /// Prepares the state for this code. It runs once for each activation of different code, including the first.
    ///
    /// # Errors
    /// The migration failed, and the previous code stays active.
    fn migrate(&mut self, _context: &Context, _transaction: &mut Transaction) -> Result<(), Failure> {
        Ok(())
    }

    /// Checks that the code can start a call within its limits, without any effect on this instance.
    ///
    /// # Errors
    /// The limit that every call would exceed.
    fn check_limits(&mut self, _context: &Context) -> Result<(), FailureCode> {
        Ok(())
    }

    /// Returns whether the code can see its callers, send messages and run backfills. Such code needs feature level 5,
    /// and each of its stored replies belongs to one caller.
    fn is_application(&self) -> bool {
        false
    }

    /// Returns the feature level from which the code can be activated.
    fn required_level(&self) -> FeatureLevel {
        if self.is_application() { FeatureLevel::APPLICATIONS } else { FeatureLevel::BASE }
    }

    /// Names the caller of the requests and queries that follow. It is anonymous at first.
    fn set_caller(&mut self, _caller: &Caller) {}

    /// Handles the answer to a message that was sent with this tag.
    ///
    /// # Errors
    /// The handler failed, and is retried like a timer.
    fn on_answer(&mut self, _: &Context, _: &Answer, _tag: &[u8], _: &mut Transaction) -> Result<(), Failure> {
        Err(Failure::rejected(NO_HANDLER))
    }

    /// Converts one key and its value for the named backfill. A last call has no entry.
    ///
    /// # Errors
    /// The handler failed, and is retried like a timer.
    fn backfill(&mut self, _: &Context, _name: &str, _: Option<Entry<'_>>, _: &mut Transaction) -> Result<(), Failure> {
        Err(Failure::rejected(NO_HANDLER))
    }

    /// Describes the routes of an application, after its migration.
    ///
    /// # Errors
    /// The call failed. The code is activated anyway.
    fn describe(&mut self, _context: &Context, _store: &Store) -> Result<Bytes, Failure> {
        Ok(Bytes::new())
    }

    /// Makes an admin's change in place of the machine. Only an instance that records calls overrides this.
    ///
    /// # Errors
    /// The guard does not hold, or a limit is exceeded.
    fn repair(&mut self, _: &Context, repair: &Repair, transaction: &mut Transaction) -> Result<Bytes, Failure> {
        crate::executor::repair::apply(repair, transaction)
    }

    /// Reports that the last call was rolled back. The executor can fail a call that the machine has completed, as for
    /// the quota. An instance may use this only to observe its calls.
    fn on_failure(&mut self, _failure: &Failure) {}

    /// Announces up to [`Store::PREFETCH_BATCH`] upcoming requests, so that the machine can call [`Store::prefetch`].
    fn prefetch(&self, _requests: &[&[u8]], _store: &Store) {}

    /// Returns the work of all calls so far. It must be deterministic, because it bounds the work of a block
    /// ([`BLOCK_STEPS_MAX`](crate::BLOCK_STEPS_MAX)). A machine whose work is bounded by its input can return 0.
    fn steps(&self) -> u64 {
        0
    }

    /// Returns a feature level at which a call that has failed might succeed. The leader raises the level if it can.
    fn wanted_level(&self) -> FeatureLevel {
        FeatureLevel::BASE
    }
}

/// The information that a state machine gets about a call. It is the same on every replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Context {
    /// The height of the block. For a query, it is that of the last applied block.
    pub height: Height,
    /// The number of this call. Requests, timers and migrations are counted together from 1, whether they fail or not.
    pub sequence: u64,
    /// The block's timestamp, which follows the replicas' wall clocks. For a query, it is the current time.
    pub log_time: LogTime,
    /// The service clock in microseconds, which drives timers. It never runs faster than real time, and it stands still
    /// while there is no leader.
    pub clock: u64,
    /// The version of the code, which counts activations. It is 0 for a built-in machine.
    pub version: u64,
    /// The service's feature level.
    pub level: FeatureLevel,
    /// A value that differs for each block. It is zero for a query.
    pub block_seed: Digest,
}

impl Context {
    /// Returns the only randomness that a call may use. It is not secret, and the leader can bias it.
    pub fn seed(&self) -> u64 {
        let digest = Digest::of_parts(&[self.block_seed.as_bytes(), &self.sequence.to_le_bytes()]);
        u64::from_le_bytes(*digest.as_bytes().first_chunk().expect("a digest has 32 bytes"))
    }
}

/// Code from the log. A clone shares the bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Code {
    /// The identity that the uploader declared. The executor does not verify it.
    pub id: CodeId,
    /// The limits for each call.
    pub limits: CodeLimits,
    /// The packed code, in the chunks in which it was uploaded.
    pub chunks: Vec<Bytes>,
}

impl Debug for Code {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Code").field("id", &self.id).field("limits", &self.limits).finish_non_exhaustive()
    }
}

/// The reason why this replica cannot execute a block now, although other replicas may. It is never part of the state.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct Unavailable(pub String);

impl From<ReadFault> for Unavailable {
    fn from(fault: ReadFault) -> Self {
        Unavailable(format!("a part of the state cannot be read: {fault}"))
    }
}

/// The reason why a state machine is not available.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MachineError {
    /// This release has no built-in machine of that name.
    #[error("unknown built-in state machine {name:?}; it may need a later release")]
    Unknown {
        /// The name given.
        name: String,
    },
}

/// Returns the built-in machine with this name. The WebAssembly machine is in `lockstep-wasm`, and the etcd
/// machine is in `lockstep-etcd`.
///
/// # Errors
/// There is no such machine.
pub fn by_name(name: &str) -> Result<Arc<dyn StateMachine>, MachineError> {
    match name.parse()? {
        MachineKind::KeyValue => Ok(Arc::new(KeyValue)),
        MachineKind::KeyValueWithFaults => Ok(Arc::new(KeyValueWithFaults::default())),
        MachineKind::Wasm | MachineKind::Etcd => Err(MachineError::Unknown { name: name.into() }),
    }
}
