//! Calls to any state machine, with typed failures.

pub(crate) mod control;
mod error;
mod keyed;
mod polling;
mod watch;

use std::time::Duration;

use bytes::Bytes;
use lockstep_session::{Outcome, Rejection, Ticket};
use lockstep_types::FailureCode;
use lockstep_types::control::Inquiry;
use tokio::time::Instant;

pub use self::error::MachineError;
pub use self::watch::{Watch, WatchError, WatchOptions};
use crate::client::{check_size, outcome_of};
use crate::driver::{Call, Reply};
use crate::outbox::Outbox;
use crate::state::State;
use crate::{Client, Resolution};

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
        Marked { is_replayed: is_replayed && matches!(result, Ok(_) | Err(MachineError::Failed(_))), result }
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
    async fn submit(&self, body: Bytes, write: bool) -> Result<Bytes, MachineError> {
        check_size(&body)?;
        let mut retry = Retry::within(self.0.timeout());
        loop {
            let (ticket, body, deadline) = (self.0.ticket(), body.clone(), retry.deadline.into_std());
            let reply = self.0.send(ticket, |reply| match write {
                true => Call::Execute { ticket, body, deadline, reply },
                false => Call::Read { ticket, body, deadline, reply },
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
        tokio::time::sleep(self.delay.mul_f64(rand::random_range(0.5..=1.0))).await;
        self.delay = (2 * self.delay).min(Self::DELAY_MAX);
        true
    }
}
