//! Sends an HTTP/2 response.
//!
//! h2 buffers whatever it is given until the client's window and the socket allow sending it. A call therefore produces
//! more of its response only when little is buffered, and its charges last until h2 has released the bytes. A
//! call whose client does not read is cancelled once other calls need its memory.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::task::AtomicWaker;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http_body::Body as _;
use lockstep_replica_net::budget::{Charge, Pool, STALL_TIMEOUT};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::Response;

use super::router::Target;
use crate::http;

/// The buffered bytes up to which a call produces more of its response.
const UNSENT_BYTES_MAX: usize = 8 << 10;
/// The buffered bytes that a call may leave behind when it ends.
const LEFT_BYTES_MAX: usize = 2 << 10;
/// The memory that h2 needs for a buffered chunk, apart from its bytes.
const CHUNK_OVERHEAD: usize = 256;
/// The time for which a client may read one part of a response while other connections need its memory.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Marks a response whose client continues on a new call without losing anything, so that ending it costs little.
#[derive(Clone, Copy)]
pub struct Resumable;

/// An open call. It lasts until its task has ended and its response has been sent.
struct Call {
    /// The cost of the chunks that h2 still has.
    unsent: AtomicUsize,
    /// Set whenever h2 has sent some bytes.
    has_moved: AtomicBool,
    /// Wakes the call's task when h2 drops a chunk.
    task: AtomicWaker,
    overhead: Charge,
    /// The connection counts its open calls by these references.
    _open: Arc<()>,
}

/// A part of a response that counts as unsent until h2 drops it.
pub(super) struct Chunk {
    bytes: Bytes,
    cost: usize,
    call: Arc<Call>,
}

impl Chunk {
    fn new(bytes: Bytes, call: &Arc<Call>) -> Self {
        let cost = bytes.len() + CHUNK_OVERHEAD;
        call.unsent.fetch_add(cost, Ordering::Relaxed);
        Chunk { bytes, cost, call: Arc::clone(call) }
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let unsent = self.call.unsent.fetch_sub(self.cost, Ordering::Relaxed);
        assert!(unsent >= self.cost, "a chunk must count as unsent until it is dropped");
        self.call.task.wake();
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        self.call.has_moved.store(true, Ordering::Relaxed);
    }
}

/// Waits for a response and sends it. Returns early if the client cancels the call.
pub(super) async fn respond(
    target: Target,
    mut response: Pin<&mut impl Future<Output = Response<Body>>>,
    mut sender: SendResponse<Chunk>,
    mut overhead: Charge,
    open: Arc<()>,
) -> Result<(), h2::Error> {
    let response = poll_fn(|cx| match sender.poll_reset(cx) {
        Poll::Ready(_) => Poll::Ready(None),
        Poll::Pending => response.as_mut().poll(cx).map(Some),
    });
    let (stream, body, is_resumable) = {
        let Some(response) = response.await else { return Ok(()) };
        let is_resumable = response.extensions().get::<Resumable>().is_some();
        let is_event_stream = match target {
            Target::Watch => true,
            Target::Http { .. } => http::is_event_stream(&response),
            _ => false,
        };
        if is_event_stream {
            // The pool for watches pays for the stream from now on.
            let _ = overhead.resize(0);
        }
        let (head, body) = response.into_parts();
        let stream = sender.send_response(Response::from_parts(head, ()), body.is_end_stream())?;
        (stream, body, is_resumable)
    };

    let call = Arc::new(Call {
        unsent: AtomicUsize::new(0),
        has_moved: AtomicBool::new(false),
        task: AtomicWaker::new(),
        overhead,
        _open: open,
    });
    if body.is_end_stream() {
        return Ok(());
    }
    Sending { stream, call, is_resumable }.send(body).await
}

/// Converts the result of `poll_reset` to the error that ends the call.
fn reset_error(reset: Result<Reason, h2::Error>) -> h2::Error {
    match reset {
        Ok(reason) => reason.into(),
        Err(error) => error,
    }
}

/// A response whose headers have been sent.
struct Sending {
    stream: SendStream<Chunk>,
    call: Arc<Call>,
    is_resumable: bool,
}

impl Sending {
    /// Passes the body to h2, only as fast as the client reads it.
    async fn send(&mut self, mut body: Body) -> Result<(), h2::Error> {
        loop {
            let frame = poll_fn(|cx| match self.stream.poll_reset(cx) {
                Poll::Ready(reset) => Poll::Ready(Err(reset_error(reset))),
                Poll::Pending => Pin::new(&mut body).poll_frame(cx).map(Ok),
            });
            match frame.await? {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(bytes) => {
                        let bytes = self.call.overhead.account().hold(bytes);
                        self.stream.send_data(Chunk::new(bytes, &self.call), false)?;
                    }
                    // A frame without data has the trailers, which end the stream.
                    Err(frame) => {
                        self.stream.send_trailers(frame.into_trailers().unwrap_or_default())?;
                        break;
                    }
                },
                Some(Err(_)) => return Err(self.reset(Reason::INTERNAL_ERROR)),
                // Without trailers, an empty chunk ends the stream.
                None => {
                    self.stream.send_data(Chunk::new(Bytes::new(), &self.call), true)?;
                    break;
                }
            }
            self.flush(UNSENT_BYTES_MAX).await?;
        }
        drop(body);
        self.flush(LEFT_BYTES_MAX).await
    }

    /// Waits until at most `most` bytes are unsent.
    async fn flush(&mut self, most: usize) -> Result<(), h2::Error> {
        // etcd's Go client gives up its watches after `CANCEL`, and resumes them after `INTERNAL_ERROR`.
        let reason = if self.is_resumable { Reason::INTERNAL_ERROR } else { Reason::CANCEL };
        let mut waited = Duration::ZERO;
        while self.call.unsent.load(Ordering::Relaxed) > most {
            self.call.has_moved.store(false, Ordering::Relaxed);
            let progress = poll_fn(|cx| {
                self.call.task.register(cx.waker());
                if self.call.unsent.load(Ordering::Relaxed) <= most {
                    return Poll::Ready(Ok(()));
                }
                self.stream.poll_reset(cx).map(|reset| Err(reset_error(reset)))
            });
            if let Ok(result) = timeout(STALL_TIMEOUT, progress).await {
                return result;
            }
            waited += STALL_TIMEOUT;
            if self.must_cancel(waited) {
                return Err(self.reset(reason));
            }
        }
        Ok(())
    }

    /// Returns whether to cancel the call, whose client has left a part of the response unread for some time.
    fn must_cancel(&self, waited: Duration) -> bool {
        let account = self.call.overhead.account();
        let is_stalled = !self.call.has_moved.load(Ordering::Relaxed);
        let is_overdue = waited >= UNREAD_TIMEOUT;
        let blocks_own_calls = (self.is_resumable || is_overdue) && account.is_waiting(Pool::Responses);

        // While the pool for responses is short, even a client that still reads must not take too long.
        if (is_stalled || is_overdue) && account.holds_scarce_memory_of(Pool::Responses) {
            return true;
        }
        // Otherwise, only a client that has stopped reading loses its call.
        if !is_stalled {
            return false;
        }
        blocks_own_calls || (is_overdue && account.holds_scarce_memory())
    }

    fn reset(&mut self, reason: Reason) -> h2::Error {
        self.stream.send_reset(reason);
        reason.into()
    }
}
