//! How messages become bytes: as protocol buffers, in buffers that begin small. And no message becomes many times as large when it is
//! read.

use prost::Message;
use prost::bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::{ProstCodec, ProstDecoder};

/// Bytes that a call allocates before it knows how long its message is, once for the request and once for the answer. Most
/// unary messages fit. tonic would take eight times as much, for which the allocator has no short way.
const BUFFER_BYTES: usize = 1 << 10;
/// As tonic: bytes of messages that are ready, after which they are sent.
const SENT_BYTES: usize = 32 << 10;

/// Fields of a message at most, without those of messages in it. An empty one takes two bytes on its way, and a hundred where it is read.
const FIELDS_MAX: usize = 1 << 18;

/// The codec of all services of this package but that of replicas among each other.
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
    type Decoder = FewFields<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(BufferSettings::new(BUFFER_BYTES, SENT_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        FewFields(ProstCodec::<T, U>::raw_decoder(BufferSettings::new(BUFFER_BYTES, SENT_BYTES)))
    }
}

/// Reads messages, but for those of more than [`FIELDS_MAX`] fields.
#[derive(Debug)]
pub struct FewFields<U>(ProstDecoder<U>);

impl<U: Message + Default> Decoder for FewFields<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, src: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // What is here of a message is in one piece.
        check_fields(src.chunk())?;
        self.0.decode(src)
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.0.buffer_settings()
    }
}

/// Reads a whole message of a client, as the generated services do.
///
/// # Errors
///
/// INVALID_ARGUMENT if it has so many fields that it would become many times as large; INTERNAL if it is no such message.
pub fn decode<U: Message + Default>(message: Bytes) -> Result<U, Status> {
    check_fields(&message)?;
    U::decode(message).map_err(|error| Status::internal(error.to_string()))
}

fn check_fields(message: &[u8]) -> Result<(), Status> {
    // A field takes two bytes or more.
    if message.len() > 2 * FIELDS_MAX && has_many_fields(message) {
        return Err(Status::invalid_argument(format!("a message may have {FIELDS_MAX} fields, and this one has more")));
    }
    Ok(())
}

/// Whether these bytes begin with more than [`FIELDS_MAX`] fields.
fn has_many_fields(mut bytes: &[u8]) -> bool {
    let mut skip = || {
        let (tag, wire_type) = decode_key(&mut bytes).ok()?;
        skip_field(wire_type, tag, &mut bytes, DecodeContext::default()).ok()
    };
    (0..=FIELDS_MAX).all(|_| skip().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_counted_and_not_bytes() {
        let empty = |count: usize| [0x0a, 0].repeat(count);
        assert!(!has_many_fields(&empty(FIELDS_MAX)));
        assert!(has_many_fields(&empty(FIELDS_MAX + 1)));
        let large = [&[0x0a, 0x80, 0x80, 0x80, 0x01][..], &empty(1 << 20)].concat();
        assert!(!has_many_fields(&large), "one field of two megabytes");
        assert!(!has_many_fields(&[0xff; 1 << 20]), "nothing that makes sense");
    }
}
