//! Tracks whose commands a block has, and keeps the callers of an application out of each other's sessions.

use lockstep_types::source::Source;
use lockstep_types::{Caller, CallerRole, Command, Digest, Outcome, SessionId};

use super::Executor;
use super::filter::Batch;
use crate::sessions::{Position, Verdict};

/// The callers of a batch. It starts with an anonymous one.
#[derive(Debug, Default)]
pub(super) struct Callers {
    /// Each caller, and the index of its first work.
    pub changes: Vec<(usize, Caller)>,
    /// The source of the current command.
    pub source: Option<Source>,
    /// The client in that source, if a gateway has vouched for the current request.
    pub vouched_client: Option<u32>,
    /// The index of each work with an idempotency key and a source, and that source.
    pub key_sources: Vec<(usize, Source)>,
    /// Whether a session without an owner goes to the caller that opens or uses it.
    pub own_sessions: bool,
    /// The digest of the current caller, once it was needed.
    digest: Option<Digest>,
    /// The last session to which the current caller was admitted.
    admitted: Option<SessionId>,
}

impl Batch<'_> {
    /// Names the caller of the work that follows.
    #[inline]
    pub fn set_caller(&mut self, name: &str, role: CallerRole) {
        let is_current = match self.callers.changes.last() {
            None => role == CallerRole::Anonymous,
            Some((_, current)) => current.is(name, role),
        };
        if !is_current {
            self.callers.changes.push((self.work.len(), Caller::new(name, role)));
            self.callers.digest = None;
            self.callers.admitted = None;
        }
    }
}

impl Callers {
    /// Returns the digest of the current caller.
    fn digest(&mut self) -> Digest {
        let current = self.changes.last().map_or(&Caller::ANONYMOUS, |(_, caller)| caller);
        *self.digest.get_or_insert_with(|| current.digest())
    }
}

impl Executor {
    /// Like [`Self::filter_decoded`], for a service whose sessions have owners. The session of another caller looks
    /// evicted, so a client whose certificate was renamed opens a new one.
    pub(super) fn filter_owned<'a>(
        &mut self,
        at: Position,
        command: Command<&'a [u8]>,
        batch: &mut Batch<'a>,
    ) -> Verdict {
        use Command::{CloseSession, Execute, RefuseExecute, Resolve};
        match command {
            Execute { session, .. } | RefuseExecute { session, .. } | Resolve { session, .. }
                if !self.admit(session, &mut batch.callers) =>
            {
                return Verdict::Decided(Outcome::Evicted);
            }
            CloseSession { session } if !self.admit(session, &mut batch.callers) => {
                return Verdict::Decided(Outcome::SessionClosed);
            }
            _ => {}
        }
        let verdict = self.filter_decoded(at, command, batch);
        if let Verdict::Decided(Outcome::SessionOpened { session }) = verdict {
            // This claims the new session for its caller.
            self.admit(session, &mut batch.callers);
        }
        verdict
    }

    /// Returns whether the current caller may use a session, and claims it if it has no owner. Such a session is older
    /// than the application, so none of its replies depends on a caller. Evicting it would fail calls in an upgrade.
    fn admit(&mut self, session: SessionId, callers: &mut Callers) -> bool {
        if callers.admitted == Some(session) {
            return true;
        }
        match self.system.owner(session) {
            Some(owner) if owner != callers.digest() => return false,
            // The session is not live, so the session table decides the outcome.
            None if self.sessions.nonce(session).is_none() => return true,
            None if callers.own_sessions => self.system.claim(session, callers.digest()),
            _ => {}
        }
        callers.admitted = Some(session);
        true
    }
}
