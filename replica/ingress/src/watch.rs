//! Event streams, for both gRPC and server-sent events.
//!
//! A watch is a cursor over the replicated history in the machine's published view. It has no queue: a slow client
//! falls behind, and learns if the history has dropped its next event. Events have the same sequence numbers on every
//! replica, so the cursor is also the token with which a client resumes elsewhere.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use lockstep_machine::{MachineView, Transaction, try_reading};
use lockstep_replica_net::budget::{Account, Charge, Exhausted, Pool};
use lockstep_replica_net::client_limits::WATCH_STREAM_BYTES;
use lockstep_tls::Role;
use lockstep_types::{FailureCode, MachineEvent};
use lockstep_wire::Refusal;
use lockstep_wire::v1::refusal::Reason;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::access::{Access, Denial};
use crate::replica::{Published, Stage};
use crate::stream_health::StreamHealth;
use crate::{Ingress, errors};

/// A batch ends once its topics and payloads have this size.
const BATCH_BYTES: usize = 64 << 10;
/// The most events that one batch examines, whether they match or not.
const BATCH_EVENTS: usize = 512;
/// The interval at which an idle watch checks the replica's health.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest interval between two batches that only move the position past events that did not match.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The longest interval between two batches. Proxies close streams that are silent for longer.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

const UNREADABLE: WatchError = WatchError::Unavailable("cannot read a file of its state");

/// The next part of a stream. It may have no events.
#[derive(Debug, PartialEq, Eq)]
pub struct Batch {
    /// The matching events, in order.
    pub events: Vec<MachineEvent>,
    /// The stream has delivered every matching event up to this sequence number.
    pub position: u64,
}

/// The reason why a watch cannot start or continue.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum WatchError {
    /// The history has dropped the next event.
    #[error(
        "the events after {after} are no longer complete, because the history was compacted or the service was \
         restored; watch after event {compacted} or from now on, and query the current state"
    )]
    Compacted {
        /// The position of the watch.
        after: u64,
        /// The last event that was dropped.
        compacted: u64,
    },
    /// The position is that of an event which does not exist.
    #[error("cannot resume after event {after}, because the newest event is {newest}; check the token and the address")]
    BeyondNewest {
        /// The position of the watch.
        after: u64,
        /// The last event of the service.
        newest: u64,
    },
    /// No topic can have this prefix.
    #[error("a topic prefix must be at most {} visible ASCII characters", Transaction::TOPIC_BYTES_MAX)]
    InvalidPrefix,
    /// The replica has no room for another stream.
    #[error("this replica has reached its limit of event streams (--max-watchers); try another replica")]
    TooManyWatchers,
    /// The service is not accepting requests.
    #[error("{}", .0.message)]
    Refused(Refusal),
    /// The replica cannot deliver events. The text completes "this replica".
    #[error("this replica {0}; resume on another replica")]
    Unavailable(&'static str),
    /// The caller may not see events.
    #[error(transparent)]
    Denied(lockstep_types::Failure),
}

impl From<Exhausted> for WatchError {
    fn from(Exhausted: Exhausted) -> Self {
        WatchError::Unavailable("holds too many responses that clients have not read")
    }
}

impl From<WatchError> for Status {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Compacted { .. } | WatchError::BeyondNewest { .. } => Status::out_of_range(error.to_string()),
            WatchError::Denied(_) => Status::permission_denied(error.to_string()),
            WatchError::InvalidPrefix => Status::invalid_argument(error.to_string()),
            WatchError::TooManyWatchers => Status::resource_exhausted(error.to_string()),
            WatchError::Refused(refusal) if refusal.reason == Reason::Overloaded => errors::status(refusal),
            WatchError::Refused(_) | WatchError::Unavailable(_) => Status::unavailable(error.to_string()),
        }
    }
}

/// One client's stream of events.
pub(crate) struct Watch {
    ingress: Arc<Ingress>,
    published: Published,
    views: watch::Receiver<Option<MachineView>>,
    prefix: String,
    /// The last event that was examined.
    position: u64,
    health: StreamHealth,
    charge: Charge,
    _permit: OwnedSemaphorePermit,
}

impl Watch {
    /// Starts a watch after the given event. `None` starts after everything that is committed now.
    pub async fn start(
        ingress: &Arc<Ingress>,
        access: &Access,
        account: &Account,
        after: Option<u64>,
        prefix: String,
    ) -> Result<Watch, WatchError> {
        access.check_all_keys(Role::Read).map_err(|denial| WatchError::Denied(denial.into()))?;
        if ingress.settings.is_byzantine() {
            return Err(WatchError::Denied(FailureCode::NotAuthorized.into()));
        }
        let published = ingress.check_accepting(None).map_err(WatchError::Refused)?.published.clone();
        // Even an empty request is reserved once etcd's authentication is enabled.
        if ingress.is_reserved(&[]) {
            return Err(WatchError::Denied(Denial::Reserved.into()));
        }

        let _permit = Arc::clone(&ingress.watchers).try_acquire_owned().map_err(|_| WatchError::TooManyWatchers)?;
        let charge = account.admit(Pool::Watches, WATCH_STREAM_BYTES).map_err(|_| WatchError::TooManyWatchers)?;
        ingress.metrics.watchers.inc();
        let ingress = Arc::clone(ingress);
        let views = published.views.clone();
        let mut watch =
            Watch { ingress, published, views, prefix, position: 0, health: StreamHealth::default(), charge, _permit };
        let is_healthy = watch.check_health()?;

        // The token may come from a replica that is ahead of this one, so only a barrier can show that it is wrong. A
        // barrier also waits for an election, and refuses the watch if this replica would deliver nothing new.
        let has_token = |view: &MachineView| is_healthy && after.is_some_and(|after| after <= view.status().last_event);
        let view = match watch.published.view().filter(has_token) {
            Some(view) => view,
            None => watch.ingress.current_view(crate::timeout_of(0)).await.map_err(WatchError::Refused)?,
        };

        let newest = view.status().last_event;
        let compacted = view.status().compacted_event;
        let after = after.unwrap_or(newest);
        if after > newest {
            return Err(WatchError::BeyondNewest { after, newest });
        }
        let is_compacted = try_reading(|| view.events_after(after).is_none()).map_err(|_| UNREADABLE)?;
        if is_compacted {
            return Err(WatchError::Compacted { after, compacted });
        }
        watch.position = after;
        Ok(watch)
    }

    /// Returns the batches. The first one has no events, and the last item is an error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Batch, WatchError>> + Send {
        let first = Batch { events: Vec::new(), position: self.position };
        let rest = stream::unfold(Some(self), |watch| async move {
            let mut watch = watch?;
            match watch.next().await {
                Ok(batch) => Some((Ok(batch), Some(watch))),
                // Without a watch, the stream ends after this item.
                Err(error) => Some((Err(error), None)),
            }
        });
        stream::iter([Ok(first)]).chain(rest)
    }

    /// Waits for matching events, or until an empty batch is due to report progress or to keep the stream alive.
    async fn next(&mut self) -> Result<Batch, WatchError> {
        let reported = self.position;
        let since = Instant::now();
        loop {
            // A long replay must not starve the other clients. Yielding also makes the transport send each batch.
            tokio::task::yield_now().await;
            let is_healthy = self.check_health()?;
            let examined = self.position;
            let read_batch = || ready(read(&mut self.views, examined, &self.prefix));
            let Batch { events, position } = self.charge.account().read_in_turn(read_batch).await?;
            self.position = position;

            let interval = if self.position == reported { KEEP_ALIVE_INTERVAL } else { PROGRESS_INTERVAL };
            if !events.is_empty() || (is_healthy && since.elapsed() >= interval) {
                return Ok(Batch { events, position: self.position });
            }
            let is_caught_up = self.position == examined;
            if is_caught_up {
                tokio::select! {
                    // The channel closes only after draining has begun.
                    Ok(()) = self.views.changed() => {}
                    () = self.ingress.reached(Stage::Draining) => {}
                    () = sleep(CHECK_INTERVAL) => {}
                }
            }
        }
    }

    /// Returns whether this replica can deliver new events, or an error if the client should go elsewhere.
    fn check_health(&mut self) -> Result<bool, WatchError> {
        self.health.check(&self.ingress, &self.published).map_err(WatchError::Unavailable)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.ingress.metrics.watchers.dec();
    }
}

/// Returns the batch after a position in the newest view, and its size.
fn read(
    views: &mut watch::Receiver<Option<MachineView>>,
    after: u64,
    prefix: &str,
) -> Result<(Batch, usize), WatchError> {
    // Do not hold the channel's lock while reading, because the core thread needs it.
    let view = views.borrow_and_update().clone();
    let Some(view) = view else { return Ok((Batch { events: Vec::new(), position: after }, 0)) };
    let compacted = view.status().compacted_event;
    let batch = try_reading(|| view.events_after(after).map(|events| take_batch(events, after, prefix)));
    let batch = batch.map_err(|_| UNREADABLE)?.ok_or(WatchError::Compacted { after, compacted })?;
    let bytes = batch.events.iter().map(|event| event.topic.len() + event.payload.len()).sum();
    Ok((batch, bytes))
}

/// Takes a bounded batch from the events that follow `position`.
fn take_batch(history: impl Iterator<Item = MachineEvent>, position: u64, prefix: &str) -> Batch {
    let mut batch = Batch { events: Vec::new(), position };
    let mut bytes = 0;
    for event in history.take(BATCH_EVENTS) {
        batch.position = event.sequence;
        if event.topic.starts_with(prefix) {
            bytes += event.topic.len() + event.payload.len();
            batch.events.push(event);
        }
        if bytes >= BATCH_BYTES {
            break;
        }
    }
    batch
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(payload_bytes: usize) -> impl Iterator<Item = MachineEvent> {
        (1..).map(move |sequence| MachineEvent {
            sequence,
            topic: if sequence % 2 == 0 { "even" } else { "odd" }.to_owned(),
            payload: vec![0; payload_bytes].into(),
        })
    }

    #[test]
    fn batch_is_bounded_in_size_and_stops_at_its_last_event() {
        let batch = take_batch(history(BATCH_BYTES / 2), 0, "e");
        let sequences: Vec<u64> = batch.events.iter().map(|event| event.sequence).collect();
        assert_eq!((sequences, batch.position), (vec![2, 4], 4));
    }

    #[test]
    fn position_passes_a_bounded_number_of_other_topics() {
        assert_eq!(take_batch(history(1), 0, "none"), Batch { events: Vec::new(), position: BATCH_EVENTS as u64 });
        assert_eq!(take_batch(history(1).take(0), 7, ""), Batch { events: Vec::new(), position: 7 });
    }
}
