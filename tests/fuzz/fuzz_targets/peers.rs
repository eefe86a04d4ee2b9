//! What replicas say to each other: refused, or written again so that it reads the same. The bytes are a frame, or one message. With
//! their checksum, which no bytes would guess, they are opened to what they say; with any other they are refused. What the rules
//! make of such messages is the target `rules`.
#![no_main]

use bytes::Bytes;
use futures::FutureExt;
use lockstep_engine::engine::Outgoing;
use lockstep_fuzz::{comes_back, framed, fuzz_target, in_pieces};
use lockstep_types::Slot;
use lockstep_wire::v1;
use prost::Message;
use tonic::Streaming;
use tonic::codec::Codec;

#[path = "../../../replica/src/peers/convert.rs"]
mod convert;
#[path = "../../../replica/wire/src/sealed.rs"]
mod sealed;

fuzz_target!(|data: &[u8]| {
    assert_eq!(opened(&with_checksum(data)), v1::PeerFrame::decode(data).ok(), "its checksum changes what it says");
    if opened(data).is_some() {
        assert_eq!(with_checksum(&data[..data.len() - 5]), data, "it is believed without its checksum");
    }
    let data = Bytes::copy_from_slice(data);
    let batch = v1::PeerFrame::decode(data.clone()).map(|frame| frame.messages).unwrap_or_default();
    for message in batch.into_iter().chain(v1::PeerMessage::decode(data)) {
        comes_back(message, convert::decode, |(epoch, message)| {
            convert::encode(Outgoing { to: Slot::new(1), epoch: *epoch, message: message.clone() })
        });
    }
});

/// The message with field 15, of type fixed32, at its end.
fn with_checksum(message: &[u8]) -> Vec<u8> {
    [message, &[15 << 3 | 5], &crc32fast::hash(message).to_le_bytes()].concat()
}

/// What a replica makes of a message. Only a stream of tonic can call a decoder.
fn opened(message: &[u8]) -> Option<v1::PeerFrame> {
    let decoder = sealed::SealedCodec::<v1::PeerFrame, v1::PeerFrame>::default().decoder();
    let mut stream = Streaming::new_request(decoder, in_pieces(&framed(message), usize::MAX), None, None);
    stream.message().now_or_never().expect("all is there").ok()?
}
