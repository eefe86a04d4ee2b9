//! Tests of message framing, decompression and their limits.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use tonic::Code;

use super::*;
use crate::budget::Budget;

const LIMIT: usize = 1 << 20;

fn framed(flag: u8, bytes: &[u8]) -> Vec<u8> {
    [&[flag][..], &u32::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// Delivers `bytes` in chunks of `size`. The body then ends or stalls.
fn messages(bytes: &[u8], size: usize, ends: bool, budget: &Arc<Budget>) -> Messages {
    let chunks: Vec<_> = bytes.chunks(size).flat_map(|chunk| [Bytes::copy_from_slice(chunk), Bytes::new()]).collect();
    let chunks = stream::iter(chunks).map(Ok::<_, Status>);
    let chunks = if ends { chunks.boxed() } else { chunks.chain(stream::pending()).boxed() };
    Messages::new(Body::new(axum::body::Body::from_stream(chunks)), Encoding::Gzip, LIMIT, &Account::new(budget))
}

/// Returns all messages and the final status code, after checking that the budget is released.
async fn read_all(bytes: &[u8], size: usize, budget: usize) -> (Vec<Bytes>, Code) {
    let budget = Budget::new(|_| budget);
    let (mut messages, mut all) = (messages(bytes, size, true, &budget), Vec::new());
    let code = loop {
        match messages.next().await {
            Ok(Some(message)) => all.push(message.bytes()),
            Ok(None) => break Code::Ok,
            Err(status) => break status.code(),
        }
    };
    assert_eq!(budget.total_used(), 0);
    (all, code)
}

async fn code_of(bytes: &[u8]) -> Code {
    read_all(bytes, 1 << 13, 4 * LIMIT).await.1
}

#[tokio::test]
async fn messages_are_independent_of_chunk_size_and_compression() {
    let expected = ["first", "", "third, which is compressed", ""].map(Bytes::from);
    let bytes =
        [framed(0, &expected[0]), framed(0, b""), framed(1, &gzip(&expected[2])), framed(1, &gzip(b""))].concat();
    for size in 1..=bytes.len() {
        assert_eq!(read_all(&bytes, size, 0).await, (expected.to_vec(), Code::Ok), "in chunks of {size}");
    }
}

#[tokio::test]
async fn malformed_messages_are_refused() {
    let (whole, packed) = (framed(0, b"message"), gzip(b"message"));
    for end in 1..whole.len() {
        assert_eq!(code_of(&whole[..end]).await, Code::Internal, "{end} bytes");
    }
    for end in 1..packed.len() {
        assert_eq!(code_of(&framed(1, &packed[..end])).await, Code::Internal, "{end} compressed bytes");
    }
    assert_eq!(code_of(&framed(2, b"")).await, Code::Internal);
    assert_eq!(code_of(&framed(1, b"this is not in gzip format")).await, Code::Internal);
}

#[tokio::test]
async fn size_limit_applies_before_and_after_decompression() {
    let (most, more) = (vec![7; LIMIT], vec![7; LIMIT + 1]);
    for encode in [|bytes: &[u8]| framed(0, bytes), |bytes: &[u8]| framed(1, &gzip(bytes))] {
        assert!(read_all(&encode(&most), 1 << 13, 4 * LIMIT).await == (vec![most.clone().into()], Code::Ok));
        assert_eq!(code_of(&encode(&more)).await, Code::OutOfRange);
        assert_eq!(read_all(&encode(&most), 1 << 13, LIMIT).await.1, Code::Ok, "a small pool refuses nothing");
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_incomplete_message_times_out() {
    let budget = Budget::new(|_| 4 * LIMIT);
    let bytes = framed(0, &vec![7; LIMIT]);
    let error = messages(&bytes[..100], 10, false, &budget).next().await.unwrap_err();
    assert_eq!((error.code(), budget.total_used()), (Code::DeadlineExceeded, 0));

    let mut idle = messages(&bytes, 1 << 13, false, &budget);
    idle.next().await.unwrap();
    assert!(tokio::time::timeout(10 * RECEIVE_TIMEOUT, idle.next()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn body_for_tonic_holds_its_largest_charge_and_must_end() {
    let budget = Budget::new(|_| 4 * LIMIT);
    let bytes = [framed(0, &vec![7; LIMIT]), framed(0, b"small")].concat();
    let (body, guard) = messages(&bytes, 1 << 13, false, &budget).into_body(|status| status);
    assert_eq!(body.collect().await.unwrap_err().code(), Code::DeadlineExceeded);
    assert_eq!(budget.total_used(), PREFIX_BYTES + LIMIT);
    drop(guard);
    assert_eq!(budget.total_used(), 0);
}

#[tokio::test(start_paused = true)]
async fn messages_that_share_a_slow_connection_get_more_time() {
    for (count, seconds, code) in [(8, 80, Code::Ok), (8, 160, Code::DeadlineExceeded), (1, 40, Code::DeadlineExceeded)]
    {
        let (account, bytes) = (Account::new(&Budget::new(|_| 64 * LIMIT)), framed(0, &vec![7; LIMIT]));
        let receive = async |_| {
            let chunks: Vec<_> = bytes.chunks(LIMIT / seconds).map(Bytes::copy_from_slice).collect();
            let chunks = stream::iter(chunks).then(async |chunk| {
                sleep(Duration::from_secs(1)).await;
                Ok::<_, Status>(chunk)
            });
            let body = Body::new(axum::body::Body::from_stream(chunks));
            let received = Messages::new(body, Encoding::Identity, LIMIT, &account).next().await;
            received.map_or_else(|status| status.code(), |_| Code::Ok)
        };
        assert_eq!(futures::future::join_all((0..count).map(receive)).await, vec![code; count]);
    }
}
