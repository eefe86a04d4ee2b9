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
    pub(super) fn repair(&mut self, nonce: &[u8; 16], repair: &Repair) -> Result<Bytes, Failure> {
        let key = [KEY_PREFIX, nonce].concat();
        match self.system.recall(&key, [DIGEST; 2]) {
            Recall::Executed(Outcome::Replied { reply }) => return Ok(reply),
            Recall::Executed(Outcome::Failed { failure }) | Recall::Refused(failure) => return Err(failure),
            Recall::Executed(_) | Recall::New => {}
        }
        let (repair, before) = (self.narrow(repair), self.context.sequence);
        let result = self.call_in(Phase::Repairing, self.state_bytes(), |instance, context, transaction| {
            instance.repair(context, &repair, transaction)
        });
        if let (Ok(_), Repair::RetryMessages(destination, ids)) = (&result, &repair) {
            self.system.retry_messages(destination, ids);
        }
        if self.context.sequence != before {
            // Clients that have filled the table must not keep an admin from repairing.
            self.system.make_space_for_key();
            self.system.remember(&key, DIGEST, &result.clone().into(), None);
        }
        result
    }

    /// Leaves out the timers, schedules and messages to which a repair does not apply.
    fn narrow(&self, repair: &Repair) -> Repair {
        let timers = |names: &[Bytes], is_kept: &dyn Fn(&Bytes, u8) -> bool| {
            let names = BTreeSet::from_iter(names).into_iter();
            names.filter(|name| self.system.failures(name).is_some_and(|count| is_kept(name, count))).cloned().collect()
        };
        match repair {
            // A job without its timer would never run again.
            Repair::CancelTimers(names, selection) => {
                let is_kept = |name: &Bytes, failures| {
                    (*selection == Selection::All || failures > 0) && self.system.job(name).is_none()
                };
                Repair::CancelTimers(timers(names, &is_kept), *selection)
            }
            Repair::RetryTimers(names) => Repair::RetryTimers(timers(names, &|_, failures| failures > 0)),
            Repair::RetryMessages(destination, ids) => {
                let may_go = |id: &u64| {
                    self.system
                        .message(destination, *id)
                        .is_some_and(|(_, state)| matches!(state, MessageState::Ready(_) | MessageState::Answered(_)))
                };
                let ids: BTreeSet<u64> = ids.iter().copied().filter(may_go).collect();
                Repair::RetryMessages(destination.clone(), ids.into_iter().collect())
            }
            Repair::CancelSchedules(names) => {
                let set =
                    BTreeSet::from_iter(names).into_iter().filter(|name| self.system.find_schedule(name).is_some());
                Repair::CancelSchedules(set.cloned().collect())
            }
            repair => repair.clone(),
        }
    }
}

/// Makes the changes of a repair that has been narrowed, as far as a transaction can.
pub(crate) fn apply(repair: &Repair, transaction: &mut Transaction) -> Result<Bytes, Failure> {
    let count = match repair {
        Repair::Write(key, guard, value) => {
            let current = transaction.store().get(key);
            if *guard != Guard::Always && *guard != Guard::expecting(current.as_deref().map(|value| &**value)) {
                return Err(Failure::rejected(Guard::FAILED));
            }
            match value {
                Some(value) => transaction.put(key, value).map(|()| 1)?,
                None => transaction.delete(key)?.into(),
            }
        }
        Repair::CancelTimers(names, _) => {
            names.iter().try_for_each(|name| transaction.cancel_timer(name.to_vec())).map(|()| names.len())?
        }
        Repair::RetryTimers(names) => {
            names.iter().try_for_each(|name| transaction.set_timer(name.to_vec(), 0)).map(|()| names.len())?
        }
        Repair::CancelSchedules(names) => {
            names.iter().try_for_each(|name| transaction.cancel_schedule(name.to_vec())).map(|()| names.len())?
        }
        Repair::RetryMessages(_, ids) => ids.len(),
        _ => return Err(FailureCode::Unsupported.into()),
    };
    Ok(count.to_string().into())
}
