//! Shared support for the fuzz targets: a memory limit, round-trip assertions and stream builders.
//!
//! Each file in `fuzz_targets` is one target and states the properties that it checks. `tests/fuzz/run` runs them, with
//! the fixtures in `tests/fixtures` as seeds.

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

/// Wraps `libfuzzer_sys::fuzz_target!` so that the target verifies its memory limit at startup. Using this macro also
/// makes sure that this crate, and with it the limiting allocator, is linked.
#[macro_export]
macro_rules! fuzz_target {
    (|$data:ident: &[u8]| $body:expr) => {
        libfuzzer_sys::fuzz_target!(init: $crate::check_memory_limit(), |$data: &[u8]| $body);
    };
}

/// The memory limit of a target. Inputs have a few kilobytes, so code that needs more has trusted a length field.
const ALLOCATED_MAX: usize = 64 << 20;

static ALLOCATED: AtomicUsize = AtomicUsize::new(0);

/// The system allocator, limited to [`ALLOCATED_MAX`] bytes. Exceeding the limit aborts the process, which the fuzzer
/// reports.
struct Bounded;

#[global_allocator]
static BOUNDED: Bounded = Bounded;

// SAFETY: all allocations are delegated to the system allocator, and `alloc` may return null.
unsafe impl GlobalAlloc for Bounded {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if ALLOCATED.fetch_add(layout.size(), Ordering::Relaxed) + layout.size() > ALLOCATED_MAX {
            ALLOCATED.fetch_sub(layout.size(), Ordering::Relaxed);
            return std::ptr::null_mut();
        }
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        ALLOCATED.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller upholds the contract of `dealloc`.
        unsafe { System.dealloc(memory, layout) }
    }
}

/// Asserts that the memory limit is in effect: just over half of it can be allocated once, but not twice.
///
/// # Panics
/// If the first allocation fails or the second succeeds.
pub fn check_memory_limit() {
    let half = || {
        let mut bytes = Vec::<u8>::new();
        // Without `black_box`, the compiler may remove the unused allocation.
        bytes.try_reserve_exact(ALLOCATED_MAX / 2 + 1).map(|()| black_box(bytes))
    };
    let _first = half().expect("an allocation within the limit succeeds");
    assert!(half().is_err(), "this target can allocate more than {ALLOCATED_MAX} bytes");
}

/// Asserts that `data` is rejected or is the canonical encoding of its decoded value.
///
/// # Panics
/// If `data` decodes but is not canonical.
pub fn assert_rejected_or_canonical<T: Debug, E>(
    data: &[u8],
    decode: impl Fn(Bytes) -> Result<T, E>,
    encode: impl Fn(&T) -> Vec<u8>,
) {
    if let Ok(value) = decode(Bytes::copy_from_slice(data)) {
        assert_eq!(encode(&value), data, "accepted a non-canonical encoding of {value:?}");
    }
}

/// Asserts that a message is rejected, or that its value survives a round trip. Protobuf encodings are not canonical,
/// so the bytes may differ.
///
/// # Panics
/// If the second decoding fails or yields a different value.
pub fn assert_round_trips<M: prost::Message + Default, T: Debug + PartialEq, E: Debug>(
    message: M,
    read: impl Fn(M) -> Result<T, E>,
    write: impl Fn(&T) -> M,
) {
    if let Ok(value) = read(message) {
        let bytes = write(&value).encode_to_vec();
        let again = read(M::decode(&bytes[..]).expect("valid protobuf"));
        assert_eq!(again.expect("a valid message"), value, "the value changed in a round trip");
    }
}

/// Adds the gRPC prefix of an uncompressed message.
pub fn framed(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).expect("the input's length fits in u32");
    [&[0][..], &length.to_be_bytes(), message].concat()
}

/// Returns an always-ready body that yields `bytes` in chunks of `size`.
pub fn in_chunks(bytes: &[u8], size: usize) -> Body {
    Body::new(Chunks { rest: Bytes::copy_from_slice(bytes), size })
}

struct Chunks {
    rest: Bytes,
    size: usize,
}

impl http_body::Body for Chunks {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let size = self.size.min(self.rest.len());
        Poll::Ready((size > 0).then(|| Ok(Frame::data(self.rest.split_to(size)))))
    }
}
