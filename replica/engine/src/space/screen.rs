//! Decides which commands may use the reserve of a disk that is nearly full.

use bytes::Bytes;
use lockstep_machine::StateMachine;
use lockstep_types::{Command, Digest};

use super::Refusals;

/// What the leader does with a queued command while a disk is nearly full.
#[derive(Debug)]
pub(crate) enum Screened {
    /// It proposes the command.
    Admit,
    /// It proposes this refusal instead. An earlier copy of the request may have been executed, and only the log can
    /// tell. The refusal also consumes the sequence number, so that the session's later deletes can proceed.
    Replace(Bytes),
    /// It answers that the disk is full. The command has no other copies.
    Fail,
    /// It answers that it is overloaded, which every release understands and which takes no space.
    Decline,
}

pub(crate) fn screen(command: &Bytes, machine: &dyn StateMachine, refusals: Refusals) -> Screened {
    let refusal = match Command::decode(command.clone()) {
        Ok(Command::Plain { body } | Command::Execute { body, .. } | Command::Idempotent { body, .. })
            if machine.may_free_space(&body) =>
        {
            return Screened::Admit;
        }
        Ok(Command::Plain { .. }) if refusals != Refusals::Unsupported => return Screened::Fail,
        Ok(Command::Plain { .. }) => return Screened::Decline,
        Ok(Command::Execute { session, sequence, acknowledged, .. }) => {
            Command::RefuseExecute { session, sequence, acknowledged }
        }
        Ok(Command::Idempotent { key, body }) => Command::RefuseIdempotent { key, request: Digest::of(&body) },
        Ok(Command::UploadCode { .. } | Command::Import(_)) if refusals != Refusals::Logged => {
            return Screened::Decline;
        }
        _ => return Screened::Admit,
    };
    if refusals == Refusals::Logged { Screened::Replace(refusal.encode()) } else { Screened::Decline }
}
