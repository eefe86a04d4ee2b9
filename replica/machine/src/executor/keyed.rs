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
        if let Some(Err(failure)) = request.filter(|it| caller::is_vouched(it)).map(|it| self.admit(Kind::Call, it)) {
            return Outcome::Failed { failure };
        }
        let own_key = self.caller.role().is_visitor().then(|| visitor_key(&self.caller, key));
        let key = own_key.as_deref().unwrap_or(key);
        // Both forms count, because the code may have changed since the first attempt.
        let owned = if self.runs_code { with_owner(digest, self.caller.digest()) } else { digest };
        let arrival = Arrival::of(key, &self.caller).filter(|_| self.system.runs_applications());
        let recall = match (self.system.recall(key, [digest, owned]), &arrival) {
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
            (Recall::New, Some(arrival)) => {
                request.map_or(failed(FailureCode::DiskFull), |request| self.receive(&arrival, digest, request))
            }
            (Recall::New, None) => {
                self.first_attempt(index, key, if self.is_application() { owned } else { digest }, request)
            }
        }
    }

    fn first_attempt(&mut self, index: usize, key: &[u8], digest: Digest, request: Option<&[u8]>) -> Outcome {
        let source = self.key_sources.binary_search_by_key(&index, |(at, _)| *at).ok().map(|at| self.key_sources[at].1);
        if !self.system.make_space_for_key() && !source.is_some_and(|source| self.system.has_reserve_for(source)) {
            self.tally.met_full_table = true;
            return failed(FailureCode::Busy);
        }
        let before = self.context.sequence;
        let result = request.map_or(Err(FailureCode::DiskFull.into()), |request| self.request(request));
        // A request that never reached the machine may be sent again with the same key, and so may one that has met a
        // building index. A refusal is final, because it promises that no copy of the request will be executed.
        let must_wait = self.system.has_indexes() && result.as_ref().is_err_and(|it| it.code == FailureCode::Busy);
        let outcome = result.into();
        if (self.context.sequence != before && !must_wait) || request.is_none() {
            self.system.remember(key, digest, &outcome, source);
        }
        outcome
    }

    /// Executes a message from another service. Its result counts against the quota. A lack of space is not a final
    /// result, because the sender's worker tries again.
    fn receive(&mut self, arrival: &Arrival, digest: Digest, request: &[u8]) -> Outcome {
        use FailureCode::{Busy, DiskFull, NoCode, QuotaExceeded};
        let room = self.free_bytes().saturating_add(self.system.replaced_bytes(arrival));
        let (store_bytes, needed) = (self.transaction.store().bytes(), |reply: usize| Arrival::OVERHEAD + reply as u64);
        let result = self.call(self.state_bytes(), |instance, context, transaction| {
            let reply = instance.apply(context, request, transaction)?;
            let growth = (transaction.store().bytes() + needed(reply.len())).saturating_sub(store_bytes);
            if growth <= room { Ok(reply) } else { Err(QuotaExceeded.into()) }
        });
        match result {
            Err(failure) if matches!(failure.code, Busy | NoCode | QuotaExceeded | DiskFull) => {
                Outcome::Failed { failure }
            }
            Err(failure) if needed(failure.detail.len()) > room => failed(QuotaExceeded),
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
