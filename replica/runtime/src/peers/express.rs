//! The express lane, on which small messages overtake the data in a peer stream.
//!
//! A priority in the send queue would not be enough, because the kernel holds megabytes of a connection's data. The
//! lane therefore uses the idle direction of the *other* connection: a replica sends express messages as responses on
//! the stream that the peer has opened. This needs no further connection, handshake or certificate rotation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use lockstep_engine::Outgoing;
use lockstep_wire::v1;
use tokio::sync::mpsc;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::{Status, Streaming};

use super::convert;
use super::serve::{BATCH_FRAMES_MAX, Receiver};

/// The number of express messages that may wait for one peer.
pub(super) const QUEUED_MAX: usize = 256;
/// The election timeouts without a byte on the ordered lane after which a peer's express messages are ignored.
const STALL_TIMEOUTS: u64 = 2;

/// The responses of a stream that a peer has opened.
pub(super) type Responses = mpsc::Sender<Result<v1::PeerHello, Status>>;

/// The sending end of the lane. It does not keep the stream open.
pub(super) struct Express {
    /// The boot count of the peer process.
    pub boot: u64,
    responses: mpsc::WeakSender<Result<v1::PeerHello, Status>>,
}

impl Express {
    pub fn new(boot: u64, responses: &Responses) -> Self {
        Express { boot, responses: responses.downgrade() }
    }

    /// Sends a message. Returns false if the lane is closed or full.
    pub fn send(&self, outgoing: &Outgoing) -> bool {
        let response = v1::PeerHello { express: vec![convert::encode(outgoing.clone())], ..Default::default() };
        let Some(responses) = self.responses.upgrade() else { return false };
        responses.try_send(Ok(response)).is_ok()
    }
}

/// Counts the pieces of a request body. It shows that a stream moves even while one large message is arriving.
#[derive(Clone, Default)]
pub(crate) struct Arrivals(Arc<AtomicU64>);

impl Arrivals {
    /// Adds a counter for a request's body to its extensions.
    pub fn attach(mut request: Request<Body>) -> Request<Body> {
        let arrivals = Arrivals::default();
        request.extensions_mut().insert(arrivals.clone());
        request.map(|body| {
            Body::new(body.map_frame(move |frame| {
                arrivals.0.fetch_add(1, Ordering::Relaxed);
                frame
            }))
        })
    }

    pub(super) fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns whether both count the same stream.
    pub(super) fn is(&self, other: &Arrivals) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Passes a peer's express messages to the core thread until the stream ends. Returns the reason.
///
/// A leader whose blocks cannot arrive must not look alive, so the messages count only while the peer's own stream
/// moves.
pub(super) async fn receive(receiver: &Receiver, responses: &mut Streaming<v1::PeerHello>) -> Status {
    let Receiver { peer, core, peers } = receiver;
    let mut last_arrivals = None;
    let mut moved_at = Instant::now();
    let mut batches = responses.map_ok(|response| response.express).ready_chunks(BATCH_FRAMES_MAX);
    while let Some(mut batch) = batches.next().await {
        let arrivals = peers.arrivals(peer.slot);
        if arrivals != last_arrivals {
            last_arrivals = arrivals;
            moved_at = Instant::now();
        }
        let stall_timeout = Duration::from_micros(STALL_TIMEOUTS * core.status.borrow().election_timeout_us);
        let is_stalled = arrivals.is_none() || moved_at.elapsed() > stall_timeout;
        if is_stalled {
            // Drop the messages, but keep an error, which ends the stream.
            batch.retain(Result::is_err);
        }

        let has_messages = batch.iter().any(Result::is_ok);
        let taken = receiver.deliver_frames(batch).await;
        // The peer's disconnect may have overtaken the messages, which would undo it.
        if has_messages
            && peers.arrivals(peer.slot).is_none()
            && let Err(stopped) = core.peer_disconnected(peer.slot).await
        {
            return stopped.into();
        }
        if let Err(status) = taken {
            return status;
        }
    }
    Status::unavailable("the peer closed the stream")
}
