//! Answers that clients have not taken. A short request may have a reply of a megabyte, and a stream that asks for a thousand and
//! reads none would fill the memory. So large replies share a number of bytes, and those of one stream a part of it, so that one which
//! stands still takes nobody else's; when it is used up, what comes is refused. Each has its share with it, and gives it back with its last
//! copy, whoever holds that. What HTTP/2 holds of an answer counts among those of all.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use lockstep_engine::{Answer, Refusal};
use lockstep_types::Outcome;

/// Bytes of large replies that wait for clients at most.
const UNTAKEN_BYTES_MAX: usize = 128 << 20;
/// The same of one stream.
const STREAM_BYTES_MAX: usize = 16 << 20;
/// Bytes up to which a reply is not counted: a stream may have 1,024 of them, and most are.
const SMALL: usize = 1 << 10;

/// What may still wait, of all clients or of one stream.
#[derive(Clone, Debug)]
pub(crate) struct Untaken {
    /// Bytes that wait.
    waiting: Arc<AtomicUsize>,
    /// Bytes beyond which no large reply is added.
    most: usize,
}

impl Untaken {
    fn new(most: usize) -> Self {
        Untaken { waiting: Arc::default(), most }
    }

    /// For all together.
    pub fn of_all() -> Self {
        Untaken::new(UNTAKEN_BYTES_MAX)
    }

    /// For one stream.
    pub fn of_stream() -> Self {
        Untaken::new(STREAM_BYTES_MAX)
    }
}

/// A reply and its share.
struct Shared {
    reply: Bytes,
    waiting: Arc<AtomicUsize>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.waiting.fetch_sub(self.reply.len(), Ordering::Relaxed);
    }
}

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.reply
    }
}

impl Untaken {
    /// The answer, or a refusal if too much waits already.
    pub fn bound(&self, answer: Answer) -> Answer {
        match answer {
            Answer::Read(reply) => self.share(reply).map_or(Answer::Refused(Refusal::Overloaded), Answer::Read),
            // It was executed, so it is only not known here: who asks again with its session is told.
            Answer::Outcome(Outcome::Replied { reply }) => {
                let unknown = Answer::Refused(Refusal::Deadline { never_proposed: false });
                self.share(reply).map_or(unknown, |reply| Answer::Outcome(Outcome::Replied { reply }))
            }
            Answer::Outcome(_) | Answer::Refused(_) => answer,
        }
    }

    fn share(&self, reply: Bytes) -> Option<Bytes> {
        // Only the core thread asks, so no two replies take the same room.
        let fits = reply.len() <= SMALL || self.waiting.load(Ordering::Relaxed) + reply.len() <= self.most;
        fits.then(|| self.count(reply))
    }

    /// Counts what can no longer be refused, whether there is room or not.
    pub fn count(&self, reply: Bytes) -> Bytes {
        if reply.len() <= SMALL {
            return reply;
        }
        self.waiting.fetch_add(reply.len(), Ordering::Relaxed);
        Bytes::from_owner(Shared { reply, waiting: Arc::clone(&self.waiting) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_answers_are_refused_while_too_many_wait_and_small_ones_never() {
        let untaken = Untaken::new(10_000);
        let large = Bytes::from(vec![7; 6_000]);
        let replied = |reply: &Bytes| Answer::Outcome(Outcome::Replied { reply: reply.clone() });
        let first = untaken.bound(Answer::Read(large.clone()));
        assert_eq!(first, Answer::Read(large.clone()));
        assert_eq!(untaken.bound(Answer::Read(large.clone())), Answer::Refused(Refusal::Overloaded));
        let unknown = Answer::Refused(Refusal::Deadline { never_proposed: false });
        assert_eq!(untaken.bound(replied(&large)), unknown, "it was executed");
        assert_eq!(untaken.bound(replied(&large.slice(..500))), replied(&large.slice(..500)));

        let Answer::Read(reply) = first else { unreachable!("as above") };
        let part = reply.slice(10..20);
        drop(reply);
        assert_eq!(untaken.bound(Answer::Read(large.clone())), Answer::Refused(Refusal::Overloaded), "a part is left");
        drop(part);
        assert_eq!(untaken.bound(replied(&large)), replied(&large));
    }
}
