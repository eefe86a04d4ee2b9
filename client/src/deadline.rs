//! Gives an absolute deadline to calls that the client may repeat elsewhere. A relative timeout starts only when a
//! replica reads the call, so a frozen replica would execute it however late it wakes.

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
pub(crate) struct Reading(u64, Instant);

impl Reading {
    /// Reads the response to `Locate`. A release that tells no time also ignores deadlines, so any time will do.
    pub(crate) fn of_locate(metadata: &MetadataMap) -> Self {
        Self::of(metadata).unwrap_or(Reading(0, Instant::now()))
    }

    fn of(metadata: &MetadataMap) -> Option<Self> {
        Some(Reading(metadata.get(SERVER_TIME)?.to_str().ok()?.parse().ok()?, Instant::now()))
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
        let is_told = reading.is_some_and(|Reading(time, _)| time > 0);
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
        let send_with = |reading @ Reading(time, at): Reading| {
            *self.reading() = Some(reading);
            let (mut copy, now) = (Request::new(request.get_ref().clone()), Instant::now());
            let life = end.min(now + LIFE_MAX) - at;
            *copy.metadata_mut() = request.metadata().clone();
            copy.metadata_mut().insert(DEADLINE, time.saturating_add(life.as_millis() as u64).into());
            copy.set_timeout(end - now);
            send(copy)
        };
        let late = || Status::deadline_exceeded(format!("no answer within {timeout:.1?}"));
        let exchange = async {
            let result = send_with(self.current().await?).await;
            let Some(corrected) = correction(&result) else { return result };
            let result = send_with(corrected).await;
            if correction(&result).is_some() { Err(late()) } else { result }
        };
        let result = tokio::time::timeout_at(end, exchange).await.unwrap_or_else(|_| Err(late()));
        if result.as_ref().is_err_and(|status| matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled)) {
            // A reading that arrived late would shorten every further attempt.
            *self.reading() = None;
        }
        result
    }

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
    Reading::of(result.as_ref().err()?.metadata())
}
