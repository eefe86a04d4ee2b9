//! Conversions between generated messages and `lockstep-types`: client requests and responses, identities and block
//! references.
//!
//! Incoming messages are validated here, once. Each error names the field and what was expected.

use bytes::Bytes;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use lockstep_types::{BlockRef, Command, Digest, Height, Outcome, ReplicaId, ServiceId, SessionId, Slot, View};
use thiserror::Error;

use crate::v1;

/// The reason why a message is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum WireError {
    /// A fixed-length byte field has the wrong length.
    #[error("{field} has {actual} bytes, not {expected}")]
    Length {
        /// The field.
        field: &'static str,
        /// The required length in bytes.
        expected: usize,
        /// The actual length in bytes.
        actual: usize,
    },
    /// A required field is absent.
    #[error("{field} is missing")]
    Missing {
        /// The field.
        field: &'static str,
    },
    /// A field exceeds its size limit.
    #[error("{field} has {actual} bytes; the limit is {limit}")]
    TooLarge {
        /// The field.
        field: &'static str,
        /// The limit in bytes.
        limit: usize,
        /// The actual size in bytes.
        actual: usize,
    },
    /// A frame contains too many messages.
    #[error("a frame holds {actual} {field}; the limit is {limit}")]
    TooMany {
        /// The kind of message, in the plural.
        field: &'static str,
        /// The limit.
        limit: usize,
        /// The actual number.
        actual: usize,
    },
    /// An enum field has an unrecognised value.
    #[error("{field} has the unknown value {value}; the sender may run a newer release")]
    Unknown {
        /// The field.
        field: &'static str,
        /// The value.
        value: i32,
    },
    /// A client tried to send a command that only a leader, an admin call or a unary call may append to the log.
    #[error("clients cannot send a {command} command; use the admin API")]
    NotForClients {
        /// The command.
        command: &'static str,
    },
    /// A field holds a canonical encoding that does not decode.
    #[error("{field} does not decode: {error}")]
    Decode {
        /// The field.
        field: &'static str,
        /// The decoding error.
        error: lockstep_types::DecodeError,
    },
}

#[cfg(feature = "grpc")]
impl From<WireError> for tonic::Status {
    fn from(error: WireError) -> Self {
        tonic::Status::invalid_argument(error.to_string())
    }
}

/// The validated content of a [`v1::Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A command to append to the log and apply.
    Command(Command),
    /// A linearizable read. It changes nothing and is not logged.
    Read {
        /// The request to the state machine.
        body: Bytes,
    },
}

/// The validated content of a [`v1::Response`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The outcome of a command, or the state machine's reply to a read. A decoded response never holds
    /// [`Outcome::Invalid`], because only its text is sent; it arrives as [`Answer::Invalid`].
    Outcome(Outcome),
    /// The request is invalid and changed nothing. Retrying does not help.
    Invalid {
        /// A human-readable reason.
        reason: String,
    },
    /// The replica could not obtain an outcome.
    Refused(Refusal),
}

/// The reason why a request has no outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The machine-readable reason.
    pub reason: v1::refusal::Reason,
    /// A human-readable explanation.
    pub message: String,
    /// True if this attempt certainly did not reach any replica's log. If false, it may still be executed.
    pub never_proposed: bool,
    /// The leader, if the replica knows one.
    pub leader: Option<Leader>,
}

/// A replica and its client address. Despite the name, this type also describes voters and standbys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The replica's identity.
    pub replica: ReplicaId,
    /// The `host:port` of the replica's client API. Empty if it is not known.
    pub address: String,
}

pub(crate) fn array<const N: usize>(field: &'static str, bytes: &[u8]) -> Result<[u8; N], WireError> {
    bytes.try_into().map_err(|_| WireError::Length { field, expected: N, actual: bytes.len() })
}

pub(crate) fn present<T>(field: &'static str, value: Option<T>) -> Result<T, WireError> {
    value.ok_or(WireError::Missing { field })
}

/// Encodes an identity.
pub fn id_bytes(id: &[u8; 16]) -> Bytes {
    Bytes::copy_from_slice(id)
}

/// Decodes a service's identity. An empty field gives `None`.
///
/// # Errors
/// The field is neither empty nor 16 bytes long.
pub fn service_id(field: &'static str, bytes: &[u8]) -> Result<Option<ServiceId>, WireError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    array(field, bytes).map(|bytes| Some(ServiceId::from_bytes(bytes)))
}

/// Decodes a replica's identity. An empty field gives `None`.
///
/// # Errors
/// The field is neither empty nor 16 bytes long.
pub fn optional_replica_id(field: &'static str, bytes: &[u8]) -> Result<Option<ReplicaId>, WireError> {
    if bytes.is_empty() { Ok(None) } else { replica_id(field, bytes).map(Some) }
}

/// Decodes a replica's identity.
///
/// # Errors
/// The field is not 16 bytes long.
pub fn replica_id(field: &'static str, bytes: &[u8]) -> Result<ReplicaId, WireError> {
    array(field, bytes).map(ReplicaId::from_bytes)
}

/// Decodes a digest.
///
/// # Errors
/// The field is not 32 bytes long.
pub fn digest(field: &'static str, bytes: &[u8]) -> Result<Digest, WireError> {
    array(field, bytes).map(Digest::from_bytes)
}

/// Encodes a digest.
pub fn digest_bytes(digest: &Digest) -> Bytes {
    Bytes::copy_from_slice(digest.as_bytes())
}

impl From<View> for v1::View {
    fn from(view: View) -> Self {
        v1::View { round: view.round, leader_slot: view.leader.get() }
    }
}

impl From<v1::View> for View {
    fn from(view: v1::View) -> Self {
        View::new(view.round, Slot::new(view.leader_slot))
    }
}

/// Decodes a required view.
///
/// # Errors
/// The field is absent.
pub fn view(field: &'static str, view: Option<v1::View>) -> Result<View, WireError> {
    present(field, view).map(View::from)
}

impl From<BlockRef> for v1::BlockRef {
    fn from(block: BlockRef) -> Self {
        v1::BlockRef { view: Some(block.view.into()), height: block.height.get(), hash: digest_bytes(&block.hash) }
    }
}

/// Decodes a required block reference.
///
/// # Errors
/// The field is absent, has no view, or has a hash that is not 32 bytes long.
pub fn block_ref(field: &'static str, block: Option<v1::BlockRef>) -> Result<BlockRef, WireError> {
    let block = present(field, block)?;
    Ok(BlockRef {
        view: view(field, block.view)?,
        height: Height::new(block.height),
        hash: digest(field, &block.hash)?,
    })
}

impl From<SessionId> for v1::SessionId {
    fn from(session: SessionId) -> Self {
        v1::SessionId { height: session.height.get(), index: session.index }
    }
}

impl From<v1::SessionId> for SessionId {
    fn from(session: v1::SessionId) -> Self {
        SessionId { height: Height::new(session.height), index: session.index }
    }
}

impl TryFrom<Operation> for v1::request::Operation {
    type Error = WireError;

    /// Rejects the commands that a [`v1::Request`] cannot express.
    fn try_from(operation: Operation) -> Result<Self, WireError> {
        Ok(match operation {
            Operation::Command(Command::OpenSession { nonce }) => {
                v1::request::Operation::OpenSession(v1::OpenSession { nonce: id_bytes(&nonce) })
            }
            Operation::Command(Command::CloseSession { session }) => {
                v1::request::Operation::CloseSession(v1::CloseSession { session: Some(session.into()) })
            }
            Operation::Command(Command::Execute { session, sequence, acknowledged, body }) => {
                v1::request::Operation::Execute(v1::Execute {
                    session: Some(session.into()),
                    sequence,
                    acknowledged,
                    body,
                })
            }
            Operation::Command(Command::Resolve { session, sequence }) => {
                v1::request::Operation::Resolve(v1::Resolve { session: Some(session.into()), sequence })
            }
            Operation::Command(Command::Plain { body }) => v1::request::Operation::Plain(v1::Plain { body }),
            Operation::Command(Command::Snapshot) => return Err(WireError::NotForClients { command: "snapshot" }),
            Operation::Command(Command::SetQuota { .. }) => return Err(WireError::NotForClients { command: "quota" }),
            Operation::Command(Command::Import(_)) => return Err(WireError::NotForClients { command: "import" }),
            Operation::Command(
                Command::SetFeatureLevel { .. }
                | Command::Tick { .. }
                | Command::SetCapacity { .. }
                | Command::RefuseExecute { .. }
                | Command::RefuseIdempotent { .. },
            ) => {
                return Err(WireError::NotForClients { command: "leader" });
            }
            Operation::Command(Command::Idempotent { .. }) => {
                return Err(WireError::NotForClients { command: "keyed" });
            }
            Operation::Command(Command::UploadCode { .. } | Command::ActivateCode { .. }) => {
                return Err(WireError::NotForClients { command: "code" });
            }
            Operation::Read { body } => v1::request::Operation::Read(v1::Read { body }),
        })
    }
}

/// Decodes and validates a request's operation.
///
/// # Errors
/// The operation or its session is absent, the nonce is not 16 bytes long, or the body exceeds [`REQUEST_BYTES_MAX`].
pub fn operation(operation: Option<v1::request::Operation>) -> Result<Operation, WireError> {
    Ok(match present("operation", operation)? {
        v1::request::Operation::OpenSession(open) => {
            Operation::Command(Command::OpenSession { nonce: array("nonce", &open.nonce)? })
        }
        v1::request::Operation::CloseSession(close) => {
            Operation::Command(Command::CloseSession { session: present("session", close.session)?.into() })
        }
        v1::request::Operation::Execute(execute) => Operation::Command(Command::Execute {
            session: present("session", execute.session)?.into(),
            sequence: execute.sequence,
            acknowledged: execute.acknowledged,
            body: bounded(execute.body)?,
        }),
        v1::request::Operation::Resolve(resolve) => Operation::Command(Command::Resolve {
            session: present("session", resolve.session)?.into(),
            sequence: resolve.sequence,
        }),
        v1::request::Operation::Plain(plain) => Operation::Command(Command::Plain { body: bounded(plain.body)? }),
        v1::request::Operation::Read(read) => Operation::Read { body: bounded(read.body)? },
    })
}

fn bounded(body: Bytes) -> Result<Bytes, WireError> {
    match body.len() {
        0..=REQUEST_BYTES_MAX => Ok(body),
        actual => Err(WireError::TooLarge { field: "request body", limit: REQUEST_BYTES_MAX, actual }),
    }
}

impl From<Outcome> for v1::response::Result {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Outcome::SessionOpened { session } => v1::response::Result::SessionOpened(session.into()),
            Outcome::SessionClosed => v1::response::Result::SessionClosed(v1::Empty {}),
            Outcome::Replied { reply } => v1::response::Result::Reply(reply),
            Outcome::Cancelled => v1::response::Result::Cancelled(v1::Empty {}),
            Outcome::Gap { expected } => v1::response::Result::GapExpected(expected),
            Outcome::OverWindow { limit } => v1::response::Result::OverWindowLimit(limit),
            Outcome::AlreadyAcknowledged => v1::response::Result::AlreadyAcknowledged(v1::Empty {}),
            Outcome::Evicted => v1::response::Result::Evicted(v1::Empty {}),
            Outcome::Invalid { reason } => v1::response::Result::Invalid(reason.to_string()),
            Outcome::Failed { failure } => v1::response::Result::Failure(failure.into()),
            // No client request produces this outcome.
            outcome @ Outcome::SnapshotPoint { .. } => {
                v1::response::Result::Invalid(format!("unexpected outcome: {outcome}"))
            }
        }
    }
}

impl From<Answer> for v1::response::Result {
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Outcome(outcome) => outcome.into(),
            Answer::Invalid { reason } => v1::response::Result::Invalid(reason),
            Answer::Refused(refusal) => v1::response::Result::Refusal(refusal.into()),
        }
    }
}

/// Builds the response to the request with this `id`.
pub fn response(id: u64, answer: impl Into<v1::response::Result>) -> v1::Response {
    v1::Response { id, result: Some(answer.into()) }
}

/// Decodes a response's result.
///
/// # Errors
/// The result is absent or of a kind that only a later release knows, or the leader's identity is not 16 bytes long.
pub fn answer(result: Option<v1::response::Result>) -> Result<Answer, WireError> {
    Ok(Answer::Outcome(match present("result", result)? {
        v1::response::Result::SessionOpened(session) => Outcome::SessionOpened { session: session.into() },
        v1::response::Result::SessionClosed(v1::Empty {}) => Outcome::SessionClosed,
        v1::response::Result::Reply(reply) => Outcome::Replied { reply },
        v1::response::Result::Cancelled(v1::Empty {}) => Outcome::Cancelled,
        v1::response::Result::GapExpected(expected) => Outcome::Gap { expected },
        v1::response::Result::OverWindowLimit(limit) => Outcome::OverWindow { limit },
        v1::response::Result::AlreadyAcknowledged(v1::Empty {}) => Outcome::AlreadyAcknowledged,
        v1::response::Result::Evicted(v1::Empty {}) => Outcome::Evicted,
        v1::response::Result::Failure(failure) => Outcome::Failed { failure: failure.into() },
        v1::response::Result::Invalid(reason) => return Ok(Answer::Invalid { reason }),
        v1::response::Result::Refusal(refusal) => return Ok(Answer::Refused(refusal.try_into()?)),
    }))
}

impl From<Refusal> for v1::Refusal {
    fn from(refusal: Refusal) -> Self {
        v1::Refusal {
            reason: refusal.reason.into(),
            message: refusal.message,
            never_proposed: refusal.never_proposed,
            leader: refusal.leader.map(v1::LeaderHint::from),
        }
    }
}

impl TryFrom<v1::Refusal> for Refusal {
    type Error = WireError;

    /// Treats an unrecognised reason as unspecified.
    fn try_from(refusal: v1::Refusal) -> Result<Self, WireError> {
        Ok(Refusal {
            reason: refusal.reason(),
            never_proposed: refusal.never_proposed,
            leader: leader(refusal.leader)?,
            message: refusal.message,
        })
    }
}

impl From<Leader> for v1::LeaderHint {
    fn from(leader: Leader) -> Self {
        v1::LeaderHint { replica_id: id_bytes(leader.replica.as_bytes()), address: leader.address }
    }
}

/// Decodes a leader hint. An absent hint or an empty identity gives `None`.
///
/// # Errors
/// The identity is neither empty nor 16 bytes long.
pub fn leader(hint: Option<v1::LeaderHint>) -> Result<Option<Leader>, WireError> {
    let Some(hint) = hint else { return Ok(None) };
    let replica = optional_replica_id("leader.replica_id", &hint.replica_id)?;
    Ok(replica.map(|replica| Leader { replica, address: hint.address }))
}
