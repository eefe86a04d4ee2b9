//! Calls to any state machine, with typed failures.

pub(crate) mod control;
mod error;
mod keyed;
mod polling;
mod watch;

use std::time::Duration;

use bytes::Bytes;
use lockstep_proof::PublicKey;
use lockstep_session::{Outcome, Rejection, Ticket};
use lockstep_types::FailureCode;
use lockstep_types::control::{Control, Inquiry};
use tokio::time::Instant;

pub use self::error::MachineError;
pub use self::watch::{Watch, WatchError, WatchOptions};
use crate::client::{check_size, outcome_of};
use crate::driver::{Call, Reply};
use crate::outbox::Outbox;
use crate::state::State;
use crate::{Client, ClientError, Resolution};

/// A client of a service's state machine, obtained from [`Client::machine`]. Requests and replies are bytes in the
/// machine's own encoding.
#[derive(Clone, Debug)]
pub struct Machine(Client);

/// The result of [`Machine::call_with_key_marked`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Marked {
    /// The reply or the error.
    pub result: Result<Bytes, MachineError>,
    /// Whether the service has returned the key's stored result, and has not executed the request again. In the
    /// Byzantine model, this is the word of one replica.
    pub is_replayed: bool,
}

impl Machine {
    pub(crate) fn new(client: Client) -> Self {
        Machine(client)
    }

    /// Executes a request exactly once and returns the reply. While the service is too busy to execute the request, the
    /// client sends it again until the timeout.
    ///
    /// If the future is dropped, the request may still be executed.
    ///
    /// # Errors
    /// See [`MachineError`].
    pub async fn call(&self, body: impl Into<Bytes>) -> Result<Bytes, MachineError> {
        self.submit(body.into(), true).await
    }

    /// Executes a request at most once per `key`, and returns the reply. A later call with the same key and body
    /// returns the first result for as long as the service remembers the key, also in another process.
    ///
    /// A key consists of 1 to 255 visible ASCII characters.
    ///
    /// # Errors
    /// See [`MachineError`]. After [`MachineError::Unconfirmed`], call again with the same key and body.
    pub async fn call_with_key(&self, key: &str, body: impl Into<Bytes>) -> Result<Bytes, MachineError> {
        self.call_with_key_marked(key, body).await.result
    }

    /// Like [`Machine::call_with_key`], and also says whether the result is that of an earlier attempt.
    pub async fn call_with_key_marked(&self, key: &str, body: impl Into<Bytes>) -> Marked {
        let mut is_replayed = false;
        let result = keyed::call(&self.0, key, body.into(), &mut is_replayed).await;
        // If the call has ended without a result, the flag may be left from an earlier attempt.
        let has_result = matches!(result, Ok(_) | Err(MachineError::Failed(_)));
        Marked { is_replayed: is_replayed && has_result, result }
    }

    /// Performs a linearizable read and returns the reply.
    ///
    /// # Errors
    /// See [`MachineError`].
    pub async fn query(&self, body: impl Into<Bytes>) -> Result<Bytes, MachineError> {
        self.submit(body.into(), false).await
    }

    /// Starts to watch the machine's events. Returns once a replica has confirmed the start.
    ///
    /// # Errors
    /// See [`WatchError`].
    pub async fn watch(&self, options: WatchOptions) -> Result<Watch, WatchError> {
        Watch::start(self.0.clone(), options).await
    }

    /// Returns the JSON with which the active code describes its routes. It is empty if the code has no description.
    ///
    /// # Errors
    /// See [`MachineError`].
    pub async fn description(&self) -> Result<Bytes, MachineError> {
        control::inquire(&self.0, None, &Inquiry::Description).await
    }

    /// Sets whether a client key of a Byzantine service may act for users and guests, as the web port of a gateway does.
    /// The key is in hexadecimal. Only the admin may make this request.
    ///
    /// # Errors
    /// See [`MachineError`]. The request is rejected if the key is not authorized.
    pub async fn trust_gateway(&self, key: &str, is_trusted: bool) -> Result<(), MachineError> {
        let rejected = |reason: String| MachineError::from(ClientError::Rejected { reason });
        let parsed: PublicKey = key.parse().map_err(|_| rejected("a key has 64 hexadecimal digits".to_owned()))?;
        let reply = control::change(&self.0, None, &Control::TrustGateway(parsed.0, is_trusted)).await?;
        let is_authorized = *reply == [1];
        if !is_authorized {
            return Err(rejected(format!("{parsed} is not an authorized client key")));
        }
        Ok(())
    }

    /// Returns the client keys that may act for users and guests, in hexadecimal. The admin key always may.
    ///
    /// # Errors
    /// See [`MachineError`].
    pub async fn gateways(&self) -> Result<Vec<String>, MachineError> {
        let keys = control::inquire(&self.0, None, &Inquiry::Gateways).await?;
        let (keys, _) = keys.as_chunks();
        Ok(keys.iter().map(|key| PublicKey(*key).to_string()).collect())
    }

    /// Returns the number of the last call in a Byzantine service. While it stays the same, so does the state.
    ///
    /// # Errors
    /// See [`MachineError`].
    pub async fn sequence(&self) -> Result<u64, MachineError> {
        let reply = control::inquire(&self.0, None, &Inquiry::Sequence).await?;
        let Ok(bytes) = <[u8; 8]>::try_from(&*reply) else {
            return Err(ClientError::Reply { reason: "the reply is not the number of a call".to_owned() }.into());
        };
        Ok(u64::from_be_bytes(bytes))
    }

    /// Returns the calls that deliver and manage the machine's messages.
    pub fn outbox(&self) -> Outbox {
        Outbox::new(self.0.clone())
    }

    /// Returns the calls with which an admin reads and repairs the machine's keys and timers.
    pub fn state(&self) -> State {
        State::new(self.0.clone())
    }

    /// Like [`Client::resolve`], but reports a request that the machine failed as [`MachineError::Failed`] instead of
    /// as cancelled.
    ///
    /// # Errors
    /// See [`MachineError`].
    pub async fn resolve(&self, ticket: Ticket) -> Result<Resolution, MachineError> {
        self.0.resolution(ticket).await?.map_err(MachineError::Failed)
    }

    /// Sends a write or a read through the session. Each attempt after a `Busy` failure is a new request.
    async fn submit(&self, body: Bytes, is_write: bool) -> Result<Bytes, MachineError> {
        check_size(&body)?;
        let mut retry = Retry::within(self.0.timeout());
        loop {
            let ticket = self.0.ticket();
            let body = body.clone();
            let deadline = retry.deadline.into_std();
            let reply = self.0.send(ticket, |reply| {
                if is_write {
                    Call::Execute { ticket, body, deadline, reply }
                } else {
                    Call::Read { ticket, body, deadline, reply }
                }
            });
            match reply.await? {
                Reply { outcome: Outcome::Rejected { reason: Rejection::Failed { failure } }, .. } => {
                    if failure.code != FailureCode::Busy || !retry.pause().await {
                        return Err(MachineError::Failed(failure));
                    }
                }
                reply => return Ok(outcome_of(ticket, reply, self.0.timeout())?),
            }
        }
    }
}

/// Exponential backoff up to a deadline.
struct Retry {
    deadline: Instant,
    delay: Duration,
}

impl Retry {
    const DELAY_MIN: Duration = Duration::from_millis(5);
    const DELAY_MAX: Duration = Duration::from_millis(250);

    fn within(timeout: Duration) -> Self {
        Retry { deadline: Instant::now() + timeout, delay: Self::DELAY_MIN }
    }

    fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Waits before the next attempt. Returns false if that attempt would have too little time to be answered.
    async fn pause(&mut self) -> bool {
        if self.remaining() < 2 * self.delay {
            return false;
        }
        let jitter = rand::random_range(0.5..=1.0);
        tokio::time::sleep(self.delay.mul_f64(jitter)).await;
        self.delay = (2 * self.delay).min(Self::DELAY_MAX);
        true
    }
}
