//! Gives an absolute deadline to calls that the client may repeat elsewhere. A relative timeout starts only when a
//! replica reads the call, so a frozen replica would execute it however late it wakes.
//!
//! The deadline is in the replica's time. The client adds the time that passes on its own monotonic clock:
//!
//! ```text
//! client's clock   event
//! 10 s             the replica tells its time, 5,000,000 ms
//! 12 s             a call with a timeout of 1 s starts
//! 13 s             the call ends, so its deadline is 5,000,000 + (13 - 10) * 1,000 = 5,003,000 ms
//! ```

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockstep_wire::limits::{DEADLINE, SERVER_TIME};
use lockstep_wire::v1::LocateRequest;
use lockstep_wire::v1::client_client::ClientClient;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// The longest life of an attempt. A replica accepts a minute, and the rest allows for its clock to be corrected.
const LIFE_MAX: Duration = Duration::from_secs(55);

/// A replica's time in milliseconds since 1970, and the moment at which the client learned it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    replica_millis: u64,
    learned_at: Instant,
}

impl Reading {
    /// Reads the response to `Locate`. A release that tells no time also ignores deadlines, so any time will do.
    pub(crate) fn of_locate(metadata: &MetadataMap) -> Self {
        Self::of(metadata).unwrap_or(Reading { replica_millis: 0, learned_at: Instant::now() })
    }

    fn of(metadata: &MetadataMap) -> Option<Self> {
        let text = metadata.get(SERVER_TIME)?.to_str().ok()?;
        let replica_millis = text.parse().ok()?;
        Some(Reading { replica_millis, learned_at: Instant::now() })
    }
}

/// What the client knows of one replica's clock, so that its own date never matters. A replica tells its time in the
/// response to `Locate`, and when it refuses a deadline.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaClock {
    channel: Channel,
    reading: Arc<Mutex<Option<Reading>>>,
    /// Whether the replica told its time when it was connected, as every release since 0.1.2 does.
    pub(crate) is_told: bool,
}

impl ReplicaClock {
    pub(crate) fn new(channel: Channel, reading: Option<Reading>) -> Self {
        let is_told = reading.is_some_and(|reading| reading.replica_millis > 0);
        ReplicaClock { channel, reading: Arc::new(Mutex::new(reading)), is_told }
    }

    /// Makes a unary call that both sides give up after `timeout`.
    pub(crate) async fn call<M: Clone, T, F: Future<Output = Result<T, Status>>>(
        &self,
        request: Request<M>,
        timeout: Duration,
        send: impl Fn(Request<M>) -> F,
    ) -> Result<T, Status> {
        let end = Instant::now() + timeout;
        let send_with = |reading: Reading| {
            *self.reading() = Some(reading);
            let mut copy = Request::new(request.get_ref().clone());
            let now = Instant::now();
            let expires_at = end.min(now + LIFE_MAX);
            let since_reading = expires_at - reading.learned_at;
            let replica_deadline = reading.replica_millis.saturating_add(since_reading.as_millis() as u64);
            *copy.metadata_mut() = request.metadata().clone();
            copy.metadata_mut().insert(DEADLINE, replica_deadline.into());
            copy.set_timeout(end - now);
            send(copy)
        };
        let late = || Status::deadline_exceeded(format!("no answer within {timeout:.1?}"));

        // A replica that refuses the deadline tells its time, and gets one more attempt with that time.
        let exchange = async {
            let reading = self.current().await?;
            let result = send_with(reading).await;
            let Some(corrected) = correction(&result) else { return result };
            let result = send_with(corrected).await;
            if correction(&result).is_some() { Err(late()) } else { result }
        };
        let result = tokio::time::timeout_at(end, exchange).await.unwrap_or_else(|_| Err(late()));

        let has_timed_out =
            result.as_ref().is_err_and(|status| matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled));
        if has_timed_out {
            // A reading that arrived late would shorten every further attempt.
            *self.reading() = None;
        }
        result
    }

    /// Returns the last reading, or else asks the replica for its time.
    async fn current(&self) -> Result<Reading, Status> {
        if let Some(known) = *self.reading() {
            return Ok(known);
        }
        let response = ClientClient::new(self.channel.clone()).locate(LocateRequest {}).await?;
        Ok(Reading::of_locate(response.metadata()))
    }

    fn reading(&self) -> MutexGuard<'_, Option<Reading>> {
        self.reading.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the replica's time if it has refused the deadline.
fn correction<T>(result: &Result<T, Status>) -> Option<Reading> {
    let Err(status) = result else { return None };
    Reading::of(status.metadata())
}
