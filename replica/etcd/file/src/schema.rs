//! The buckets of etcd's database, which are the same in etcd 3.4 to 3.7 as far as they are used here.

use lockstep_etcd::Position;

/// [`AUTH_ENABLED`] and [`AUTH_REVISION`].
pub(crate) const AUTH: &str = "auth";
/// An `authpb.Role` for each name.
pub(crate) const ROLES: &str = "authRoles";
/// An `authpb.User` for each name.
pub(crate) const USERS: &str = "authUsers";
/// An `mvccpb.KeyValue` for each [`event_key`]. That of a delete has only the key.
pub(crate) const EVENTS: &str = "key";
/// A [`Lease`] for each big-endian id.
pub(crate) const LEASES: &str = "lease";
/// The [`COMPACTIONS`], the member's position in the Raft log, and the version of the schema.
pub(crate) const META: &str = "meta";

/// All buckets in the order of their names. A restore fails if one is missing.
pub(crate) const BUCKETS: [&str; 10] =
    ["alarm", AUTH, ROLES, USERS, "cluster", EVENTS, LEASES, "members", "members_removed", META];

/// The key of one byte, which is 0 or 1.
pub(crate) const AUTH_ENABLED: &[u8] = b"authEnabled";
/// The key of a big-endian counter of the changes to users and roles.
pub(crate) const AUTH_REVISION: &[u8] = b"authRevision";
/// The keys of the last compaction that has finished, and of the last that has begun. Each value is an [`event_key`].
pub(crate) const COMPACTIONS: [&[u8]; 2] = [b"finishedCompactRev", b"scheduledCompactRev"];

/// The size of the SHA-256 digest at the end of a snapshot.
pub(crate) const DIGEST_BYTES: u64 = 32;

/// A lease as etcd stores it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Lease {
    /// The id.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted TTL in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// The seconds that remained at the last checkpoint, or 0 if there was none.
    #[prost(int64, tag = "3")]
    pub remaining: i64,
}

/// Returns the key of an event.
pub(crate) fn event_key(position: Position, is_delete: bool) -> Vec<u8> {
    let mark: &[u8] = if is_delete { b"t" } else { b"" };
    [&position.revision.to_be_bytes()[..], b"_", &u64::from(position.index).to_be_bytes(), mark].concat()
}

/// Returns the revision in an [`event_key`], and whether the event is a delete.
pub(crate) fn parse_event_key(key: &[u8]) -> Option<(i64, bool)> {
    let (revision, [b'_', rest @ ..]) = key.split_first_chunk()? else { return None };
    let is_delete = match rest.get(8..)? {
        b"" => false,
        b"t" => true,
        _ => return None,
    };
    let revision = i64::from_be_bytes(*revision);
    (revision >= 0).then_some((revision, is_delete))
}
