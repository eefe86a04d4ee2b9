//! Messages that have not come whole. gRPC keeps what came of one until its last byte is here, on every stream of every connection:
//! who begins large ones and never ends them would get as much memory as it likes.
//!
//! | port | what is bounded |
//! |---|---|
//! | clients | the bytes of all large messages together, and the time that each may take; small ones are always taken |
//! | peers | the first message of a stream, which says who calls. Whoever is a member then is trusted |
//!
//! Not here: how large a whole message may be ([`lockstep_wire::limits`]), and how many bytes may wait for the core thread.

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

/// Bytes of large messages of clients that may be here at most and are not whole yet.
const UNFINISHED_BYTES_MAX: usize = 128 << 20;
/// How long a large one may take to become whole.
const FINISH: Duration = Duration::from_secs(30);
/// Bytes up to which a message of a client is small.
const SMALL: usize = 64 << 10;
/// Bytes of a peer's first message at most.
const HELLO_BYTES_MAX: usize = 64 << 10;
/// Bytes before each message: a flag, and its length.
pub(crate) const HEAD: usize = 5;

/// What all streams of a port may hold.
#[derive(Clone, Debug)]
pub(crate) enum Allowance {
    /// The large messages of all clients share this many bytes.
    Clients(Arc<Semaphore>),
    /// A peer says who it is in a few.
    Peers,
}

impl Allowance {
    /// Of the port for clients.
    pub fn of_clients() -> Self {
        Allowance::Clients(Arc::new(Semaphore::new(UNFINISHED_BYTES_MAX)))
    }

    /// What a stream says, within this allowance.
    pub fn bound(&self, body: Body, kind: Kind) -> Bounded {
        Bounded { body, kind, allowance: self.clone(), place: Place::default(), share: None }
    }
}

/// When a message is finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// With its last byte.
    Streaming,
    /// When its caller says that no more comes: gRPC keeps it until then.
    Unary,
}

/// What a stream says, as far as its port allows.
#[derive(Debug)]
pub(crate) struct Bounded {
    body: Body,
    kind: Kind,
    allowance: Allowance,
    place: Place,
    /// Of the bytes that clients share, and until when.
    share: Option<(OwnedSemaphorePermit, Pin<Box<Sleep>>)>,
}

impl Bounded {
    /// Whether a message of which so many bytes are here may go on.
    fn afford(&mut self, bytes: usize) -> Result<(), Status> {
        match &self.allowance {
            Allowance::Peers if self.place.whole == 0 && self.place.length > HELLO_BYTES_MAX => {
                Err(Status::invalid_argument("the first frame must be a Hello, which is far smaller than this"))
            }
            Allowance::Peers => Ok(()),
            Allowance::Clients(all) => {
                let held = self.share.as_ref().map_or(0, |(share, _)| share.num_permits());
                if bytes <= SMALL.max(held) {
                    return Ok(());
                }
                let more = u32::try_from(bytes - held).unwrap_or(u32::MAX);
                let more = Arc::clone(all).try_acquire_many_owned(more).map_err(|_| {
                    Status::resource_exhausted(
                        "too many large requests are on their way to this replica; back off, then try again; \
                         the request was not executed",
                    )
                })?;
                match &mut self.share {
                    Some((share, _)) => share.merge(more),
                    None => self.share = Some((more, Box::pin(sleep(FINISH)))),
                }
                Ok(())
            }
        }
    }
}

impl http_body::Body for Bounded {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some((_, until)) = &mut self.share
            && until.as_mut().poll(cx).is_ready()
        {
            let status = "a large request did not come whole within 30 s; it was not executed";
            return Poll::Ready(Some(Err(Status::deadline_exceeded(status))));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(bytes) = frame.data_ref()
        {
            let whole = self.place.whole;
            let most = self.place.pass(bytes);
            if let Err(status) = self.afford(most) {
                return Poll::Ready(Some(Err(status)));
            }
            // What is finished may have to wait for the core thread, which is not its sender's fault.
            if self.kind == Kind::Streaming && self.place.whole > whole {
                self.share = None;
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

/// How far a stream of messages has come.
#[derive(Debug, Default)]
struct Place {
    /// The next message's head, and how much of it is here.
    head: ([u8; HEAD], usize),
    /// Bytes of the message that came last.
    length: usize,
    /// How many of them are still to come.
    left: usize,
    /// Messages that are whole.
    whole: u64,
}

impl Place {
    /// Goes on over these bytes. Gives how much is here of the largest message that any of them belongs to.
    fn pass(&mut self, mut bytes: &[u8]) -> usize {
        let mut most = 0;
        while !bytes.is_empty() {
            if self.left > 0 {
                let (_, rest) = bytes.split_at(self.left.min(bytes.len()));
                self.left -= bytes.len() - rest.len();
                bytes = rest;
                most = most.max(self.length - self.left);
            } else {
                let (head, here) = &mut self.head;
                let (some, rest) = bytes.split_at((HEAD - *here).min(bytes.len()));
                head[*here..*here + some.len()].copy_from_slice(some);
                bytes = rest;
                *here += some.len();
                if *here < HEAD {
                    break;
                }
                *here = 0;
                let [_flag, length @ ..] = *head;
                self.length = u32::from_be_bytes(length) as usize;
                self.left = self.length;
            }
            if self.left == 0 {
                self.whole += 1;
            }
        }
        most
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The beginning of a message of this length: so many bytes of it are here.
    fn begun(length: usize, here: usize) -> Vec<u8> {
        let length = u32::try_from(length).expect("small");
        [&[0][..], &length.to_be_bytes(), &vec![7; here]].concat()
    }

    #[test]
    fn place_in_a_stream_is_found_however_it_is_cut() {
        let bytes = [begun(10, 10), begun(0, 0), begun(70_000, 70_000), begun(300, 200)].concat();
        for size in [1, 3, 5, 7, 4096, bytes.len()] {
            let mut place = Place::default();
            let most = bytes.chunks(size).map(|chunk| place.pass(chunk)).max();
            assert_eq!((most, place.whole, place.left), (Some(70_000), 3, 100), "in pieces of {size}");
        }
    }

    /// A stream that says this, and how it ends: fine, or refused.
    fn said(allowance: &Allowance, said: Vec<u8>) -> (Bounded, Result<(), tonic::Code>) {
        let chunks: Vec<_> =
            said.chunks(16 << 10).map(|chunk| Ok::<_, Status>(Bytes::copy_from_slice(chunk))).collect();
        let mut body =
            allowance.bound(Body::new(axum::body::Body::from_stream(futures::stream::iter(chunks))), Kind::Streaming);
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
    async fn large_messages_that_never_end_are_refused_beyond_what_all_may_hold() {
        let all = Arc::new(Semaphore::new(1 << 20));
        let clients = Allowance::Clients(Arc::clone(&all));
        let (first, fits) = said(&clients, begun(900_000, 800_000));
        assert_eq!(fits, Ok(()));
        let (second, too_much) = said(&clients, begun(900_000, 800_000));
        assert_eq!(too_much, Err(tonic::Code::ResourceExhausted));
        drop(second);
        let (_, small) = said(&clients, [begun(50_000, 50_000), begun(50_000, 40_000)].concat());
        assert_eq!(small, Ok(()), "small ones are always taken");
        drop(first);
        assert_eq!(all.available_permits(), 1 << 20, "all of it is given back");
    }

    #[tokio::test(start_paused = true)]
    async fn large_message_that_never_ends_gives_its_share_back() {
        let all = Arc::new(Semaphore::new(1 << 20));
        let (mut begun, fits) = said(&Allowance::Clients(Arc::clone(&all)), begun(900_000, 800_000));
        assert_eq!((fits, all.available_permits() < 1 << 19), (Ok(()), true));
        tokio::time::advance(FINISH + Duration::from_secs(1)).await;
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let ended = http_body::Body::poll_frame(Pin::new(&mut begun), &mut cx);
        assert!(matches!(ended, Poll::Ready(Some(Err(status))) if status.code() == tonic::Code::DeadlineExceeded));
    }

    #[tokio::test]
    async fn large_message_that_ends_amid_a_chunk_gives_its_share_back() {
        let all = Arc::new(Semaphore::new(1 << 20));
        let bytes = [begun(100_000, 100_000), begun(100, 50)].concat();
        let (_stream, fits) = said(&Allowance::Clients(Arc::clone(&all)), bytes);
        assert_eq!((fits, all.available_permits()), (Ok(()), 1 << 20));
    }

    #[test]
    fn first_message_of_a_peer_is_refused_if_it_is_large_and_later_ones_are_not() {
        let large = 1 << 20;
        let (_, refused) = said(&Allowance::Peers, begun(large, 10));
        assert_eq!(refused, Err(tonic::Code::InvalidArgument));
        let (_, taken) = said(&Allowance::Peers, [begun(100, 100), begun(large, large)].concat());
        assert_eq!(taken, Ok(()));
    }
}
