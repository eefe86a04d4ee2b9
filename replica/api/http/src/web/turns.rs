//! Limits the requests of a visitor that are executing, so that it cannot fill a block or the threads for queries.
//!
//! A rate counts requests, but one that runs out of steps costs a thousand ordinary ones, and any trap counts as much
//! in its block's budget. Such a request therefore keeps its turn for a pause after it has ended.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use lockstep_replica_ingress::call::CallError;
use lockstep_replica_port::http::ApiError;
use lockstep_types::FailureCode::{
    InvalidEvent, KeyTooLarge, OutOfMemory, OutOfSteps, ReadOnly, ReplyTooLarge, StackOverflow, Trapped, ValueTooLarge,
    WritesTooLarge,
};
use lockstep_wire::v1::refusal::Reason;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

/// The fewest turns of a visitor.
const TURNS_MIN: u32 = 5;
/// The time for which a request waits for a turn.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The time for which a costly request keeps its turn.
const PAUSE: Duration = Duration::from_secs(2);

/// Returns the turns of a visitor. They let it reach its rate as long as a request takes at most 100 ms.
pub(super) fn for_rate(per_second: u32) -> Arc<Semaphore> {
    Arc::new(Semaphore::new((per_second / 10).max(TURNS_MIN) as usize))
}

/// The right to execute one request. Unless it is [ended](Self::end), it is kept for the pause: a request can still
/// execute after its client has left.
pub(crate) struct Turn(Option<OwnedSemaphorePermit>);

impl Turn {
    pub(super) async fn take(turns: Arc<Semaphore>) -> Result<Self, ApiError> {
        let Ok(Ok(permit)) = timeout(WAIT_MAX, turns.acquire_owned()).await else {
            let message = "earlier requests of this client are slow, or have made the state machine trap";
            return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, "rate_limited", message));
        };
        Ok(Turn(Some(permit)))
    }

    /// Gives the turn back, at once unless the request has failed in a costly way.
    pub fn end(mut self, error: Option<&CallError>) {
        if !error.is_some_and(is_costly) {
            // This releases the permit, and leaves nothing for `drop` to keep.
            self.0 = None;
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let (Some(permit), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(async move {
                sleep(PAUSE).await;
                drop(permit);
            });
        }
    }
}

fn is_costly(error: &CallError) -> bool {
    match error {
        CallError::Failed(failure) => {
            matches!(failure.code, Trapped | OutOfSteps | OutOfMemory | StackOverflow | ReadOnly)
                || matches!(failure.code, KeyTooLarge | ValueTooLarge | ReplyTooLarge | WritesTooLarge | InvalidEvent)
        }
        // A client can choose a deadline that hides the result.
        CallError::Refused(refusal) => refusal.reason == Reason::Deadline,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use lockstep_types::FailureCode;
    use tokio::time::Instant;

    use super::*;

    /// Returns the time that a visitor needs to start one request more than it has turns.
    async fn delay(end: impl Fn(Turn)) -> Duration {
        let (turns, started) = (for_rate(50), Instant::now());
        for _ in 0..=TURNS_MIN {
            end(Turn::take(Arc::clone(&turns)).await.unwrap());
        }
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn only_traps_and_abandoned_requests_delay_the_next() {
        let failing = |code: FailureCode| move |turn: Turn| turn.end(Some(&CallError::Failed(code.into())));
        assert_eq!(delay(|turn| turn.end(None)).await, Duration::ZERO);
        assert_eq!(delay(failing(FailureCode::Rejected)).await, Duration::ZERO);
        assert_eq!(delay(failing(OutOfSteps)).await, PAUSE);
        assert_eq!(delay(drop).await, PAUSE);
    }
}
