//! Hooks for the planted bugs of the session table (see `make planted`).
//!
//! An `inject!` line has no effect unless the crate is built with `--cfg planted` and the named bug is enabled. The
//! code around it is the correct rule, and the faulty variants are defined here.

use lockstep_types::Outcome;

use super::{Answer, Session, Verdict};

/// Returns early, or overrides a local variable, if the named bug is enabled.
macro_rules! inject {
    (planted!($bug:literal), return_if_some($result:expr)) => {
        if lockstep_types::planted!($bug)
            && let Some(result) = $result
        {
            return result;
        }
    };
    (planted!($bug:literal), $variable:ident = $value:expr) => {
        let $variable = if lockstep_types::planted!($bug) { $value } else { $variable };
    };
}

pub(super) use inject;

/// Faulty: executes a request although it already has an answer.
pub(super) fn execute_again(session: &mut Session, sequence: u64, batch_index: usize) -> Option<Verdict> {
    *session.answer_mut(sequence)? = Answer::Running(batch_index);
    Some(Verdict::Execute)
}

/// Faulty: reports a request as cancelled without consuming its sequence number.
pub(super) fn cancel_unrecorded(session: &Session, sequence: u64) -> Option<Verdict> {
    session.answer(sequence).is_none().then_some(Verdict::Decided(Outcome::Cancelled))
}

/// Faulty: drops the cached replies of a restored session.
pub(super) fn without_replies(mut session: Session) -> Session {
    session.acknowledge(session.last());
    session
}
