//! Live queries: a subscriber gets the result of a query, and a new one whenever something that it has read changes.
//!
//! | Module | Subject |
//! |---|---|
//! | `source` | One run of a query on a replica or through a gateway |
//! | `changes` | Which waiting queries a block wakes |
//! | `feed` | The task that repeats a query for its subscribers |
//! | `share` | The memory and the turns of one client |

mod changes;
mod feed;
mod share;
mod source;

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use lockstep_machine::MachineKind;
use lockstep_replica_net::budget::{Account, Pool};
use lockstep_replica_net::client_limits::WATCH_STREAM_BYTES;
use lockstep_types::{Caller, Digest, Failure, FailureCode};
use lockstep_wire::Refusal;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub use changes::Changes;
use feed::{Feeds, Membership, Update};
pub use share::Share;
use share::{BEYOND_SHARE, Held, Quota};
use source::Source;

use crate::access::Access;
use crate::backend::Backend;
use crate::call::CallError;
use crate::gateway::stopping;
use crate::replica::Stage;
use crate::stream_health::StreamHealth;
use crate::watch::{KEEP_ALIVE_INTERVAL, WatchError};

/// The memory of a subscription, apart from its query and its feed.
const SUBSCRIPTION_BYTES: usize = 1 << 10;
/// The memory of the subscriptions of all visitors on a gateway.
const GATEWAY_BYTES: usize = 192 << 20;
/// The interval at which a stream checks the replica's health.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before a query runs again whose result has not fitted into its client's share.
const BEYOND_SHARE_PAUSE: Duration = Duration::from_secs(5);

/// An item of a stream of subscriptions.
#[derive(Debug)]
pub enum News {
    /// The position of a query among those of the stream, and its new result.
    Result(usize, Result<Bytes, Failure>),
    /// The stream is alive.
    Nothing,
}

/// The live queries of one replica or gateway.
pub struct Live {
    backend: Backend,
    feeds: Arc<Feeds>,
    of_visitors: Arc<Quota>,
}

impl Live {
    /// Returns the live queries of a backend that has none yet.
    pub fn new(backend: Backend) -> Self {
        let of_visitors = Arc::new(Quota::new(match &backend {
            Backend::Replica(ingress) => ingress.limits.bytes(Pool::Watches) / 4 * 3,
            Backend::Gateway(_) => GATEWAY_BYTES,
        }));
        Live { feeds: Arc::new(Feeds::new(Source::new(&backend))), backend, of_visitors }
    }

    /// Returns a new share for a user, or for the guests at one address.
    pub fn visitor_share(&self) -> Arc<Share> {
        Share::of_visitor(&self.of_visitors)
    }

    /// Starts a stream with the results of some queries. It is of no use after its first error.
    ///
    /// # Errors
    /// The service takes no such queries from this caller, or there is no memory for them.
    pub fn subscribe(
        &self,
        access: &Access,
        account: &Account,
        share: &Arc<Share>,
        queries: Vec<Bytes>,
    ) -> Result<BoxStream<'static, Result<News, WatchError>>, CallError> {
        if self.backend.accepting(None).map_err(CallError::Refused)? != MachineKind::Wasm {
            let detail = "only your own state machine has live queries".into();
            return Err(CallError::Failed(Failure { code: FailureCode::Rejected, detail }));
        }
        queries.iter().try_for_each(|query| access.check_read(query))?;
        let bytes = WATCH_STREAM_BYTES + queries.iter().map(|query| SUBSCRIPTION_BYTES + query.len()).sum::<usize>();
        let place = share.open_stream().map_err(CallError::Refused)?;
        let held = Arc::new(Held::new(share, account, bytes).map_err(CallError::Refused)?);
        let caller = access.caller().cloned().unwrap_or_default();
        let subscriptions = queries.into_iter().enumerate().map(|(position, query)| {
            let (feeds, caller, held) = (Arc::clone(&self.feeds), caller.clone(), Arc::clone(&held));
            let subscription =
                Subscription { feeds, caller, query, held, membership: None, is_beyond_share: false, last: None };
            let results = stream::unfold(subscription, |mut it| async move { Some((it.next().await, it)) });
            results.map(move |next| next.map(|it| News::Result(position, it)).map_err(WatchError::Refused)).boxed()
        });
        let signs = vital_signs(self.backend.clone()).inspect(move |_| _ = &place);
        Ok(stream::select(stream::select_all(subscriptions), signs).boxed())
    }
}

struct Subscription {
    feeds: Arc<Feeds>,
    caller: Caller,
    query: Bytes,
    /// The memory of the whole stream.
    held: Arc<Held>,
    membership: Option<Membership>,
    is_beyond_share: bool,
    /// The digest of the last result.
    last: Option<Digest>,
}

impl Subscription {
    /// Waits for a result that differs from the last one.
    async fn next(&mut self) -> Result<Result<Bytes, Failure>, Refusal> {
        loop {
            if std::mem::take(&mut self.is_beyond_share) {
                sleep(BEYOND_SHARE_PAUSE).await;
            }
            let received = match self.receive().await {
                // The other queries of the stream go on.
                Err(refusal) if refusal.message == BEYOND_SHARE => {
                    (self.membership, self.is_beyond_share) = (None, true);
                    Some(Err(Failure { code: FailureCode::Busy, detail: BEYOND_SHARE.into() }))
                }
                received => received?,
            };
            let Some(result) = received else { continue };
            let digest = Some(source::digest(&result));
            if std::mem::replace(&mut self.last, digest) != digest {
                return Ok(result);
            }
        }
    }

    async fn receive(&mut self) -> Result<Option<Result<Bytes, Failure>>, Refusal> {
        let Some(Membership { updates, runs_before }) = &mut self.membership else {
            // A stream whose client does not read is not polled, so it must not hold a turn itself. The set ends the
            // task together with the stream, which pays for the query.
            let (mut task, held) = (JoinSet::new(), self.held.another(0)?);
            task.spawn(Arc::clone(&self.feeds).join(self.caller.clone(), self.query.clone(), held));
            let (result, _held, membership) = task.join_next().await.and_then(Result::ok).ok_or_else(stopping)??;
            self.membership = Some(membership);
            return Ok(Some(result));
        };
        updates.changed().await.map_err(|_| stopping())?;
        let update = updates.borrow_and_update().clone();
        match update {
            Update::Result(run, result) => Ok((run > *runs_before).then_some(result)),
            Update::Refused(refusal) => Err(refusal),
            Update::Split => {
                self.membership = None;
                Ok(None)
            }
        }
    }
}

/// Returns the items that keep an idle stream alive, and an error once the backend would not notice a change.
fn vital_signs(backend: Backend) -> impl Stream<Item = Result<News, WatchError>> {
    const CHECKS_PER_SIGN: u64 = KEEP_ALIVE_INTERVAL.as_secs() / CHECK_INTERVAL.as_secs();
    let checks = stream::unfold((backend, StreamHealth::for_queries()), |(backend, mut health)| async move {
        let checked = match &backend {
            Backend::Replica(ingress) => {
                let _ = timeout(CHECK_INTERVAL, ingress.reached(Stage::Draining)).await;
                let check = |running: &crate::replica::Running| health.check(ingress, &running.published);
                ingress.running().map_or(Ok(true), check).map_err(WatchError::Unavailable)
            }
            Backend::Gateway(gateway) => match timeout(CHECK_INTERVAL, gateway.stopped()).await {
                Ok(()) => Err(WatchError::Refused(stopping())),
                Err(_) => Ok(true),
            },
        };
        Some((checked, (backend, health)))
    });
    checks.zip(stream::iter(1..)).filter_map(|(checked, count)| {
        ready((checked.is_err() || count % CHECKS_PER_SIGN == 0).then(|| checked.map(|_| News::Nothing)))
    })
}
