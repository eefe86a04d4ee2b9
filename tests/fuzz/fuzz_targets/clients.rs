//! Fuzzes the messages of the client and admin APIs. Every message type is decoded from the same input, and must either
//! be rejected or survive a round trip.
//!
//! The input also goes through the framing of client requests. For any chunk size, the framing must yield the frames in
//! the input and end cleanly only on a frame boundary.
#![no_main]

use std::sync::LazyLock;

use bytes::Bytes;
use futures::FutureExt;
use lockstep_fuzz::{assert_round_trips, framed, fuzz_target, in_chunks};
use lockstep_types::kv::KvRequest;
use lockstep_wire::{ReplicaStatus, convert, limits, v1};
use prost::Message;
use tokio::runtime::{Builder, Runtime};

#[expect(dead_code, unused_imports, reason = "only the framing is fuzzed")]
#[path = "../../../replica/net/src/budget/mod.rs"]
mod budget;
#[allow(dead_code, reason = "only message decoding is fuzzed")]
#[path = "../../../replica/wire/src/codec.rs"]
mod codec;
#[expect(dead_code, reason = "only the framing is fuzzed")]
#[path = "../../../replica/net/src/messages/mod.rs"]
mod messages;

use budget::{Account, Budget};
use messages::{Encoding, Messages};

fuzz_target!(|data: &[u8]| {
    for request in read::<v1::ClientFrame>(data).into_iter().flat_map(|frame| frame.requests) {
        let to_operation = |request: v1::Request| convert::operation(request.operation);
        assert_round_trips(request, to_operation, |decoded| {
            let operation = decoded.clone().try_into().expect("a decoded operation can be encoded");
            v1::Request { operation: Some(operation), ..v1::Request::default() }
        });
    }
    for response in read::<v1::ServerFrame>(data).into_iter().flat_map(|frame| frame.responses) {
        let to_answer = |response: v1::Response| convert::answer(response.result);
        assert_round_trips(response, to_answer, |answer| convert::response(1, answer.clone()));
    }
    if let Some(status) = read::<v1::StatusResponse>(data) {
        assert_round_trips(status, ReplicaStatus::try_from, |status| status.clone().into());
    }
    let calls = [
        read::<v1::PutRequest>(data).map(KvRequest::from),
        read::<v1::GetRequest>(data).map(KvRequest::from),
        read::<v1::DeleteRequest>(data).map(KvRequest::from),
        read::<v1::ScanRequest>(data).map(KvRequest::from),
        read::<v1::CompareAndSetRequest>(data).and_then(|set| set.try_into().ok()),
        read::<v1::TransactionRequest>(data).and_then(|transaction| transaction.try_into().ok()),
    ];
    for call in calls.into_iter().flatten() {
        if let Ok(body) = call.checked() {
            assert_eq!(KvRequest::decode(body), Ok(call), "the state machine would see a different request");
        }
    }
    let size = 1 + usize::from(data.last().copied().unwrap_or_default());
    // The seeds are bare messages, so also try the input with a length prefix.
    for stream in [data, &framed(data)] {
        assert_eq!(decode_in_chunks(stream, size), decode_at_once(stream), "in chunks of {size} bytes");
    }
});

/// The framing sets timers, which never fire here.
static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_time().build().expect("a runtime starts"));

/// Decodes a stream with the replica's framing. Returns the frames and whether the stream ended cleanly.
fn decode_in_chunks(stream: &[u8], size: usize) -> (Vec<v1::ClientFrame>, bool) {
    let _runtime = RUNTIME.enter();
    let account = Account::new(&Budget::new(|_| 2 * limits::FRAME_BYTES_MAX));
    let mut messages = Messages::new(in_chunks(stream, size), Encoding::Identity, limits::FRAME_BYTES_MAX, &account);
    let mut frames = Vec::new();
    loop {
        let message = messages.next().now_or_never().expect("the input is ready");
        match message.and_then(|message| message.map(|message| codec::decode(message.bytes())).transpose()) {
            Ok(Some(frame)) => frames.push(frame),
            end => return (frames, end.is_ok()),
        }
    }
}

/// The reference decoder, which sees the whole stream at once.
fn decode_at_once(mut stream: &[u8]) -> (Vec<v1::ClientFrame>, bool) {
    let mut frames = Vec::new();
    while let Some((&[0, length @ ..], rest)) = stream.split_first_chunk::<5>()
        && let Some((message, rest)) = rest.split_at_checked(u32::from_be_bytes(length) as usize)
        && let Some(frame) = read(message)
    {
        frames.push(frame);
        stream = rest;
    }
    (frames, stream.is_empty())
}

fn read<M: Message + Default>(data: &[u8]) -> Option<M> {
    M::decode(Bytes::copy_from_slice(data)).ok()
}
