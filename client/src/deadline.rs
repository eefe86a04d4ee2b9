//! Gives an absolute deadline to calls that the client may repeat elsewhere. A relative timeout starts only when a
//! replica reads the call, so a frozen replica would execute it however late it wakes.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockstep_wire::limits::{DEADLINE, SERVER_TIME};
use tokio::time::Instant;
use tonic::{Request, Status};

/// The longest life of an attempt. A replica accepts twice as much.
const LIFE_MAX: Duration = Duration::from_secs(30);

/// A replica's time in milliseconds since 1970, and the moment at which the client learned it.
type Reading = (u64, Instant);

/// What the client knows of one replica's clock. A replica tells its time when it refuses a deadline, so the first call
/// on a connection takes a second round trip, and the client's own date never matters.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplicaClock(Arc<Mutex<Option<Reading>>>);

impl ReplicaClock {
    /// Makes a unary call that both sides give up after `timeout`.
    pub(crate) async fn call<M: Clone, T, F: Future<Output = Result<T, Status>>>(
        &self,
        request: Request<M>,
        timeout: Duration,
        send: impl Fn(Request<M>) -> F,
    ) -> Result<T, Status> {
        let end = Instant::now() + timeout;
        let send_with = |reading: Option<Reading>| {
            let (mut copy, now) = (Request::new(request.get_ref().clone()), Instant::now());
            let after = |at: Instant| (end.min(now + LIFE_MAX) - at).as_millis() as u64;
            *copy.metadata_mut() = request.metadata().clone();
            copy.metadata_mut().insert(DEADLINE, reading.map_or(0, |(time, at)| time.saturating_add(after(at))).into());
            copy.set_timeout(end - now);
            send(copy)
        };
        let late = || Status::deadline_exceeded(format!("no answer within {timeout:.1?}"));
        let exchange = async {
            let known = *self.reading();
            let result = send_with(known).await;
            let Some(corrected) = correction(&result) else { return result };
            *self.reading() = Some(corrected);
            let result = send_with(Some(corrected)).await;
            if correction(&result).is_some() { Err(late()) } else { result }
        };
        let result = tokio::time::timeout_at(end, exchange).await.unwrap_or_else(|_| Err(late()));
        if result.is_err() {
            // A reading that arrived late would shorten every further attempt.
            *self.reading() = None;
        }
        result
    }

    fn reading(&self) -> MutexGuard<'_, Option<Reading>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the replica's time if it has refused the deadline.
fn correction<T>(result: &Result<T, Status>) -> Option<Reading> {
    let time = result.as_ref().err()?.metadata().get(SERVER_TIME)?;
    Some((time.to_str().ok()?.parse().ok()?, Instant::now()))
}
