//! Sends an HTTP/2 response.
//!
//! h2 buffers whatever it is given until the client's window and the socket allow sending it. A call therefore produces
//! more of its response only when little is buffered, and its charges last until h2 has released the bytes. While
//! memory for clients is short, a call whose client does not read is cancelled.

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
use http_body::{Body as _, Frame};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::Response;

use crate::ingress::Ingress;
use crate::net::budget::Charge;

/// The buffered bytes up to which a call produces more of its response.
const UNSENT_BYTES_MAX: usize = 8 << 10;
/// The buffered bytes that a call may leave behind when it ends.
const LEFT_BYTES_MAX: usize = 2 << 10;
/// The memory that h2 needs for a buffered chunk, apart from its bytes.
const CHUNK_OVERHEAD: usize = 256;
/// The time for which a client may leave a response unread while memory for clients is short.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a [`Resumable`] response of which the client reads nothing at all.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Marks a response whose client continues on a new call without losing anything, so that ending it costs little.
#[derive(Clone, Copy)]
pub(crate) struct Resumable;

/// An open call. It lasts until its task has ended and its response has been sent.
pub(super) struct Call {
    unsent: AtomicUsize,
    /// Set whenever h2 has sent some bytes.
    has_moved: AtomicBool,
    task: AtomicWaker,
    _overhead: Charge,
    _open: Arc<()>,
}

impl Call {
    pub fn new(overhead: Charge, open: Arc<()>) -> Arc<Self> {
        let (unsent, has_moved, task) = Default::default();
        Arc::new(Call { unsent, has_moved, task, _overhead: overhead, _open: open })
    }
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
        self.call.unsent.fetch_sub(self.cost, Ordering::Relaxed);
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
    mut response: Pin<&mut impl Future<Output = Response<Body>>>,
    mut sender: SendResponse<Chunk>,
    call: Arc<Call>,
    ingress: &Ingress,
) -> Result<(), h2::Error> {
    let response = poll_fn(|cx| match sender.poll_reset(cx) {
        Poll::Ready(_) => Poll::Ready(None),
        Poll::Pending => response.as_mut().poll(cx).map(Some),
    });
    let (stream, body, is_resumable) = {
        let Some((head, body)) = response.await.map(Response::into_parts) else { return Ok(()) };
        let is_resumable = head.extensions.get::<Resumable>().is_some();
        (sender.send_response(Response::from_parts(head, ()), body.is_end_stream())?, body, is_resumable)
    };
    if body.is_end_stream() { Ok(()) } else { Sending { stream, call, ingress, is_resumable }.send(body).await }
}

struct Sending<'a> {
    stream: SendStream<Chunk>,
    call: Arc<Call>,
    ingress: &'a Ingress,
    is_resumable: bool,
}

impl Sending<'_> {
    async fn send(&mut self, mut body: Body) -> Result<(), h2::Error> {
        loop {
            let frame = poll_fn(|cx| match self.stream.poll_reset(cx) {
                Poll::Ready(reason) => Poll::Ready(Err(reason.map_or_else(|error| error, h2::Error::from))),
                Poll::Pending => Pin::new(&mut body).poll_frame(cx).map(Ok),
            });
            match frame.await?.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(bytes))) => {
                    let bytes = self.ingress.response_budget.charge(bytes);
                    self.stream.send_data(Chunk::new(bytes, &self.call), false)?;
                }
                Some(Ok(Err(frame))) => break self.stream.send_trailers(frame.into_trailers().unwrap_or_default())?,
                Some(Err(_)) => return Err(self.reset(Reason::INTERNAL_ERROR)),
                None => break self.stream.send_data(Chunk::new(Bytes::new(), &self.call), true)?,
            }
            self.flush(UNSENT_BYTES_MAX).await?;
        }
        drop(body);
        self.flush(LEFT_BYTES_MAX).await
    }

    /// Waits until at most `most` bytes are unsent.
    async fn flush(&mut self, most: usize) -> Result<(), h2::Error> {
        // etcd's Go client gives up its watches after `CANCEL`, and resumes them after `INTERNAL_ERROR`.
        let (interval, reason) =
            if self.is_resumable { (STALL_TIMEOUT, Reason::INTERNAL_ERROR) } else { (UNREAD_TIMEOUT, Reason::CANCEL) };
        let mut waited = Duration::ZERO;
        while self.call.unsent.load(Ordering::Relaxed) > most {
            self.call.has_moved.store(false, Ordering::Relaxed);
            let progress = poll_fn(|cx| {
                self.call.task.register(cx.waker());
                if self.call.unsent.load(Ordering::Relaxed) <= most {
                    return Poll::Ready(Ok(()));
                }
                self.stream.poll_reset(cx).map(|reason| Err(reason.map_or_else(|error| error, h2::Error::from)))
            });
            if let Ok(result) = timeout(interval, progress).await {
                return result;
            }
            waited += interval;
            let is_unread = waited >= UNREAD_TIMEOUT || !self.call.has_moved.load(Ordering::Relaxed);
            if is_unread && self.ingress.is_short_of_client_memory() {
                return Err(self.reset(reason));
            }
        }
        Ok(())
    }

    fn reset(&mut self, reason: Reason) -> h2::Error {
        self.stream.send_reset(reason);
        reason.into()
    }
}
