//! The gRPC codec of the peer service, which seals every message by appending a CRC-32.
//!
//! TCP's checksum misses some corruption. A protocol buffer with a flipped bit is usually still valid, for example with
//! a different height or view, and the consensus core would act on it. Client messages carry no checksum.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The tag of the trailing checksum field: number 15, type fixed32. Its value is the CRC-32 of all preceding bytes.
/// Ordinary protobuf decoders skip it as an unknown field.
const TAG: u8 = 15 << 3 | 5;
/// The size of the tag and the checksum.
const SEAL_BYTES: usize = 5;
/// The maximum number of fields in a frame, in its messages and in their payloads. An empty field takes two bytes on
/// the wire but up to a few hundred once decoded.
const FIELDS_MAX: usize = 1 << 16;
/// The number of the field `PeerFrame.messages`.
const MESSAGES_FIELD: u32 = 2;
/// The number of the field `PeerMessage.byzantine`, the only payload that is not a protocol buffer.
const BYZANTINE_FIELD: u32 = 24;

/// The codec of the `Peer` service.
#[derive(Debug)]
pub(crate) struct SealedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SealedCodec<T, U> {
    fn default() -> Self {
        SealedCodec(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for SealedCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Sealer<T>;
    type Decoder = Opener<U>;

    fn encoder(&mut self) -> Sealer<T> {
        Sealer { bytes: Vec::new(), message: PhantomData }
    }

    fn decoder(&mut self) -> Opener<U> {
        Opener(PhantomData)
    }
}

/// Encodes a message and appends its checksum.
#[derive(Debug)]
pub(crate) struct Sealer<T> {
    /// A buffer that is reused between messages.
    bytes: Vec<u8>,
    message: PhantomData<T>,
}

impl<T: Message> Encoder for Sealer<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        self.bytes.clear();
        seal(&message, &mut self.bytes);
        to.put_slice(&self.bytes);
        Ok(())
    }
}

/// Verifies a message's checksum and decodes it.
#[derive(Debug)]
pub(crate) struct Opener<U>(PhantomData<U>);

impl<U: Message + Default> Decoder for Opener<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        open(from.copy_to_bytes(from.remaining())).map(Some)
    }
}

fn seal(message: &impl Message, bytes: &mut Vec<u8>) {
    bytes.reserve(message.encoded_len() + SEAL_BYTES);
    message.encode(bytes).expect("a Vec grows as needed");
    let checksum = crc32fast::hash(bytes);
    bytes.put_u8(TAG);
    bytes.put_u32_le(checksum);
}

fn open<U: Message + Default>(mut bytes: Bytes) -> Result<U, Status> {
    // Do not use DATA_LOSS here: that code tells the sender to retire.
    let damaged = || Status::invalid_argument("peer message was corrupted in transit: checksum mismatch");
    let length = bytes.len().checked_sub(SEAL_BYTES).ok_or_else(damaged)?;
    let mut seal = bytes.split_off(length);
    let tag = seal.get_u8();
    let checksum = seal.get_u32_le();
    if tag != TAG || checksum != crc32fast::hash(&bytes) {
        return Err(damaged());
    }
    // A field takes at least two bytes, so shorter messages need no counting.
    if bytes.len() > 2 * FIELDS_MAX && count_fields(&bytes, 0) > FIELDS_MAX {
        return Err(Status::invalid_argument(format!("the peer message has more than {FIELDS_MAX} fields")));
    }
    U::decode(bytes).map_err(|error| Status::invalid_argument(format!("malformed peer message: {error}")))
}

/// Counts the fields of a frame (`depth` 0), of a message (1) or of its payload (2). It stops at the first malformed
/// field, where decoding fails too, and just above [`FIELDS_MAX`].
fn count_fields(mut bytes: &[u8], depth: u8) -> usize {
    let mut count = 0;
    while count <= FIELDS_MAX
        && !bytes.is_empty()
        && let Ok((number, kind)) = decode_key(&mut bytes)
    {
        let mut content = bytes;
        if skip_field(kind, number, &mut bytes, DecodeContext::default()).is_err() {
            break;
        }
        count += 1;
        let is_nested = (depth == 0 && number == MESSAGES_FIELD) || (depth == 1 && number != BYZANTINE_FIELD);
        if is_nested && kind == WireType::LengthDelimited && decode_varint(&mut content).is_ok() {
            // `content` starts after the field's length, and `bytes` starts after the field.
            let length = content.len() - bytes.len();
            count += count_fields(&content[..length], depth + 1);
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    fn sealed() -> (v1::PeerFrame, Vec<u8>) {
        let view = Some(v1::View { round: 300, leader_slot: 2 });
        let ack = v1::Ack { view, height: 70_000, hash: vec![1; 32].into(), ..v1::Ack::default() };
        let message = v1::PeerMessage { epoch: 1, message: Some(v1::peer_message::Message::Ack(ack)) };
        let frame = v1::PeerFrame { hello: None, messages: vec![message] };
        let mut bytes = Vec::new();
        seal(&frame, &mut bytes);
        (frame, bytes)
    }

    #[test]
    fn message_round_trips_and_plain_decoders_accept_it() {
        let (frame, bytes) = sealed();
        assert_eq!(v1::PeerFrame::decode(&bytes[..]).expect("the checksum is an unknown field"), frame);
        assert_eq!(open::<v1::PeerFrame>(bytes.into()).expect("the message is intact"), frame);
    }

    #[test]
    fn frame_of_empty_fields_is_rejected_before_decoding() {
        use v1::peer_message::Message::{Byzantine, Snapshots};
        let message = |payload| v1::PeerMessage { epoch: 0, message: Some(payload) };
        let kept = vec![v1::SnapshotRef::default(); FIELDS_MAX + 1];
        for (messages, is_accepted) in [
            (vec![v1::PeerMessage::default(); FIELDS_MAX + 1], false),
            (vec![message(Snapshots(v1::Snapshots { kept, ..Default::default() }))], false),
            (vec![message(Byzantine([8, 1].repeat(2 * FIELDS_MAX).into()))], true),
        ] {
            let mut bytes = Vec::new();
            seal(&v1::PeerFrame { hello: None, messages }, &mut bytes);
            assert_eq!(open::<v1::PeerFrame>(bytes.into()).is_ok(), is_accepted);
        }
    }

    #[test]
    fn flipped_bit_or_truncation_is_rejected() {
        let (_, bytes) = sealed();
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            open::<v1::PeerFrame>(flipped.into()).expect_err("a bit was flipped");
        }
        for length in 0..bytes.len() {
            open::<v1::PeerFrame>(bytes[..length].to_vec().into()).expect_err("the message was truncated");
        }
    }
}
