//! The caller to whom each session of an application belongs. Session ids are easy to guess, and whoever uses a session
//! can read its cached replies. The Byzantine model has the owner in the session's nonce instead.

use lockstep_types::{Digest, SessionId};

use super::{System, key};

pub(super) const OWNERS: u8 = b'w';

impl System {
    pub fn has_owners(&self) -> bool {
        self.totals.owners > 0
    }

    pub fn owner(&self, session: SessionId) -> Option<Digest> {
        self.store.get(&entry_of(session))?.first_chunk().copied().map(Digest::from_bytes)
    }

    /// Gives a session that has no owner to a caller.
    pub fn claim(&mut self, session: SessionId, caller: Digest) {
        if self.runs_applications() {
            self.store.put(&entry_of(session), caller.as_bytes());
            self.totals.owners += 1;
        }
    }

    pub fn forget_owner(&mut self, session: SessionId) {
        if self.has_owners() && self.store.delete(&entry_of(session)) {
            self.totals.owners -= 1;
        }
    }

    pub(super) fn restore_owner(&mut self, session: &[u8], caller: &[u8]) -> Result<(), &'static str> {
        self.totals.owners += 1;
        if (session.len(), caller.len()) == (12, 32) { Ok(()) } else { Err("malformed owner of a session") }
    }
}

fn entry_of(session: SessionId) -> Vec<u8> {
    key(OWNERS, &[&session.height.get().to_be_bytes(), &session.index.to_be_bytes()])
}
