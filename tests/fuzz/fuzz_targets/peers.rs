//! Fuzzes peer messages. The input is decoded as a frame and as a single message, and must either be rejected or
//! survive a round trip.
//!
//! The target also checks the frame checksum: a correct one must not change the decoded frame, and a frame without one
//! must be rejected. The `rules` target covers how consensus handles the messages.
#![no_main]

use bytes::Bytes;
use futures::FutureExt;
use lockstep_engine::Outgoing;
use lockstep_fuzz::{assert_round_trips, framed, fuzz_target, in_chunks};
use lockstep_types::Slot;
use lockstep_wire::v1;
use prost::Message;
use tonic::Streaming;
use tonic::codec::Codec;

#[path = "../../../replica/runtime/src/peers/convert/mod.rs"]
mod convert;
#[path = "../../../replica/wire/src/sealed.rs"]
mod sealed;

fuzz_target!(|data: &[u8]| {
    assert_eq!(decode_frame(&with_checksum(data)), v1::PeerFrame::decode(data).ok(), "the checksum changed the frame");
    if decode_frame(data).is_some() {
        assert_eq!(with_checksum(&data[..data.len() - 5]), data, "accepted without a valid checksum");
    }
    let data = Bytes::copy_from_slice(data);
    let batch = v1::PeerFrame::decode(data.clone()).map(|frame| frame.messages).unwrap_or_default();
    for message in batch.into_iter().chain(v1::PeerMessage::decode(data)) {
        assert_round_trips(message, convert::decode, |(epoch, message)| {
            convert::encode(Outgoing::new(Slot::new(1), *epoch, message.clone()))
        });
    }
});

/// Appends the checksum as field 15, of type fixed32.
fn with_checksum(message: &[u8]) -> Vec<u8> {
    [message, &[15 << 3 | 5], &crc32fast::hash(message).to_le_bytes()].concat()
}

/// Decodes a frame as a replica does. tonic's decoders can only be called through a `Streaming`.
fn decode_frame(message: &[u8]) -> Option<v1::PeerFrame> {
    let decoder = sealed::SealedCodec::<v1::PeerFrame, v1::PeerFrame>::default().decoder();
    let mut stream = Streaming::new_request(decoder, in_chunks(&framed(message), usize::MAX), None, None);
    stream.message().now_or_never().expect("the input is ready").ok()?
}
