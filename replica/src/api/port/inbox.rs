//! The part of an HTTP/2 request body that has arrived but has not been read.
//!
//! The connection fills the inbox at once, so that the bytes are contiguous and charged to its account. The client's
//! flow-control window reopens only when the call reads them, which preserves backpressure. If the account has no room,
//! the body fails and the rest of it is discarded.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};
use h2::RecvStream;
use http_body::Frame;
use tonic::Status;

use crate::net::budget::{Account, Charge, Exhausted};

/// The most bytes that one read returns. The overhead of a call covers them.
const READ_BYTES: usize = 8 << 10;

/// The reading end, which is the call's request body.
pub(super) struct Inbox(Arc<Mutex<State>>);

/// The connection's end.
pub(super) struct Filler(Weak<Mutex<State>>);

struct State {
    stream: RecvStream,
    bytes: VecDeque<u8>,
    /// The charge for the capacity of `bytes`.
    charge: Charge,
    end: Option<End>,
    reader: Option<Waker>,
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

impl Inbox {
    pub fn new(stream: RecvStream, account: &Account) -> (Inbox, Filler) {
        let state = State { stream, bytes: VecDeque::new(), charge: account.empty_charge(), end: None, reader: None };
        let state = Arc::new(Mutex::new(state));
        let filler = Filler(Arc::downgrade(&state));
        (Inbox(state), filler)
    }
}

impl Filler {
    /// Moves the received frames into the inbox and adds their number to `frames`. Returns whether more may follow.
    pub fn fill(&self, frames: &mut usize) -> bool {
        let Some(state) = self.0.upgrade() else { return false };
        let mut state = lock(&state);
        // The connection calls this after every read, so it needs no wake-up.
        while let Poll::Ready(frame) = state.stream.poll_data(&mut Context::from_waker(Waker::noop())) {
            match frame {
                Some(Ok(bytes)) => state.push(&bytes),
                Some(Err(_)) => return false,
                None => {
                    state.finish(End::Complete);
                    return false;
                }
            }
            *frames += 1;
        }
        true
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
    fn push(&mut self, bytes: &[u8]) {
        if self.end.is_none() && self.make_room(bytes.len()).is_err() {
            self.finish(End::Exhausted);
        }
        if self.end.is_some() {
            return self.reopen_window(bytes.len());
        }
        self.bytes.extend(bytes);
        self.wake_reader();
    }

    fn make_room(&mut self, more: usize) -> Result<(), Exhausted> {
        let needed = self.bytes.len() + more;
        if needed > self.bytes.capacity() {
            let capacity = if self.bytes.is_empty() { needed } else { needed.next_power_of_two() };
            self.charge.resize(capacity)?;
            self.bytes.reserve_exact(capacity - self.bytes.len());
        }
        Ok(())
    }

    /// Records the end of the body, unless it has ended already.
    fn finish(&mut self, end: End) {
        if self.end.is_none() {
            self.end = Some(end);
            if !matches!(end, End::Complete) {
                self.take_all();
            }
            self.wake_reader();
        }
    }

    fn take(&mut self) -> Bytes {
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
        let _ = self.charge.resize(0);
        std::mem::take(&mut self.bytes)
    }

    fn reopen_window(&mut self, bytes: usize) {
        if bytes > 0 {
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
        self.reopen_window(self.bytes.len());
    }
}

impl http_body::Body for Inbox {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut state = lock(&self.0);
        if !state.bytes.is_empty() {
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
