//! The part of an HTTP/2 request body that has arrived but has not been read.
//!
//! The connection fills the inbox at once, so that the bytes are contiguous and charged to its account. The client's
//! flow-control window reopens only when the call reads them, which preserves backpressure. If the account has no room,
//! the body fails and the rest of it is discarded.
//!
//! ```text
//! h2 --frames--> Filler --> State::bytes --> Inbox --reads--> the call
//!  ^                                           |
//!  +----------- reopens the window ------------+
//! ```

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, Bytes};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use h2::RecvStream;
use http_body::Frame;
use lockstep_replica_net::budget::{Account, Charge, Exhausted, Pool};
use tonic::Status;

/// The most bytes that one read returns. The overhead of a call covers them.
const READ_BYTES: usize = 8 << 10;

/// The reading end, which is the call's request body.
pub(super) struct Inbox(Arc<Mutex<State>>);

/// The connection's end. It moves the received frames into the inbox, and completes when no more can follow.
struct Filler(Weak<Mutex<State>>);

/// The inboxes of one connection.
#[derive(Default)]
pub(super) struct Inboxes {
    /// The requests that have not ended. Only those with new frames are polled, so idle streams cost no time.
    fillers: FuturesUnordered<Filler>,
    totals: Arc<Totals>,
}

/// Sums over the inboxes of one connection.
#[derive(Default)]
struct Totals {
    unread_bytes: AtomicUsize,
    /// The inboxes that have those bytes.
    filled: AtomicUsize,
    /// The frames since the last [`Inboxes::fill`].
    frames: AtomicUsize,
}

/// What the two ends of an inbox share.
struct State {
    stream: RecvStream,
    bytes: VecDeque<u8>,
    /// The charge for the capacity of `bytes`.
    charge: Charge,
    end: Option<End>,
    reader: Option<Waker>,
    filler: Option<Waker>,
    totals: Arc<Totals>,
}

#[derive(Clone, Copy)]
enum End {
    Complete,
    Cancelled,
    Exhausted,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Inboxes {
    /// Returns the body of a new call, with what has arrived of it.
    pub fn open(&mut self, stream: RecvStream, account: &Account) -> Inbox {
        let charge = account.empty_charge(Pool::Buffers);
        let totals = Arc::clone(&self.totals);
        let mut state = State { stream, bytes: VecDeque::new(), charge, end: None, reader: None, filler: None, totals };
        // A body that has arrived in full needs no filler.
        let is_open = state.fill(&mut Context::from_waker(Waker::noop())).is_pending();
        let state = Arc::new(Mutex::new(state));
        if is_open {
            self.fillers.push(Filler(Arc::downgrade(&state)));
        }
        Inbox(state)
    }

    /// Moves all received frames into their inboxes, and returns the number of frames since the last call. The
    /// connection calls this after every read, so it needs no wake-up.
    pub fn fill(&mut self) -> usize {
        // Polling the set runs the fillers that have new frames. It returns early for each one that completes.
        while let Some(Some(())) = self.fillers.next().now_or_never() {}
        self.totals.frames.swap(0, Relaxed)
    }

    pub fn unread_bytes(&self) -> usize {
        self.totals.unread_bytes.load(Relaxed)
    }

    /// Returns the number of inboxes with unread bytes.
    pub fn filled(&self) -> usize {
        self.totals.filled.load(Relaxed)
    }
}

impl Future for Filler {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Some(state) = self.0.upgrade() else { return Poll::Ready(()) };
        let mut state = lock(&state);
        state.filler.get_or_insert_with(|| cx.waker().clone());
        state.fill(cx)
    }
}

impl Drop for Filler {
    fn drop(&mut self) {
        if let Some(state) = self.0.upgrade() {
            lock(&state).finish(End::Cancelled);
        }
    }
}

impl State {
    /// Takes over the frames that h2 has received. Completes at the end of the body.
    fn fill(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let end = loop {
            match ready!(self.stream.poll_data(cx)) {
                Some(Ok(bytes)) => self.push(&bytes),
                Some(Err(_)) => break End::Cancelled,
                None => break End::Complete,
            }
        };
        self.finish(end);
        Poll::Ready(())
    }

    /// Stores the data of one frame, or discards it if the body has failed.
    fn push(&mut self, bytes: &[u8]) {
        self.totals.frames.fetch_add(1, Relaxed);
        self.totals.unread_bytes.fetch_add(bytes.len(), Relaxed);
        if self.end.is_none() && self.make_room(bytes.len()).is_err() {
            self.finish(End::Exhausted);
        }
        if self.end.is_some() {
            self.reopen_window(bytes.len());
            return;
        }
        self.bytes.extend(bytes);
        debug_assert!(self.bytes.len() <= self.charge.bytes(), "the unread bytes must be charged to the account");
        self.wake_reader();
    }

    /// Grows the buffer and its charge, unless this many further bytes fit already.
    fn make_room(&mut self, more: usize) -> Result<(), Exhausted> {
        let needed = self.bytes.len() + more;
        if needed <= self.bytes.capacity() {
            return Ok(());
        }
        // Growing by at least a quarter keeps many small frames from causing a copy each.
        let capacity = needed.max(self.bytes.capacity() / 4 * 5);
        self.charge.resize(capacity)?;
        // Only an inbox with unread bytes has a buffer.
        if self.bytes.capacity() == 0 {
            self.totals.filled.fetch_add(1, Relaxed);
        }
        self.bytes.reserve_exact(capacity - self.bytes.len());
        Ok(())
    }

    /// Records the end of the body, unless it has ended already.
    fn finish(&mut self, end: End) {
        if self.end.is_some() {
            return;
        }
        self.end = Some(end);
        // A body that has failed loses its unread bytes, so that the call sees the error at once.
        if !matches!(end, End::Complete) {
            self.take_all();
        }
        self.wake_reader();
    }

    /// Removes up to [`READ_BYTES`] for the call, and lets the client send as many more.
    fn take(&mut self) -> Bytes {
        // Only a small buffer is handed over as a whole, because it leaves without its charge.
        if self.bytes.capacity() <= READ_BYTES {
            return Vec::from(self.take_all()).into();
        }
        let bytes = self.bytes.copy_to_bytes(self.bytes.len().min(READ_BYTES));
        self.reopen_window(bytes.len());
        if self.bytes.is_empty() {
            self.take_all();
        }
        bytes
    }

    /// Empties the inbox and releases its charge.
    fn take_all(&mut self) -> VecDeque<u8> {
        self.reopen_window(self.bytes.len());
        if self.bytes.capacity() > 0 {
            let filled = self.totals.filled.fetch_sub(1, Relaxed);
            assert!(filled > 0, "an inbox with a buffer must count as filled");
        }
        // Shrinking a charge always succeeds.
        let _ = self.charge.resize(0);
        std::mem::take(&mut self.bytes)
    }

    /// Counts bytes as read, and returns them to the client's flow-control window.
    fn reopen_window(&mut self, bytes: usize) {
        if bytes > 0 {
            let unread = self.totals.unread_bytes.fetch_sub(bytes, Relaxed);
            assert!(unread >= bytes, "the window must reopen only for bytes that have arrived");
            // This fails only if h2 has released the window itself, because the stream is closed.
            let _ = self.stream.flow_control().release_capacity(bytes);
        }
    }

    fn wake_reader(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.take_all();
        // The filler then finds the state gone, and leaves the connection's set.
        if let Some(filler) = self.filler.take() {
            filler.wake();
        }
    }
}

impl http_body::Body for Inbox {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut state = lock(&self.0);
        if !state.bytes.is_empty() {
            assert!(matches!(state.end, None | Some(End::Complete)), "a body that has failed must keep no bytes");
            return Poll::Ready(Some(Ok(Frame::data(state.take()))));
        }
        match state.end {
            Some(End::Complete) => Poll::Ready(None),
            Some(End::Cancelled) => Poll::Ready(Some(Err(Status::cancelled("the client cancelled the call")))),
            Some(End::Exhausted) => Poll::Ready(Some(Err(Exhausted.into()))),
            None => {
                state.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}
