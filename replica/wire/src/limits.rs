//! Protocol limits that both ends of a connection know. Anything larger is rejected, never truncated.

use lockstep_types::limits::{BLOCK_BYTES_MAX, REQUEST_BYTES_MAX, SESSION_WINDOW};

/// The first version of the peer and client protocol. Later versions of the peer protocol are the feature levels.
pub const PROTOCOL_VERSION: u32 = 1;

/// The metadata entry by which a caller of the `Client` service says that it knows `Response.failure`.
pub const ACCEPT_FAILURES: &str = "lockstep-accept-failures";
/// The metadata entry with the time after which a replica must not submit a call, in milliseconds since 1970.
pub const DEADLINE: &str = "lockstep-deadline";
/// The metadata entry in which a replica that refuses a [`DEADLINE`] gives its own time.
pub const SERVER_TIME: &str = "lockstep-server-time";

/// The metadata entry by which a caller of `Byzantine.Submit` says that it accepts receipts that a quorum has signed.
pub const ACCEPT_QUORUM: &str = "lockstep-accept-quorum";

/// The metadata entry by which a caller of `Byzantine.Submit` asks the replica to announce its epochs.
pub const ANNOUNCE_EPOCHS: &str = "lockstep-announce-epochs";
/// The response header or metadata entry that is `true` if a call got the stored result of its idempotency key.
pub const IDEMPOTENT_REPLAYED: &str = "idempotent-replayed";
/// The header or metadata entry with the id of a service. A server refuses a request that names another service, and
/// names its own in that refusal and in every HTTP response.
pub const SERVICE: &str = "lockstep-service";

/// The metadata entry by which a reader of blocks asks a replica to keep those above a height. Its value is
/// `READER HEIGHT SECONDS`, in decimal numbers.
pub const HOLD_BLOCKS: &str = "lockstep-hold-blocks";

/// The maximum size of a gRPC message, in either direction and on every service. Set it on clients *and* servers,
/// because tonic's default limit for decoding is 4 MiB.
pub const FRAME_BYTES_MAX: usize = 8 << 20;

/// The size at which a sender stops adding messages to a frame. A single message may exceed it.
pub const FRAME_BYTES_TARGET: usize = 256 << 10;

/// The maximum number of requests in a [`ClientFrame`](crate::v1::ClientFrame).
pub const FRAME_REQUESTS_MAX: usize = 1024;

/// The maximum number of responses in a [`ServerFrame`](crate::v1::ServerFrame).
pub const FRAME_RESPONSES_MAX: usize = 1024;

/// The maximum number of messages in a [`PeerFrame`](crate::v1::PeerFrame).
pub const FRAME_PEER_MESSAGES_MAX: usize = 1024;

/// The maximum total size of the blocks in a [`Fetched`](crate::v1::Fetched), unless a single block is larger.
pub const FETCHED_BYTES_MAX: usize = 4 << 20;

/// The maximum size of a genesis in an admin request.
pub const GENESIS_BYTES_MAX: usize = 64 << 10;

/// The timeout of a request that specifies none, in milliseconds.
pub const TIMEOUT_MS_DEFAULT: u32 = 10_000;

/// The maximum timeout of a request, in milliseconds. Longer timeouts are clamped to it.
pub const TIMEOUT_MS_MAX: u32 = 60_000;

/// The maximum number of requests in flight on one client stream. A replica refuses further ones with OVERLOADED.
pub const STREAM_REQUESTS_MAX: usize = 1024;

/// The HTTP/2 flow-control window of one stream, in bytes.
pub const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// The HTTP/2 flow-control window of one connection, in bytes.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// The default port of the client, admin, health and reflection services.
pub const CLIENT_PORT: u16 = 7400;

/// The default port of the peer service.
pub const PEER_PORT: u16 = 7401;

/// The default port of the metrics endpoint.
pub const METRICS_PORT: u16 = 7402;

// A frame must fit the largest block or request plus the fields around it.
const _: () = assert!(FRAME_BYTES_MAX >= 2 * BLOCK_BYTES_MAX && FRAME_BYTES_MAX >= 2 * REQUEST_BYTES_MAX);
const _: () = assert!(FETCHED_BYTES_MAX + BLOCK_BYTES_MAX <= FRAME_BYTES_MAX);
const _: () = assert!(STREAM_REQUESTS_MAX as u64 >= SESSION_WINDOW);
