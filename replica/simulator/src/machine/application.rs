//! What the programs do in addition if they are applications. The machine and its model both interpret this.

use lockstep_machine::Outgoing;
use lockstep_types::outbox::{HttpRequest, HttpResponse};
use lockstep_types::{Caller, Digest};

use super::{Effects, Script};

/// A destination that answers at random.
pub(crate) const PROVIDER: &str = "provider";
/// A Lockstep destination, which is the service itself.
pub(crate) const ITSELF: &str = "itself";

/// The name of the only backfill.
pub(crate) const BACKFILL: &str = "keys";
/// It visits the keys that the session clients change meanwhile.
pub(crate) const BACKFILL_PREFIX: &[u8] = b"k";
/// The steps of each of its calls.
const BACKFILL_STEPS: u64 = 600_000;
/// The number of such calls that fill a batch.
pub(crate) const BACKFILL_BATCH: usize = 3;

/// Work that a call leaves for later. A program that is not an application ignores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Errand {
    /// Sends a message to this destination, with this order key.
    Send(&'static str, &'static str),
    Backfill,
}

impl Errand {
    pub const ALL: [Errand; 6] = [
        Errand::Send(PROVIDER, ""),
        Errand::Send(PROVIDER, "a"),
        Errand::Send(PROVIDER, "b"),
        Errand::Send(ITSELF, ""),
        Errand::Send(ITSELF, "a"),
        Errand::Backfill,
    ];
}

/// Returns the message of the call that made this ledger. Its body is a script, for the service as the receiver.
pub(crate) fn message(destination: &str, order_key: &str, ledger: u64) -> Outgoing {
    let script = Script(Effects { label: ledger, events: 1, fails: ledger.is_multiple_of(5), ..Effects::default() });
    let request = HttpRequest::new("POST", "", Vec::new(), script.encode());
    Outgoing { destination: destination.into(), request, order_key: order_key.into(), tag: ledger.to_le_bytes().into() }
}

impl Effects {
    /// Returns the effects of an answer as call number `sequence`. Some fail, and some send another message.
    pub fn of_answer(id: u64, tag: &[u8], response: Option<&HttpResponse>, sequence: u64) -> Self {
        let label = id ^ fingerprint(tag) ^ response.map_or(0, |it| u64::from(it.status) ^ fingerprint(&it.body));
        let errand = label.is_multiple_of(5).then_some(Errand::Send(PROVIDER, "a"));
        Effects { label, events: 1, errand, fails: sequence.is_multiple_of(7), ..Effects::default() }
    }

    /// Returns the effects of the backfill as call number `sequence`, for a key or for its end.
    pub fn of_backfill(key: Option<&[u8]>, sequence: u64) -> Self {
        let (label, fails) = (key.map_or(0, fingerprint), sequence.is_multiple_of(23));
        Effects { label, steps: BACKFILL_STEPS, events: 1, fails, ..Effects::default() }
    }
}

impl Script {
    /// Returns whether only callers with a name send this script. The log cannot tell who has lost a name.
    pub fn has_named_caller(self) -> bool {
        !self.0.label.is_multiple_of(4)
    }
}

/// Returns the number that an application mixes into the label of a request, and into the ledger that a query shows.
pub(crate) fn caller_mark(caller: &Caller) -> u64 {
    fingerprint(caller.name().as_bytes()) ^ caller.role() as u64
}

fn fingerprint(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*Digest::of(bytes).as_bytes().first_chunk().expect("a digest has 32 bytes"))
}
