//! Reads the newest revision, the leases and the accounts from a snapshot file or a member's database.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::io::{Read, Seek, SeekFrom};

use bytes::Bytes;
use lockstep_etcd::limits::{ACCOUNT_BYTES_MAX, LEASES_MAX};
use lockstep_etcd::{Accounts, pb, quote_key};
use prost::Message;
use sha2::{Digest, Sha256};

use crate::Error;
use crate::bolt::{Database, Entry};
use crate::schema::{
    AUTH, AUTH_ENABLED, AUTH_REVISION, COMPACTIONS, DIGEST_BYTES, EVENTS, LEASES, Lease, META, ROLES, USERS,
    parse_event_key,
};

/// The size of a database is a multiple of this, which is how etcd tells whether a digest follows.
const SECTOR_BYTES: u64 = 512;
/// The bytes that are hashed at a time.
const BLOCK_BYTES: u64 = 1 << 20;
/// The limit on the memory of all users together, and of all roles.
const ACCOUNTS_BYTES_MAX: usize = 256 << 20;
/// The memory of a decoded user, role, grant or permission, without its text.
const PART_BYTES: usize = 128;
/// The memory of a key in the index, without its name.
const INDEX_ENTRY_BYTES: u64 = 96;

/// An open file whose size and digest are correct.
#[derive(Debug)]
pub struct Reader<F>(Database<F>);

impl<F: Read + Seek> Reader<F> {
    /// Checks the header, and the digest if the file has one. `progress` receives the hashed bytes and their total.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn open(mut file: F, mut progress: impl FnMut(u64, u64)) -> Result<Self, Error> {
        let bytes = file.seek(SeekFrom::End(0))?;
        let mut database = Database::open(file, bytes)?;
        let end = bytes - bytes % SECTOR_BYTES;
        match bytes - end {
            0 => return Ok(Reader(database)),
            DIGEST_BYTES => {}
            1..DIGEST_BYTES => return Err(Error::Truncated { bytes, expected: end + DIGEST_BYTES }),
            _ => return Err(Error::Corrupt("it has extra bytes at its end".to_owned())),
        }

        let mut digest = Sha256::new();
        let mut done = 0;
        while done < end {
            let block = database.read(done, (end - done).min(BLOCK_BYTES) as usize)?;
            digest.update(&block);
            done += block.len() as u64;
            progress(done, end);
        }
        let stored_digest = database.read(end, DIGEST_BYTES as usize)?;
        if digest.finalize()[..] != stored_digest {
            return Err(Error::Corrupt("its SHA-256 digest does not match its contents".to_owned()));
        }
        Ok(Reader(database))
    }

    /// Returns the users and the roles, and whether authentication is enabled.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn accounts(&mut self) -> Result<Accounts, Error> {
        let mut accounts = Accounts::default();
        self.for_each(AUTH, &mut |entry| {
            // Skipping an unknown entry could turn a damaged flag into a store without protection.
            match (entry.key, entry.value, entry.value.try_into()) {
                (AUTH_ENABLED, [flag @ (0 | 1)], _) => accounts.enabled = *flag == 1,
                (AUTH_REVISION, _, Ok(revision)) => accounts.revision = u64::from_be_bytes(revision),
                _ => return Err(invalid("setting of authentication", &entry)),
            }
            Ok(())
        })?;
        accounts.users = self.named(USERS, "user", |user: &pb::authpb::User| (&user.name, user.roles.len()))?;
        accounts.roles =
            self.named(ROLES, "role", |role: &pb::authpb::Role| (&role.name, role.key_permission.len()))?;
        Ok(accounts)
    }

    /// Returns the leases.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn leases(&mut self) -> Result<Vec<Lease>, Error> {
        let mut leases = Vec::new();
        self.for_each(LEASES, &mut |entry| {
            if leases.len() == LEASES_MAX as usize {
                return Err(Error::TooLarge(format!("it has more than {LEASES_MAX} leases")));
            }
            let lease = Lease::decode(entry.value).ok().filter(|lease| lease.id.to_be_bytes() == entry.key);
            leases.push(lease.ok_or_else(|| invalid("lease", &entry))?);
            Ok(())
        })?;
        Ok(leases)
    }

    /// Passes over the history, and returns the keys of the newest revision. Meanwhile, it holds the names of the keys
    /// that exist at a revision, in at most `bytes_max` of memory, and as much for those that it has deleted.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn keys(mut self, bytes_max: u64) -> Result<Keys<F>, Error> {
        // A compaction can remove all events of the newest revisions, if they were deletes.
        let mut newest = 1;
        self.for_each(META, &mut |entry| {
            if COMPACTIONS.contains(&entry.key) {
                let (compacted, _) = parse_event_key(entry.value).ok_or_else(|| invalid("compaction", &entry))?;
                newest = newest.max(compacted);
            }
            Ok(())
        })?;

        // Replay the events. `places` locates the newest event of each key that exists, and `deletes` has the keys
        // that the newest revision so far has deleted.
        let mut places = BTreeMap::new();
        let mut bytes = 0;
        let mut deletes = BTreeSet::new();
        let mut deleted_bytes = 0;
        self.for_each(EVENTS, &mut |entry| {
            let (revision, is_delete) = parse_event_key(entry.key).ok_or_else(|| invalid("event", &entry))?;
            let kv = pb::KeyValue::decode(entry.value).map_err(|_| invalid("event", &entry))?;
            if revision > newest {
                newest = revision;
                deletes = BTreeSet::new();
                deleted_bytes = 0;
            }

            let weight = INDEX_ENTRY_BYTES + kv.key.len() as u64;
            // A delete of the empty key only holds a revision. An export can end with one.
            let is_newest_delete = is_delete && revision == newest && !kv.key.is_empty();
            if is_newest_delete && deleted_bytes <= bytes_max {
                deleted_bytes += weight;
                deletes.insert(Bytes::copy_from_slice(&kv.key));
            }

            if is_delete {
                if places.remove(&*kv.key).is_some() {
                    bytes -= weight;
                }
            } else if entry.value.is_empty() {
                // `etcdutl snapshot restore --bump-revision` leaves such an entry, only to hold a revision.
            } else if kv.mod_revision != revision || kv.key.is_empty() {
                return Err(invalid("event", &entry));
            } else {
                let replaced = places.insert(kv.key.to_vec(), (entry.offset, entry.value.len()));
                if replaced.is_none() {
                    bytes += weight;
                }
            }
            if bytes > bytes_max {
                return Err(Error::TooLarge(format!(
                    "the keys of revision {revision} exceed the service's quota of {bytes_max} bytes; raise the quota, \
                     or compact etcd if it has fewer keys now"
                )));
            }
            Ok(())
        })?;

        let deletes = (deleted_bytes <= bytes_max).then_some(deletes);
        Ok(Keys { database: self.0, revision: newest, deletes, places: places.into_values() })
    }

    /// Decodes the users or the roles. `describe` returns the name, and the number of roles or permissions.
    fn named<M: Message + Default>(
        &mut self,
        bucket: &str,
        kind: &str,
        describe: fn(&M) -> (&[u8], usize),
    ) -> Result<Vec<M>, Error> {
        let mut messages = Vec::new();
        let mut bytes = 0;
        self.for_each(bucket, &mut |entry| {
            if entry.value.len() > ACCOUNT_BYTES_MAX {
                let name = quote_key(entry.key);
                return Err(Error::TooLarge(format!("the {kind} {name} has more than {ACCOUNT_BYTES_MAX} bytes")));
            }
            let message = M::decode(entry.value).map_err(|_| invalid(kind, &entry))?;
            let (name, parts) = describe(&message);
            if name != entry.key {
                return Err(invalid(kind, &entry));
            }
            bytes += entry.value.len() + (1 + parts) * PART_BYTES;
            if bytes > ACCOUNTS_BYTES_MAX {
                return Err(Error::TooLarge(format!(
                    "its {kind}s need more than {ACCOUNTS_BYTES_MAX} bytes of memory"
                )));
            }
            messages.push(message);
            Ok(())
        })?;
        Ok(messages)
    }

    fn for_each(&mut self, bucket: &str, visit: &mut dyn FnMut(Entry<'_>) -> Result<(), Error>) -> Result<(), Error> {
        let result = self.0.bucket(bucket).and_then(|bucket| self.0.for_each(bucket, visit));
        // A running member reuses pages, which looks like corruption.
        self.0.check_unchanged()?;
        result
    }
}

/// The keys of the newest revision. Their values are read from the file on demand.
#[derive(Debug)]
pub struct Keys<F> {
    database: Database<F>,
    revision: i64,
    deletes: Option<BTreeSet<Bytes>>,
    /// The offset and the size of each key's newest event.
    places: btree_map::IntoValues<Vec<u8>, (u64, usize)>,
}

impl<F: Read + Seek> Keys<F> {
    /// Returns the revision at which an etcd that starts from the file continues.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Takes the keys that this revision has deleted, unless they needed too much memory.
    pub fn take_deletes(&mut self) -> Option<BTreeSet<Bytes>> {
        self.deletes.take()
    }

    /// Returns the number of keys that have not been read.
    pub fn remaining(&self) -> usize {
        self.places.len()
    }

    /// Returns the next key in key order.
    ///
    /// # Errors
    /// The file is unreadable or has changed. Only the call that returns `None` is sure to notice a change.
    pub fn read(&mut self) -> Result<Option<pb::KeyValue>, Error> {
        let Some((offset, bytes)) = self.places.next() else {
            self.database.check_unchanged()?;
            return Ok(None);
        };
        let event = self.database.read(offset, bytes)?;
        // It has been decoded before.
        let kv = pb::KeyValue::decode(&*event).map_err(|_| Error::Changed)?;
        Ok(Some(kv))
    }
}

fn invalid(kind: &str, entry: &Entry<'_>) -> Error {
    Error::Corrupt(format!("the {kind} at byte {} is invalid", entry.offset))
}
