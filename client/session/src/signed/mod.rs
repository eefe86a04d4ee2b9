//! A session with a Byzantine service: signed frames go out, and only valid receipts count as answers.
//!
//! The caller passes in events with [`SignedSession::step`], [`submit`](SignedSession::submit) and
//! [`receive`](SignedSession::receive). After each batch of events it calls [`flush`](SignedSession::flush), which
//! signs the pending requests together. All four return [`SignedAction`]s.
//!
//! # What a receipt proves
//!
//! A faulty replica can execute any frame that it has seen, later and more than once, and show the receipt of any one
//! execution. So a receipt proves only that *some* execution had this outcome after the frame was signed.
//!
//! | Outcome | Conclusion |
//! |---|---|
//! | A reply, a failure or `Cancelled` for a write | Final, because the session table repeats it for every execution |
//! | `Gap`, `OverWindow` | None. The write is sent again with the same sequence number |
//! | `Invalid` for a write | None. A resolve determines the outcome |
//! | `Evicted`, `AlreadyAcknowledged`, `not_authorized` | An earlier execution may have succeeded: the outcome is unknown |
//! | A reply to a read | Linearizable, because the execution lies between the call and its return |
//! | `superseded` | Every frame with that admin sequence number is spent. The request is signed with a higher one |
//!
//! A write counts as proposed from the moment at which it is signed. Hints change only the choice of the replica.
//! Claims of leadership are ignored, because every replica accepts frames, and a faulty one could attract clients with
//! them.
//!
//! # Old epochs
//!
//! At most f voters of the *current* epoch are faulty. The session may know only an earlier one, of whose keys the
//! adversary has more: f grows with the service, and a removed voter can keep its key. Two independent rules protect
//! the session, and a forgery must defeat both.
//!
//! 1. A quorum of the epoch's voters must vouch for each receipt (`acceptance`). This needs no trust in any endpoint,
//!    network or clock. No rule on signatures can do better, because a quorum can also sign a membership change.
//! 2. The epoch must be the newest one that any endpoint has recently proved (`survey`). This holds against any number
//!    of old keys, if one correct endpoint answers in time.
//!
//! | Module | Contents |
//! |---|---|
//! | `frames` | Packing attempts into frames |
//! | `receipts` | Verifying receipts |
//! | `survey` | Asking the endpoints for membership changes |
//! | `acceptance` | Holding valid receipts until their epoch is known to be current |
//! | `outcomes` | Turning proven outcomes and hints into answers for the session |
//! | `latency` | Telling a slow replica from a slow service, and leaving it |

mod acceptance;
mod frames;
mod latency;
mod outcomes;
mod receipts;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_proof::{
    EpochChange, FRAME_REQUESTS_MAX, Frame, History, ProofError, Receipt, Request, Signature, Signer, Statement,
    Verifier,
};
use lockstep_types::limits::{IDEMPOTENCY_KEY_BYTES_MAX, REQUEST_BYTES_MAX};
use lockstep_types::{DecodeError, Epoch, FailureCode, Genesis, Height, ServiceId};
use thiserror::Error;

use self::acceptance::Acceptance;
use self::frames::{Queued, Sent};
use self::latency::{LatencyTracker, REPEAT_TIMEOUTS};
use self::receipts::Postponed;
use self::survey::Survey;
use crate::{Action, Input, Micros, Options, Outcome, Rejection, Session, Target, Ticket, UnknownReason};

/// The default of [`SignedOptions::frame_bytes`].
const FRAME_BYTES_TARGET: usize = 256 << 10;
/// The default of [`SignedOptions::slow`].
const SLOW: Micros = 100_000;

/// Identifies one transmission of a frame, or one request for membership changes. It increases within a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FrameNumber(pub u64);

/// The tuning parameters of a [`SignedSession`].
#[derive(Clone, Debug)]
pub struct SignedOptions {
    /// The options of the inner session.
    pub session: Options,
    /// The seed of the frames' nonces. It must be secret and independent of the session's seed, which replicas learn.
    pub secret: [u8; 32],
    /// The maximum number of requests in a frame.
    pub frame_requests_max: usize,
    /// The size above which a frame takes no further request.
    pub frame_bytes: usize,
    /// The latency above which the session looks for a faster replica.
    pub slow: Micros,
}

impl SignedOptions {
    /// Returns the default options.
    pub fn new(session: Options, secret: [u8; 32]) -> Self {
        SignedOptions {
            session,
            secret,
            frame_requests_max: FRAME_REQUESTS_MAX,
            frame_bytes: FRAME_BYTES_TARGET,
            slow: SLOW,
        }
    }
}

/// A request of the application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Submission {
    /// A request to the state machine that is executed exactly once.
    Write {
        /// The request.
        body: Bytes,
        /// Its idempotency key, if any.
        key: Option<Bytes>,
    },
    /// A request that changes nothing, such as [`Request::Query`].
    Read(Request),
    /// An admin request. It may be executed more than once before it completes, so it must be idempotent. Its outcome
    /// is [`UnknownReason::Forgotten`] if it is not confirmed in time.
    Admin {
        /// The request.
        request: Request,
        /// The lowest admin sequence number to use: the wall clock in microseconds.
        sequence: u64,
    },
    /// An encoded [control request or inquiry](lockstep_types::control), which is safe to repeat.
    Control {
        /// The request.
        request: Bytes,
        /// The lowest admin sequence number to use, if the request needs one.
        sequence: Option<u64>,
    },
}

/// A message from a replica. Nothing in it is trusted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// An encoded [`Receipt`] for a frame.
    Receipt(FrameNumber, Bytes),
    /// The indices of a frame's requests that got the stored result of their idempotency key. It precedes their
    /// receipts, and nothing proves it.
    Recalled(FrameNumber, Vec<u32>),
    /// The reason why the replica returns no receipt for a frame.
    Hint(FrameNumber, Hint),
    /// The encoded [`EpochChange`]s that answer [`SignedAction::FetchEpochs`], or `None` if the call failed.
    Epochs(FrameNumber, Option<Vec<Bytes>>),
    /// The replica's newest epoch. It will announce each later one too, for as long as the connection lasts.
    Announced(Epoch),
}

/// A class of hints that are handled in the same way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hint {
    /// The replica is overloaded or not ready, or its deadline has passed.
    Unavailable,
    /// The replica calls the frame invalid, or belongs to another service.
    Foreign,
    /// The replica does not know the client's key.
    Unauthorized,
}

/// An effect that the caller must carry out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SignedAction {
    /// Send a frame. Frames must be sent in the order of the actions.
    Send {
        /// The destination.
        target: Target,
        /// The number under which to report the responses.
        number: FrameNumber,
        /// How long a receipt remains useful.
        timeout: Micros,
        /// The frame.
        frame: Frame,
    },
    /// Ask a replica for the membership changes from `epoch` on, and report them as [`Response::Epochs`].
    FetchEpochs {
        /// The replica.
        target: Target,
        /// The number under which to report the response.
        number: FrameNumber,
        /// The epoch that the first change must end.
        epoch: Epoch,
    },
    /// Report a request's outcome to the application.
    Complete {
        /// The request.
        ticket: Ticket,
        /// The outcome.
        outcome: Outcome,
        /// The proof of a reply or a failure, if the submission asked for it.
        proof: Option<Box<Proof>>,
        /// Whether a replica has reported the outcome as [recalled](Response::Recalled).
        is_recalled: bool,
    },
    /// A replica sent an invalid receipt. The session has already moved on.
    Invalid {
        /// The replica.
        target: Target,
        /// What is wrong with the receipt.
        error: InvalidReceipt,
    },
    /// See [`Action::WakeAt`].
    WakeAt(Micros),
    /// See [`Action::Closed`].
    Closed,
}

/// Everything that is needed to verify one reply from the genesis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proof {
    /// The encoded [`Request`], which was alone in its frame.
    pub request: Bytes,
    /// The receipt.
    pub receipt: Receipt,
    /// The membership changes from the genesis to the receipt's epoch.
    pub changes: Vec<EpochChange>,
}

/// The reason why a session refuses a receipt.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidReceipt {
    /// The receipt or a membership change does not decode.
    #[error("it is malformed: {0}")]
    Malformed(#[from] DecodeError),
    /// The signatures or the Merkle path are wrong.
    #[error(transparent)]
    Proof(#[from] ProofError),
    /// The receipt is for another frame, or not for the frame's next requests.
    #[error("it answers other requests")]
    OtherRequests,
    /// The replica does not prove the epoch that its receipt names.
    #[error("it names epoch {}, but the replica does not have the membership changes that lead there", .0.get())]
    UnprovenEpoch(Epoch),
}

/// The reason why a session does not accept valid receipts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Obstacle {
    /// The endpoints have proved conflicting histories. The session fails all requests from then on.
    #[error("{0}; get a current epochs.json from the service's owner")]
    Fork(ProofError),
    /// The session waits for the endpoints' membership changes.
    #[error("a reply has arrived, but some endpoints have not reported their membership changes yet")]
    Surveying,
    /// Too few voters have vouched for the epoch of a receipt.
    #[error(
        "a reply has arrived, but no quorum has confirmed that epoch {} is current; if the replicas run release 0.1.1, \
         the client must reach a quorum of them",
        .0.get()
    )]
    Unconfirmed(Epoch),
}

/// The parts of a submission that the inner session does not know.
#[derive(Debug, Default)]
struct Extra {
    key: Option<Bytes>,
    /// The number with which an admin request is signed, and otherwise 0. All attempts share it, so that none of them
    /// can be executed after one has been.
    admin_sequence: u64,
    is_signed: bool,
    is_recalled: bool,
    needs_proof: bool,
    proof: Option<Box<Proof>>,
}

/// A [`Session`] with a Byzantine service. It gives the same guarantees while at most f voters are faulty.
pub struct SignedSession {
    session: Session,
    options: SignedOptions,
    service: ServiceId,
    signer: Arc<dyn Signer>,
    verifier: Arc<dyn Verifier + Send + Sync>,
    history: History,
    targets: Vec<Target>,
    is_connecting: bool,
    extras: BTreeMap<Ticket, Extra>,
    /// The attempts that wait for the next flush.
    queued: Vec<Queued>,
    sent: BTreeMap<FrameNumber, Sent>,
    next_frame: u64,
    /// The highest admin sequence number that this session has used or heard of.
    admin_sequence: u64,
    /// The last statement whose signatures were verified. The receipts of one block arrive together.
    verified: Option<(Statement, Vec<Signature>)>,
    /// The height of the last accepted receipt. One that is only verified may be a forgery with any height.
    seen: Height,
    postponed: BTreeMap<Target, Postponed>,
    /// The replicas that have called the key unauthorized since the last valid receipt.
    unauthorized_by: BTreeSet<Target>,
    /// The targets that only a replica has named.
    suggested: BTreeSet<Target>,
    survey: Survey,
    acceptance: Acceptance,
    latency_tracker: LatencyTracker,
    out: Vec<SignedAction>,
}

impl SignedSession {
    /// Creates a session that trusts only `genesis`.
    pub fn new(
        genesis: &Genesis,
        signer: Arc<dyn Signer>,
        verifier: Arc<dyn Verifier + Send + Sync>,
        options: SignedOptions,
    ) -> Self {
        let mut session = Session::new(options.session.clone());
        session.repeat_after = REPEAT_TIMEOUTS * options.session.attempt_timeout;
        SignedSession {
            session,
            options,
            service: genesis.service,
            signer,
            verifier,
            history: History::new(genesis),
            targets: Vec::new(),
            is_connecting: false,
            extras: BTreeMap::new(),
            queued: Vec::new(),
            sent: BTreeMap::new(),
            next_frame: 1,
            admin_sequence: 0,
            verified: None,
            seen: Height::ZERO,
            postponed: BTreeMap::new(),
            unauthorized_by: BTreeSet::new(),
            suggested: BTreeSet::new(),
            survey: Survey::new(Epoch::FIRST),
            acceptance: Acceptance::default(),
            latency_tracker: LatencyTracker::default(),
            out: Vec::new(),
        }
    }

    /// Makes a new session start from the verified membership changes of its genesis.
    #[must_use]
    pub fn with_history(self, history: History) -> Self {
        SignedSession { survey: Survey::new(history.newest().epoch()), history, ..self }
    }

    /// Returns the inner session.
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Returns the membership changes that the session has verified.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// States whether the caller is still trying endpoints for the first time. Until it has finished, the targets are
    /// not all of the endpoints.
    pub fn set_connecting(&mut self, is_connecting: bool) {
        self.is_connecting = is_connecting;
    }

    /// States which targets only a replica has named. They may all be aliases of that replica, so their hints do not
    /// count toward f+1.
    pub fn set_suggested(&mut self, targets: BTreeSet<Target>) {
        self.suggested = targets;
    }

    /// Handles an input of a plain session. It ignores the inputs that would rest on a replica's word:
    /// [`Input::Prefer`], [`Input::Answered`], and reports of unsent attempts.
    pub fn step(&mut self, now: Micros, input: Input) -> Vec<SignedAction> {
        match input {
            Input::Submit { ticket, body, deadline } => {
                return self.submit(now, ticket, Submission::Write { body, key: None }, deadline, false);
            }
            Input::SubmitRead { ticket, body, deadline } => {
                return self.submit(now, ticket, Submission::Read(Request::Query(body)), deadline, false);
            }
            Input::Prefer { .. } | Input::Answered { .. } | Input::Unsent { .. } => {}
            Input::Targets(targets) => {
                let before = std::mem::replace(&mut self.targets, targets.clone());
                self.on_targets(now, &before);
                self.advance(now, Input::Targets(targets));
            }
            Input::Disconnected { target, .. } => {
                self.sent.retain(|_, sent| sent.target != target);
                self.postponed.remove(&target);
                self.survey.forget(target);
                let unsigned = self.queued.extract_if(.., |queued| queued.target == target);
                let unsent = unsigned.map(|queued| queued.id).collect();
                self.advance(now, Input::Disconnected { target, unsent });
            }
            Input::Resolve { .. } | Input::Forget { .. } | Input::Close { .. } | Input::Expire | Input::Tick => {
                self.advance(now, input)
            }
        }
        std::mem::take(&mut self.out)
    }

    /// Submits a request, which completes by `deadline`. A request that `needs_proof` gets a frame of its own, so that
    /// its receipt reveals no other reply.
    pub fn submit(
        &mut self,
        now: Micros,
        ticket: Ticket,
        submission: Submission,
        deadline: Micros,
        needs_proof: bool,
    ) -> Vec<SignedAction> {
        if let Err(reason) = self.check(&submission) {
            return vec![SignedAction::Complete {
                ticket,
                outcome: Outcome::Rejected { reason },
                proof: None,
                is_recalled: false,
            }];
        }
        let mut extra = Extra { needs_proof, ..Extra::default() };
        let input = match submission {
            Submission::Write { body, key } => {
                extra.key = key;
                Input::Submit { ticket, body, deadline }
            }
            Submission::Read(request) => Input::SubmitRead { ticket, body: request.encode(), deadline },
            // The inner session retries a read without a sequence number, which is what an admin request needs.
            Submission::Control { request, sequence } => {
                if let Some(sequence) = sequence {
                    extra.admin_sequence = self.next_admin_sequence(sequence);
                }
                Input::SubmitRead { ticket, body: request, deadline }
            }
            Submission::Admin { request, sequence } => {
                extra.admin_sequence = self.next_admin_sequence(sequence);
                Input::SubmitRead { ticket, body: request.encode(), deadline }
            }
        };
        if extra.needs_proof || extra.key.is_some() || extra.admin_sequence > 0 {
            self.extras.insert(ticket, extra);
        }
        self.advance(now, input);
        std::mem::take(&mut self.out)
    }

    /// Handles a message from `target`.
    pub fn receive(&mut self, now: Micros, target: Target, response: Response) -> Vec<SignedAction> {
        match response {
            Response::Receipt(number, receipt) => self.on_receipt(now, target, number, receipt),
            Response::Recalled(number, indices) => self.on_recalled(target, number, &indices),
            Response::Hint(number, hint) => self.on_hint(now, target, number, hint),
            Response::Epochs(number, changes) => self.on_epochs(now, target, number, changes),
            Response::Announced(epoch) => self.on_announced(now, target, epoch),
        }
        self.accept_receipts(now);
        std::mem::take(&mut self.out)
    }

    fn next_admin_sequence(&mut self, lowest: u64) -> u64 {
        self.admin_sequence = lowest.max(self.admin_sequence.saturating_add(1));
        self.admin_sequence
    }

    /// Refuses what would not fit into a frame.
    fn check(&self, submission: &Submission) -> Result<(), Rejection> {
        let invalid = |reason| Err(Rejection::Invalid { reason });
        let bytes = match submission {
            Submission::Write { key: Some(key), .. } if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) => {
                return invalid(format!("an idempotency key has 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes"));
            }
            Submission::Write { body, .. } | Submission::Read(Request::Query(body)) => body.len(),
            Submission::Control { request, .. } => request.len(),
            Submission::Read(request) | Submission::Admin { request, .. } => request.encode().len(),
        };
        if bytes > REQUEST_BYTES_MAX {
            return invalid(format!("the request has {bytes} bytes; the limit is {REQUEST_BYTES_MAX}"));
        }
        Ok(())
    }

    fn next_number(&mut self) -> FrameNumber {
        let number = FrameNumber(self.next_frame);
        self.next_frame += 1;
        number
    }

    /// Steps the inner session.
    fn advance(&mut self, now: Micros, input: Input) {
        let actions = self.session.step(now, input);
        self.carry_out(actions);
    }

    fn carry_out(&mut self, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Send { target, id, timeout, operation } => self.queue(target, id, timeout, operation),
                Action::Complete { ticket, mut outcome } => {
                    let extra = self.extras.remove(&ticket).unwrap_or_default();
                    let is_unanswered = matches!(outcome, Outcome::Rejected { reason: Rejection::Unanswered });
                    // The inner session treats an admin request as a read, but a signed one may still be executed.
                    if is_unanswered && extra.admin_sequence > 0 && extra.is_signed {
                        outcome = Outcome::Unknown { reason: UnknownReason::Forgotten };
                    }
                    self.out.push(SignedAction::Complete {
                        ticket,
                        outcome,
                        proof: extra.proof,
                        is_recalled: extra.is_recalled,
                    });
                }
                Action::WakeAt(at) => self.out.push(SignedAction::WakeAt(at)),
                Action::Closed => self.out.push(SignedAction::Closed),
            }
        }
    }
}

impl fmt::Debug for SignedSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SignedSession").field("session", &self.session).finish_non_exhaustive()
    }
}

fn not_authorized() -> Rejection {
    Rejection::Failed { failure: FailureCode::NotAuthorized.into() }
}
