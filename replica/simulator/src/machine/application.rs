//! What the programs do in addition if they are applications. The machine and its model both interpret this.

use lockstep_machine::Outgoing;
use lockstep_types::outbox::{Answer, HttpRequest, HttpResponse};
use lockstep_types::{Caller, Digest};

use super::{Effects, Script};
use crate::Micros;

/// A destination that follows the rules of a payment provider.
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
    Send(&'static str, &'static str, Stop),
    Backfill,
}

impl Errand {
    pub const ALL: [Errand; 11] = [
        Errand::Send(PROVIDER, "", Stop::None),
        Errand::Send(PROVIDER, "", Stop::Deadline(60)),
        Errand::Send(PROVIDER, "", Stop::Deadline(300)),
        Errand::Send(PROVIDER, "", Stop::CancelPrevious),
        Errand::Send(PROVIDER, "a", Stop::None),
        Errand::Send(PROVIDER, "a", Stop::Deadline(150)),
        Errand::Send(PROVIDER, "b", Stop::CancelPrevious),
        Errand::Send(ITSELF, "", Stop::Deadline(150)),
        Errand::Send(ITSELF, "a", Stop::None),
        Errand::Send(ITSELF, "a", Stop::CancelPrevious),
        Errand::Backfill,
    ];
}

/// How a call that sends also stops a message, from feature level 6 on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    None,
    /// The new message has a deadline after these milliseconds.
    Deadline(u64),
    CancelPrevious,
}

impl Stop {
    /// Returns the message that the sender of message `id` stops, and the delay unless it cancels.
    pub fn of(self, id: u64) -> Option<(u64, Option<u64>)> {
        match self {
            Stop::None => None,
            Stop::Deadline(delay_ms) => Some((id, Some(delay_ms))),
            Stop::CancelPrevious => (id > 1).then_some((id - 1, None)),
        }
    }
}

/// What a successful call has done, for the [books](crate::checkers::Books).
#[derive(Debug)]
pub(crate) enum Note {
    /// It ran at this service clock. Its other notes follow.
    Called {
        clock: Micros,
    },
    Sent {
        id: u64,
        destination: &'static str,
        order_key: &'static str,
        is_recorded: bool,
    },
    Stopped {
        id: u64,
        delay_ms: u64,
    },
    Handled(Answer),
}

/// The notes of the first replica that has made each call.
#[derive(Debug, Default)]
pub(crate) struct Notebook {
    last_call: u64,
    pub notes: Vec<Note>,
}

impl Notebook {
    pub fn write(&mut self, call: u64, notes: Vec<Note>) {
        if call > self.last_call {
            self.last_call = call;
            self.notes.extend(notes);
        }
    }
}

/// What a handler makes of an answer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verdict(u64);

impl Verdict {
    pub fn of(answer: &Answer) -> Self {
        let verdict = answer.result.as_ref().map_or(Verdict::failure(answer.is_uncertain()), Verdict::response);
        answer.details.as_ref().map_or(verdict, |details| verdict.after(details.attempts))
    }

    pub fn response(response: &HttpResponse) -> Self {
        Verdict(u64::from(response.status) ^ fingerprint(&response.body))
    }

    pub fn failure(is_uncertain: bool) -> Self {
        Verdict(is_uncertain.into())
    }

    /// Adds the number of attempts.
    pub fn after(self, attempts: u32) -> Self {
        Verdict(self.0 ^ (u64::from(attempts) + 1) << 32)
    }
}

/// Returns the message of the call that made this ledger. Its body is a script, for the service as the receiver.
pub(crate) fn message(destination: &str, order_key: &str, ledger: u64) -> Outgoing {
    let script = Script(Effects { label: ledger, events: 1, fails: ledger.is_multiple_of(5), ..Effects::default() });
    let request = HttpRequest::new("POST", "", Vec::new(), script.encode());
    Outgoing { destination: destination.into(), request, order_key: order_key.into(), tag: ledger.to_le_bytes().into() }
}

impl Effects {
    /// Returns the effects of an answer as call number `sequence`. Some fail, and some send another message.
    pub fn of_answer(id: u64, tag: &[u8], verdict: Verdict, sequence: u64) -> Self {
        let label = id ^ fingerprint(tag) ^ verdict.0;
        let errand = label.is_multiple_of(5).then_some(Errand::Send(PROVIDER, "a", Stop::None));
        Effects { label, events: 1, errand, fails: sequence.is_multiple_of(7), ..Effects::default() }
    }

    /// Returns the effects of the backfill as call number `sequence`, for a key or for its end.
    pub fn of_backfill(key: Option<&[u8]>, sequence: u64) -> Self {
        let label = key.map_or(0, fingerprint);
        let fails = sequence.is_multiple_of(23);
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
