//! What the fuzz targets share: a bound on memory, and the ways in which bytes become something to read.
//!
//! Each target is a file in `fuzz_targets`, and says what must hold of whatever it is given. `tests/fuzz/run` starts them. Not
//! here: seeds, which are the frozen formats of `tests/fixtures`.

use std::alloc::{GlobalAlloc, Layout, System};
use std::fmt::Debug;
use std::hint::black_box;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;

/// That of `libfuzzer_sys`, for a target that first shows that its memory is bounded. Targets take it from here: a crate that is never
/// named is not linked, and nor is its bound.
#[macro_export]
macro_rules! fuzz_target {
    (|$data:ident: &[u8]| $body:expr) => {
        libfuzzer_sys::fuzz_target!(init: $crate::check_bound(), |$data: &[u8]| $body);
    };
}

/// Bytes that a target may hold at once. Its input has a few thousand: what asks for more believed a length that it was told.
const HELD_MAX: usize = 64 << 20;

static HELD: AtomicUsize = AtomicUsize::new(0);

/// The system's memory, up to [`HELD_MAX`]. What goes beyond ends the process, and so is found.
struct Bounded;

#[global_allocator]
static BOUNDED: Bounded = Bounded;

// SAFETY: the system's allocator does it all; no memory at all is an answer that callers expect.
unsafe impl GlobalAlloc for Bounded {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if HELD.fetch_add(layout.size(), Ordering::Relaxed) + layout.size() > HELD_MAX {
            HELD.fetch_sub(layout.size(), Ordering::Relaxed);
            return std::ptr::null_mut();
        }
        // SAFETY: the caller's promise is passed on.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        HELD.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller's promise is passed on.
        unsafe { System.dealloc(memory, layout) }
    }
}

/// Demands that this process gets a good half of its bound on memory, and not that again while it holds the first.
///
/// # Panics
/// If it does not get the first one, or gets both.
pub fn check_bound() {
    let half = || {
        let mut bytes = Vec::<u8>::new();
        // Memory that nobody looks at need not be asked for.
        bytes.try_reserve_exact(HELD_MAX / 2 + 1).map(|()| black_box(bytes))
    };
    let _first = half().expect("there is memory within the bound");
    assert!(half().is_err(), "this target may hold more than {HELD_MAX} bytes");
}

/// Demands that bytes are refused, or are the one way to write what they decode to.
///
/// # Panics
/// If they are another way to write it.
pub fn refused_or_canonical<T: Debug, E>(
    data: &[u8],
    decode: impl Fn(Bytes) -> Result<T, E>,
    encode: impl Fn(&T) -> Vec<u8>,
) {
    if let Ok(value) = decode(Bytes::copy_from_slice(data)) {
        assert_eq!(encode(&value), data, "these bytes are {value:?}, which is written in another way");
    }
}

/// Demands that a message is refused, or says what is written to a message that says the same. Protocol buffers have many ways to
/// write one thing, so the bytes may differ.
///
/// # Panics
/// If it is read as something else the second time, or not at all.
pub fn comes_back<M: prost::Message + Default, T: Debug + PartialEq, E: Debug>(
    message: M,
    read: impl Fn(M) -> Result<T, E>,
    write: impl Fn(&T) -> M,
) {
    if let Ok(said) = read(message) {
        let bytes = write(&said).encode_to_vec();
        let again = read(M::decode(&bytes[..]).expect("what was just written"));
        assert_eq!(again.expect("what was just read"), said, "it says something else once it is written again");
    }
}

/// A message as gRPC sends it: not compressed, behind its length.
pub fn framed(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).expect("an input has a few thousand bytes");
    [&[0][..], &length.to_be_bytes(), message].concat()
}

/// A stream that brings these bytes in pieces of this size, and never lets anybody wait.
pub fn in_pieces(bytes: &[u8], size: usize) -> Body {
    Body::new(Pieces { rest: Bytes::copy_from_slice(bytes), size })
}

struct Pieces {
    rest: Bytes,
    size: usize,
}

impl http_body::Body for Pieces {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let size = self.size.min(self.rest.len());
        Poll::Ready((size > 0).then(|| Ok(Frame::data(self.rest.split_to(size)))))
    }
}
