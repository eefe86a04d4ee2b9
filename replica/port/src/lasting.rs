//! Keeps requests that last, such as watches and waits for a lock, from taking what short requests need.
//!
//! Both kinds use the streams of an HTTP/2 connection, the connections of HTTP/1, and memory. A request that lasts
//! needs one of the [`Places`], of which there are fewer than streams or connections. Its memory comes from the pool
//! for watches, and it is refused if either is missing. It could otherwise wait for a release that can never be sent.
//!
//! For example, a connection with 100 streams divides them like this:
//!
//! ```text
//! streams   may be taken by
//! 88        any request
//! 6         channels and short requests
//! 6         short requests
//! ```

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lockstep_replica_net::budget::Charge;
use lockstep_replica_net::client_limits::SPARE_STREAMS;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::codegen::http::Request;
use tonic::codegen::http::header::CONTENT_LENGTH;

use crate::router::Target;
use crate::{etcd, http};

/// The explanation for a client whose request gets no place or no memory.
pub(crate) const NO_ROOM: &str = "this replica has no room for another long-lived request; try another replica";

/// How long a request stays open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifetime {
    /// It ends by itself, if its client reads the response.
    Short,
    /// It is a stream of events, which the ingress charges to the pool for watches.
    Events,
    /// It is a stream without which a client cannot make its short requests or keep its leases.
    Channel,
    /// It is a stream about the replica itself. A connection needs one for its health checks, and few have more.
    Updates,
    /// It is short until its front end calls [`Wait::begin`].
    MayWait,
}

impl Lifetime {
    /// Classifies a request by its target, its path and its headers.
    #[inline]
    pub fn of<B>(target: Target, request: &Request<B>) -> Self {
        let path = request.uri().path();
        match target {
            Target::Watch => Lifetime::Events,
            Target::Exchange | Target::Submit => Lifetime::Channel,
            Target::Health if path.ends_with("/Watch") => Lifetime::Updates,
            Target::Control if path.ends_with("/AwaitOutbox") => Lifetime::Channel,
            Target::Backup if path.ends_with("/ReadSnapshot") => Lifetime::Channel,
            Target::Other if path.starts_with("/grpc.reflection.") => Lifetime::Updates,
            Target::Etcd { .. } => match path {
                "/etcdserverpb.Lease/LeaseKeepAlive" => Lifetime::Channel,
                "/etcdserverpb.Watch/Watch"
                | "/v3lockpb.Lock/Lock"
                | "/v3electionpb.Election/Campaign"
                | "/v3electionpb.Election/Observe" => Lifetime::MayWait,
                _ => Lifetime::Short,
            },
            Target::Http { .. } if path == http::EVENTS || path.starts_with(http::SUBSCRIBE) => Lifetime::Events,
            Target::Http { .. } => match etcd::without_version(path) {
                // The stream ends with its body, and most clients send a single renewal.
                Some("lease/keepalive") if !request.headers().contains_key(CONTENT_LENGTH) => Lifetime::Channel,
                Some("watch" | "lock/lock" | "election/campaign" | "election/observe") => Lifetime::MayWait,
                _ => Lifetime::Short,
            },
            _ => Lifetime::Short,
        }
    }
}

/// The part of the streams or connections that lasting requests may take. Clones share it.
#[derive(Clone)]
pub(crate) struct Places {
    common: Arc<Semaphore>,
    /// The further places that only a [`Lifetime::Channel`] gets.
    channels: Arc<Semaphore>,
}

/// There is no place for a request.
pub(crate) struct NoPlace;

impl Places {
    /// Reserves an eighth of `total` streams or connections, and at least one of several.
    pub fn among(total: usize) -> Self {
        let reserved = (total / 8).clamp(1, SPARE_STREAMS);
        let common = total.saturating_sub(reserved).clamp(1, Semaphore::MAX_PERMITS);
        let channels = reserved / 2;
        assert!(total <= 1 || common + channels < total, "lasting requests must leave room for a short one");
        Places { common: Arc::new(Semaphore::new(common)), channels: Arc::new(Semaphore::new(channels)) }
    }

    /// Returns the place of a request that lasts from its start. One that may wait gets a [`Wait`] as an extension.
    #[inline]
    pub fn admit<B>(
        &self,
        lifetime: Lifetime,
        request: &mut Request<B>,
    ) -> Result<Option<OwnedSemaphorePermit>, NoPlace> {
        let take = |places: &Arc<Semaphore>| Arc::clone(places).try_acquire_owned().map_err(|_| NoPlace);
        match lifetime {
            Lifetime::Short => Ok(None),
            Lifetime::Events | Lifetime::Updates => take(&self.common).map(Some),
            Lifetime::Channel => take(&self.common).or_else(|_| take(&self.channels)).map(Some),
            Lifetime::MayWait => {
                let state = WaitState { places: Arc::clone(&self.common), place: None, charges: Vec::new() };
                request.extensions_mut().insert(Wait(Arc::new(Mutex::new(state))));
                Ok(None)
            }
        }
    }
}

/// The resources of a request that may come to wait for other clients. Its front end keeps a clone until it ends.
#[derive(Clone)]
pub struct Wait(Arc<Mutex<WaitState>>);

struct WaitState {
    places: Arc<Semaphore>,
    place: Option<OwnedSemaphorePermit>,
    charges: Vec<Charge>,
}

impl Wait {
    /// Keeps memory of the pools for short requests until the wait begins.
    pub fn hold(&self, charge: Charge) {
        self.state().charges.push(charge);
    }

    /// Takes a place and releases the held memory. The caller must have charged it to the pool for watches.
    ///
    /// # Errors
    /// All places for long-lived requests are taken.
    pub fn begin(&self) -> Result<(), Status> {
        let mut state = self.state();
        if state.place.is_none() {
            let place = Arc::clone(&state.places).try_acquire_owned();
            state.place = Some(place.map_err(|_| Wait::refusal())?);
        }
        state.charges = Vec::new();
        Ok(())
    }

    /// Returns the error for a request that cannot wait.
    pub fn refusal() -> Status {
        Status::unavailable(format!("lockstep: {NO_ROOM}"))
    }

    fn state(&self) -> MutexGuard<'_, WaitState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_leave_places_for_channels_and_both_for_short_requests() {
        for (total, expected) in [(1, [1, 0]), (2, [1, 0]), (16, [14, 1]), (100, [88, 6]), (2076, [1820, 128])] {
            let places = Places::among(total);
            let taken = [Lifetime::Events, Lifetime::Channel].map(|lifetime| {
                Vec::from_iter(std::iter::from_fn(|| places.admit(lifetime, &mut Request::new(())).ok()))
            });
            assert_eq!(taken.each_ref().map(Vec::len), expected, "{total}");
        }
    }
}
