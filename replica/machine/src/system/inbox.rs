//! The results of the messages from other Lockstep services, which make their effect exactly once.
//!
//! An idempotency key expires, but an outage can last any time. The sender therefore uses a fixed number of
//! [lanes](DeliveryKey::lane), and this table keeps the last result of each. It needs no clock, and neither a backlog
//! nor a stuck message makes it grow.
//!
//! A stream belongs to one caller: the one that an admin assigns, or else that of its first message. With entries for
//! each caller, a late copy under a second identity would execute again. With shared entries, any writer could advance
//! a lane and so suppress messages.

use bytes::Bytes;
use lockstep_types::codec::Writer;
use lockstep_types::outbox::{DeliveryKey, Stream};
use lockstep_types::quota::ENTRY_OVERHEAD;
use lockstep_types::{Caller, Digest, Failure, FailureCode, LogTime, Outcome, planted};

use super::idempotency::{decode, is_result};
use super::{Recall, System, key, split_number};

pub(super) const RESULTS: u8 = b'x';

/// The number of streams that one caller may own. Results never expire, so a caller whom the machine rejects could
/// otherwise fill the quota with them.
const SENDERS_PER_CALLER: usize = 64;

/// The details of the refusals. They must never change.
const TOO_MANY_SENDERS: &str = "this caller has brought messages of too many senders";
const OTHER_CALLER: &str = "earlier messages of this sender came from another caller";

/// A message that has arrived in a lane.
pub(crate) struct Arrival {
    stream: Stream,
    id: u64,
    caller: Digest,
    entry: Vec<u8>,
}

impl Arrival {
    /// An upper bound for what a result adds to the state, apart from its reply.
    pub const OVERHEAD: u64 = 2 * ENTRY_OVERHEAD + 96;

    /// Returns `None` for an ordinary idempotency key.
    pub fn of(idempotency_key: &[u8], caller: &Caller) -> Option<Self> {
        let DeliveryKey { stream, id, lane, .. } = DeliveryKey::parse(idempotency_key)?;
        let lane = lane?;
        let entry = key(RESULTS, &[stream.as_bytes(), &[lane]]);
        Some(Arrival { stream, id, entry, caller: caller.digest() })
    }
}

impl System {
    /// Is [`System::recall`] for a message in a lane. It also checks that the caller may use the stream.
    pub fn recall_arrival(&self, arrival: &Arrival, request: Digest) -> Recall {
        let refuse =
            |detail: &'static str| Recall::Refused(Failure { code: FailureCode::NotAuthorized, detail: detail.into() });
        match self.is_owner(arrival.stream, arrival.caller) {
            Some(true) => {}
            Some(false) => return refuse(OTHER_CALLER),
            None => {
                let owned = self.senders.keys().filter(|stream| self.is_owner(**stream, arrival.caller) == Some(true));
                if owned.count() >= SENDERS_PER_CALLER {
                    return refuse(TOO_MANY_SENDERS);
                }
            }
        }

        let last_result = self.store.get(&arrival.entry).and_then(|value| decode_result(&value.to_bytes()));
        match last_result {
            Some((id, digest, outcome)) if id == arrival.id && digest == request => Recall::Executed(outcome),
            // This is a late copy of an earlier message, or another request under the id of the last one.
            Some((id, ..)) if id >= arrival.id && !planted!("late-message-executed") => {
                Recall::Refused(FailureCode::KeyReused.into())
            }
            _ => Recall::New,
        }
    }

    /// Returns the size of the result that this arrival's will replace.
    pub fn replaced_bytes(&self, arrival: &Arrival) -> u64 {
        self.store.get(&arrival.entry).map_or(0, |value| entry_bytes(&value))
    }

    pub fn remember_arrival(&mut self, arrival: &Arrival, request: Digest, outcome: &Outcome, time: LogTime) {
        let mut result = Writer::default();
        result.raw(&arrival.id.to_be_bytes()).raw(request.as_bytes());
        outcome.write(&mut result);
        self.put_owner(arrival.stream, arrival.caller, time);
        self.put_result(arrival.stream, &arrival.entry, &result.finish());
    }

    /// Gives a stream to a caller. The results of another caller go, because they may block any lane.
    pub fn assign_sender(&mut self, stream: Stream, caller: Digest, time: LogTime) {
        if self.is_owner(stream, caller) != Some(true) {
            self.forget_sender(stream);
            self.put_owner(stream, caller, time);
        }
    }

    /// Returns whether a caller owns a stream, or `None` if the stream has no owner.
    fn is_owner(&self, stream: Stream, caller: Digest) -> Option<bool> {
        self.store.get(&key(RESULTS, &[stream.as_bytes()])).map(|entry| entry.ends_with(caller.as_bytes()))
    }

    fn put_owner(&mut self, stream: Stream, caller: Digest, time: LogTime) {
        let value = [&time.as_millis().to_le_bytes()[..], caller.as_bytes()].concat();
        self.put_result(stream, &key(RESULTS, &[stream.as_bytes()]), &value);
    }

    fn put_result(&mut self, stream: Stream, key: &[u8], value: &[u8]) {
        let replaced_bytes = self.store.get(key).map_or(0, |old| entry_bytes(&old));
        self.count_result(stream, entry_bytes(value), replaced_bytes);
        self.store.put_unbounded(key, value);
    }

    /// Drops the results of a stream, and returns whether it had any.
    pub fn forget_sender(&mut self, stream: Stream) -> bool {
        let Some(bytes) = self.senders.remove(&stream) else { return false };
        self.totals.message_bytes -= bytes;
        let prefix = key(RESULTS, &[stream.as_bytes()]);
        let keys: Vec<Vec<u8>> = self.under(&prefix).map(|(_, value)| value.key().to_vec()).collect();
        for key in keys {
            self.store.delete(&key);
        }
        true
    }

    pub(super) fn restore_result(&mut self, key: &[u8], value: &Bytes) -> Result<(), &'static str> {
        let malformed = "malformed result of a message";
        let (stream, lane) = key.split_first_chunk().ok_or(malformed)?;
        let is_valid = match lane {
            // The entry without a lane has the time of the last message, and the owner.
            [] => value.len() == size_of::<u64>() + size_of::<Digest>(),
            [_] => decode_result(value).is_some_and(|(_, _, outcome)| is_result(&outcome)),
            _ => false,
        };
        if !is_valid {
            return Err(malformed);
        }
        self.count_result(Stream::from_bytes(*stream), entry_bytes(value), 0);
        Ok(())
    }

    fn count_result(&mut self, stream: Stream, added: u64, removed: u64) {
        for sum in [self.senders.entry(stream).or_default(), &mut self.totals.message_bytes] {
            *sum = *sum + added - removed;
        }
    }
}

fn entry_bytes(value: &[u8]) -> u64 {
    ENTRY_OVERHEAD + value.len() as u64
}

/// Returns the id of the last message in a lane, the digest of its request, and its outcome.
fn decode_result(value: &Bytes) -> Option<(u64, Digest, Outcome)> {
    let (id, rest) = split_number(value)?;
    let (request, outcome) = decode(&value.slice_ref(rest)).ok()?;
    Some((id, request, outcome))
}
