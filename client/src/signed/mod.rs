//! The calls of a client whose service has the Byzantine fault model.

mod admin;
mod chain;
mod checked_import;
mod compilation;
mod council;
mod credentials;
mod epochs;
mod receipt;
mod recording;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use lockstep_proof::{Ed25519, Request};
use lockstep_session::signed::{SignedOptions, SignedSession, Submission};
use lockstep_session::{Options, Outcome, Rejection, Ticket};
use lockstep_types::{DecodeError, Failure, FaultModel};

pub use self::admin::{SignedAdmin, SignedAdminError};
pub use self::chain::Blocks;
pub use self::council::Draft;
pub(crate) use self::council::is_unapproved;
pub use self::credentials::{Credentials, CredentialsError, genesis_from_json, genesis_to_json};
pub use self::epochs::Epochs;
pub use self::receipt::{Proven, ReceiptError, SavedReceipt};
pub(crate) use self::recording::Recording;
use crate::client::outcome_of;
use crate::driver::{Call, Reply};
use crate::{Client, ClientError, ClientOptions};

/// The clients of a process get the same statements, and the verifier remembers valid signatures.
static VERIFIER: LazyLock<Arc<Ed25519>> = LazyLock::new(Arc::default);

/// The options of [`Client::connect_signed_with`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SigningOptions {
    /// Signs each request alone. By default, concurrent requests share a signature. This option exists to measure the
    /// cost of signatures.
    pub sign_each_request: bool,
}

impl SigningOptions {
    /// Sets [`sign_each_request`](Self::sign_each_request).
    #[must_use]
    pub fn with_sign_each_request(mut self, sign_each_request: bool) -> Self {
        self.sign_each_request = sign_each_request;
        self
    }
}

/// The state that the handles and the driver of a signing client share.
#[derive(Debug)]
pub(crate) struct Signing {
    credentials: Credentials,
    options: SigningOptions,
    /// The last epoch that was passed to the credentials, whose lock all clients share.
    remembered: AtomicU64,
    invalid_receipts: Mutex<BTreeMap<String, u64>>,
}

impl Signing {
    pub(crate) fn session(&self, session: Options) -> SignedSession {
        let mut options = SignedOptions::new(session, rand::random());
        if self.options.sign_each_request {
            options.frame_requests_max = 1;
        }
        let signer = Arc::new(self.credentials.key().clone());
        let verifier = Arc::<Ed25519>::clone(&VERIFIER);
        let history = self.credentials.epochs().history().clone();
        SignedSession::new(self.credentials.genesis(), signer, verifier, options).with_history(history)
    }

    /// Adds the membership changes that a session has learned to the credentials.
    pub(crate) fn remember(&self, session: &SignedSession) {
        let Some(history) = session.settled_history() else { return };
        let epoch = history.newest().epoch().get();
        let previous = self.remembered.swap(epoch, Ordering::Relaxed);
        if previous != epoch {
            self.credentials.remember(history);
        }
    }

    /// Counts an invalid receipt, and returns the endpoint's new count.
    pub(crate) fn count_invalid_receipt(&self, endpoint: &str) -> u64 {
        let mut counts = self.invalid_receipts();
        let count = counts.entry(endpoint.to_owned()).or_insert(0);
        *count += 1;
        *count
    }

    fn invalid_receipts(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        self.invalid_receipts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the lowest sequence number for an admin request, which is the wall clock in microseconds.
pub(crate) fn admin_sequence() -> u64 {
    let since_1970 = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since_1970.as_micros()).unwrap_or(0)
}

impl Client {
    /// Creates a client of a service with the Byzantine fault model. It signs its requests with the key in
    /// `credentials`, and accepts only answers that it can verify from their genesis. Must be called within a Tokio
    /// runtime.
    ///
    /// Give it the addresses of all replicas, or a name that resolves to them. A faulty replica can hide the
    /// others from a client that knows no other address.
    ///
    /// # Errors
    /// As for [`Client::connect`]. [`ClientError::Rejected`] if the genesis has the crash fault model, or belongs to
    /// another service than [`ClientOptions::service_id`], or if the TLS certificate may not write all keys.
    pub fn connect_signed(options: ClientOptions, credentials: Credentials) -> Result<Self, ClientError> {
        Self::connect_signed_with(options, credentials, SigningOptions::default())
    }

    /// Like [`Client::connect_signed`], with further options.
    ///
    /// # Errors
    /// See [`Client::connect_signed`].
    pub fn connect_signed_with(
        mut options: ClientOptions,
        credentials: Credentials,
        signing: SigningOptions,
    ) -> Result<Self, ClientError> {
        let service = credentials.genesis().service;
        if credentials.genesis().fault_model != FaultModel::Byzantine {
            let reason =
                format!("service {service} does not have the Byzantine fault model; connect without credentials");
            return Err(ClientError::Rejected { reason });
        }
        if let Some(wanted) = options.service_id
            && wanted != service
        {
            return Err(ClientError::Rejected {
                reason: format!("the credentials are for service {service}, not {wanted}"),
            });
        }

        options.service_id = Some(service);
        let signing = Signing {
            credentials,
            options: signing,
            remembered: AtomicU64::new(0),
            invalid_receipts: Mutex::default(),
        };
        Client::start(options, Some(Arc::new(signing)))
    }

    /// Returns the signed admin calls, or `None` if the client has no credentials.
    pub fn signed_admin(&self) -> Option<SignedAdmin> {
        self.signing.as_ref().map(|signing| SignedAdmin::new(self.clone(), signing.credentials.genesis().clone()))
    }

    pub(crate) fn draft(&self) -> Option<&Draft> {
        self.signing.as_ref()?.credentials.draft()
    }

    /// Returns the number of invalid receipts from each endpoint that has sent any. A correct replica sends none.
    pub fn invalid_receipts(&self) -> BTreeMap<String, u64> {
        self.signing.as_ref().map(|signing| signing.invalid_receipts().clone()).unwrap_or_default()
    }

    /// Like [`Client::execute`], but also returns the proof of the reply. The request gets a signature of its own.
    ///
    /// # Errors
    /// See [`ClientError`]. A client without credentials rejects the request.
    pub async fn execute_with_receipt(&self, body: Bytes) -> Result<(Bytes, SavedReceipt), ClientError> {
        self.prove(Submission::Write { body, key: None }).await
    }

    /// Like [`Client::read`], but also returns the proof of the reply.
    ///
    /// # Errors
    /// See [`ClientError`]. A client without credentials rejects the request.
    pub async fn read_with_receipt(&self, body: Bytes) -> Result<(Bytes, SavedReceipt), ClientError> {
        self.prove(Submission::Read(Request::Query(body))).await
    }

    /// Submits a request, and returns its reply with the proof.
    async fn prove(&self, submission: Submission) -> Result<(Bytes, SavedReceipt), ClientError> {
        let (ticket, mut reply) = self.submit(submission, Instant::now() + self.timeout(), true).await?;
        let proof = reply.proof.take();
        let reply = outcome_of(ticket, reply, self.timeout())?;
        Ok((reply, SavedReceipt(proof.expect("the session proves every reply for which it is asked"))))
    }

    /// Reads the state that the service keeps beside the machine's store.
    pub(crate) async fn inspect<T>(
        &self,
        request: Request,
        decode: fn(Bytes) -> Result<T, DecodeError>,
    ) -> Result<Result<T, Failure>, ClientError> {
        let (ticket, reply) = self.submit(Submission::Read(request), Instant::now() + self.timeout(), false).await?;
        if let Outcome::Rejected { reason: Rejection::Failed { failure } } = reply.outcome {
            return Ok(Err(failure));
        }
        let bytes = outcome_of(ticket, reply, self.timeout())?;
        let value = decode(bytes).map_err(|error| ClientError::Reply { reason: error.to_string() })?;
        Ok(Ok(value))
    }

    /// Passes a request to the signed session, and waits for its reply. If the credentials have a draft, an admin
    /// request is added to that instead, and the call fails.
    pub(crate) async fn submit(
        &self,
        submission: Submission,
        deadline: Instant,
        needs_proof: bool,
    ) -> Result<(Ticket, Reply), ClientError> {
        let Some(signing) = &self.signing else {
            let reason = "receipts need a service with the Byzantine fault model, and a client with credentials";
            return Err(ClientError::Rejected { reason: reason.to_owned() });
        };
        let admin_request = council::admin_request(&submission);
        if let Some(draft) = signing.credentials.draft()
            && let Some(request) = &admin_request
        {
            draft.add(request.clone());
            return Err(ClientError::Rejected { reason: "the request was added to a draft instead".to_owned() });
        }

        let ticket = self.ticket();
        let submission = Box::new(submission);
        let mut reply =
            self.send(ticket, |reply| Call::Signed { ticket, submission, needs_proof, deadline, reply }).await?;
        if let Some(request) = &admin_request {
            council::explain_refusal(&mut reply, request);
        }
        Ok((ticket, reply))
    }
}
