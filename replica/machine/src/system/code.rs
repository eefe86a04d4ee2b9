//! The storage of uploaded code, and the bookkeeping of activations (`docs/internals/protocol.md#code`).
//!
//! The executor treats code as opaque bytes. Whether it is valid is decided before an activation is proposed, so the
//! meaning of the log does not depend on the version of a compiler.

use std::ops::Bound;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use lockstep_types::{
    CodeId, CodeLimits, CodeUpload, Digest, FailedMigration, Failure, FailureCode, Outcome, StagedCode,
};

use super::idempotency::is_result;
use super::{System, key};
use crate::machine::Code;
use crate::openings::Openings;
use crate::store::{FrozenStore, Key, Stored};

pub(super) const CHUNKS: u8 = b'c';
pub(super) const DESCRIPTION: u8 = b'g';

/// The bytes of a failed migration's detail that are kept for status reports.
const FAILURE_DETAIL_BYTES: usize = 1024;

/// The active code of a store that has spilled, which each block needs. Its id fixes its contents, so clones share it.
pub(super) type Loaded = Arc<Mutex<Option<Code>>>;

impl System {
    /// Returns the code with this id, if the service holds all of it.
    pub fn code(&self, id: CodeId, limits: CodeLimits) -> Option<Code> {
        self.registers.deployment.stored(id).map(|_| read(&self.store.freeze(), id, limits))
    }

    pub fn active_code(&self) -> Option<Code> {
        let deployment = &self.registers.deployment;
        let id = deployment.active?.id;
        let limits = deployment.limits;
        if !self.store.has_spilled() || self.is_importing() {
            return self.code(id, limits);
        }

        // Reading the code could wait for the disk in every block, so it is cached.
        let mut loaded = self.loaded_code.lock().unwrap_or_else(PoisonError::into_inner);
        if loaded.as_ref().is_none_or(|code| code.id != id) {
            *loaded = self.code(id, limits);
        }
        // An activation may have changed only the limits.
        loaded.clone().map(|code| Code { limits, ..code })
    }

    /// Stores a chunk. The first chunk of an upload replaces the staged code.
    ///
    /// # Errors
    /// The chunk does not continue the staged upload, or the completed upload does not match its digest.
    pub fn upload(&mut self, upload: CodeUpload, offset: u32, bytes: &[u8]) -> Result<(), Failure> {
        let deployment = &self.registers.deployment;
        let received = match deployment.staged {
            Some(staged) if staged.upload == upload => staged.received,
            _ => 0,
        };
        let is_repeated = deployment.stored(upload.id).is_some() || offset < received;
        if is_repeated {
            return Ok(());
        }
        let end = u64::from(offset) + bytes.len() as u64;
        if offset > received || bytes.is_empty() || end > u64::from(upload.size) {
            return Err(FailureCode::Conflict.into());
        }

        if offset == 0 {
            self.drop_staged();
        }
        self.store.put(&chunk_key(upload.id, offset), bytes);
        let staged = StagedCode { upload, received: end as u32 };
        self.registers.deployment.staged = Some(staged);

        if staged.is_complete() && !self.has_upload(upload) {
            self.drop_staged();
            return Err(FailureCode::Conflict.into());
        }
        Ok(())
    }

    /// Returns whether the stored chunks of an upload have its digest.
    pub(super) fn has_upload(&self, upload: CodeUpload) -> bool {
        let chunks = read(&self.store.freeze(), upload.id, CodeLimits::default()).chunks;
        let parts: Vec<&[u8]> = chunks.iter().map(|chunk| &**chunk).collect();
        Digest::of_parts(&parts) == upload.digest
    }

    /// Makes stored code the active code, and drops the code that is now two versions old.
    pub fn activate(&mut self, code: CodeUpload, limits: CodeLimits) {
        let deployment = &mut self.registers.deployment;
        deployment.version += 1;
        deployment.limits = limits;
        deployment.failed = None;
        if deployment.active == Some(code) {
            return;
        }

        if deployment.staged.is_some_and(|staged| staged.upload == code) {
            deployment.staged = None;
        }
        let retired = deployment.previous;
        deployment.previous = deployment.active;
        deployment.active = Some(code);
        // In a rollback, the previous code becomes the active one and must keep its chunks.
        if let Some(retired) = retired
            && retired != code
        {
            self.drop_chunks(retired.id);
        }
    }

    /// Stores what the active code says about itself, so that a replica can serve it without a call.
    pub fn set_description(&mut self, description: Option<Outcome>) {
        self.update_openings(description.as_ref());
        match description {
            Some(description) => self.store.put_unbounded(&[DESCRIPTION], &description.encode()),
            None if self.store.get(&[DESCRIPTION]).is_some() => _ = self.store.delete(&[DESCRIPTION]),
            None => {}
        }
    }

    pub(super) fn restore_description(&mut self, value: &Bytes) -> Result<(), &'static str> {
        let description = Outcome::decode(value.clone()).ok().filter(is_result).ok_or("malformed description")?;
        self.update_openings(Some(&description));
        Ok(())
    }

    fn update_openings(&mut self, description: Option<&Outcome>) {
        self.openings = match description {
            Some(Outcome::Replied { reply }) => Openings::parse(reply).into(),
            _ => Default::default(),
        };
    }

    pub fn record_failed_migration(&mut self, id: CodeId, limits: CodeLimits, Failure { code, detail }: &Failure) {
        let detail = Bytes::copy_from_slice(&detail[..detail.len().min(FAILURE_DETAIL_BYTES)]);
        self.registers.deployment.failed =
            Some(FailedMigration { id, limits, failure: Failure { code: *code, detail } });
    }

    pub fn drop_staged(&mut self) {
        if let Some(staged) = self.registers.deployment.staged.take() {
            self.drop_chunks(staged.upload.id);
        }
    }

    fn drop_chunks(&mut self, id: CodeId) {
        let keys: Vec<Vec<u8>> = chunks(&self.store.freeze(), id).map(|(key, _)| key.to_vec()).collect();
        for key in keys {
            self.store.delete(&key);
        }
    }
}

pub(super) fn read(store: &FrozenStore, id: CodeId, limits: CodeLimits) -> Code {
    Code { id, limits, chunks: chunks(store, id).map(|(_, chunk)| chunk.to_bytes()).collect() }
}

pub(super) fn check(key: &[u8]) -> Result<(), &'static str> {
    if key.len() == size_of::<CodeId>() + size_of::<u32>() { Ok(()) } else { Err("malformed chunk of code") }
}

fn chunks(store: &FrozenStore, id: CodeId) -> impl Iterator<Item = (Key<'_>, Stored<'_>)> {
    store.range(Bound::Included(&chunk_key(id, 0)), Bound::Included(&chunk_key(id, u32::MAX)))
}

fn chunk_key(id: CodeId, offset: u32) -> Vec<u8> {
    key(CHUNKS, &[&id.0, &offset.to_be_bytes()])
}
