//! Executes [control requests](Control), and the jobs that they and the machine leave behind.

use std::ops::Bound;

use bytes::Bytes;
use lockstep_proof::PublicKey;
use lockstep_types::control::Control;
use lockstep_types::{Failure, FailureCode};

use super::run::Run;
use crate::index::Phase;
use crate::index::catalog::State;
use crate::system::{Job, Progress};

/// The steps after which a backfill ends its batch. The block's requests wait that long, which is about 10 ms.
const BATCH_STEPS: u64 = 1_000_000;
/// The same limit for the size of its writes.
const BATCH_BYTES: usize = 1 << 20;
/// The same limit for its keys.
const BATCH_KEYS: usize = 1024;

/// The reason why a job must be retried.
pub(super) struct JobFailure {
    /// The key at which a backfill or an index has stopped.
    pub key: Option<Bytes>,
    pub failure: Failure,
}

impl From<Failure> for JobFailure {
    fn from(failure: Failure) -> Self {
        JobFailure { key: None, failure }
    }
}

impl Run<'_> {
    pub(super) fn control(&mut self, control: &Control) -> Result<Bytes, Failure> {
        if !self.runs_code && control.needs_code() {
            return Err(FailureCode::Unsupported.into());
        }
        if self.system.authority(&self.caller) < control.authority() {
            return Err(FailureCode::NotAuthorized.into());
        }
        let is_done = match control {
            Control::Answer(answers) => return Ok(self.take_untracked(answers)),
            Control::Report(reports) => return Ok(self.take_reports(reports)),
            Control::Repair(nonce, repair) => return self.repair(nonce, repair),
            Control::Declare(declaration) => {
                self.system.declare(declaration.clone());
                self.share_outbox();
                true
            }
            Control::SetSalt(salt) => {
                self.system.set_salt(*salt);
                true
            }
            Control::SetRetention(periods) => {
                self.system.set_periods(*periods);
                true
            }
            Control::Pause(is_paused) => {
                self.system.pause(*is_paused);
                true
            }
            Control::Cancel(destination, id) => self.cancel(destination, *id)?,
            Control::Discard(destination, id) => self.system.message(destination, *id).is_some_and(|(record, _)| {
                self.system.remove_message(&record);
                self.system.next_generation();
                true
            }),
            Control::ForgetSender(stream) => self.system.forget_sender(*stream),
            Control::AssignSender(stream, caller) => {
                self.system.assign_sender(*stream, *caller, self.context.log_time);
                true
            }
            Control::TrustGateway(key, is_trusted) => self.system.trust_gateway(&PublicKey(*key), *is_trusted),
            Control::SetCouncil(_) | Control::Pass(..) if !self.is_byzantine => {
                return Err(Failure {
                    code: FailureCode::Rejected,
                    detail: "only a Byzantine service has a council".into(),
                });
            }
            Control::SetCouncil(council) => self.system.set_council(council).map(|()| true)?,
            Control::Pass(proposal, approvals) => self.pass(proposal, approvals).map(|()| true)?,
            Control::CancelBackfill(name) => self.system.end_backfill(name),
        };
        Ok(vec![u8::from(is_done)].into())
    }

    /// Tells the transaction what it needs in order to send messages.
    pub(super) fn share_outbox(&mut self) {
        self.transaction.set_outbox(self.system.declaration().cloned(), self.system.last_message());
    }

    /// Runs a job whose timer has fired.
    pub(super) fn run_job(&mut self, job: Job<'_>) -> Result<(), JobFailure> {
        match job {
            Job::Answer(destination, id) => Ok(self.continue_answer(destination, id)?),
            Job::Backfill(name) => self.system.backfill(name).map_or(Ok(()), |progress| self.run_batch(name, progress)),
            Job::Index(_, id) => self.run_index_batch(id),
        }
    }

    /// The machine takes no part in this batch, so it is not a call. It may exceed the quota by its own size.
    fn run_index_batch(&mut self, id: u32) -> Result<(), JobFailure> {
        if self.system.index(id).is_some_and(|index| matches!(index.state, State::Building(_))) {
            if self.free_bytes() == 0 {
                return Err(Failure::from(FailureCode::QuotaExceeded).into());
            } else if self.system.registers.quota.is_disk_low() {
                return Err(Failure::from(FailureCode::DiskFull).into());
            }
        }
        let mut indexes = self.system.lend_indexes(Phase::Serving);
        let advanced = indexes.advance(id, self.transaction.store());
        self.tally.steps += indexes.steps;
        self.system.take_back(*indexes);
        advanced.map_err(|(key, failure)| JobFailure { key: Some(key), failure })?;
        self.system.schedule_indexes(|other| other == id);
        Ok(())
    }

    /// Converts the next keys of a backfill. Each has a call of its own, so no batch can be too large for the limits.
    fn run_batch(&mut self, name: &str, mut progress: Progress) -> Result<(), JobFailure> {
        let (timer, mut budget, mut result) = (Job::Backfill(name).timer(), None, Ok(()));
        for _ in 0..BATCH_KEYS {
            let start = progress.last.as_deref().map_or(Bound::Included(&*progress.prefix), Bound::Excluded);
            let next = self.transaction.store().range(start, Bound::Unbounded).next();
            let next = next.filter(|(key, _)| key.starts_with(&progress.prefix)).map(|(_, value)| value.into_owned());
            let converted = self.call(self.state_bytes(), |instance, context, transaction| {
                let entry = next.as_ref().map(|value| (value.key(), &**value));
                instance.backfill(context, name, entry, transaction).map(|()| Bytes::new())
            });
            match (converted, next) {
                (Err(failure), next) => {
                    result = Err(JobFailure { key: next.map(|value| Bytes::copy_from_slice(value.key())), failure });
                }
                // The handler has started the backfill again.
                _ if self.system.has_timer(&timer) => return Ok(()),
                (_, None) => {
                    self.system.end_backfill(name);
                    return Ok(());
                }
                (_, Some(value)) => {
                    (progress.last, progress.keys) = (Some(Bytes::copy_from_slice(value.key())), progress.keys + 1);
                }
            }
            // The first call does not count, because it also pays for the instance.
            let (steps, bytes) =
                *budget.get_or_insert((self.tally.steps + BATCH_STEPS, self.tally.bytes + BATCH_BYTES));
            if result.is_err() || self.tally.steps >= steps || self.tally.bytes >= bytes || self.is_half_full() {
                break;
            }
        }
        self.system.continue_backfill(name, &progress);
        result
    }
}
