//! A stream of a state machine's events that moves between replicas by itself.

use std::collections::VecDeque;
use std::time::Duration;

use lockstep_tls::Certificates;
use lockstep_types::{Failure, MachineEvent};
use lockstep_wire::v1::admin_client::AdminClient;
use lockstep_wire::v1::machine_client::MachineClient;
use lockstep_wire::{convert, limits, v1};
use thiserror::Error;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tracing::debug;

use super::Retry;
use super::polling::Poller;
use crate::client::whole_millis;
use crate::connection::describe_status;
use crate::rotation::{Replica, Rotation};
use crate::{Client, denial, endpoint};

/// How long one replica may take to confirm the start of a watch.
const START_TIMEOUT: Duration = Duration::from_secs(3);

/// Selects the events of a [`Watch`]. The default is every event that is committed after the watch starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchOptions {
    after: Option<u64>,
    topic_prefix: String,
}

impl WatchOptions {
    /// Starts with the event after `position`, which is an event's sequence number or a [`Watch::position`]. 0 starts
    /// with the first event ever.
    #[must_use]
    pub fn after(mut self, position: u64) -> Self {
        self.after = Some(position);
        self
    }

    /// Restricts the watch to topics that start with `prefix`.
    #[must_use]
    pub fn topic_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.topic_prefix = prefix.into();
        self
    }
}

/// The reason why a watch delivered no event.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The service has dropped the next event from its history. Read the current state with a query, and watch again.
    #[error(
        "the event history was compacted: the watch is at {position}, but events up to {compacted} were dropped, or \
             skipped by a restore"
    )]
    #[non_exhaustive]
    Compacted {
        /// The position of the watch.
        position: u64,
        /// The oldest position after which a watch can start.
        compacted: u64,
    },
    /// A replica refused the watch, for example because the position is beyond the newest event.
    #[error("the watch was refused: {reason}")]
    #[non_exhaustive]
    Refused {
        /// The replica's explanation.
        reason: String,
    },
    /// The client's certificate or key does not permit a watch.
    #[error(transparent)]
    Denied(Failure),
    /// No replica served the watch within the client's timeout. [`Watch::next`] can be called again.
    #[error(
        "no replica served the watch within {waited:?}; tried {tried}; \
         run `lockstep status` to check that the service is ready"
    )]
    #[non_exhaustive]
    Unavailable {
        /// How long the call waited.
        waited: Duration,
        /// Each replica and its last response or error.
        tried: String,
    },
    /// The client was closed.
    #[error("the client is closed")]
    Closed,
}

/// A state machine's events in order, obtained from [`Machine::watch`](crate::Machine::watch). If its replica fails,
/// the watch resumes on another one without a gap or a duplicate.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    /// `after` is the position up to which events have been received. It is set once the watch has started.
    options: WatchOptions,
    /// The events that have been received but not delivered.
    received: VecDeque<MachineEvent>,
    stream: Option<(Replica, Streaming<v1::WatchResponse>)>,
    rotation: Rotation,
    /// Takes the place of the stream in the Byzantine model.
    poller: Option<Poller>,
}

impl Watch {
    pub(super) async fn start(client: Client, options: WatchOptions) -> Result<Self, WatchError> {
        let mut watch = Watch {
            client,
            options,
            received: VecDeque::new(),
            stream: None,
            rotation: Rotation::default(),
            poller: None,
        };
        if watch.client.signing.is_some() {
            let (poller, position) = Poller::start(&watch.client, watch.options.after).await?;
            watch.poller = Some(poller);
            watch.options.after = Some(position);
        } else {
            watch.connect(&mut Retry::within(watch.client.timeout())).await?;
        }
        Ok(watch)
    }

    /// Returns the resume token. [`next`](Self::next) has returned every matching event up to this sequence number, and
    /// no later one.
    pub fn position(&self) -> u64 {
        match self.received.front() {
            Some(undelivered) => undelivered.sequence - 1,
            None => self.options.after.unwrap_or(0),
        }
    }

    /// Waits for the next event. Dropping the future loses no event.
    ///
    /// # Errors
    /// See [`WatchError`].
    pub async fn next(&mut self) -> Result<MachineEvent, WatchError> {
        loop {
            if let Some(event) = self.received.pop_front() {
                return Ok(event);
            }
            if let Some(poller) = &mut self.poller {
                let events = poller.next_page(&self.client, self.options.after.unwrap_or(0)).await?;
                for event in events {
                    self.options.after = Some(event.sequence);
                    // Unlike a stream, a page has the events of all topics.
                    if event.topic.starts_with(&self.options.topic_prefix) {
                        self.received.push_back(event);
                    }
                }
                continue;
            }
            let Some((replica, stream)) = &mut self.stream else {
                let mut retry = Retry::within(self.client.timeout());
                // The pause bounds the rate of reconnections to a replica that ends every stream at once.
                retry.pause().await;
                self.connect(&mut retry).await?;
                continue;
            };
            match response(stream).await {
                Ok(response) => self.receive(response),
                // The reconnection also classifies errors that are final, such as a compaction.
                Err(status) => {
                    debug!(replica = replica.name, %status, "watch interrupted");
                    self.rotation.failed(replica, describe_status(&status));
                    self.stream = None;
                }
            }
        }
    }

    /// Queues the events that are new, and advances the position.
    fn receive(&mut self, response: v1::WatchResponse) {
        let mut position = self.options.after.unwrap_or(0);
        for event in response.events {
            if event.sequence > position {
                position = event.sequence;
                self.received.push_back(event.into());
            }
        }
        self.options.after = Some(position.max(response.position));
    }

    /// Tries the replicas in turn until one has started a stream at the current position.
    async fn connect(&mut self, retry: &mut Retry) -> Result<(), WatchError> {
        loop {
            let replicas = self.client.replicas().await.ok_or(WatchError::Closed)?;
            let tls = replicas.tls.clone();
            if let Some(replica) = self.rotation.next(replicas) {
                let timeout = START_TIMEOUT.min(retry.remaining());
                match tokio::time::timeout(timeout, open(&replica, tls.as_ref(), &self.options)).await {
                    Ok(Ok((first, stream))) => {
                        self.receive(first);
                        self.stream = Some((replica, stream));
                        return Ok(());
                    }
                    Ok(Err(OpenError::Final(error))) => return Err(error),
                    Ok(Err(OpenError::Transient(reason))) => self.rotation.failed(&replica, reason),
                    Err(_) => self.rotation.failed(&replica, format!("no answer within {timeout:.1?}")),
                }
            }
            if self.rotation.is_denied() {
                let waited = whole_millis(self.client.timeout().saturating_sub(retry.remaining()));
                return Err(WatchError::Unavailable { waited, tried: self.rotation.tried() });
            }
            if !retry.pause().await {
                return Err(WatchError::Unavailable { waited: self.client.timeout(), tried: self.rotation.tried() });
            }
        }
    }
}

/// The reason why a replica did not start a watch.
enum OpenError {
    /// Another replica may succeed.
    Transient(String),
    Final(WatchError),
}

async fn response(stream: &mut Streaming<v1::WatchResponse>) -> Result<v1::WatchResponse, Status> {
    stream.message().await?.ok_or_else(|| Status::unavailable("the replica closed the stream"))
}

/// Starts a stream and waits for its first response.
async fn open(
    replica: &Replica,
    tls: Option<&Certificates>,
    options: &WatchOptions,
) -> Result<(v1::WatchResponse, Streaming<v1::WatchResponse>), OpenError> {
    // A watch has its own connection. On a shared one, unread events would use up the flow-control window of the calls.
    let channel = endpoint::channel(&replica.address.to_string(), tls).map_err(OpenError::Transient)?;
    let mut client = MachineClient::new(channel.clone()).max_decoding_message_size(limits::FRAME_BYTES_MAX);
    let request = v1::WatchRequest {
        after: options.after,
        topic_prefix: options.topic_prefix.clone(),
        service_id: replica.service.map(|id| convert::id_bytes(id.as_bytes())).unwrap_or_default(),
    };
    let opened = async {
        let mut stream = client.watch(request).await?.into_inner();
        Ok((response(&mut stream).await?, stream))
    };
    match opened.await {
        Ok(opened) => Ok(opened),
        Err(status) if !replica.has_sent(&status) => Err(OpenError::Transient(describe_status(&status))),
        Err(status) => Err(classify(&status, options.after.unwrap_or(0), channel).await),
    }
}

/// Decides whether a replica's refusal of a watch at `position` is final.
async fn classify(status: &Status, position: u64, channel: Channel) -> OpenError {
    let refused = |reason: &str| OpenError::Final(WatchError::Refused { reason: reason.to_owned() });
    match status.code() {
        // The same code stands for a position that is too old and for one that is too new.
        Code::OutOfRange => {
            let machine = match AdminClient::new(channel).status(v1::StatusRequest {}).await {
                Ok(response) => response.into_inner().machine.unwrap_or_default(),
                Err(status) => return OpenError::Transient(describe_status(&status)),
            };
            if position > machine.last_event {
                refused(status.message())
            } else if position < machine.compacted_event {
                OpenError::Final(WatchError::Compacted { position, compacted: machine.compacted_event })
            } else {
                // The status is older than the state that refused the watch.
                OpenError::Transient(status.message().to_owned())
            }
        }
        Code::InvalidArgument => refused(status.message()),
        Code::PermissionDenied => OpenError::Final(WatchError::Denied(denial::from_status(status))),
        Code::Unimplemented => OpenError::Transient("the replica's release does not support watches".to_owned()),
        _ => OpenError::Transient(describe_status(status)),
    }
}
