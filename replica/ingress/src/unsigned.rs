//! The refusal of unsigned requests, which a Byzantine service cannot tell from those that a faulty replica invents.

use lockstep_types::Outcome;
use lockstep_wire::{Answer, v1};

use crate::PLACEHOLDER_SESSION;

/// The message for a data call.
pub const UNSIGNED_REQUEST: &str = "this service has the Byzantine fault model and accepts only signed \
     requests; pass --credentials to `lockstep`, or send the call to a `lockstep gateway`";

/// The message for an admin call that the admin token does not authorize.
pub(crate) const UNSIGNED_ADMIN_CALL: &str = "this service has the Byzantine fault model, so the admin key must sign \
     this request; pass the admin's --credentials to `lockstep`";

/// Answers a request on the stream of a client library that does not sign.
///
/// The library retries a refused `OpenSession` until its deadline and does not report the reason. It therefore gets the
/// id of a session that cannot exist, and reports the refusal of its first write at once.
pub(crate) fn answer_unsigned(request: &v1::Request) -> Answer {
    match request.operation {
        Some(v1::request::Operation::OpenSession(_)) => {
            Answer::Outcome(Outcome::SessionOpened { session: PLACEHOLDER_SESSION })
        }
        _ => Answer::Invalid { reason: UNSIGNED_REQUEST.to_owned() },
    }
}
