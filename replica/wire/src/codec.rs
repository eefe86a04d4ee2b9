//! The gRPC codec of the client and admin services.
//!
//! It differs from tonic's protobuf codec in two ways. It starts with smaller buffers, and it limits the number of
//! fields in a message so that decoding cannot amplify a small message into a large allocation.

use prost::Message;
use prost::bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::{ProstCodec, ProstDecoder};

/// The initial size of a call's request buffer and of its response buffer. Most unary messages fit. tonic's default is
/// eight times as large, which misses the allocator's fast path.
const BUFFER_BYTES: usize = 1 << 10;
/// The amount of encoded output at which a stream yields to send it. This is tonic's default.
const YIELD_BYTES: usize = 32 << 10;

/// The maximum number of top-level fields in a message. An empty field takes two bytes on the wire but about a hundred
/// once decoded.
const FIELDS_MAX: usize = 1 << 18;

/// The codec of every service except `Peer`.
#[derive(Debug)]
pub struct SmallBuffers<T, U>(ProstCodec<T, U>);

impl<T, U> Default for SmallBuffers<T, U> {
    fn default() -> Self {
        SmallBuffers(ProstCodec::default())
    }
}

impl<T, U> Codec for SmallBuffers<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = <ProstCodec<T, U> as Codec>::Encoder;
    type Decoder = FieldLimitDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        FieldLimitDecoder(ProstCodec::<T, U>::raw_decoder(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)))
    }
}

/// A decoder that rejects messages with more than [`FIELDS_MAX`] fields.
#[derive(Debug)]
pub struct FieldLimitDecoder<U>(ProstDecoder<U>);

impl<U: Message + Default> Decoder for FieldLimitDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, src: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // tonic buffers a message contiguously, so the first chunk is the whole message.
        check_fields(src.chunk())?;
        self.0.decode(src)
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.0.buffer_settings()
    }
}

/// Decodes a complete client message with the same checks as the generated services.
///
/// # Errors
///
/// INVALID_ARGUMENT if the message has too many fields, and INTERNAL if it is malformed.
pub fn decode<U: Message + Default>(message: Bytes) -> Result<U, Status> {
    check_fields(&message)?;
    U::decode(message).map_err(|error| Status::internal(error.to_string()))
}

fn check_fields(message: &[u8]) -> Result<(), Status> {
    // A field takes at least two bytes, so shorter messages need no counting.
    if message.len() > 2 * FIELDS_MAX && has_too_many_fields(message) {
        return Err(Status::invalid_argument(format!("the message has more than {FIELDS_MAX} fields")));
    }
    Ok(())
}

/// Returns true if `bytes` starts with more than [`FIELDS_MAX`] well-formed fields.
fn has_too_many_fields(mut bytes: &[u8]) -> bool {
    for _ in 0..=FIELDS_MAX {
        let Ok((tag, wire_type)) = decode_key(&mut bytes) else { return false };
        if skip_field(wire_type, tag, &mut bytes, DecodeContext::default()).is_err() {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_counts_fields_not_bytes() {
        let empty = |count: usize| [0x0a, 0].repeat(count);
        assert!(!has_too_many_fields(&empty(FIELDS_MAX)));
        assert!(has_too_many_fields(&empty(FIELDS_MAX + 1)));
        let large = [&[0x0a, 0x80, 0x80, 0x80, 0x01][..], &empty(1 << 20)].concat();
        assert!(!has_too_many_fields(&large), "one field of two megabytes");
        assert!(!has_too_many_fields(&[0xff; 1 << 20]), "malformed input");
    }
}
