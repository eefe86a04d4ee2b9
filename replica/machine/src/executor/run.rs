//! Runs the work of one block: requests, timers and changes of code, each as an atomic call.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use bytes::Bytes;
use lockstep_types::control::Control;
use lockstep_types::source::Source;
use lockstep_types::{
    Caller, Capacity, CodeId, CodeLimits, CodeUpload, Digest, FailedMigration, Failure, FailureCode, FeatureLevel,
    Height, ImportStep, Outcome, ServiceId, planted,
};
use smallvec::SmallVec;

use super::control::JobFailure;
use super::ordered_reads::{Read, Reads};
use super::{BLOCK_OUTPUT_BYTES_MAX, BLOCK_STEPS_MAX, FailedTimer, TIMERS_PER_BLOCK, bounded};
use crate::index::Phase;
use crate::machine::{Context, Instance, StateMachine};
use crate::openings::Kind;
use crate::schedule::SCHEDULE_STEPS;
use crate::store::Store;
use crate::system::{Stamp, Stop, System, message_bytes};
use crate::transaction::Transaction;

/// The size by which a migration may take the state above its quota. Code that can delete data must be deployable on a
/// full service, even if its migration writes a little.
const MIGRATION_ALLOWANCE: u64 = 1 << 20;

/// The steps that failing timers may take for each microsecond of a tick, which is one trap at the default limit in
/// 20 ms. They thus delay a block in proportion to the time that blocks take anyway.
const FAILED_STEPS_PER_MICRO: u64 = 500;

/// A command that has passed the session table and must be executed.
#[derive(Debug)]
pub(super) enum Work<'a> {
    Request(&'a [u8]),
    Idempotent {
        key: &'a [u8],
        request: &'a [u8],
    },
    Tick {
        elapsed: u64,
    },
    Upload {
        upload: Box<CodeUpload>,
        offset: u32,
        bytes: &'a [u8],
    },
    Activate(Box<Activation>),
    SetQuota(Option<NonZeroU64>),
    SetCapacity(Box<Capacity>),
    Import(Box<ImportStep<&'a [u8]>>),
    Control(Box<Control>),
    /// A request that the leader has refused for lack of disk space.
    Refused,
    /// The same for a request with an idempotency key.
    RefusedIdempotent {
        key: &'a [u8],
        request: Box<Digest>,
    },
    /// A read that is ordered through the log, and the freshness of its frame.
    Read(Box<Read<'a>>, Height),
}

impl<'a> Work<'a> {
    fn request(&self) -> Option<&'a [u8]> {
        match self {
            Work::Request(request) | Work::Idempotent { request, .. } => Some(request),
            _ => None,
        }
    }

    /// Returns whether the work reads or changes what an import replaces.
    fn uses_machine(&self) -> bool {
        match self {
            Work::SetQuota(_) | Work::SetCapacity(_) => false,
            Work::Read(read, _) => read.uses_machine(),
            Work::Control(control) => !matches!(
                **control,
                Control::Declare(_)
                    | Control::SetSalt(_)
                    | Control::TrustGateway(..)
                    | Control::SetRetention(_)
                    | Control::SetCouncil(_)
                    | Control::Pass(..)
            ),
            _ => true,
        }
    }
}

/// The fields of [`Command::ActivateCode`](lockstep_types::Command).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Activation {
    pub id: CodeId,
    pub limits: CodeLimits,
    pub expected_version: u64,
}

/// The instances that a block needs. They are created before the block changes anything, because that can fail.
#[derive(Default)]
pub(super) struct Instances {
    /// The instance that executes requests, or `None` if there is no code yet.
    pub active: Option<Box<dyn Instance>>,
    /// An instance for each of the block's activations whose code an earlier block stored.
    pub incoming: Vec<(Activation, Box<dyn Instance>)>,
}

impl Instances {
    /// Returns whether the block may call an [application](Instance::is_application).
    pub fn has_application(&self) -> bool {
        self.active.iter().chain(self.incoming.iter().map(|(_, instance)| instance)).any(|it| it.is_application())
    }
}

/// The execution of one block.
pub(super) struct Run<'a> {
    pub instances: Instances,
    pub machine: &'a dyn StateMachine,
    pub machine_name: &'a str,
    pub service: ServiceId,
    pub runs_code: bool,
    pub is_byzantine: bool,
    /// Whether an import was running at any point of this block. The block has no instance of the imported code, so
    /// calls resume only in the next one.
    pub is_importing: bool,
    /// The context of the previous call.
    pub context: Context,
    /// The caller of the current work.
    pub caller: Caller,
    /// The index of each work with an idempotency key and a source, and that source.
    pub key_sources: Vec<(usize, Source)>,
    pub transaction: Transaction,
    pub system: &'a mut System,
    pub tally: Tally,
}

/// What a block has used and produced so far.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub steps: u64,
    /// The size of all writes, events, timers and replies.
    pub bytes: usize,
    /// The parts of `steps` and `bytes` that newly reported answers have used.
    pub answer_steps: u64,
    pub answer_bytes: usize,
    /// The indices of the work that an idempotency key answered.
    pub recalled: Vec<usize>,
    pub failed_timers: Vec<FailedTimer>,
    pub import_began: bool,
    /// Whether a call has failed because the table of keys or of timers was full.
    pub met_full_table: bool,
    /// The callers that have submitted an approval with an invalid signature.
    pub forgers: Vec<Caller>,
}

impl Run<'_> {
    /// Executes the work in order and returns one outcome for each item. `callers` has the index at which each
    /// caller's work starts.
    pub fn execute(&mut self, work: &[Work<'_>], callers: Vec<(usize, Caller)>) -> Vec<Outcome> {
        let (mut outcomes, mut reads) = (Vec::with_capacity(work.len()), Reads::default());
        self.share_outbox();
        for (start, caller) in callers {
            self.execute_for_caller(&work[outcomes.len()..start], &mut outcomes, &mut reads);
            self.set_caller(caller);
        }
        self.execute_for_caller(&work[outcomes.len()..], &mut outcomes, &mut reads);
        self.finish_reads(reads, &mut outcomes);
        outcomes
    }

    fn execute_for_caller<'w>(&mut self, work: &[Work<'w>], outcomes: &mut Vec<Outcome>, reads: &mut Reads<'w>) {
        for work in work.chunks(Store::PREFETCH_BATCH) {
            if let Some(instance) = &self.instances.active {
                let requests: SmallVec<[_; Store::PREFETCH_BATCH]> = work.iter().filter_map(Work::request).collect();
                instance.prefetch(&requests, self.transaction.store());
            }
            outcomes.extend((outcomes.len()..).zip(work).map(|(index, work)| match work {
                Work::Import(step) => self.import(step),
                Work::Tick { .. } if self.is_importing => done(Ok(())),
                work if self.is_importing && work.uses_machine() => done(Err(FailureCode::Busy.into())),
                Work::Request(request) => self.request(request).into(),
                Work::Idempotent { key, request } => {
                    self.idempotent_request(index, key, Digest::of(request), Some(request))
                }
                Work::RefusedIdempotent { key, request } => self.idempotent_request(index, key, **request, None),
                Work::Refused => done(Err(FailureCode::DiskFull.into())),
                Work::SetQuota(bytes) => {
                    self.system.registers.quota.explicit = *bytes;
                    done(Ok(()))
                }
                Work::SetCapacity(capacity) => {
                    self.system.registers.quota.capacity = Some(**capacity);
                    done(Ok(()))
                }
                Work::Tick { elapsed } => self.tick(*elapsed),
                Work::Read(read, freshness) => self.read(**read, *freshness, index, reads),
                Work::Upload { .. } | Work::Activate(_) if !self.runs_code => {
                    done(Err(FailureCode::Unsupported.into()))
                }
                Work::Upload { upload, offset, bytes } => done(self.system.upload(**upload, *offset, bytes)),
                Work::Activate(activation) => done(self.activate(**activation)),
                Work::Control(control) => self.control(control).into(),
            }));
        }
    }

    pub(super) fn set_caller(&mut self, caller: Caller) {
        if let Some(instance) = &mut self.instances.active {
            instance.set_caller(&caller);
        }
        self.caller = caller;
    }

    pub(super) fn is_application(&self) -> bool {
        self.instances.active.as_ref().is_some_and(|instance| instance.is_application())
    }

    pub(super) fn request(&mut self, request: &[u8]) -> Result<Bytes, Failure> {
        self.admit(Kind::Call, request)?;
        self.call(self.state_bytes(), |instance, context, transaction| instance.apply(context, request, transaction))
    }

    /// Checks that the machine may get a request from the current caller. Below feature level 6, there are no visitors.
    #[inline]
    pub(super) fn admit(&self, kind: Kind, request: &[u8]) -> Result<(), Failure> {
        let is_checked = self.runs_code && self.system.level() >= FeatureLevel::DEADLINES;
        if is_checked { self.system.openings.admit(&self.caller, kind, request) } else { Ok(()) }
    }

    /// Advances the clock and fires the schedules and timers that are due. They may use half of the block's budget, so
    /// that they cannot starve its requests. The remaining ones fire in the next blocks.
    ///
    /// Retries follow the other timers, and end at the first one that fails again.
    fn tick(&mut self, elapsed: u64) -> Outcome {
        let before = self.system.registers.clock;
        self.system.advance_clock(elapsed);
        self.context.clock = self.system.registers.clock;
        self.system.expire_keys();
        let mut failed_steps = 0;
        for _ in 0..TIMERS_PER_BLOCK {
            if self.is_half_full() {
                break;
            }
            // The size includes the timer, so that a handler on a full service can set it again.
            let size = self.state_bytes();
            let scheduled = self.system.take_due_schedule(self.context.log_time);
            self.tally.steps = self.tally.steps.saturating_add(if scheduled.is_some() { SCHEDULE_STEPS } else { 0 });
            let due = scheduled.or_else(|| self.system.take_due_timer()).map(|name| (name, 0));
            let Some((name, failures)) = due.or_else(|| self.system.take_due_retry(before)) else { break };
            let (steps, job) = (self.tally.steps, self.system.job(&name));
            let fired = match job {
                Some(job) => self.run_job(job),
                None => self
                    .call(size, |instance, context, transaction| {
                        instance.on_timer(context, &name, transaction).map(|()| Bytes::new())
                    })
                    .map(drop)
                    .map_err(JobFailure::from),
            };
            if let Err(JobFailure { key, failure }) = fired {
                // Dropping the timer could leave a lock held forever. An upgrade can fix the handler.
                self.system.retry_timer(&name, failures);
                let name = job.map(|job| job.to_string().into_bytes()).unwrap_or(name);
                self.tally.failed_timers.push(FailedTimer { name: name.into(), key, failure });
                failed_steps += self.tally.steps - steps;
                if self.system.backs_off()
                    && (failures > 0 || failed_steps > elapsed.saturating_mul(FAILED_STEPS_PER_MICRO))
                {
                    break;
                }
            }
        }
        done(Ok(()))
    }

    fn activate(&mut self, activation: Activation) -> Result<(), Failure> {
        let Activation { id, limits, expected_version } = activation;
        let deployment = &self.system.registers.deployment;
        let is_active = deployment.active.is_some_and(|active| active.id == id);
        if is_active && deployment.limits == limits {
            return Ok(());
        }
        if deployment.version != expected_version && !planted!("stale-activation") {
            return Err(FailureCode::Conflict.into());
        }
        // An upload earlier in this block may have replaced the code.
        let prepared = self.instances.incoming.iter().position(|(prepared, _)| *prepared == activation);
        let (Some(prepared), Some(code)) = (prepared, deployment.stored(id)) else {
            return Err(FailureCode::NoCode.into());
        };
        let is_too_new = self.instances.incoming[prepared].1.required_level() > self.system.level();
        if self.is_full() || is_too_new {
            return Err(FailureCode::Busy.into());
        }
        let are_tight = self.system.level() >= FeatureLevel::DEADLINES && limits.are_tight(deployment.limits);
        let (_, mut incoming) = self.instances.incoming.swap_remove(prepared);
        if are_tight {
            let checked = incoming.check_limits(&self.context);
            self.tally.steps = self.tally.steps.saturating_add(incoming.steps());
            if let Err(code) = checked {
                let failure = Failure { code, detail: FailedMigration::CANNOT_START.into() };
                self.system.record_failed_migration(id, limits, &failure);
                return Err(failure);
            }
        }
        incoming.set_caller(&self.caller);
        let outgoing = self.instances.active.replace(incoming);
        self.context.version += 1;
        if !is_active {
            let size = self.state_bytes() + MIGRATION_ALLOWANCE;
            let migrated = self.call_in(Phase::Declaring, size, |instance, context, transaction| {
                instance.migrate(context, transaction)?;
                transaction.finish_migration().map(|()| Bytes::new())
            });
            if let Err(failure) = migrated {
                let outgoing = if planted!("failed-code-runs") { self.instances.active.take() } else { outgoing };
                self.instances.active = outgoing;
                self.context.version -= 1;
                self.system.record_failed_migration(id, limits, &failure);
                return Err(failure);
            }
            self.system.schedule_indexes(|_| true);
        }
        self.system.activate(code, limits);
        self.describe();
        Ok(())
    }

    fn describe(&mut self) {
        let description = self.instances.active.as_mut().filter(|it| it.is_application()).map(|instance| {
            let steps = instance.steps();
            let description = bounded(instance.describe(&self.context, self.transaction.store()));
            self.tally.steps = self.tally.steps.saturating_add(instance.steps().saturating_sub(steps));
            description.into()
        });
        self.system.set_description(description);
    }

    /// Makes one call to the active instance, and commits or rolls back its effects. The call may leave a state of
    /// `allowed_size` whatever the quota is.
    #[inline]
    pub(super) fn call(
        &mut self,
        allowed_size: u64,
        call: impl FnOnce(&mut dyn Instance, &Context, &mut Transaction) -> Result<Bytes, Failure>,
    ) -> Result<Bytes, Failure> {
        self.call_in(Phase::Serving, allowed_size, call)
    }

    /// Is [`Run::call`] for a migration or a repair too.
    #[inline]
    pub(super) fn call_in(
        &mut self,
        phase: Phase,
        allowed_size: u64,
        call: impl FnOnce(&mut dyn Instance, &Context, &mut Transaction) -> Result<Bytes, Failure>,
    ) -> Result<Bytes, Failure> {
        if self.is_full() {
            return Err(FailureCode::Busy.into());
        }
        let instance = self.instances.active.as_deref_mut().ok_or(FailureCode::NoCode)?;
        self.context.sequence += 1;
        let is_migration = phase == Phase::Declaring;
        self.transaction.begin(if is_migration {
            Transaction::MIGRATION_BYTES_MAX
        } else {
            Transaction::WRITE_BYTES_MAX
        });
        if self.system.has_indexes() || (is_migration && self.system.level() >= FeatureLevel::DEADLINES) {
            self.transaction.store_mut().indexes = Some(self.system.lend_indexes(phase));
        }
        let steps = instance.steps();
        let mut result = bounded(call(instance, &self.context, &mut self.transaction));
        self.tally.steps = self.tally.steps.saturating_add(instance.steps().saturating_sub(steps));
        let indexes_before = self.transaction.store_mut().indexes.take().map(|indexes| {
            self.tally.steps = self.tally.steps.saturating_add(indexes.steps);
            self.system.take_back(*indexes)
        });
        let (Ok(output) | Err(Failure { detail: output, .. })) = &result;
        self.tally.bytes += self.transaction.bytes() + output.len();

        if result.is_ok()
            && let Err(failure) = self.check_quota(allowed_size)
        {
            result = Err(failure);
        }
        if result.is_ok()
            && !self.transaction.effects().is_empty()
            && let Err(failure) = self.commit_effects()
        {
            self.tally.met_full_table |= failure.code == FailureCode::TooManyTimers;
            result = Err(failure);
        }
        if let (Err(failure), Some(instance)) = (&result, &mut self.instances.active) {
            instance.on_failure(failure);
        }
        match result {
            Ok(_) => self.transaction.commit(),
            Err(_) if planted!("failed-call-kept") => self.transaction.commit(),
            Err(_) => {
                self.transaction.roll_back();
                indexes_before.into_iter().for_each(|before| self.system.roll_back_indexes(before));
            }
        }
        result
    }

    fn commit_effects(&mut self) -> Result<(), Failure> {
        self.system.commit(self.transaction.effects(), self.context.log_time)?;
        for message in self.transaction.messages() {
            self.system.enqueue(self.service, self.context.log_time, message);
        }
        for &(id, delay_ms) in self.transaction.deadlines() {
            if let Some((record, _)) = self.system.find_message(id).filter(|(_, state)| state.answer().is_none()) {
                let stop = if delay_ms.is_some() { Stop::Deadline } else { Stop::ByMachine };
                self.system.stop(&record, stop, delay_ms.unwrap_or(0), Stamp::of(&self.context));
            }
        }
        Ok(())
    }

    /// Returns the size by which the quota lets the state grow.
    pub(super) fn free_bytes(&self) -> u64 {
        self.system.registers.quota.bytes().map_or(u64::MAX, |quota| quota.saturating_sub(self.state_bytes()))
    }

    #[inline]
    pub(super) fn state_bytes(&self) -> u64 {
        self.transaction.store().bytes() + self.system.counted_bytes()
    }

    /// Checks the size that the state will have if the current call commits.
    #[inline]
    fn check_quota(&self, allowed_size: u64) -> Result<(), Failure> {
        let quota = &self.system.registers.quota;
        let Some(quota_bytes) = quota.bytes() else { return Ok(()) };
        let size = match self.transaction.effects() {
            effects if effects.timers.is_empty() && effects.schedules.is_empty() && effects.messages.is_empty() => {
                self.state_bytes()
            }
            effects => self.transaction.store().bytes() + self.system.counted_bytes_after(effects),
        };
        if (size <= allowed_size || self.transaction.is_exempt_from_quota()) && !planted!("shrinking-refused") {
            Ok(())
        } else if size > quota_bytes {
            Err(FailureCode::QuotaExceeded.into())
        } else if quota.is_disk_low() {
            Err(FailureCode::DiskFull.into())
        } else if self.transaction.messages().is_empty() || !self.system.tracks_attempts() {
            Ok(())
        } else {
            self.check_backlogs(quota_bytes - size)
        }
    }

    /// Lets the backlog of a destination grow only while it is smaller than the free space. One destination that is
    /// down thus takes half of that space, two take two thirds, and some is always left for other calls. Switches
    /// share their buffers by this rule.
    fn check_backlogs(&self, free_bytes: u64) -> Result<(), Failure> {
        let mut backlogs = BTreeMap::new();
        for message in self.transaction.messages() {
            let destination = &*message.destination;
            let bytes = backlogs.entry(destination).or_insert_with(|| self.system.backlog_bytes(destination));
            *bytes += message_bytes(&message.request, &message.tag);
            if *bytes > free_bytes {
                let detail = format!("the backlog of the destination {destination} has reached its share of the quota");
                return Err(Failure { code: FailureCode::QuotaExceeded, detail: detail.into() });
            }
        }
        Ok(())
    }

    /// Returns whether timers must leave the rest of the block's budget to its requests.
    pub(super) fn is_half_full(&self) -> bool {
        self.tally.steps >= BLOCK_STEPS_MAX / 2 || self.tally.bytes >= BLOCK_OUTPUT_BYTES_MAX / 2
    }

    /// Returns whether the block has used up its budget, so that no further call may start.
    pub(super) fn is_full(&self) -> bool {
        self.tally.steps >= BLOCK_STEPS_MAX || self.tally.bytes >= BLOCK_OUTPUT_BYTES_MAX
    }
}

/// Returns the outcome of a command that has no reply.
fn done(result: Result<(), Failure>) -> Outcome {
    result.map(|()| Bytes::new()).into()
}

pub(super) fn outcome_bytes(outcome: &Outcome) -> usize {
    match outcome {
        Outcome::Replied { reply: bytes } | Outcome::Failed { failure: Failure { detail: bytes, .. } } => bytes.len(),
        _ => 0,
    }
}
