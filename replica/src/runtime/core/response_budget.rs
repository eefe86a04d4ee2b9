//! The memory budget for responses that clients have not read yet.
//!
//! A small request can have a reply of one megabyte, so a client that sends many requests and reads nothing could
//! exhaust memory. Large replies therefore count against a global budget and against a smaller budget per stream. The
//! second one keeps a stalled stream from starving the others. A reply that does not fit is replaced by a refusal.
//!
//! A reply holds its share until the last reference to its bytes is dropped. The encoded copy that HTTP/2 buffers
//! counts against the global budget too.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use lockstep_engine::{Answer, Refusal};
use lockstep_types::{Failure, Outcome};

/// The largest budget for one stream.
const STREAM_BYTES_MAX: usize = 16 << 20;
/// Replies up to this size, which are the majority, are not counted here. The charge for their request covers them.
pub(crate) const SMALL_REPLY_BYTES: usize = 1 << 10;

/// A byte budget for unread responses. Clones share the budget.
#[derive(Clone, Debug)]
pub(crate) struct ResponseBudget {
    /// The bytes in use.
    used: Arc<AtomicUsize>,
    /// The limit above which large replies are refused.
    limit: usize,
}

impl ResponseBudget {
    pub fn new(limit: usize) -> Self {
        ResponseBudget { used: Arc::default(), limit }
    }

    /// Creates the budget for one stream, which is a part of this one.
    pub fn per_stream(&self) -> Self {
        ResponseBudget::new(STREAM_BYTES_MAX.min(self.limit / 2))
    }

    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Charges the answer to the budget. Returns a refusal instead if the answer does not fit.
    pub fn admit(&self, answer: Answer) -> Answer {
        // The command was executed, so report an unknown outcome. A retry with a session or a key gets the result.
        const UNKNOWN: Answer = Answer::Refused(Refusal::Deadline { never_proposed: false });
        match answer {
            Answer::Read(reply) => self.try_charge(reply).map_or(Answer::Refused(Refusal::Overloaded), Answer::Read),
            Answer::Outcome(Outcome::Replied { reply }) => {
                self.try_charge(reply).map_or(UNKNOWN, |reply| Answer::Outcome(Outcome::Replied { reply }))
            }
            Answer::Outcome(Outcome::Failed { failure: Failure { code, detail } }) => {
                let failed = |detail| Answer::Outcome(Outcome::Failed { failure: Failure { code, detail } });
                self.try_charge(detail).map_or(UNKNOWN, failed)
            }
            Answer::Outcome(_) | Answer::Refused(_) => answer,
        }
    }

    /// Returns whether at least half of the budget is in use.
    pub fn is_half_used(&self) -> bool {
        self.used.load(Ordering::Relaxed) >= self.limit / 2
    }

    /// Charges bytes, unless they do not fit.
    pub(super) fn try_charge(&self, reply: Bytes) -> Option<Bytes> {
        // Only the core thread calls this, so two replies cannot both pass the check for the same free space.
        let fits = reply.len() <= SMALL_REPLY_BYTES || self.used.load(Ordering::Relaxed) + reply.len() <= self.limit;
        fits.then(|| self.charge(reply))
    }

    /// Charges bytes that cannot be refused, even if they exceed the budget.
    pub fn charge(&self, reply: Bytes) -> Bytes {
        if reply.len() <= SMALL_REPLY_BYTES {
            return reply;
        }
        self.used.fetch_add(reply.len(), Ordering::Relaxed);
        Bytes::from_owner(ChargedReply { reply, used: Arc::clone(&self.used) })
    }
}

/// A reply that returns its bytes to the budget when it is dropped.
struct ChargedReply {
    reply: Bytes,
    used: Arc<AtomicUsize>,
}

impl Drop for ChargedReply {
    fn drop(&mut self) {
        self.used.fetch_sub(self.reply.len(), Ordering::Relaxed);
    }
}

impl AsRef<[u8]> for ChargedReply {
    fn as_ref(&self) -> &[u8] {
        &self.reply
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_budget_refuses_only_large_replies() {
        let budget = ResponseBudget::new(10_000);
        let large = Bytes::from(vec![7; 6_000]);
        let replied = |reply: &Bytes| Answer::Outcome(Outcome::Replied { reply: reply.clone() });
        let first = budget.admit(Answer::Read(large.clone()));
        assert_eq!(first, Answer::Read(large.clone()));
        assert_eq!(budget.admit(Answer::Read(large.clone())), Answer::Refused(Refusal::Overloaded));
        let unknown = Answer::Refused(Refusal::Deadline { never_proposed: false });
        assert_eq!(budget.admit(replied(&large)), unknown, "the command was executed");
        let rejected = Answer::Outcome(Outcome::Failed { failure: Failure::rejected(large.clone()) });
        assert_eq!(budget.admit(rejected), unknown, "an error counts like a reply");
        assert_eq!(budget.admit(replied(&large.slice(..500))), replied(&large.slice(..500)));

        let Answer::Read(reply) = first else { unreachable!("asserted above") };
        let part = reply.slice(10..20);
        drop(reply);
        assert_eq!(budget.admit(Answer::Read(large.clone())), Answer::Refused(Refusal::Overloaded), "a slice is alive");
        drop(part);
        assert_eq!(budget.admit(replied(&large)), replied(&large));
    }
}
