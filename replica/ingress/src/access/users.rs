//! What a user of etcd's API may do, according to the user's roles.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_etcd::auth::{ROOT, covers_keys};
use lockstep_etcd::pb::authpb::permission::Type;
use lockstep_etcd::{Budget, Error, View};
use lockstep_tls::Role;

use super::keys;

/// The memory of a range, apart from its keys.
const RANGE_BYTES: usize = 2 * size_of::<(Bytes, Bytes)>();

/// The caller, as far as etcd's users and roles are concerned.
#[derive(Clone)]
pub enum User {
    /// The caller has the role root, or authentication is disabled.
    Unrestricted,
    /// The caller has not logged in.
    Anonymous,
    /// The caller has only these permissions.
    Limited(Arc<Permissions>),
}

/// The merged permissions of a user. A user that does not exist has none.
#[derive(Default)]
pub struct Permissions {
    /// The user's name.
    pub name: Bytes,
    /// The names of the user's roles.
    pub roles: Vec<String>,
    /// The revision below which the user's tokens are invalid, or `None` if there is no such user.
    pub since: Option<u64>,
    /// The revision of the users and roles that were read.
    pub revision: u64,
    read: KeySet,
    write: KeySet,
}

impl Permissions {
    /// Reads a user and the user's roles.
    pub fn read(view: View<'_>, name: &Bytes, budget: &mut Budget) -> Result<Self, Error> {
        let settings = view.auth();
        let empty = Permissions { name: name.clone(), revision: settings.revision, ..Permissions::default() };
        let Some(stored) = view.user(name) else { return Ok(empty) };
        let mut read = Vec::new();
        let mut write = Vec::new();
        for role in &stored.user.roles {
            budget.charge_entry()?;
            budget.charge_bytes(size_of::<String>() + role.len())?;
            let permissions = view.role(role.as_bytes()).into_iter().flat_map(|role| role.key_permission);
            for permission in permissions.filter(covers_keys) {
                budget.charge_bytes(RANGE_BYTES + permission.key.len() + permission.range_end.len())?;
                let range = (permission.key.clone(), exclusive_end(&permission.key, &permission.range_end));
                match Type::try_from(permission.perm_type) {
                    Ok(Type::Read) => read.push(range),
                    Ok(Type::Write) => write.push(range),
                    Ok(Type::Readwrite) => {
                        read.push(range.clone());
                        write.push(range);
                    }
                    Err(_) => {}
                }
            }
        }
        let since = Some(stored.since.max(settings.since));
        let roles = stored.user.roles;
        Ok(Permissions { since, roles, read: KeySet::new(read), write: KeySet::new(write), ..empty })
    }

    /// Returns the user who has these permissions.
    pub fn user(self: Arc<Self>) -> User {
        if self.roles.iter().any(|role| role == ROOT) { User::Unrestricted } else { User::Limited(self) }
    }

    /// Returns whether the user may read or write a range in etcd's notation.
    pub(super) fn covers(&self, role: Role, key: &[u8], range_end: &[u8]) -> bool {
        let KeySet(ranges) = if role == Role::Read { &self.read } else { &self.write };
        // Only the last range that starts at or before the key can contain it.
        let first = ranges.partition_point(|(start, _)| **start <= *key).saturating_sub(1);
        keys::covers(ranges[first..].iter().cloned(), key, &exclusive_end(key, range_end))
    }

    /// Returns the end of the range that lets the user write a key.
    pub(super) fn write_end(&self, key: &[u8]) -> Option<Bytes> {
        let KeySet(ranges) = &self.write;
        let started = ranges.partition_point(|(start, _)| **start <= *key);
        let (_, end) = ranges[..started].last()?;
        Some(end.clone())
    }

    /// Returns whether the user may write every key. No key is empty.
    pub(super) fn writes_all_keys(&self) -> bool {
        self.covers(Role::Write, &[0], &[0])
    }
}

/// Returns the key after a range in etcd's notation. It is empty if the range has no end.
fn exclusive_end(key: &[u8], range_end: &[u8]) -> Bytes {
    match range_end {
        [] => [key, &[0]].concat().into(),
        [0] => Bytes::new(),
        end => Bytes::copy_from_slice(end),
    }
}

/// Ranges in order that neither overlap nor touch. An empty end is no bound.
#[derive(Default)]
struct KeySet(Vec<(Bytes, Bytes)>);

impl KeySet {
    fn new(mut ranges: Vec<(Bytes, Bytes)>) -> Self {
        ranges.sort();
        // `dedup_by` passes each range together with the last one that it has kept, and drops the range after true.
        ranges.dedup_by(|(start, end), (_, merged_end)| {
            if merged_end.is_empty() {
                return true;
            }
            if start > merged_end {
                return false;
            }
            if end.is_empty() || end > merged_end {
                *merged_end = end.clone();
            }
            true
        });
        KeySet(ranges)
    }
}

#[cfg(test)]
mod tests {
    use lockstep_etcd::KeyRange;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// A valid range in etcd's notation.
    fn range() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
        (vec(0..3u8, 1..3), vec(0..3u8, 0..3))
            .prop_filter("not empty", |(key, end)| matches!(**end, [] | [0]) || key < end)
    }

    proptest! {
        #[test]
        fn range_is_covered_if_and_only_if_its_keys_are(granted in vec(range(), 0..6), (key, end) in range()) {
            let ranges = granted.iter().map(|(key, end)| (key.clone().into(), exclusive_end(key, end)));
            let permissions = Permissions { read: KeySet::new(ranges.collect()), ..Permissions::default() };
            // The lowest uncovered key of a range is its start or the end of a permission, which these include.
            let all = (0..64).flat_map(|n| (1..=3).map(move |length| [n / 16, n / 4 % 4, n % 4][..length].to_vec()));
            let is_granted = |it: Vec<u8>| granted.iter().any(|(key, end)| KeyRange { key, end }.contains(&it));
            let expected = all.filter(|it| KeyRange { key: &key, end: &end }.contains(it)).all(is_granted);
            prop_assert_eq!(permissions.covers(Role::Read, &key, &end), expected);
        }
    }
}
