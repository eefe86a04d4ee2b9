//! The memory budget for partially received messages.
//!
//! gRPC buffers a message until its last byte arrives, on every stream of every connection. Without a limit, a sender
//! could exhaust memory by starting large messages and never finishing them.
//!
//! - On the client port, large messages share a byte budget and each must complete within a timeout. Small messages are
//!   always accepted.
//! - On the peer port, only the size of a stream's first message, the Hello, is limited. A peer that the Hello
//!   identifies as a member is trusted.
//!
//! [`lockstep_wire::limits`] defines the size limit of complete messages.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;

/// The budget for all partially received large client messages.
const PARTIAL_BYTES_MAX: usize = 128 << 20;
/// The time within which a large message must arrive completely.
pub(crate) const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Client messages up to this size are not counted.
const SMALL_MESSAGE_BYTES: usize = 64 << 10;
/// The size limit of a peer's first message.
const HELLO_BYTES_MAX: usize = 64 << 10;
/// The size of gRPC's message prefix: a compression flag and a 32-bit length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The limit that applies to the streams of one port.
#[derive(Clone, Debug)]
pub(crate) enum MessageBudget {
    /// The large messages of all clients share these bytes.
    Clients(Arc<Semaphore>),
    /// A peer's first message must be small.
    Peers,
}

impl MessageBudget {
    /// Creates the budget for the client port.
    pub fn for_clients() -> Self {
        MessageBudget::Clients(Arc::new(Semaphore::new(PARTIAL_BYTES_MAX)))
    }

    /// Wraps a request body so that it fails when it exceeds this budget.
    pub fn limit_body(&self, body: Body, kind: CallKind) -> LimitedBody {
        LimitedBody { body, kind, budget: self.clone(), position: Position::default(), share: None, timeout: None }
    }
}

/// The kind of a call, which determines when a message releases its share of the budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// The share is released when the message's last byte arrives.
    Streaming,
    /// The share is held until the request body is dropped, because gRPC buffers the message until the request ends.
    Unary,
}

/// A request body that enforces a [`MessageBudget`].
#[derive(Debug)]
pub(crate) struct LimitedBody {
    body: Body,
    kind: CallKind,
    budget: MessageBudget,
    position: Position,
    /// The current message's share of the client budget.
    share: Option<OwnedSemaphorePermit>,
    /// The timeout of a message that has a share.
    timeout: Option<Pin<Box<Sleep>>>,
}

/// Grows a share of the client budget `all` to cover `bytes`. A small message needs no share.
pub(crate) fn reserve(
    all: &Arc<Semaphore>,
    share: &mut Option<OwnedSemaphorePermit>,
    bytes: usize,
) -> Result<(), Status> {
    let held = share.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
    if bytes <= SMALL_MESSAGE_BYTES.max(held) {
        return Ok(());
    }
    let more = u32::try_from(bytes - held).unwrap_or(u32::MAX);
    let more = Arc::clone(all).try_acquire_many_owned(more).map_err(|_| {
        Status::resource_exhausted(
            "this replica is receiving too many large requests; retry with backoff; the request was not executed",
        )
    })?;
    match share {
        Some(share) => share.merge(more),
        None => *share = Some(more),
    }
    Ok(())
}

impl LimitedBody {
    /// Grows the share to cover a message of which `bytes` have arrived, or fails if that exceeds the budget.
    fn reserve(&mut self, bytes: usize) -> Result<(), Status> {
        match &self.budget {
            MessageBudget::Peers if self.position.complete == 0 && self.position.length > HELLO_BYTES_MAX => {
                Err(Status::invalid_argument("the first frame is too large to be a Hello"))
            }
            MessageBudget::Peers => Ok(()),
            MessageBudget::Clients(all) => {
                reserve(all, &mut self.share, bytes)?;
                if self.share.is_some() {
                    self.timeout.get_or_insert_with(|| Box::pin(sleep(RECEIVE_TIMEOUT)));
                }
                Ok(())
            }
        }
    }
}

impl http_body::Body for LimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(timeout) = &mut self.timeout
            && timeout.as_mut().poll(cx).is_ready()
        {
            let status = "a large request was not received completely within 30 s; it was not executed";
            return Poll::Ready(Some(Err(Status::deadline_exceeded(status))));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(bytes) = frame.data_ref()
        {
            let complete = self.position.complete;
            let largest = self.position.advance(bytes);
            if let Err(status) = self.reserve(largest) {
                return Poll::Ready(Some(Err(status)));
            }
            // A complete message may have to wait for the core thread. That must not count against the sender.
            if self.kind == CallKind::Streaming && self.position.complete > complete {
                (self.share, self.timeout) = (None, None);
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Tracks the message boundaries in a stream of length-prefixed messages.
#[derive(Debug, Default)]
struct Position {
    /// The next message's prefix, and the number of its bytes that have arrived.
    prefix: ([u8; PREFIX_BYTES], usize),
    /// The length of the most recent message.
    length: usize,
    /// The bytes of that message that have not arrived yet.
    remaining: usize,
    /// The number of complete messages.
    complete: u64,
}

impl Position {
    /// Advances over `bytes`. Returns the most bytes received so far of any message that they belong to.
    fn advance(&mut self, mut bytes: &[u8]) -> usize {
        let mut largest = 0;
        while !bytes.is_empty() {
            if self.remaining > 0 {
                let (_, rest) = bytes.split_at(self.remaining.min(bytes.len()));
                self.remaining -= bytes.len() - rest.len();
                bytes = rest;
                largest = largest.max(self.length - self.remaining);
            } else {
                let (prefix, received) = &mut self.prefix;
                let (some, rest) = bytes.split_at((PREFIX_BYTES - *received).min(bytes.len()));
                prefix[*received..*received + some.len()].copy_from_slice(some);
                bytes = rest;
                *received += some.len();
                if *received < PREFIX_BYTES {
                    break;
                }
                *received = 0;
                let [_flag, length @ ..] = *prefix;
                self.length = u32::from_be_bytes(length) as usize;
                self.remaining = self.length;
            }
            if self.remaining == 0 {
                self.complete += 1;
            }
        }
        largest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the prefix of a message of `length` bytes, followed by `received` bytes of its body.
    fn partial(length: usize, received: usize) -> Vec<u8> {
        let length = u32::try_from(length).expect("the length fits in u32");
        [&[0][..], &length.to_be_bytes(), &vec![7; received]].concat()
    }

    #[test]
    fn position_is_independent_of_chunk_size() {
        let bytes = [partial(10, 10), partial(0, 0), partial(70_000, 70_000), partial(300, 200)].concat();
        for size in [1, 3, 5, 7, 4096, bytes.len()] {
            let mut position = Position::default();
            let largest = bytes.chunks(size).map(|chunk| position.advance(chunk)).max();
            assert_eq!((largest, position.complete, position.remaining), (Some(70_000), 3, 100), "in chunks of {size}");
        }
    }

    /// Feeds `input` through a limited body. Returns the body and whether the input was accepted.
    fn feed(budget: &MessageBudget, input: Vec<u8>) -> (LimitedBody, Result<(), tonic::Code>) {
        let chunks: Vec<_> =
            input.chunks(16 << 10).map(|chunk| Ok::<_, Status>(Bytes::copy_from_slice(chunk))).collect();
        let mut body = budget
            .limit_body(Body::new(axum::body::Body::from_stream(futures::stream::iter(chunks))), CallKind::Streaming);
        let mut cx = Context::from_waker(std::task::Waker::noop());
        loop {
            match http_body::Body::poll_frame(Pin::new(&mut body), &mut cx) {
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(Some(Err(status))) => return (body, Err(status.code())),
                Poll::Ready(None) | Poll::Pending => return (body, Ok(())),
            }
        }
    }

    #[tokio::test]
    async fn partial_messages_over_budget_are_refused() {
        let all = Arc::new(Semaphore::new(1 << 20));
        let clients = MessageBudget::Clients(Arc::clone(&all));
        let (first, fits) = feed(&clients, partial(900_000, 800_000));
        assert_eq!(fits, Ok(()));
        let (second, too_much) = feed(&clients, partial(900_000, 800_000));
        assert_eq!(too_much, Err(tonic::Code::ResourceExhausted));
        drop(second);
        let (_, small) = feed(&clients, [partial(50_000, 50_000), partial(50_000, 40_000)].concat());
        assert_eq!(small, Ok(()), "small messages are always accepted");
        drop(first);
        assert_eq!(all.available_permits(), 1 << 20, "the whole budget is released");
    }

    #[tokio::test(start_paused = true)]
    async fn partial_message_times_out() {
        let all = Arc::new(Semaphore::new(1 << 20));
        let (mut body, fits) = feed(&MessageBudget::Clients(Arc::clone(&all)), partial(900_000, 800_000));
        assert_eq!((fits, all.available_permits() < 1 << 19), (Ok(()), true));
        tokio::time::advance(RECEIVE_TIMEOUT + Duration::from_secs(1)).await;
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let ended = http_body::Body::poll_frame(Pin::new(&mut body), &mut cx);
        assert!(matches!(ended, Poll::Ready(Some(Err(status))) if status.code() == tonic::Code::DeadlineExceeded));
    }

    #[tokio::test]
    async fn message_ending_mid_chunk_releases_its_share() {
        let all = Arc::new(Semaphore::new(1 << 20));
        let bytes = [partial(100_000, 100_000), partial(100, 50)].concat();
        let (_stream, fits) = feed(&MessageBudget::Clients(Arc::clone(&all)), bytes);
        assert_eq!((fits, all.available_permits()), (Ok(()), 1 << 20));
    }

    #[test]
    fn only_first_peer_message_is_limited() {
        let large = 1 << 20;
        let (_, refused) = feed(&MessageBudget::Peers, partial(large, 10));
        assert_eq!(refused, Err(tonic::Code::InvalidArgument));
        let (_, accepted) = feed(&MessageBudget::Peers, [partial(100, 100), partial(large, large)].concat());
        assert_eq!(accepted, Ok(()));
    }
}
