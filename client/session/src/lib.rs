//! The client side of a session: exactly-once requests on top of retries and failover.
//!
//! A client that gets no response cannot tell whether its request was executed. Sessions make it safe to retry anyway.
//! The client opens a session through the log and gives each write a sequence number. The replicated session table
//! executes each (session, sequence) pair at most once, and answers a repeated one with the stored reply. See
//! `docs/internals/protocol.md#sessions`.
//!
//! [`Session`] is a pure state machine: [`Session::step`] takes the time and one [`Input`] and returns [`Action`]s. It
//! does no I/O, reads no clock, and derives its randomness from a seed. `lockstep-client` drives it with real
//! connections, and the simulator with simulated ones.
//!
//! # Guarantees
//!
//! - A request is executed at most once. It keeps its (session, sequence) pair across all attempts, and is never moved
//!   to a new session once an attempt may have reached a log.
//! - Every ticket completes by its deadline. The outcome is [`Outcome::Rejected`] only if the request was certainly not
//!   executed and never will be; see counterexample "false-rejection". If that is not certain, the outcome is
//!   [`Outcome::Unknown`].
//! - An unknown outcome does not block the session. A logged [`Command::Resolve`] executes in the background and either
//!   returns the request's reply or cancels the request. [`Input::Resolve`] asks for that result.
//!
//! A service with the Byzantine fault model needs [`signed::SignedSession`], a layer around `Session` that signs
//! requests and verifies receipts. It does no I/O either, and takes any signature scheme, so the simulator can run it.
//!
//! | Module | Contents |
//! |---|---|
//! | `session` | The state machine, its deadlines and shutdown |
//! | `sending` | Sending and resending attempts |
//! | `answers` | Handling the replicas' answers |
//! | `hedging` | Leaving a silent replica early |
//! | `router` | Choosing a replica, and backoff |
//! | `window` | The sliding window of sequence numbers |
//! | [`signed`] | Frames, receipts and failover in the Byzantine model |

mod answers;
mod hedging;
mod random;
mod router;
mod sending;
mod session;
pub mod signed;
mod window;

use std::fmt;

use bytes::Bytes;
use lockstep_types::{Command, Outcome as LogOutcome};

pub use session::Session;

/// Microseconds on the caller's monotonic clock.
pub type Micros = u64;

/// Identifies one request of the application. The caller assigns tickets and never reuses one within a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "t{}", self.0)
    }
}

/// Identifies a replica to which requests can be sent. The caller defines the numbering.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Target(pub u32);

/// Identifies one transmission of a request. Unique within a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttemptId(pub u64);

/// An event that drives a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Replaces the set of available replicas. The current target stays in use until it fails.
    Targets(Vec<Target>),
    /// Reports a reachable leader, which need not be among the [`Input::Targets`].
    Prefer {
        /// The leader.
        target: Target,
    },
    /// Submits a request to be executed exactly once.
    Submit {
        /// The request.
        ticket: Ticket,
        /// The request to the state machine.
        body: Bytes,
        /// The time by which the ticket completes.
        deadline: Micros,
    },
    /// Submits a linearizable read. Reads do not open a session.
    SubmitRead {
        /// The request.
        ticket: Ticket,
        /// The request to the state machine.
        body: Bytes,
        /// The time by which the ticket completes.
        deadline: Micros,
    },
    /// Asks for the result of a ticket that completed as [`Outcome::Unknown`]. The ticket completes again.
    Resolve {
        /// The request.
        ticket: Ticket,
        /// The time at which to report [`Outcome::Unknown`] again if there is still no result.
        deadline: Micros,
    },
    /// Discards a ticket's outcome because the application will not ask for it.
    Forget {
        /// The request.
        ticket: Ticket,
    },
    /// A replica answered an attempt.
    Answered {
        /// The attempt.
        id: AttemptId,
        /// The answer.
        answer: Answer,
    },
    /// The caller has not started to send these attempts and never will.
    Unsent {
        /// The attempts.
        ids: Vec<AttemptId>,
    },
    /// The connection to a replica broke or could not be established, so its attempts will not be answered.
    Disconnected {
        /// The replica.
        target: Target,
        /// The attempts to this replica that the caller had not started to send.
        unsent: Vec<AttemptId>,
    },
    /// Stops accepting requests, waits for those in flight, then closes the session.
    Close {
        /// The time at which to stop waiting.
        deadline: Micros,
    },
    /// No replica accepts the caller, so every waiting ticket completes as it would at its deadline.
    Expire,
    /// Time has passed.
    Tick,
}

/// An effect that the caller must carry out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send an operation. Operations must be sent in the order of the actions.
    Send {
        /// The destination.
        target: Target,
        /// The id under which to report the answer.
        id: AttemptId,
        /// How long an answer remains useful.
        timeout: Micros,
        /// The operation.
        operation: Operation,
    },
    /// Report a request's outcome to the application.
    Complete {
        /// The request.
        ticket: Ticket,
        /// The outcome.
        outcome: Outcome,
    },
    /// Call [`Session::step`] again no later than this. Replaces the previous wake-up time.
    WakeAt(Micros),
    /// The session is closed. Later submissions are rejected.
    Closed,
}

/// A request to a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A command to append to the log.
    Command(Command),
    /// A linearizable read.
    Read {
        /// The request to the state machine.
        body: Bytes,
    },
}

/// A replica's response to an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The outcome of a command, or the reply to a read as [`LogOutcome::Replied`].
    Outcome(LogOutcome),
    /// The request is invalid and changed nothing.
    Invalid {
        /// A human-readable reason.
        reason: String,
    },
    /// The replica could not obtain an outcome.
    Refused(Refusal),
}

/// The reason why an attempt has no outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The kind of refusal, which determines the next attempt.
    pub kind: RefusalKind,
    /// True if the attempt certainly did not reach any replica's log.
    pub never_proposed: bool,
    /// The leader, if it is known and reachable.
    pub leader: Option<Target>,
}

/// A class of refusals that are retried in the same way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RefusalKind {
    /// The replica's queues are full. Retry the same replica later.
    Overloaded,
    /// The replica has no leader, is starting or is stopping. Try another replica.
    Unavailable,
    /// The replica belongs to another service or speaks another protocol. Try another replica, and avoid this one for a
    /// while.
    Foreign,
}

/// The outcome of a request, as reported to the application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The write was executed exactly once, or the read was answered.
    Committed {
        /// The state machine's reply.
        reply: Bytes,
    },
    /// The request was not executed and never will be.
    Rejected {
        /// The reason.
        reason: Rejection,
    },
    /// The request may have been executed, or may still be.
    Unknown {
        /// The reason why the outcome is not known.
        reason: UnknownReason,
    },
}

/// The reason why a request was certainly not executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The deadline passed, and no attempt can have reached a log.
    NeverProposed,
    /// A read was not answered by its deadline.
    Unanswered,
    /// A resolve consumed the request's sequence number. The log records this.
    Cancelled,
    /// The request is invalid.
    Invalid {
        /// A human-readable reason.
        reason: String,
    },
    /// The state machine failed the request, and its effects were rolled back.
    Failed {
        /// The reason.
        failure: lockstep_types::Failure,
    },
    /// The session was closed before the request was sent.
    Closed,
}

/// The reason why an outcome is not known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnknownReason {
    /// The request was not confirmed by its deadline. It is being resolved, and [`Input::Resolve`] returns the result.
    Unconfirmed,
    /// The session was evicted while the request was in flight. The outcome remains unknown permanently.
    Evicted,
    /// The ticket was never submitted, or its outcome has been discarded. The outcome remains unknown permanently.
    Forgotten,
    /// The session was closed while the request was in flight. The outcome remains unknown permanently.
    Closed,
    /// The client's key lost its authorization while the request was in flight. The outcome remains unknown
    /// permanently.
    Unauthorized,
}

impl UnknownReason {
    /// Returns true if [`Input::Resolve`] may still determine the outcome.
    pub fn is_resolvable(self) -> bool {
        match self {
            UnknownReason::Unconfirmed => true,
            UnknownReason::Evicted | UnknownReason::Forgotten | UnknownReason::Closed | UnknownReason::Unauthorized => {
                false
            }
        }
    }
}

/// The tuning parameters of a session. Durations are in microseconds.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed for nonces and jitter. It must be random and unique to this client, because clients with the same nonce
    /// share a session.
    pub seed: [u8; 16],
    /// The initial delay before a retry. It doubles with each failure.
    pub backoff_min: Micros,
    /// The maximum delay before a retry.
    pub backoff_max: Micros,
    /// How long to wait for an answer before trying another replica. Repeated timeouts increase it up to fourfold.
    /// After a quarter of it without any answer, the oldest request also goes to another replica.
    pub attempt_timeout: Micros,
    /// How long to avoid a replica after it failed to answer.
    pub cooldown: Micros,
    /// The idle time after which the session may have been evicted. It is then reopened before its next use.
    pub idle: Micros,
    /// The maximum number of attempts in flight. Further reads wait.
    pub attempts_max: usize,
    /// The maximum number of outcomes kept for [`Input::Resolve`]. The oldest are discarded first.
    pub remembered_max: usize,
}

impl Options {
    /// Returns the default options with this seed.
    pub fn new(seed: [u8; 16]) -> Self {
        Options {
            seed,
            backoff_min: 10_000,
            backoff_max: 500_000,
            attempt_timeout: 1_000_000,
            cooldown: 2_000_000,
            idle: 30_000_000,
            attempts_max: 512,
            remembered_max: 65_536,
        }
    }
}
