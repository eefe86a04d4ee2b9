//! Withdraws a proposal by passing another one that does nothing.
//!
//! Only one proposal passes under each number, and it ends the permit of its predecessor. So with 4 as the last number
//! that has passed, a withdrawal has the number 5. It voids every other proposal 5, however many members have approved
//! that, and the requests of proposal 4 that are not done.
//!
//! The replicas need no rule for this, so it works with every release that has councils. It takes the threshold like
//! any proposal, which gives no member a veto.

use bytes::Bytes;
use lockstep_client::proof::{PublicKey, Request};
use lockstep_types::council::CouncilStatus;

use crate::CliError;

/// A proposal needs a request, so a withdrawal revokes this key. Nobody can find a secret key for a chosen text, so the
/// revocation of a real key cannot pose as a withdrawal.
pub const KEY: PublicKey = PublicKey(*b"lockstep: withdraw the proposals");

/// The effect, which depends only on the number of the withdrawal itself.
pub const WORDS: &str = "Withdraw every other proposal with this number, and what is not done of the previous one";

/// Returns the request that withdraws the proposal with this number. `status` has the last resolution.
pub fn request(number: u64, status: &CouncilStatus) -> Result<Bytes, CliError> {
    let next = status.passed + 1;
    let is_unfinished = status.resolution.as_ref().is_some_and(|last| last.permit().is_some());
    let can_take_effect = number == next || (number == status.passed && is_unfinished);
    if can_take_effect {
        return Ok(Request::RevokeClientKey(KEY).encode());
    }

    let cause = if number > next {
        format!("the next proposal has the number {next}")
    } else {
        "it is done or void, as `lockstep council status` shows".to_owned()
    };
    Err(CliError::Unmet(format!("proposal {number} cannot be withdrawn: {cause}")))
}
