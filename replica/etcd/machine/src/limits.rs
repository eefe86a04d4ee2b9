//! The limits of the etcd machine. They decide the outcomes of logged requests, so no release may change them.

/// The maximum size of a request, which is etcd's default.
pub const REQUEST_BYTES_MAX: usize = 1536 << 10;
/// The maximum size of a key. etcd has no such limit.
pub const KEY_BYTES_MAX: usize = 4000;
/// The maximum number of comparisons, and of operations in each branch, below feature level 5. It is etcd's default.
/// From that level on, the machine accepts [`TXN_TOTAL_MAX`], and each replica applies its own option.
pub const TXN_OPERATIONS_MAX: usize = 128;
/// The maximum number of keys of one lease.
pub const LEASE_KEYS_MAX: u64 = 200_000;
/// The maximum number of keys that one request deletes.
pub const DELETES_MAX: u64 = 4_000_000;
/// The maximum number of keys that the comparisons and deletes of one request examine.
pub const EXAMINED_MAX: u64 = 8_000_000;
/// These two limits below feature level 5.
pub const EARLIER_MAXIMA: (u64, u64) = (200_000, 1_000_000);
/// The maximum number of operations and comparisons of a transaction, including nested ones. etcd has no such limit.
pub const TXN_TOTAL_MAX: usize = 16_384;
/// The maximum number of transactions within each other.
pub const TXN_DEPTH_MAX: usize = 32;
/// The maximum number of leases. Each needs a timer, and so does compaction.
pub const LEASES_MAX: u32 = 250_000;
/// The TTL in seconds to which a shorter one is raised, as in etcd with its default timeouts.
pub const TTL_MIN: i64 = 2;
/// The maximum TTL in seconds.
pub const TTL_MAX: i64 = 9_000_000_000;
/// The maximum size of the name of a user or a role.
pub const NAME_BYTES_MAX: usize = 1024;
/// The maximum size of a user with the names of its roles, and of a role with its permissions.
pub const ACCOUNT_BYTES_MAX: usize = 256 << 10;
/// The number of tokens from which each login ends one that has been unused for long.
pub const TOKENS_MAX: u64 = 100_000;

/// Returns the memory that a delete holds until its block ends: its entries, and what would undo them.
pub const fn memory_of_delete(key: &[u8]) -> u64 {
    600 + 5 * key.len() as u64
}

const _: () = assert!((LEASES_MAX as u64) < lockstep_machine::TIMERS_MAX);
const _: () = assert!(REQUEST_BYTES_MAX + 16 <= lockstep_types::limits::LARGE_REQUEST_BYTES_MAX);
