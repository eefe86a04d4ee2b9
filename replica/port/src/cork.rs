//! Combines the writes of one turn of an HTTP/2 connection.
//!
//! h2 flushes after every data frame of 256 bytes or more, so each such response would cost a system call and a packet
//! on both ends. While the connection is *corked*, its writes collect in a buffer and flushes do nothing.
//!
//! The buffer also takes the frames that announce the [stream limit](super::stream_limit). The input passes through
//! the [filter of authorities](super::authority).

use std::io;
use std::io::IoSlice;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use lockstep_replica_net::listen::PREFACE_BYTES;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::authority::AuthorityFilter;
use super::stream_limit::amend_settings;

/// The size of the buffer. It exists only while it has data, and a write that is half as large bypasses it.
const BUFFER_BYTES: usize = 32 << 10;

/// The control of a [`Corked`] stream, which h2 owns.
#[derive(Default)]
pub(super) struct Cork {
    /// Whether small writes collect in the buffer.
    is_closed: AtomicBool,
    /// Whether a write or a flush was held back since the cork last opened.
    owes_flush: AtomicBool,
    /// The stream limit that waits for a SETTINGS frame, or zero.
    stream_limit: AtomicU32,
}

impl Cork {
    /// Starts to hold back small writes and flushes.
    pub fn close(&self) {
        self.is_closed.store(true, Relaxed);
    }

    /// Lets writes through again. Returns true if a flush was held back, which the caller must then repeat.
    pub fn open(&self) -> bool {
        self.is_closed.store(false, Relaxed);
        self.owes_flush.swap(false, Relaxed)
    }

    /// Adds a stream limit to a later SETTINGS frame.
    pub fn announce(&self, stream_limit: u32) {
        self.stream_limit.store(stream_limit, Relaxed);
    }

    /// Returns the stream limit that no frame has carried yet.
    pub fn unannounced(&self) -> Option<u32> {
        match self.stream_limit.load(Relaxed) {
            0 => None,
            limit => Some(limit),
        }
    }
}

/// The stream that h2 reads and writes in place of the connection.
pub(super) struct Corked<S> {
    stream: S,
    filter: AuthorityFilter,
    /// Filtered input that h2 has not read yet.
    unread: Bytes,
    cork: Arc<Cork>,
    buffer: Vec<u8>,
    /// The part of the buffer that the stream has accepted.
    sent: usize,
    /// Whether the next write starts a frame. h2 flushes only when it has written whole frames.
    is_between_frames: bool,
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// Wraps a stream from which `peeked` has already been read.
    pub fn new(stream: S, peeked: Bytes) -> (Self, Arc<Cork>) {
        let control = Arc::<Cork>::default();
        let mut filter = AuthorityFilter::new(PREFACE_BYTES);
        let unread = match filter.replace(&peeked) {
            Some(replacement) => Bytes::from(replacement),
            None => peeked,
        };
        let cork = Arc::clone(&control);
        (Corked { stream, filter, unread, cork, buffer: Vec::new(), sent: 0, is_between_frames: true }, control)
    }

    /// Writes the whole buffer to the stream, and frees it.
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.buffer.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffer[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.sent += count,
            }
        }
        self.buffer = Vec::new();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        while self.unread.is_empty() {
            // An empty slice would keep its buffer alive while the connection is idle.
            self.unread = Bytes::new();
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
            let input = &buf.filled()[start..];
            if input.is_empty() {
                // The stream has ended.
                return Poll::Ready(Ok(()));
            }
            // Input that passes the filter unchanged is already in the caller's buffer.
            let Some(output) = self.filter.replace(input) else { return Poll::Ready(Ok(())) };

            // The output is empty if the filter holds all of the input back. The caller would take that for the end of
            // the stream, so the loop reads again.
            buf.set_filled(start);
            self.unread = output.into();
        }

        let bytes = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread.split_to(bytes));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // A new stream limit travels in h2's next SETTINGS frame, which can be found only from the start of a frame.
        if self.is_between_frames
            && let Some(limit) = self.cork.unannounced()
            && let Some(frames) = slices.first()
            && let Some((replaced_bytes, amended)) = amend_settings(frames, limit)
        {
            ready!(self.poll_drain(cx))?;
            self.buffer = amended;
            self.cork.stream_limit.store(0, Relaxed);
            return Poll::Ready(Ok(replaced_bytes));
        }

        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        let is_held = self.cork.is_closed.load(Relaxed) && bytes < BUFFER_BYTES / 2;
        if !is_held {
            // The buffered bytes are older, so they go first.
            ready!(self.poll_drain(cx))?;
            let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices));
            self.is_between_frames = false;
            return Poll::Ready(written);
        }

        if self.buffer.len() + bytes > BUFFER_BYTES {
            ready!(self.poll_drain(cx))?;
        }
        self.is_between_frames = false;
        let room = BUFFER_BYTES - self.buffer.len();
        assert!(bytes <= room, "a write that is held back must fit in the buffer");
        self.buffer.reserve_exact(room);
        for slice in slices {
            self.buffer.extend_from_slice(slice);
        }
        self.cork.owes_flush.store(true, Relaxed);
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_between_frames = true;
        if self.cork.is_closed.load(Relaxed) && !self.buffer.is_empty() {
            self.cork.owes_flush.store(true, Relaxed);
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn small_writes_wait_until_the_cork_opens() {
        let (near, mut far) = duplex(BUFFER_BYTES);
        let ((mut corked, cork), mut received) = (Corked::new(near, Bytes::new()), [0; 8]);
        cork.close();
        for part in [b"ab", b"cd"] {
            corked.write_all(part).await.unwrap();
            corked.flush().await.unwrap();
        }
        assert!(far.read(&mut received).now_or_never().is_none());
        assert!(cork.open());
        corked.flush().await.unwrap();
        assert_eq!((far.read(&mut received).await.unwrap(), &received[..4]), (4, &b"abcd"[..]));
        assert!(!cork.open() && corked.buffer.capacity() == 0, "an idle connection holds no buffer");
    }

    #[tokio::test]
    async fn slow_reader_gets_writes_of_all_sizes_in_order() {
        let (near, mut far) = duplex(1000);
        let (mut corked, cork) = Corked::new(near, Bytes::new());
        let parts = [10, 9000, 9000, 9000, 9000, 50_000, 3].map(|bytes| vec![(bytes % 251) as u8; bytes]);
        cork.close();
        let write = async {
            for part in &parts {
                corked.write_all(part).await.unwrap();
                assert!(corked.buffer.capacity() <= BUFFER_BYTES);
            }
            corked.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        tokio::join!(write, far.read_to_end(&mut received)).1.unwrap();
        assert!(received == parts.concat());
    }
}
