//! The caller to whom each session of an application belongs. Session ids are easy to guess, and whoever uses a session
//! can read its cached replies. The Byzantine model has the owner in the session's nonce instead.
//!
//! From feature level 6 on, a session of any machine also has a [`Source`], which decides only on its eviction.

use lockstep_types::source::Source;
use lockstep_types::{Digest, FeatureLevel, Height, SessionId};

use super::{System, key, split_number};

pub(super) const OWNERS: u8 = b'w';
pub(super) const SOURCES: u8 = b'S';

impl System {
    pub fn has_owners(&self) -> bool {
        self.totals.owners > 0
    }

    pub fn owner(&self, session: SessionId) -> Option<Digest> {
        let value = self.store.get(&entry_of(OWNERS, session))?;
        Some(Digest::from_bytes(*value.first_chunk()?))
    }

    /// Gives a session that has no owner to a caller.
    pub fn claim(&mut self, session: SessionId, caller: Digest) {
        if self.runs_applications() {
            self.store.put(&entry_of(OWNERS, session), caller.as_bytes());
            self.totals.owners += 1;
        }
    }

    /// Returns whether any session may have an owner or a source.
    pub fn knows_sessions(&self) -> bool {
        self.has_owners() || self.level() >= FeatureLevel::SHARES
    }

    pub fn set_source(&mut self, session: SessionId, source: Source) {
        self.store.put(&entry_of(SOURCES, session), &source.to_bytes());
    }

    pub fn session_sources(&self) -> impl Iterator<Item = (SessionId, Source)> {
        self.under(&[SOURCES]).filter_map(|(session, source)| {
            let (height, index) = split_number(&session)?;
            let index = u32::from_be_bytes(index.try_into().ok()?);
            let session = SessionId { height: Height::new(height), index };
            Some((session, Source::from_bytes(*source.first_chunk()?)))
        })
    }

    /// Drops the owner and the source of a session that has ended.
    pub fn forget_session(&mut self, session: SessionId) {
        if self.has_owners() && self.store.delete(&entry_of(OWNERS, session)) {
            self.totals.owners -= 1;
        }
        if self.level() >= FeatureLevel::SHARES {
            self.store.delete(&entry_of(SOURCES, session));
        }
    }

    pub(super) fn restore_owner(&mut self, session: &[u8], caller: &[u8]) -> Result<(), &'static str> {
        self.totals.owners += 1;
        if (session.len(), caller.len()) == (12, 32) { Ok(()) } else { Err("malformed owner of a session") }
    }
}

pub(super) fn check_source(session: &[u8], source: &[u8]) -> Result<(), &'static str> {
    if (session.len(), source.len()) == (12, 8) { Ok(()) } else { Err("malformed source of a session") }
}

fn entry_of(table: u8, session: SessionId) -> Vec<u8> {
    key(table, &[&session.height.get().to_be_bytes(), &session.index.to_be_bytes()])
}
