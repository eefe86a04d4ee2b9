//! Executes the requests that have an idempotency key.
//!
//! An application's reply may be meant for one caller, so another caller with the same key gets `key_reused`. Separate
//! keys for each caller would hide the reply too. But a retry would then execute twice if it came through another
//! gateway or with a renamed certificate, and a refusal is the lesser harm.
//!
//! Visitors do not trust each other, and keep their names. Each therefore has keys of its own.

use lockstep_types::{Caller, Digest, FailureCode, Outcome, caller};

use super::run::{Run, outcome_bytes};
use crate::openings::Kind;
use crate::system::{Arrival, Recall};

impl Run<'_> {
    /// Executes a request at most once for its key. `request` is `None` if the leader has refused it, and `index` is
    /// its place in the block's work.
    pub(super) fn idempotent_request(
        &mut self,
        index: usize,
        key: &[u8],
        digest: Digest,
        request: Option<&[u8]>,
    ) -> Outcome {
        // The key of a visitor whose gateway is not trusted must not pass for the gateway's own.
        if let Some(request) = request
            && caller::is_vouched(request)
            && let Err(failure) = self.admit(Kind::Call, request)
        {
            return Outcome::Failed { failure };
        }
        let own_key = if self.caller.role().is_visitor() { Some(visitor_key(&self.caller, key)) } else { None };
        let key = own_key.as_deref().unwrap_or(key);

        // Both forms count, because the code may have changed since the first attempt.
        let owned_digest = if self.runs_code { with_owner(digest, self.caller.digest()) } else { digest };
        // The key may be that of a message from another service, whose result is in the inbox.
        let arrival = if self.system.runs_applications() { Arrival::of(key, &self.caller) } else { None };
        let recall = match (self.system.recall(key, [digest, owned_digest]), &arrival) {
            (Recall::New, Some(arrival)) => self.system.recall_arrival(arrival, digest),
            (recall, _) => recall,
        };

        match (recall, arrival) {
            // A recalled reply is hashed and sent like any other, so it counts against the block's budget.
            (Recall::Executed(_), _) if self.is_full() => failed(FailureCode::Busy),
            (Recall::Executed(outcome), _) => {
                self.tally.recalled.push(index);
                self.tally.bytes += outcome_bytes(&outcome);
                outcome
            }
            (Recall::Refused(failure), _) => Outcome::Failed { failure },
            (Recall::New, Some(arrival)) => match request {
                Some(request) => self.receive(&arrival, digest, request),
                None => failed(FailureCode::DiskFull),
            },
            (Recall::New, None) => {
                let stored_digest = if self.is_application() { owned_digest } else { digest };
                self.first_attempt(index, key, stored_digest, request)
            }
        }
    }

    /// Executes a request whose key is new, and remembers the outcome if it is final.
    fn first_attempt(&mut self, index: usize, key: &[u8], digest: Digest, request: Option<&[u8]>) -> Outcome {
        let position = self.key_sources.binary_search_by_key(&index, |(work_index, _)| *work_index).ok();
        let source = position.map(|position| self.key_sources[position].1);
        let has_space =
            self.system.make_space_for_key() || source.is_some_and(|source| self.system.has_reserve_for(source));
        if !has_space {
            self.tally.met_full_table = true;
            return failed(FailureCode::Busy);
        }

        let sequence_before = self.context.sequence;
        let result = match request {
            Some(request) => self.request(request),
            None => Err(FailureCode::DiskFull.into()),
        };

        // A request that never reached the machine may be sent again with the same key, and so may one that has met a
        // building index. A refusal is final, because it promises that no copy of the request will be executed.
        let has_reached_machine = self.context.sequence != sequence_before;
        let must_wait =
            self.system.has_indexes() && result.as_ref().is_err_and(|failure| failure.code == FailureCode::Busy);
        let is_refused = request.is_none();
        let is_final = (has_reached_machine && !must_wait) || is_refused;
        let outcome = result.into();
        if is_final {
            self.system.remember(key, digest, &outcome, source);
        }
        outcome
    }

    /// Executes a message from another service. Its result counts against the quota. A lack of space is not a final
    /// result, because the sender's worker tries again.
    fn receive(&mut self, arrival: &Arrival, digest: Digest, request: &[u8]) -> Outcome {
        use FailureCode::{Busy, DiskFull, NoCode, QuotaExceeded};
        let room = self.free_bytes().saturating_add(self.system.replaced_bytes(arrival));
        let store_bytes_before = self.transaction.store().bytes();
        let result_bytes = |reply_bytes: usize| Arrival::OVERHEAD + reply_bytes as u64;
        let result = self.call(self.state_bytes(), |instance, context, transaction| {
            let reply = instance.apply(context, request, transaction)?;
            // This check is part of the call, so that the call is rolled back if its result does not fit.
            let bytes_after = transaction.store().bytes() + result_bytes(reply.len());
            let growth = bytes_after.saturating_sub(store_bytes_before);
            if growth <= room { Ok(reply) } else { Err(QuotaExceeded.into()) }
        });

        match result {
            Err(failure) if matches!(failure.code, Busy | NoCode | QuotaExceeded | DiskFull) => {
                Outcome::Failed { failure }
            }
            Err(failure) if result_bytes(failure.detail.len()) > room => failed(QuotaExceeded),
            result => {
                let outcome = result.into();
                self.system.remember_arrival(arrival, digest, &outcome, self.context.log_time);
                outcome
            }
        }
    }
}

/// Returns the name of a visitor's key. It starts with a byte that no client can send.
fn visitor_key(visitor: &Caller, key: &[u8]) -> Vec<u8> {
    [&[1][..], Digest::of_parts(&[visitor.digest().as_bytes(), key]).as_bytes()].concat()
}

/// Binds the digest of a request to its caller. A hash of both would also be the digest of a request that anybody can
/// write.
fn with_owner(request: Digest, caller: Digest) -> Digest {
    Digest::from_bytes(std::array::from_fn(|index| request.as_bytes()[index] ^ caller.as_bytes()[index]))
}

fn failed(code: FailureCode) -> Outcome {
    Outcome::Failed { failure: code.into() }
}
