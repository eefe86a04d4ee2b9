//! Executes an admin's [repairs](Repair) (`docs/internals/protocol.md#repairs`).
//!
//! A repair is a call like any other: it has a number, obeys the quota, and shows in a replay. It also takes effect at
//! most once. A repeated write could otherwise undo a later one of the machine, or report that its own guard has
//! failed.

use std::collections::BTreeSet;

use bytes::Bytes;
use lockstep_types::inspect::{Guard, Repair, Selection};
use lockstep_types::outbox::MessageState;
use lockstep_types::{Digest, Failure, FailureCode, Outcome};

use super::run::Run;
use crate::index::Phase;
use crate::system::Recall;
use crate::transaction::Transaction;

/// The start of a repair's idempotency key.
const KEY_PREFIX: &[u8] = b"\xffrepair ";
/// What the table holds in place of the digest of a request. No client can cause that entry.
const DIGEST: Digest = Digest::from_bytes([0xff; 32]);

impl Run<'_> {
    /// Executes a repair, or returns the result that it had under this nonce before.
    pub(super) fn repair(&mut self, nonce: &[u8; 16], repair: &Repair) -> Result<Bytes, Failure> {
        let key = [KEY_PREFIX, nonce].concat();
        match self.system.recall(&key, [DIGEST; 2]) {
            Recall::Executed(Outcome::Replied { reply }) => return Ok(reply),
            Recall::Executed(Outcome::Failed { failure }) | Recall::Refused(failure) => return Err(failure),
            Recall::Executed(_) | Recall::New => {}
        }

        let repair = self.narrow(repair);
        let sequence_before = self.context.sequence;
        let result = self.call_in(Phase::Repairing, self.state_bytes(), |instance, context, transaction| {
            instance.repair(context, &repair, transaction)
        });
        // A transaction cannot retry messages, so the call has only counted them.
        if result.is_ok()
            && let Repair::RetryMessages(destination, ids) = &repair
        {
            self.system.retry_messages(destination, ids);
        }

        let was_called = self.context.sequence != sequence_before;
        if was_called {
            // Clients that have filled the table must not keep an admin from repairing.
            self.system.make_space_for_key();
            self.system.remember(&key, DIGEST, &result.clone().into(), None);
        }
        result
    }

    /// Leaves out the timers, schedules and messages to which a repair does not apply.
    fn narrow(&self, repair: &Repair) -> Repair {
        match repair {
            // A job without its timer would never run again.
            Repair::CancelTimers(names, selection) => {
                let is_selected = |name: &Bytes, failures| {
                    (*selection == Selection::All || failures > 0) && self.system.job(name).is_none()
                };
                Repair::CancelTimers(self.select_timers(names, is_selected), *selection)
            }
            Repair::RetryTimers(names) => Repair::RetryTimers(self.select_timers(names, |_, failures| failures > 0)),
            Repair::RetryMessages(destination, ids) => {
                let can_be_retried = |id: &u64| {
                    let message = self.system.message(destination, *id);
                    matches!(message, Some((_, MessageState::Ready(_) | MessageState::Answered(_))))
                };
                let ids: BTreeSet<u64> = ids.iter().copied().filter(can_be_retried).collect();
                Repair::RetryMessages(destination.clone(), ids.into_iter().collect())
            }
            Repair::CancelSchedules(names) => {
                let distinct = BTreeSet::from_iter(names);
                let existing = distinct.into_iter().filter(|name| self.system.find_schedule(name).is_some());
                Repair::CancelSchedules(existing.cloned().collect())
            }
            repair => repair.clone(),
        }
    }

    /// Returns the sorted and distinct names of the timers that are set and that `is_selected` accepts. It gets the
    /// name of a timer, and how often its handler has failed in a row.
    fn select_timers(&self, names: &[Bytes], is_selected: impl Fn(&Bytes, u8) -> bool) -> Vec<Bytes> {
        let mut selected = Vec::new();
        for name in BTreeSet::from_iter(names) {
            if let Some(failures) = self.system.failures(name)
                && is_selected(name, failures)
            {
                selected.push(name.clone());
            }
        }
        selected
    }
}

/// Makes the changes of a repair that has been narrowed, as far as a transaction can. The reply is the number of
/// the items that it affects, in decimal.
pub(crate) fn apply(repair: &Repair, transaction: &mut Transaction) -> Result<Bytes, Failure> {
    let count = match repair {
        Repair::Write(key, guard, value) => {
            let current = transaction.store().get(key);
            if *guard != Guard::Always && *guard != Guard::expecting(current.as_deref().map(|value| &**value)) {
                return Err(Failure::rejected(Guard::FAILED));
            }
            match value {
                Some(value) => {
                    transaction.put(key, value)?;
                    1
                }
                None => {
                    let existed = transaction.delete(key)?;
                    if existed { 1 } else { 0 }
                }
            }
        }
        Repair::CancelTimers(names, _) => {
            for name in names {
                transaction.cancel_timer(name.to_vec())?;
            }
            names.len()
        }
        Repair::RetryTimers(names) => {
            for name in names {
                transaction.set_timer(name.to_vec(), 0)?;
            }
            names.len()
        }
        Repair::CancelSchedules(names) => {
            for name in names {
                transaction.cancel_schedule(name.to_vec())?;
            }
            names.len()
        }
        Repair::RetryMessages(_, ids) => ids.len(),
        _ => return Err(FailureCode::Unsupported.into()),
    };
    Ok(count.to_string().into())
}
