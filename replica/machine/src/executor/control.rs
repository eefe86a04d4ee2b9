//! Executes [control requests](Control), and the jobs that they and the machine leave behind.

use std::ops::Bound;

use bytes::Bytes;
use lockstep_types::control::Control;
use lockstep_types::outbox::{Answer, MessageState};
use lockstep_types::{Failure, FailureCode, planted};

use super::run::Run;
use super::{BLOCK_OUTPUT_BYTES_MAX, BLOCK_STEPS_MAX, FailedTimer};
use crate::system::{Job, Progress, Record};
use crate::transaction::Transaction;

/// The failure that the machine gets for a cancelled message. It must never change.
const CANCELLED: &str = "an administrator cancelled the message";
/// The size up to which an answer is kept even on a full service.
const SMALL_ANSWER_BYTES: u64 = 256;

/// The steps after which a backfill ends its batch. The block's requests wait that long, which is about 10 ms.
const BATCH_STEPS: u64 = 1_000_000;
/// The same limit for the size of its writes.
const BATCH_BYTES: usize = 1 << 20;
/// The same limit for its keys.
const BATCH_KEYS: usize = 1024;

/// The reason why a job must be retried.
pub(super) struct JobFailure {
    /// The key at which a backfill has stopped.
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
        // A built-in machine sends no messages, but it can receive some.
        if !self.runs_code && !matches!(control, Control::ForgetSender(_)) {
            return Err(FailureCode::Unsupported.into());
        }
        if self.system.authority(&self.caller) < control.authority() {
            return Err(FailureCode::NotAuthorized.into());
        }
        let is_done = match control {
            Control::Answer(answers) => {
                return Ok(answers.iter().map(|answer| u8::from(self.answer(answer))).collect());
            }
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
            Control::Pause(is_paused) => {
                self.system.pause(*is_paused);
                true
            }
            Control::Cancel(destination, id) => match self.system.message(destination, *id) {
                None | Some((_, MessageState::Answered(_))) => false,
                Some((record, _)) => {
                    if !self.answer(&record.message.answer(Err(CANCELLED.to_owned()))) {
                        return Err(FailureCode::Busy.into());
                    }
                    self.system.next_generation();
                    true
                }
            },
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
            Control::CancelBackfill(name) => self.system.end_backfill(name),
        };
        Ok(vec![u8::from(is_done)].into())
    }

    /// Tells the transaction what it needs in order to send messages.
    pub(super) fn share_outbox(&mut self) {
        self.transaction.set_outbox(self.system.declaration().cloned(), self.system.last_message());
    }

    /// Records the first answer to a message, and ignores any other. Returns false if it must be reported again.
    fn answer(&mut self, answer: &Answer) -> bool {
        let record = match self.system.message(&answer.destination, answer.key.id) {
            None | Some((_, MessageState::Answered(_))) => return true,
            Some((record, _)) if record.message.key != answer.key => return true,
            Some(_) if !self.has_budget_for_answers() => return false,
            Some((record, _)) => record,
        };
        let (steps, bytes) = (self.tally.steps, self.tally.bytes);
        let handled = self.handle_answer(&record, answer, self.state_bytes());
        self.tally.answer_steps += self.tally.steps - steps;
        self.tally.answer_bytes += self.tally.bytes - bytes;
        let Err(failure) = handled else { return true };
        self.tally.failed_timers.push(FailedTimer { name: record.job().to_string().into(), key: None, failure });
        let fits = answer.bytes() as u64 <= self.room_for_answers();
        if planted!("failed-answer-dropped") {
            self.system.remove_message(&record);
        } else if fits {
            self.system.keep_answer(&record, answer);
        }
        fits
    }

    /// Answers have a quarter of a block to themselves. Timers could otherwise expire orders whose payment is waiting.
    fn has_budget_for_answers(&self) -> bool {
        self.tally.answer_steps < BLOCK_STEPS_MAX / 4
            && self.tally.answer_bytes < BLOCK_OUTPUT_BYTES_MAX / 4
            && !self.is_full()
    }

    /// An answer that is not kept exists only in the worker's memory, so answers may exceed the quota by a sixteenth.
    fn room_for_answers(&self) -> u64 {
        let limit = self.system.registers.quota.bytes().map_or(u64::MAX, |quota| quota.saturating_add(quota / 16));
        limit.saturating_sub(self.state_bytes()).max(SMALL_ANSWER_BYTES)
    }

    /// The handler may use the space of the message, so that a backlog which has filled the quota can drain.
    fn handle_answer(&mut self, record: &Record, answer: &Answer, allowed_size: u64) -> Result<(), Failure> {
        self.call(Transaction::WRITE_BYTES_MAX, allowed_size + record.bytes(), |instance, context, transaction| {
            instance.on_answer(context, answer, &record.tag, transaction).map(|()| Bytes::new())
        })?;
        if !planted!("answered-message-kept") {
            self.system.remove_message(record);
        }
        Ok(())
    }

    /// Runs a job whose timer has fired.
    pub(super) fn run_job(&mut self, job: Job<'_>) -> Result<(), JobFailure> {
        match job {
            Job::Answer(destination, id) => match self.system.message(destination, id) {
                Some((record, MessageState::Answered(answer))) => {
                    Ok(self.handle_answer(&record, &answer, self.state_bytes() + answer.bytes() as u64)?)
                }
                _ => Ok(()),
            },
            Job::Backfill(name) => self.system.backfill(name).map_or(Ok(()), |progress| self.run_batch(name, progress)),
        }
    }

    /// Converts the next keys of a backfill. Each has a call of its own, so no batch can be too large for the limits.
    fn run_batch(&mut self, name: &str, mut progress: Progress) -> Result<(), JobFailure> {
        let (timer, mut budget, mut result) = (Job::Backfill(name).timer(), None, Ok(()));
        for _ in 0..BATCH_KEYS {
            let start = progress.last.as_deref().map_or(Bound::Included(&*progress.prefix), Bound::Excluded);
            let next = self.transaction.store().range(start, Bound::Unbounded).next();
            let next = next.filter(|(key, _)| key.starts_with(&progress.prefix)).map(|(_, value)| value.clone());
            let converted =
                self.call(Transaction::WRITE_BYTES_MAX, self.state_bytes(), |instance, context, transaction| {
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
