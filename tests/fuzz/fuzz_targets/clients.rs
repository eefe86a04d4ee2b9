//! What clients, the command line and the operator say to a replica, and what it answers: refused, or written again so that it reads
//! the same. All messages get all bytes. So does the code that takes a client's stream apart: however it is cut, it gives the frames that
//! are in it, and ends well only behind a whole one. Not here: the frames of unary calls, which tonic reads.
#![no_main]

// `framing` wants `lockstep_wire::decode`, which comes only with a whole HTTP/2 server to build. So this crate stands in for that one.
extern crate lockstep_wire as wire;
extern crate self as lockstep_wire;

use bytes::Bytes;
use futures::FutureExt;
use lockstep_fuzz::{comes_back, framed, fuzz_target, in_pieces};
use lockstep_types::kv::KvRequest;
use prost::Message;
use wire::{ReplicaStatus, convert, limits, v1};

#[allow(dead_code, reason = "only what reads a whole message is fed")]
#[path = "../../../replica/wire/src/codec.rs"]
mod codec;
#[expect(dead_code, reason = "only what reads is fed")]
#[path = "../../../replica/src/clients/framing.rs"]
mod framing;
#[expect(dead_code, reason = "only a client's stream is fed")]
#[path = "../../../replica/src/unfinished.rs"]
mod unfinished;

use codec::decode;
use unfinished::{Allowance, Kind};

fuzz_target!(|data: &[u8]| {
    for request in read::<v1::ClientFrame>(data).into_iter().flat_map(|frame| frame.requests) {
        let asks = |request: v1::Request| convert::operation(request.operation);
        comes_back(request, asks, |asked| {
            let operation = asked.clone().try_into().expect("what a client asked, it may ask");
            v1::Request { operation: Some(operation), ..v1::Request::default() }
        });
    }
    for response in read::<v1::ServerFrame>(data).into_iter().flat_map(|frame| frame.responses) {
        let says = |response: v1::Response| convert::answer(response.result);
        comes_back(response, says, |answer| convert::response(1, answer.clone()));
    }
    if let Some(status) = read::<v1::StatusResponse>(data) {
        comes_back(status, ReplicaStatus::try_from, |status| status.clone().into());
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
            assert_eq!(KvRequest::decode(body), Ok(call), "the machine is asked something else");
        }
    }
    let size = 1 + usize::from(data.last().copied().unwrap_or_default());
    // The seeds are messages, not streams.
    for stream in [data, &framed(data)] {
        assert_eq!(heard(stream, size), said(stream), "in pieces of {size} bytes");
    }
});

/// The frames that a replica finds in a stream, and whether it ends well.
fn heard(stream: &[u8], size: usize) -> (Vec<v1::ClientFrame>, bool) {
    let bounded = Allowance::of_clients().bound(in_pieces(stream, size), Kind::Streaming);
    let mut incoming = framing::Incoming::new(tonic::body::Body::new(bounded));
    let mut frames = Vec::new();
    loop {
        match incoming.next().now_or_never().expect("all is there") {
            Ok(Some((frame, _))) => frames.push(frame),
            end => return (frames, end.is_ok()),
        }
    }
}

/// The same for one who has all of it at once.
fn said(mut stream: &[u8]) -> (Vec<v1::ClientFrame>, bool) {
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
