//! Opens a watch on a stream of its own, and collects what it delivers.

use std::time::Duration;

use futures::channel::mpsc::{UnboundedSender, unbounded};
use lockstep_etcd::pb;
use lockstep_etcd::pb::watch_client::WatchClient;
use lockstep_etcd::pb::watch_request::RequestUnion;
use tokio::time::{Instant, timeout};
use tonic::Streaming;
use tonic::transport::Channel;

use super::calls::keep_revision;
use crate::service::TIMEOUT;

/// A server drops a progress request while the watch is behind, so the test repeats it at this interval.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(10);

pub struct Watch {
    requests: UnboundedSender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

/// Everything that a watch has delivered. How a server groups revisions into responses depends on timing.
#[derive(Debug, Default, PartialEq)]
pub struct Delivered {
    /// Each event with its watch id.
    events: Vec<(i64, pb::Event)>,
    /// The cancellation, or the progress notification for the newest revision. It is absent after a timeout.
    end: Option<pb::WatchResponse>,
}

impl Watch {
    /// Returns the watch and the response to its creation.
    pub async fn open(server: Channel, request: &pb::WatchCreateRequest) -> (Self, pb::WatchResponse) {
        let (requests, receiver) = unbounded();
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request.clone())) };
        requests.unbounded_send(create).expect("the receiver exists");
        let responses = WatchClient::new(server).watch(receiver).await.expect("the stream opens").into_inner();
        let mut watch = Watch { requests, responses };
        let created = watch.next(TIMEOUT).await.expect("the server answers the creation");
        (watch, created)
    }

    /// Reads until the watch is canceled or has reached `revision`.
    pub async fn finish(mut self, revision: i64) -> Delivered {
        let (mut delivered, deadline) = (Delivered::default(), Instant::now() + TIMEOUT);
        while delivered.end.is_none() && Instant::now() < deadline {
            let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            self.requests.unbounded_send(pb::WatchRequest { request_union: Some(progress) }).expect("an open stream");
            let Some(response) = self.next(PROGRESS_INTERVAL).await else { continue };
            let is_current = response.header.is_some_and(|header| header.revision >= revision);
            if response.canceled || (response.events.is_empty() && is_current) {
                delivered.end = Some(response);
            } else {
                delivered.events.extend(response.events.into_iter().map(|event| (response.watch_id, event)));
            }
        }
        delivered
    }

    async fn next(&mut self, within: Duration) -> Option<pb::WatchResponse> {
        let message = timeout(within, self.responses.message()).await.ok()?;
        let mut response = message.expect("the stream does not fail").expect("the stream does not end");
        keep_revision(&mut response.header);
        Some(response)
    }
}
