//! Screens the requests to `lockstep.v1.Client` of a certificate that may not write all keys.
//!
//! Session ids are log positions and easy to guess. Whoever uses a session can read its cached replies and cancel its
//! requests, so the screen keeps such a certificate out of the sessions of others:
//!
//! - A writer with prefixes gets their digest stamped into the nonce of its sessions, and may use only sessions with
//!   that stamp. The nonce is already replicated state, so any replica can check it, also after a failover.
//! - A certificate that cannot write gets a placeholder in place of a session, and never adds anything to the log.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_machine::operation::{Answer, SessionState};
use lockstep_tls::Role;
use lockstep_types::{Command, Digest, Invalid, Outcome, SessionId};
use lockstep_wire::{Operation, Refusal};

use super::{Access, Denial, Holder, Need, keys};
use crate::PLACEHOLDER_SESSION;

/// The bytes of a nonce that identify the prefixes. The other eight keep the sessions of equal certificates apart.
const STAMP_BYTES: usize = 8;
/// The longest wait for this replica to apply the block that opened a session. A stream reads nothing meanwhile.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The screen's decision about a request.
pub(crate) enum Verdict {
    /// Submit this operation.
    Submit(Operation),
    /// Submit this `Resolve` in place of a denied `Execute`, and report its cancellation as the denial. It consumes the
    /// sequence number, so the session's later requests meet no gap.
    Cancel(Operation, Denial),
    /// The request is denied, and so was any earlier attempt.
    Denied(Denial),
    /// The session belongs to other permissions. An earlier attempt with another certificate may have been executed.
    Foreign(Denial),
    /// The outcome is known without the log.
    Decided(Outcome),
    /// This replica cannot tell yet whose session it is.
    Refused(Refusal),
}

/// The screen of one stream or one call.
pub(crate) struct Screen {
    holder: Holder,
    /// The stamp of the caller's sessions, or the reason why it cannot write. It is set at the first use, because it
    /// depends on the genesis.
    stamp: Option<Result<[u8; STAMP_BYTES], Denial>>,
    /// The last lookup. A stream nearly always has one session, so it asks the core thread once.
    last: Option<(SessionId, Result<SessionState, Refusal>)>,
}

impl Screen {
    /// Returns `None` for a caller whose requests need no screening.
    pub fn of(access: &Access) -> Option<Box<Self>> {
        let holder = access.lacking(Need::AllKeys(Role::Write))?.clone();
        Some(Box::new(Screen { holder, stamp: None, last: None }))
    }

    /// Forgets a lookup that had no final result. Within a frame it is reused, so that the frame waits only once.
    pub fn start_frame(&mut self) {
        if matches!(self.last, Some((_, Ok(SessionState::Unknown) | Err(_)))) {
            self.last = None;
        }
    }

    /// Decides about a request. The replica must be running.
    pub async fn screen(&mut self, operation: Operation) -> Verdict {
        let (role, body) = match &operation {
            Operation::Read { body } => (Role::Read, body),
            Operation::Command(Command::Plain { body }) => (Role::Write, body),
            Operation::Command(command) => return self.screen_session_command(command.clone()).await,
        };
        match self.holder.counted(self.holder.check_request(role, body)) {
            Ok(()) => Verdict::Submit(operation),
            Err(denial) => Verdict::Denied(denial),
        }
    }

    async fn screen_session_command(&mut self, command: Command) -> Verdict {
        let session = match command {
            Command::OpenSession { nonce } => return self.open(nonce),
            Command::Execute { session, .. } | Command::Resolve { session, .. } | Command::CloseSession { session } => {
                session
            }
            // The wire format cannot express other commands.
            _ => return Verdict::Decided(Outcome::Invalid { reason: Invalid::Malformed }),
        };
        let stamp = match self.stamp() {
            Ok(stamp) if session != PLACEHOLDER_SESSION => stamp,
            Err(denial) if session == PLACEHOLDER_SESSION => return self.in_placeholder(&command, denial),
            // A writer has no placeholder, and a caller that cannot write has no real session.
            _ => return self.foreign(session),
        };
        match self.look_up(session).await {
            Ok(SessionState::Open(nonce)) if nonce.starts_with(&stamp) => self.in_own_session(command),
            Ok(SessionState::Open(_)) => self.foreign(session),
            Ok(SessionState::Ended) if matches!(command, Command::CloseSession { .. }) => {
                Verdict::Decided(Outcome::SessionClosed)
            }
            Ok(SessionState::Ended) => Verdict::Decided(Outcome::Evicted),
            // The request must not reach the log, because somebody else may open that session before it arrives.
            Ok(SessionState::Unknown) => Verdict::Decided(Outcome::Invalid { reason: Invalid::UnknownSession }),
            Err(refusal) => Verdict::Refused(refusal),
        }
    }

    /// Returns the stamp of the caller's sessions, or the reason why it cannot write.
    fn stamp(&mut self) -> Result<[u8; STAMP_BYTES], Denial> {
        let stamp = self.stamp.get_or_insert_with(|| {
            let grant = self.holder.require_for_machine(Role::Write)?;
            Ok(first_bytes(keys::digest(grant)))
        });
        stamp.clone()
    }

    /// Stamps the nonce. The library retries a refused `OpenSession` until its deadline, so none is refused.
    fn open(&mut self, mut nonce: [u8; 16]) -> Verdict {
        let Ok(stamp) = self.stamp() else {
            return Verdict::Decided(Outcome::SessionOpened { session: PLACEHOLDER_SESSION });
        };
        // Hashing keeps all 16 bytes significant, in case a client has put a counter in the first ones.
        let unique = first_bytes(Digest::of(&nonce));
        nonce[..STAMP_BYTES].copy_from_slice(&stamp);
        nonce[STAMP_BYTES..].copy_from_slice(&unique);
        Verdict::Submit(Operation::Command(Command::OpenSession { nonce }))
    }

    fn in_placeholder(&self, command: &Command, denial: Denial) -> Verdict {
        match command {
            Command::CloseSession { .. } => Verdict::Decided(Outcome::SessionClosed),
            Command::Resolve { .. } => Verdict::Decided(Outcome::Cancelled),
            _ => Verdict::Denied(self.holder.count(denial)),
        }
    }

    fn in_own_session(&self, command: Command) -> Verdict {
        if let Command::Execute { session, sequence, ref body, .. } = command
            && let Err(denial) = self.holder.counted(self.holder.check_request(Role::Write, body))
        {
            return Verdict::Cancel(Operation::Command(Command::Resolve { session, sequence }), denial);
        }
        Verdict::Submit(Operation::Command(command))
    }

    fn foreign(&self, session: SessionId) -> Verdict {
        Verdict::Foreign(self.holder.count(Denial::Session(session)))
    }

    async fn look_up(&mut self, session: SessionId) -> Result<SessionState, Refusal> {
        if let Some((last, state)) = &self.last
            && *last == session
        {
            return state.clone();
        }
        // The box keeps the state of this rare case out of every request's future.
        let state = Box::pin(self.holder.ingress.session_state(session, CATCH_UP_TIMEOUT)).await;
        self.last = Some((session, state.clone()));
        state
    }
}

fn first_bytes(digest: Digest) -> [u8; STAMP_BYTES] {
    *digest.as_bytes().first_chunk().expect("a digest has 32 bytes")
}

/// The denials of a stream's requests that are being [cancelled](Verdict::Cancel), by request id. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Cancellations(Arc<Mutex<HashMap<u64, Denial>>>);

impl Cancellations {
    pub fn insert(&self, id: u64, denial: Denial) {
        self.0.lock().expect("never poisoned").insert(id, denial);
    }

    /// Replaces the answer to a request with its denial, if it has one and has been cancelled.
    pub fn explain(&self, id: u64, answer: Answer) -> Answer {
        let denial = self.0.lock().expect("never poisoned").remove(&id);
        match (denial, answer) {
            (Some(denial), Answer::Outcome(Outcome::Cancelled)) => {
                Answer::Outcome(Outcome::Failed { failure: denial.into() })
            }
            (_, answer) => answer,
        }
    }
}
