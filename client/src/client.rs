//! [`Client`], the handle that applications use, and its options.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockstep_session::{Outcome, Rejection, Target, Ticket, UnknownReason};
use lockstep_tls::Certificates;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use lockstep_types::{Failure, ServiceId};
use tokio::sync::{mpsc, oneshot};

use crate::driver::{Call, Driver, Reply};
use crate::rotation::Replicas;
use crate::signed::{Recording, Signing};
use crate::{ClientError, Kv, Machine, Routes, denial, endpoint};

/// How long a resolve waits beyond its own timeout. The session completes concurrent resolves of one ticket together,
/// at the latest deadline, so each caller also needs a timer of its own.
const RESOLVE_GRACE: Duration = Duration::from_millis(100);

/// The default timeout of a call.
pub const TIMEOUT: Duration = Duration::from_secs(10);

/// The configuration of a [`Client`].
#[derive(Clone, Debug)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct ClientOptions {
    /// The `host:port` addresses of replicas or of the service. If a name resolves to several addresses, all are used.
    pub endpoints: Vec<String>,
    /// The identity of the expected service. If `None`, the client uses the service that most endpoints name.
    pub service_id: Option<ServiceId>,
    /// How long a call waits for its outcome, including retries.
    pub timeout: Duration,
    /// Address overrides for the endpoints and for the addresses that replicas report, and the TLS certificates.
    pub routes: Routes,
}

impl ClientOptions {
    /// Returns options for these endpoints, with the default [`TIMEOUT`] and no expected service.
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Self {
        ClientOptions {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            service_id: None,
            timeout: TIMEOUT,
            routes: Routes::default(),
        }
    }

    /// Sets the [`timeout`](Self::timeout).
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Makes the client use mutual TLS. The certificates are part of the [`routes`](Self::routes), so a later
    /// assignment to that field discards them, and logs an error. [`Client::builder`] has no such order.
    #[must_use]
    pub fn with_tls(mut self, certificates: Certificates) -> Self {
        self.routes = self.routes.with_tls(certificates).expecting_use();
        self
    }
}

/// A client of one service.
///
/// Cloning is cheap, and clones share one session and its connections. When the last clone is dropped, the session
/// closes in the background.
#[derive(Clone, Debug)]
pub struct Client {
    calls: mpsc::UnboundedSender<Call>,
    tickets: Arc<AtomicU64>,
    timeout: Duration,
    /// Set if the service has the Byzantine fault model.
    pub(crate) signing: Option<Arc<Signing>>,
    /// Set on a handle that keeps receipts.
    pub(crate) recording: Option<Arc<Recording>>,
}

/// The result of resolving a request whose outcome was unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "released")]
pub enum Resolution {
    /// The request was executed, with this reply.
    Executed(Bytes),
    /// The request was not executed and never will be.
    Cancelled,
}

impl Client {
    /// Creates a client. Must be called within a Tokio runtime.
    ///
    /// The client connects and reconnects in the background. An unreachable service causes no error until a call times
    /// out. A call fails earlier if TLS fails with every replica.
    ///
    /// # Errors
    /// There is no endpoint, an endpoint is not `host:port`, or the certificate is a replica's.
    pub fn connect(options: ClientOptions) -> Result<Self, ClientError> {
        Self::start(options, None)
    }

    pub(crate) fn start(options: ClientOptions, signing: Option<Arc<Signing>>) -> Result<Self, ClientError> {
        if options.endpoints.is_empty() {
            return Err(ClientError::NoEndpoint);
        }
        for endpoint in &options.endpoints {
            endpoint::endpoint(endpoint)
                .map_err(|reason| ClientError::Endpoint { endpoint: endpoint.clone(), reason })?;
        }
        if let Some(certificates) = options.routes.tls() {
            denial::check_certificate(certificates.current().identity(), signing.is_some())?;
        }
        let (calls, receiver) = mpsc::unbounded_channel();
        tokio::spawn(Driver::new(&options, signing.clone(), receiver).run());
        // Start at a random ticket, so that another client's ticket does not match a request of this one.
        let first = rand::random::<u64>() >> 1;
        Ok(Client {
            calls,
            tickets: Arc::new(AtomicU64::new(first)),
            timeout: options.timeout,
            signing,
            recording: None,
        })
    }

    /// Returns a clone whose calls use this timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Client { timeout, ..self.clone() }
    }

    /// Returns the typed interface to the key-value state machine.
    pub fn kv(&self) -> Kv {
        Kv::new(self.clone())
    }

    /// Returns the interface to any state machine, with typed failures, idempotency keys and events.
    pub fn machine(&self) -> Machine {
        Machine::new(self.clone())
    }

    /// Executes a request exactly once and returns the state machine's reply.
    ///
    /// If the future is dropped, the request may still be executed.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn execute(&self, body: Bytes) -> Result<Bytes, ClientError> {
        check_size(&body)?;
        self.call(self.ticket(), |ticket, deadline, reply| Call::Execute { ticket, body, deadline, reply }).await
    }

    /// Performs a linearizable read and returns the state machine's reply.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn read(&self, body: Bytes) -> Result<Bytes, ClientError> {
        check_size(&body)?;
        self.call(self.ticket(), |ticket, deadline, reply| Call::Read { ticket, body, deadline, reply }).await
    }

    /// Determines the outcome of a request that failed with [`ClientError::Unknown`]. The client keeps the result, so
    /// the call can be repeated.
    ///
    /// # Errors
    /// [`ClientError::Unknown`] again if the service does not respond in time, and [`ClientError::Lost`] if the outcome
    /// can never be determined.
    pub async fn resolve(&self, ticket: Ticket) -> Result<Resolution, ClientError> {
        let resolution = self.resolution(ticket).await?;
        // A request that has failed was rolled back, so it counts as cancelled.
        Ok(resolution.unwrap_or(Resolution::Cancelled))
    }

    /// Resolves a request. The inner error is the failure of a request that was rolled back.
    pub(crate) async fn resolution(&self, ticket: Ticket) -> Result<Result<Resolution, Failure>, ClientError> {
        let deadline = Instant::now() + self.timeout;
        let answer = self.send(ticket, |reply| Call::Resolve { ticket, deadline, reply });
        let result = match tokio::time::timeout(self.timeout + RESOLVE_GRACE, answer).await {
            Ok(Ok(Reply { outcome: Outcome::Rejected { reason: Rejection::Failed { failure } }, .. })) => {
                return Ok(Err(failure));
            }
            Ok(reply) => reply.and_then(|reply| outcome_of(ticket, reply, self.timeout)),
            Err(_) => Err(ClientError::Unknown { ticket, request: None, waited: self.timeout, tried: String::new() }),
        };
        match result {
            Ok(reply) => Ok(Ok(Resolution::Executed(reply))),
            Err(ClientError::Rejected { .. }) => Ok(Ok(Resolution::Cancelled)),
            Err(ClientError::Closed) => Err(ClientError::Lost {
                ticket,
                reason: "the client was closed before the outcome was known".to_owned(),
            }),
            Err(error) => Err(error),
        }
    }

    /// Closes the client and all its clones. New calls are rejected, calls in flight get up to the timeout to finish,
    /// and then the session is closed.
    pub async fn close(self) {
        let (reply, closed) = oneshot::channel();
        let deadline = Instant::now() + self.timeout;
        if self.calls.send(Call::Close { deadline, reply }).is_ok() {
            let _ = closed.await;
        }
    }

    pub(crate) fn ticket(&self) -> Ticket {
        Ticket(self.tickets.fetch_add(1, Ordering::Relaxed))
    }

    async fn call(
        &self,
        ticket: Ticket,
        call: impl FnOnce(Ticket, Instant, oneshot::Sender<Reply>) -> Call,
    ) -> Result<Bytes, ClientError> {
        let deadline = Instant::now() + self.timeout;
        let reply = self.send(ticket, |reply| call(ticket, deadline, reply)).await?;
        outcome_of(ticket, reply, self.timeout)
    }

    /// Passes a call to the driver and waits for its reply.
    pub(crate) async fn send(
        &self,
        ticket: Ticket,
        call: impl FnOnce(oneshot::Sender<Reply>) -> Call,
    ) -> Result<Reply, ClientError> {
        let (sender, reply) = oneshot::channel();
        let mut call = call(sender);
        if self.recording.is_some() {
            call = Recording::with_proof(call);
        }

        let started = Instant::now();
        self.calls.send(call).map_err(|_| ClientError::Closed)?;
        let Ok(mut reply) = reply.await else {
            return Err(ClientError::Lost { ticket, reason: "the client's background task stopped".to_owned() });
        };

        // A denied call ends before its timeout, so its error must report the time that it really took.
        if reply.is_denied {
            reply.started = Some(started);
        }
        if let Some(recording) = &self.recording {
            recording.record(&reply);
        }
        Ok(reply)
    }

    /// Returns the connected replicas, or `None` if the client is closed.
    pub(crate) async fn replicas(&self) -> Option<Replicas> {
        let (reply, replicas) = oneshot::channel();
        self.calls.send(Call::Replicas { reply }).ok()?;
        replicas.await.ok()
    }

    /// Waits until a replica names another leader than `leader`. Returns false if the client is closed first.
    pub(crate) async fn await_replacement(&self, leader: Target) -> bool {
        let (reply, replaced) = oneshot::channel();
        self.calls.send(Call::AwaitReplacement { leader, reply }).is_ok() && replaced.await.is_ok()
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }
}

pub(crate) fn check_size(body: &Bytes) -> Result<(), ClientError> {
    match body.len() {
        0..=REQUEST_BYTES_MAX => Ok(()),
        bytes => Err(ClientError::Rejected {
            reason: format!("the request has {bytes} bytes; the limit is {REQUEST_BYTES_MAX}"),
        }),
    }
}

/// Rounds a measured time for an error message.
pub(crate) fn whole_millis(time: Duration) -> Duration {
    Duration::new(time.as_secs(), time.subsec_millis() * 1_000_000)
}

/// Converts the driver's reply to the result of a call. An error reports `waited`, unless the call has ended early.
pub(crate) fn outcome_of(ticket: Ticket, reply: Reply, waited: Duration) -> Result<Bytes, ClientError> {
    let Reply { outcome, tried, request, started, .. } = reply;
    let waited = match started {
        Some(started) => whole_millis(started.elapsed()),
        None => waited,
    };

    let unknown_reason = match outcome {
        Outcome::Committed { reply } => return Ok(reply),
        Outcome::Rejected { reason: Rejection::NeverProposed } => {
            return Err(ClientError::NeverSent { waited, tried });
        }
        Outcome::Rejected { reason: Rejection::Unanswered } => return Err(ClientError::Unanswered { waited, tried }),
        Outcome::Rejected { reason: Rejection::Closed } => return Err(ClientError::Closed),
        Outcome::Rejected { reason: Rejection::Cancelled } => {
            return Err(ClientError::Rejected { reason: "it was cancelled by a resolve".to_owned() });
        }
        Outcome::Rejected { reason: Rejection::Failed { failure } } => {
            return Err(ClientError::from_failure(&failure));
        }
        Outcome::Rejected { reason: Rejection::Invalid { reason } } => return Err(ClientError::Rejected { reason }),
        Outcome::Unknown { reason } => reason,
    };

    let reason = match unknown_reason {
        UnknownReason::Unconfirmed => return Err(ClientError::Unknown { ticket, request, waited, tried }),
        UnknownReason::Evicted => "the service evicted the session while the request was in flight",
        UnknownReason::Forgotten => "the client has no record of this request",
        UnknownReason::Closed => "the client was closed while the request was in flight",
        UnknownReason::Unauthorized => "the client's key lost its authorization while the request was in flight",
    };
    Err(ClientError::Lost { ticket, reason: reason.to_owned() })
}
