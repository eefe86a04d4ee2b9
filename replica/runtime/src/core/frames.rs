//! The clients of a Byzantine service that wait for receipts, and the delivery of those receipts to the main thread.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_engine::{Event, FrameRefusal, Token};
use lockstep_proof::{Encoding, History, PublicKey, Receipt};
use lockstep_replica_ingress::queue::{ClientFrame, FrameAnswer, FrameReplyTo, FrameSink};
use lockstep_replica_net::budget::SMALL_REPLY_BYTES;
use lockstep_wire::v1::submit_response::Hint;

use crate::metrics::Metrics;

/// The memory of a pending frame, apart from its bytes.
const FRAME_OVERHEAD: usize = 512;
/// The memory of each request in a pending frame, apart from its bytes.
const REQUEST_OVERHEAD: usize = 32;
/// The pending bytes of one client key. It is half of what consensus takes, so one client cannot keep the others out.
const KEY_BYTES_MAX: usize = 4 << 20;

/// The clients that are waiting for receipts.
pub(super) struct FrameCallers {
    waiting: HashMap<Token, Caller>,
    /// The size of the frames that the engine holds, and its limit.
    pending_bytes: usize,
    pending_bytes_max: usize,
    /// The part of `pending_bytes` that each key has signed.
    key_bytes: HashMap<PublicKey, usize>,
    metrics: Arc<Metrics>,
}

struct Caller {
    reply: FrameReplyTo,
    key: PublicKey,
    since: Moment,
    /// The frame's part of [`FrameCallers::pending_bytes`].
    bytes: usize,
    /// The indexes of the requests that get the stored result of their idempotency key.
    recalled: Vec<u32>,
}

impl FrameCallers {
    pub fn new(pending_bytes_max: usize, metrics: Arc<Metrics>) -> Self {
        FrameCallers {
            waiting: HashMap::new(),
            pending_bytes: 0,
            pending_bytes_max,
            key_bytes: HashMap::new(),
            metrics,
        }
    }

    /// Registers a frame and returns its event. Returns `None` if the frame has been refused.
    pub fn admit(&mut self, now: Moment, token: Token, submitted: ClientFrame) -> Option<Event> {
        let ClientFrame { frame, deadline, reply } = submitted;
        self.metrics.observe_frame(frame.requests().len() as u64);

        let bytes = FRAME_OVERHEAD + frame.as_bytes().len() + REQUEST_OVERHEAD * frame.requests().len();
        let key = frame.signer();
        let key_bytes = self.key_bytes.get(&key).unwrap_or(&0) + bytes;
        let exceeds_share = key_bytes > KEY_BYTES_MAX.min(self.pending_bytes_max / 2);
        let exceeds_total = self.pending_bytes + bytes > self.pending_bytes_max;
        if exceeds_share || exceeds_total {
            self.send(reply, Err(Hint::Overloaded), Vec::new());
            return None;
        }

        self.pending_bytes += bytes;
        self.key_bytes.insert(key, key_bytes);
        let previous = self.waiting.insert(token, Caller { reply, key, since: now, bytes, recalled: Vec::new() });
        assert!(previous.is_none(), "each frame has a token of its own");
        Some(Event::Frame { token, frame, deadline })
    }

    /// Notes that a request of a frame is about to get the stored result of its idempotency key.
    pub fn mark_recalled(&mut self, token: Token, index: u32) {
        if let Some(caller) = self.waiting.get_mut(&token) {
            caller.recalled.push(index);
        }
    }

    /// Delivers the engine's answers.
    pub fn answer(
        &mut self,
        now: Moment,
        answers: Vec<(Token, Result<Vec<Receipt>, FrameRefusal>)>,
        history: Option<&History>,
    ) {
        for (token, answer) in answers {
            let Caller { reply, key, since, bytes, recalled } =
                self.waiting.remove(&token).expect("the engine answers a frame once");
            self.release(key, bytes);

            let mut receipts = match answer {
                Ok(receipts) => receipts,
                Err(refusal) => {
                    self.send(reply, Err(hint(refusal)), recalled);
                    continue;
                }
            };
            // A client of release 0.1.1 refuses a receipt with more than f+1 signatures.
            if !reply.sink.accepts_quorum
                && let Some(history) = history
            {
                for receipt in &mut receipts {
                    shorten(receipt, history);
                }
            }
            self.metrics.observe_receipts(&receipts, Duration::from_micros(now.since(since)));
            let encoded = receipts
                .into_iter()
                .map(|receipt| Self::encode(&reply.sink, &receipt).ok_or(Hint::Overloaded))
                .collect();
            self.send(reply, encoded, recalled);
        }
    }

    /// Takes an answered frame out of the total and out of the share of its key.
    fn release(&mut self, key: PublicKey, bytes: usize) {
        self.pending_bytes -= bytes;
        let key_bytes = self.key_bytes.get_mut(&key).expect("the frame was charged to its key");
        *key_bytes -= bytes;
        if *key_bytes == 0 {
            self.key_bytes.remove(&key);
        }
        assert_eq!(self.pending_bytes == 0, self.waiting.is_empty(), "only waiting frames are charged");
        assert_eq!(self.key_bytes.is_empty(), self.waiting.is_empty(), "only keys with waiting frames are charged");
    }

    /// Encodes a receipt, unless it exceeds a budget for unread responses. The frame's slots cover a small one.
    fn encode(sink: &FrameSink, receipt: &Receipt) -> Option<Bytes> {
        let encoded = receipt.encode();
        if encoded.len() <= (receipt.replies.len() + 1) * SMALL_REPLY_BYTES {
            return Some(encoded);
        }
        sink.account.hold_within_share(encoded)
    }

    fn send(&self, reply: FrameReplyTo, result: Result<Vec<Bytes>, Hint>, recalled: Vec<u32>) {
        let FrameReplyTo { sink, id, slots, _share } = reply;
        if let Err(hint) = result {
            self.metrics.observe_hint(hint);
        }
        // The client may have disconnected.
        let _ = sink.answers.send(FrameAnswer { id, slots, result, recalled });
    }
}

/// Drops all but f+1 of a receipt's signatures, where f is that of the receipt's epoch.
fn shorten(receipt: &mut Receipt, history: &History) {
    if let Some(configuration) = history.configuration(receipt.statement.epoch) {
        receipt.signatures.truncate(configuration.liars_max() + 1);
    }
}

fn hint(refusal: FrameRefusal) -> Hint {
    match refusal {
        FrameRefusal::Unauthorized => Hint::Unauthorized,
        FrameRefusal::Overloaded => Hint::Overloaded,
        FrameRefusal::Unavailable => Hint::Unavailable,
        FrameRefusal::Deadline => Hint::Deadline,
    }
}

#[cfg(test)]
mod tests {
    use lockstep_proof::{Ed25519, Frame, SecretKey, verify};
    use lockstep_types::ServiceId;
    use tokio::sync::{Semaphore, mpsc};

    use super::*;
    use lockstep_replica_net::budget::{Account, Budget};

    fn sink() -> (Arc<FrameSink>, mpsc::UnboundedReceiver<FrameAnswer>) {
        let (answers, answered) = mpsc::unbounded_channel();
        let account = Account::new(&Budget::new(|_| 0));
        (Arc::new(FrameSink { answers, account, accepts_quorum: true }), answered)
    }

    /// Submits a frame with one request of 3,000 bytes, and returns whether it was admitted.
    fn admit(callers: &mut FrameCallers, sink: &Arc<FrameSink>, id: u64, key: u8) -> bool {
        let service = ServiceId::from_bytes([1; 16]);
        let now = Moment::default();
        let frame = Frame::sign(service, &SecretKey::from_seed([key; 32]), [0; 16], 0, &[vec![0; 3000].into()]);
        let frame = Box::new(verify(service, &Ed25519::default(), frame.unwrap()).unwrap());
        let share = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let reply = FrameReplyTo { sink: Arc::clone(sink), id, slots: 2, _share: share };
        callers.admit(now, Token(id), ClientFrame { frame, deadline: now, reply }).is_some()
    }

    #[test]
    fn one_key_cannot_fill_the_pending_budget() {
        let mut callers = FrameCallers::new(10_000, Arc::new(Metrics::new()));
        let (sink, mut answered) = sink();
        let admitted = [(0, 1), (1, 1), (2, 2), (3, 3)].map(|(id, key)| admit(&mut callers, &sink, id, key));
        assert_eq!(admitted, [true, false, true, false]);
        assert_eq!(answered.try_recv().unwrap().result, Err(Hint::Overloaded));
        callers.answer(Moment::default(), vec![(Token(0), Err(FrameRefusal::Deadline))], None);
        assert!(admit(&mut callers, &sink, 4, 1));
    }

    #[test]
    fn answered_frames_are_counted_and_leave_no_command_pending() {
        let metrics = Arc::new(Metrics::new());
        let mut callers = FrameCallers::new(10_000, Arc::clone(&metrics));
        let (sink, _answered) = sink();
        assert!(admit(&mut callers, &sink, 0, 1));
        assert!(!admit(&mut callers, &sink, 1, 1));
        callers.answer(Moment::default(), vec![(Token(0), Ok(Vec::new()))], None);
        assert!(metrics.page().contains("lockstep_requests_total{kind=\"command\"} 2"));
        assert_eq!(metrics.commands_pending(), 0);
    }
}
