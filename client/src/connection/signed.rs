//! The stream of frames and receipts on a connection to a replica of a Byzantine service.

use std::sync::Arc;
use std::time::Duration;

use lockstep_proof::{FRAME_BYTES_MAX, RECEIPT_BYTES_TARGET};
use lockstep_session::Target;
use lockstep_session::signed::{FrameNumber, Hint, Response};
use lockstep_types::Epoch;
use lockstep_wire::limits::{ACCEPT_QUORUM, ANNOUNCE_EPOCHS};
use lockstep_wire::v1;
use lockstep_wire::v1::byzantine_client::ByzantineClient;
use lockstep_wire::v1::submit_response::{Hint as WireHint, Result as WireResult};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

use super::{Cause, Event, Link, Located, Outbound};

/// The number of frames that may wait for a replica to read them.
const QUEUED_FRAMES_MAX: usize = 1024;
/// The number of one replica's responses that may wait for the driver.
const QUEUED_RESPONSES_MAX: usize = 64;
/// The maximum size of a response. A reply is at most a little larger than a frame.
const RESPONSE_BYTES_MAX: usize = FRAME_BYTES_MAX + 2 * RECEIPT_BYTES_TARGET;
/// The timeout of a `GetEpochs` call.
const EPOCHS_TIMEOUT: Duration = Duration::from_secs(5);
/// The status of a replica that has refused the client's key.
pub(crate) const UNAUTHORIZED: &str = "it reports that the client's key is not authorized";

impl Link {
    /// Queues a frame. If the replica has stopped reading, the frame is dropped and its requests time out.
    pub(crate) fn submit(&self, request: v1::SubmitRequest) {
        if let Outbound::Signed(frames) = &self.outbound {
            let _ = frames.try_send(request);
        }
    }

    /// Starts a `GetEpochs` call, whose result arrives as [`Event::Signed`].
    pub(crate) fn fetch_epochs(
        &self,
        target: Target,
        number: FrameNumber,
        epoch: Epoch,
        events: mpsc::UnboundedSender<Event>,
    ) {
        let mut client = ByzantineClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        tokio::spawn(async move {
            let call = client.get_epochs(v1::GetEpochsRequest { epoch: epoch.get() });
            let changes = match tokio::time::timeout(EPOCHS_TIMEOUT, call).await {
                Ok(Ok(page)) => Some(page.into_inner().changes),
                Ok(Err(_)) | Err(_) => None,
            };
            let response = Response::Epochs(number, changes);
            let _ = events.send(Event::Signed { target, response, status: None, permit: None });
        });
    }
}

/// Reports the connection as established, and passes on its responses until the stream ends.
pub(super) async fn exchange(
    target: Target,
    channel: Channel,
    polls: Channel,
    located: Located,
    events: &mpsc::UnboundedSender<Event>,
) -> Result<(), Cause> {
    let mut client = ByzantineClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let (frames, outbound) = mpsc::channel(QUEUED_FRAMES_MAX);
    let link = Link::new(Outbound::Signed(frames), channel, polls, &located);
    let _ = events.send(Event::Up { target, link, located });

    let mut request = Request::new(ReceiverStream::new(outbound));
    for option in [ACCEPT_QUORUM, ANNOUNCE_EPOCHS] {
        request.metadata_mut().insert(option, MetadataValue::from_static("true"));
    }
    let response = client.submit(request).await;
    let mut inbound = response.map_err(|status| Cause::of_status(&status))?.into_inner();

    // The queue of events has no bound, so each response holds a permit until the driver has handled it.
    let permits = Arc::new(Semaphore::new(QUEUED_RESPONSES_MAX));
    while let Some(message) = inbound.message().await.map_err(|status| Cause::of_status(&status))? {
        let number = FrameNumber(message.id);
        if !message.recalled.is_empty() {
            let permit = Arc::clone(&permits).acquire_owned().await.ok();
            let response = Response::Recalled(number, message.recalled);
            let _ = events.send(Event::Signed { target, response, status: None, permit });
        }
        let (response, status) = match message.result {
            Some(WireResult::Receipt(receipt)) => (Response::Receipt(number, receipt), None),
            Some(WireResult::Hint(hint)) => hint_response(number, WireHint::try_from(hint).unwrap_or_default()),
            Some(WireResult::Epoch(epoch)) => (Response::Announced(Epoch::new(epoch)), None),
            None => hint_response(number, WireHint::Unspecified),
        };
        let permit = Arc::clone(&permits).acquire_owned().await.ok();
        let _ = events.send(Event::Signed { target, response, status, permit });
    }
    Ok(())
}

/// Returns the response for the session, and the description of the hint for error messages.
fn hint_response(number: FrameNumber, hint: WireHint) -> (Response, Option<&'static str>) {
    let (hint, status) = match hint {
        WireHint::Invalid => (Hint::Foreign, "it reports an invalid frame or signature"),
        WireHint::WrongService => (Hint::Foreign, "it serves another service"),
        WireHint::Unauthorized => (Hint::Unauthorized, UNAUTHORIZED),
        WireHint::Overloaded => (Hint::Unavailable, "it is overloaded"),
        WireHint::Unavailable => (Hint::Unavailable, "it is starting, stopping or not executing blocks"),
        WireHint::Deadline => (Hint::Unavailable, "it obtained no receipt in time"),
        WireHint::Unspecified => (Hint::Unavailable, "it refused without a known reason"),
    };
    (Response::Hint(number, hint), Some(status))
}
