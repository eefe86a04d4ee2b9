//! The gateway (`docs/guides/gateway.md`): the unsigned calls of a replica, served by a client that signs and verifies.
//!
//! It shares the replica's front ends, so both accept the same requests and return the same errors.

mod server;
mod services;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use lockstep_client::{Client, ClientError, MachineError, SavedReceipt, WatchError as ClientWatchError, WatchOptions};
use lockstep_machine::MachineKind;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use lockstep_types::{Genesis, MachineStatus, ServiceId};
use lockstep_wire::Refusal;
use lockstep_wire::v1::refusal::Reason;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use crate::ingress::call::CallError;
use crate::ingress::watch::{Batch, KEEP_ALIVE_INTERVAL, WatchError};

/// The maximum number of event streams. Each one polls the service.
const WATCHERS_MAX: usize = 256;
/// The timeout of a read of events. It is shorter than the keep-alive interval, so that an outage ends a stream.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a read of the status, which is also the health check.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Offers the plain gRPC calls and the HTTP API of a service with the Byzantine fault model.
#[derive(Clone, Debug)]
pub struct Gateway {
    client: Client,
    genesis: Genesis,
    machine: MachineKind,
    watchers: Arc<Semaphore>,
    is_stopping: watch::Sender<bool>,
}

impl Gateway {
    /// Returns a gateway that signs with the key of `client`, or `None` if the client has no credentials for a
    /// machine that this release knows.
    pub fn new(client: Client) -> Option<Self> {
        let genesis = client.signed_admin()?.genesis().clone();
        let (watchers, is_stopping) = (Arc::new(Semaphore::new(WATCHERS_MAX)), watch::Sender::new(false));
        Some(Gateway { client, machine: genesis.machine.parse().ok()?, genesis, watchers, is_stopping })
    }

    /// Returns the genesis of the service.
    pub fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    /// Reads the status of the state machine.
    ///
    /// # Errors
    /// The service does not answer, or it does not accept the gateway's key. The message names the cause.
    pub async fn machine_status(&self) -> Result<MachineStatus, String> {
        let admin = self.client.with_timeout(STATUS_TIMEOUT).signed_admin().expect("a gateway has credentials");
        admin.machine_status().await.map_err(|error| error.to_string())
    }

    pub(super) fn invalid_receipts(&self) -> BTreeMap<String, u64> {
        self.client.invalid_receipts()
    }

    pub(super) fn keeping_receipts(&self) -> Self {
        Gateway { client: self.client.keeping_receipts().expect("a gateway has credentials"), ..self.clone() }
    }

    pub(super) fn take_receipt(&self) -> Option<SavedReceipt> {
        self.client.take_receipt()
    }

    pub(super) fn accepting(&self, requested: Option<ServiceId>) -> Result<MachineKind, Refusal> {
        let ours = self.genesis.service;
        match requested.filter(|requested| *requested != ours) {
            None => Ok(self.machine),
            Some(requested) => Err(not_executed(
                Reason::WrongService,
                format!("this gateway serves service {ours}, not {requested}; check the address"),
            )),
        }
    }

    pub(super) async fn read(&self, body: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        check_size(&body)?;
        self.client.with_timeout(timeout).machine().query(body).await.map_err(call_error)
    }

    pub(super) async fn description(&self, timeout: Duration) -> Result<Bytes, CallError> {
        self.client.with_timeout(timeout).machine().description().await.map_err(call_error)
    }

    pub(super) async fn write(
        &self,
        key: Option<Bytes>,
        body: Bytes,
        timeout: Duration,
        is_replayed: &mut bool,
    ) -> Result<Bytes, CallError> {
        check_size(&body)?;
        let machine = self.client.with_timeout(timeout).machine();
        let result = match key {
            Some(key) => {
                let marked = machine.call_with_key_marked(&String::from_utf8_lossy(&key), body).await;
                *is_replayed = marked.is_replayed;
                marked.result
            }
            None => machine.call(body).await,
        };
        result.map_err(call_error)
    }

    pub(super) async fn watch(
        &self,
        after: Option<u64>,
        prefix: String,
    ) -> Result<BoxStream<'static, Result<Batch, WatchError>>, WatchError> {
        let permit = Arc::clone(&self.watchers).try_acquire_owned().map_err(|_| {
            let message = format!("this gateway has reached its limit of {WATCHERS_MAX} event streams");
            WatchError::Refused(not_executed(Reason::Overloaded, message))
        })?;
        let options = after.into_iter().fold(WatchOptions::default().topic_prefix(prefix), WatchOptions::after);
        let watch = match self.client.with_timeout(EVENTS_TIMEOUT).machine().watch(options).await {
            Ok(watch) => watch,
            Err(error @ ClientWatchError::Refused { .. }) => {
                return Err(match after.zip(self.machine_status().await.ok().map(|status| status.last_event)) {
                    Some((after, newest)) if after > newest => WatchError::BeyondNewest { after, newest },
                    _ => watch_error(error),
                });
            }
            Err(error) => return Err(watch_error(error)),
        };
        let first = Batch { events: Vec::new(), position: watch.position() };
        let rest = stream::unfold(Some((watch, permit, self.is_stopping.subscribe())), |state| async move {
            let (mut watch, permit, mut is_stopping) = state?;
            let events = tokio::select! {
                // A batch without events keeps an idle stream alive.
                next = timeout(KEEP_ALIVE_INTERVAL, watch.next()) => next.ok().transpose().map_err(watch_error),
                _ = is_stopping.wait_for(|is_stopping| *is_stopping) => Err(WatchError::Refused(stopping())),
            };
            let batch = events.map(|event| Batch { events: Vec::from_iter(event), position: watch.position() });
            let state = batch.is_ok().then_some((watch, permit, is_stopping));
            Some((batch, state))
        });
        Ok(stream::iter([Ok(first)]).chain(rest).boxed())
    }
}

fn check_size(body: &[u8]) -> Result<(), CallError> {
    if body.len() > REQUEST_BYTES_MAX { Err(CallError::TooLarge) } else { Ok(()) }
}

fn not_executed(reason: Reason, message: String) -> Refusal {
    Refusal { reason, message, never_proposed: true, leader: None }
}

fn stopping() -> Refusal {
    not_executed(Reason::Stopping, "this gateway is shutting down".to_owned())
}

/// Translates an error of the client library, whose own messages refer to its API.
fn call_error(error: MachineError) -> CallError {
    let uncertain = |reason, cause: String| {
        let message = format!("{cause}; the request may have been executed");
        Refusal { reason, message, never_proposed: false, leader: None }
    };
    CallError::Refused(match error {
        MachineError::Failed(failure) => return CallError::Failed(failure),
        MachineError::Unconfirmed { tried, .. } | MachineError::Client(ClientError::Unknown { tried, .. }) => {
            uncertain(Reason::Deadline, format!("no replica returned a valid receipt in time; tried {tried}"))
        }
        MachineError::Client(ClientError::Lost { reason, .. }) => uncertain(Reason::LeaderLost, reason),
        MachineError::Client(ClientError::Closed) => stopping(),
        error if error.is_certain() => not_executed(Reason::NoLeader, error.to_string()),
        error => uncertain(Reason::LeaderLost, error.to_string()),
    })
}

fn watch_error(error: ClientWatchError) -> WatchError {
    match error {
        ClientWatchError::Compacted { position, compacted, .. } => WatchError::Compacted { after: position, compacted },
        ClientWatchError::Denied(failure) => WatchError::Denied(failure),
        error => WatchError::Refused(not_executed(Reason::NoLeader, error.to_string())),
    }
}
