//! Builds the state, imports it, and reads it back.

use std::collections::BTreeSet;

use bytes::Bytes;
use lockstep_etcd::{Accounts, Loader, pb, quote_key};
use lockstep_types::Digest;

use super::connection::{Connection, describe};
use super::pages::Pages;
use super::{ImportError, Imported};
use crate::{Numbering, Progress, Target, restore};

/// The number of keys after which the progress is reported.
const KEYS_PER_REPORT: u64 = 256;

/// The state that has been read so far.
pub(super) struct Draft {
    loader: Loader,
    revision: i64,
    quota: u64,
    /// Those of the keys, in key order.
    fingerprints: Vec<Digest>,
    users: usize,
    roles: usize,
    auth_enabled: bool,
}

impl Draft {
    pub fn new(revision: i64, accounts: Accounts, quota: u64) -> Result<Self, ImportError> {
        let mut loader = Loader::new(revision)?.with_scratch(&crate::scratch());
        let users = accounts.users.len();
        let roles = accounts.roles.len();
        let auth_enabled = accounts.enabled;
        loader.accounts(accounts)?;
        Ok(Draft { loader, revision, quota, fingerprints: Vec::new(), users, roles, auth_enabled })
    }

    /// Adds the keys that the revision itself has deleted, if they are known. Only then can a watch start at it.
    pub fn deletes(&mut self, keys: Option<BTreeSet<Bytes>>) -> Result<(), ImportError> {
        if let Some(keys) = keys {
            self.loader.deletes(keys)?;
        }
        Ok(())
    }

    pub fn lease(&mut self, id: i64, ttl: i64, remaining: i64) -> Result<(), ImportError> {
        Ok(self.loader.lease(id, ttl, remaining)?)
    }

    /// Adds the next of `total` keys. The service would refuse a state above its quota too, but only after all of it
    /// had been read.
    pub fn key(&mut self, kv: pb::KeyValue, total: u64, progress: &Progress) -> Result<(), ImportError> {
        self.fingerprints.push(fingerprint(&kv));
        self.loader.key(kv)?;
        let read = self.fingerprints.len() as u64;
        if read.is_multiple_of(KEYS_PER_REPORT) || read == total {
            progress.report("reading keys", read, total);
        }
        if self.loader.bytes() > self.quota {
            return Err(ImportError::Quota { quota: self.quota, read, total });
        }
        Ok(())
    }

    /// Imports the state, and compares it afterwards.
    pub async fn import(
        self,
        target: &Target,
        numbering: Numbering,
        progress: &Progress,
    ) -> Result<Imported, ImportError> {
        let Draft { loader, revision, fingerprints, users, roles, auth_enabled, .. } = self;
        let keys = fingerprints.len();
        let leases = loader.leases();
        let state = loader.finish()?;
        let report = |done, parts| progress.report("importing", done, parts);
        let service = restore(&state, target, numbering, report).await?.service;
        drop(state);

        let copy = Connection::to_service(target.options(), target.token()).map_err(ImportError::Unverified)?;
        if auth_enabled && !copy.auth_status().await.map_err(copy_error)?.enabled {
            return Err(ImportError::Differs("it has authentication disabled".to_owned()));
        }
        let service_revision =
            if numbering == Numbering::Skip { copy.oldest_revision().await.map_err(copy_error)? } else { revision };
        verify(&copy, service_revision, &fingerprints, progress).await?;
        Ok(Imported {
            service,
            revision,
            service_revision,
            keys,
            leases,
            users,
            roles,
            auth_enabled,
            source_revision: None,
            missed_leases: 0,
        })
    }
}

fn copy_error(status: tonic::Status) -> ImportError {
    ImportError::Unverified(describe(&status))
}

/// Compares the keys of the service with what the source returned.
async fn verify(copy: &Connection, revision: i64, expected: &[Digest], progress: &Progress) -> Result<(), ImportError> {
    let mut pages = Pages::new(copy, revision);
    let mut done = 0;
    while let Some(page) = pages.next().await.map_err(copy_error)? {
        compare(&page, &expected[done..])?;
        done += page.len();
        progress.report("verifying", done as u64, expected.len() as u64);
    }
    if done < expected.len() {
        return Err(ImportError::Differs(format!("it has {done} keys instead of {}", expected.len())));
    }
    Ok(())
}

/// Checks that the fingerprints of a page are a prefix of `expected`.
fn compare(page: &[pb::KeyValue], expected: &[Digest]) -> Result<(), ImportError> {
    for (index, kv) in page.iter().enumerate() {
        if expected.get(index) != Some(&fingerprint(kv)) {
            return Err(ImportError::Differs(format!("the first difference is at the key {}", quote_key(&kv.key))));
        }
    }
    Ok(())
}

/// Returns a digest of all fields of a key.
fn fingerprint(kv: &pb::KeyValue) -> Digest {
    let pb::KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
    let numbers = [*create_revision, *mod_revision, *version, *lease, key.len() as i64].map(i64::to_le_bytes);
    Digest::of_parts(&[numbers.as_flattened(), key, value])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_notices_every_field_and_an_extra_key() {
        let kv = || pb::KeyValue { key: "ab".into(), value: "c".into(), ..Default::default() };
        let expected = [fingerprint(&kv())];
        assert!(compare(&[kv()], &expected).is_ok());
        assert!(compare(&[kv(), kv()], &expected).is_err());
        for changed in [
            pb::KeyValue { key: "a".into(), value: "bc".into(), ..kv() },
            pb::KeyValue { value: "d".into(), ..kv() },
            pb::KeyValue { create_revision: 1, ..kv() },
            pb::KeyValue { mod_revision: 1, ..kv() },
            pb::KeyValue { version: 1, ..kv() },
            pb::KeyValue { lease: 1, ..kv() },
        ] {
            assert!(matches!(compare(&[changed], &expected), Err(ImportError::Differs(_))));
        }
    }
}
