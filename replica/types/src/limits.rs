//! Limits that all replicas share. Input that exceeds them is rejected before it reaches the log.

/// The version of the encoding of blocks and hard state, on disk and on the wire. Later versions are rejected.
pub const FORMAT_VERSION: u16 = 1;

/// The maximum size of a request body.
pub const REQUEST_BYTES_MAX: usize = 1 << 20;

/// The same limit for a session's request to a built-in machine that accepts larger ones. It fits etcd's 1.5 MiB.
pub const LARGE_REQUEST_BYTES_MAX: usize = (1536 + 4) << 10;

/// The maximum size of a block body, including the length prefixes of its commands.
pub const BLOCK_BYTES_MAX: usize = 2 << 20;

/// The maximum number of commands in a block.
pub const BLOCK_COMMANDS_MAX: usize = 4096;

/// The maximum number of uncommitted blocks of its own view that a leader may have.
pub const WINDOW_BLOCKS: u64 = 16;

/// The maximum number of requests that a session may have in flight. A sequence number above `acknowledged +
/// SESSION_WINDOW` is rejected.
pub const SESSION_WINDOW: u64 = 64;

/// The maximum number of voters. A service has at most seven, and needs spare capacity while voters are replaced.
pub const VOTERS_MAX: usize = 9;

/// The same limit for the Byzantine model, in which a service has at most ten voters.
pub const BYZANTINE_VOTERS_MAX: usize = 12;

/// The maximum number of standbys, which is enough to prepare a replacement for every voter.
pub const STANDBYS_MAX: usize = 9;

/// The maximum size of an idempotency key.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;

/// The maximum size of a state machine's code file.
pub const CODE_BYTES_MAX: usize = 64 << 20;

/// The maximum size of a state machine's code in the log, where it is compressed.
pub const PACKED_CODE_BYTES_MAX: usize = 16 << 20;

/// The size of the chunks in which code is uploaded to the log.
pub const CODE_CHUNK_BYTES: usize = 256 << 10;
