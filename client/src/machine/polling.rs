//! The source of a watch in the Byzantine model. One replica's stream proves nothing, so the watch reads pages of
//! events through the log, each with a receipt.

use std::time::Duration;

use bytes::Bytes;
use lockstep_proof::{Encoding, EventPage, Request, decode_machine_status};
use lockstep_types::{DecodeError, FailureCode, MachineEvent};
use tokio::time::{Instant, sleep_until};

use super::WatchError;
use crate::{Client, ClientError};

/// The pause after a page that reached the newest event. It doubles with each empty page.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// The pause of an idle watch. Each read costs the service a block.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Paces the reads of one watch.
#[derive(Debug)]
pub(super) struct Poller {
    read_at: Instant,
    pause: Duration,
}

impl Poller {
    /// Checks the position at which a watch starts, and returns it. The default is the newest event.
    pub async fn start(client: &Client, after: Option<u64>) -> Result<(Self, u64), WatchError> {
        let status = read(client, Request::MachineStatus, decode_machine_status).await?;
        let position = after.unwrap_or(status.last_event);
        if position < status.compacted_event {
            // The events from before a restore are below that number, so only a read shows whether they are gone.
            read_page(client, position).await?;
        } else {
            check_position(position, status.compacted_event, status.last_event)?;
        }
        Ok((Poller { read_at: Instant::now(), pause: PAUSE_MIN }, position))
    }

    /// Returns the next events above `position`, which may be none. Dropping the future loses nothing.
    pub async fn next_page(&mut self, client: &Client, position: u64) -> Result<Vec<MachineEvent>, WatchError> {
        sleep_until(self.read_at).await;
        // The rate stays bounded if the read fails or is dropped.
        self.read_at = Instant::now() + self.pause;
        let page = read_page(client, position).await?;
        self.pause = if page.events.is_empty() { (2 * self.pause).min(PAUSE_MAX) } else { PAUSE_MIN };
        let has_more = page.events.last().is_some_and(|event| event.sequence < page.last);
        let delay = if has_more { Duration::ZERO } else { self.pause };
        self.read_at = Instant::now() + delay;
        Ok(page.events)
    }
}

async fn read_page(client: &Client, position: u64) -> Result<EventPage, WatchError> {
    let page = read(client, Request::Events(position), EventPage::decode).await?;
    if page.events.is_empty() {
        check_position(position, page.compacted, page.last)?;
    }
    Ok(page)
}

/// Fails unless a watch can continue after `position`, which must be between `compacted` and `last`.
fn check_position(position: u64, compacted: u64, last: u64) -> Result<(), WatchError> {
    if position < compacted {
        Err(WatchError::Compacted { position, compacted })
    } else if position > last {
        Err(WatchError::Refused { reason: format!("position {position} is beyond the newest event, which is {last}") })
    } else {
        Ok(())
    }
}

async fn read<T>(
    client: &Client,
    request: Request,
    decode: fn(Bytes) -> Result<T, DecodeError>,
) -> Result<T, WatchError> {
    match client.inspect(request, decode).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(failure)) if failure.code == FailureCode::NotAuthorized => Err(WatchError::Denied(failure)),
        Ok(Err(failure)) => Err(WatchError::Refused { reason: failure.to_string() }),
        Err(ClientError::Closed | ClientError::Lost { .. }) => Err(WatchError::Closed),
        Err(ClientError::Unanswered { waited, tried }) => Err(WatchError::Unavailable { waited, tried }),
        Err(ClientError::Rejected { reason } | ClientError::Reply { reason }) => Err(WatchError::Refused { reason }),
        Err(error) => Err(WatchError::Refused { reason: error.to_string() }),
    }
}
