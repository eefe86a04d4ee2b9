//! gRPC message framing for client streams (Length-Prefixed-Message in "gRPC over HTTP2"), with one buffer per message.
//!
//! tonic keeps one buffer per stream and direction, which grows to the largest message and never shrinks. A thousand
//! idle clients that had each written and read one large value would pin gigabytes. Unary calls still use tonic's
//! framing, because their buffers are freed with the call.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes};
use futures::stream::{BoxStream, StreamExt};
use http_body::{Body as _, Frame};
use lockstep_wire::limits::FRAME_BYTES_MAX;
use lockstep_wire::v1;
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Response, header};
use tonic::metadata::GRPC_CONTENT_TYPE;

use crate::partial_messages::PREFIX_BYTES;

/// The compression flag of an uncompressed message.
const UNCOMPRESSED: u8 = 0;

/// The response frames of one stream. An error ends the stream.
pub(crate) type Frames = BoxStream<'static, Result<v1::ServerFrame, Status>>;

/// A decoder for the frames that a client sends.
pub(super) struct Incoming {
    body: Body,
    /// Bytes that were received but not yet decoded.
    rest: Bytes,
}

impl Incoming {
    pub fn new(body: Body) -> Self {
        Incoming { body, rest: Bytes::new() }
    }

    /// Returns the next frame and its encoded length, or `None` at the end of the stream. Do not call it again after an
    /// error or after its future was cancelled.
    pub async fn next(&mut self) -> Result<Option<(v1::ClientFrame, usize)>, Status> {
        if !self.has_more().await? {
            return Ok(None);
        }
        let mut prefix = [0; PREFIX_BYTES];
        self.read(PREFIX_BYTES, &mut prefix[..]).await?;
        let [UNCOMPRESSED, length @ ..] = prefix else {
            return Err(Status::unimplemented("compressed messages are not supported; disable compression"));
        };
        let length = u32::from_be_bytes(length) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(Status::out_of_range(format!("the frame has {length} bytes; the limit is {FRAME_BYTES_MAX}")));
        }
        let mut message = Vec::with_capacity(length);
        self.read(length, &mut message).await?;
        lockstep_wire::decode(message.into()).map(|frame| Some((frame, length)))
    }

    async fn read(&mut self, mut bytes: usize, mut into: impl BufMut) -> Result<(), Status> {
        while bytes > 0 {
            if !self.has_more().await? {
                return Err(Status::internal("the stream ended in the middle of a message"));
            }
            let part = self.rest.split_to(bytes.min(self.rest.len()));
            into.put_slice(&part);
            bytes -= part.len();
        }
        Ok(())
    }

    /// Waits until a byte is available. Returns false at the end of the stream.
    async fn has_more(&mut self) -> Result<bool, Status> {
        while self.rest.is_empty() {
            let frame = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await.transpose()?;
            let Some(Ok(bytes)) = frame.map(Frame::into_data) else { return Ok(false) };
            self.rest = bytes;
        }
        Ok(true)
    }
}

/// Returns an HTTP response that carries these frames, followed by the gRPC status.
pub(super) fn response(frames: Frames) -> Response<Body> {
    let mut response = Response::new(Body::new(Outgoing(Some(frames))));
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response.headers_mut().insert("grpc-accept-encoding", HeaderValue::from_static("identity"));
    response
}

/// The response body. It holds `None` once the status has been sent.
struct Outgoing(Option<Frames>);

impl http_body::Body for Outgoing {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(frames) = &mut self.0 else { return Poll::Ready(None) };
        let status = match ready!(frames.poll_next_unpin(cx)) {
            Some(Ok(frame)) => return Poll::Ready(Some(Ok(Frame::data(encode(&frame))))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.0 = None;
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }
}

fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(UNCOMPRESSED);
    bytes.put_u32(u32::try_from(length).expect("a frame's length fits in u32"));
    message.encode(&mut bytes).expect("a vector grows as needed");
    bytes.into()
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, stream};
    use proptest::prelude::*;
    use tonic::Code;

    use super::*;

    /// Decodes `bytes`, delivered in chunks of `size`. Returns the frames and the final status code.
    fn decode_all(bytes: &[u8], size: usize) -> (Vec<v1::ClientFrame>, Code) {
        let pieces: Vec<_> =
            bytes.chunks(size).flat_map(|piece| [Bytes::copy_from_slice(piece), Bytes::new()]).collect();
        let body = axum::body::Body::from_stream(stream::iter(pieces).map(Ok::<_, Status>));
        let mut incoming = Incoming::new(Body::new(body));
        let mut frames = Vec::new();
        loop {
            match incoming.next().now_or_never().expect("the input is ready") {
                Ok(Some((frame, _))) => frames.push(frame),
                Ok(None) => return (frames, Code::Ok),
                Err(status) => return (frames, status.code()),
            }
        }
    }

    fn frame(requests: u64) -> v1::ClientFrame {
        v1::ClientFrame { requests: (0..requests).map(|id| v1::Request { id, ..v1::Request::default() }).collect() }
    }

    #[test]
    fn decoding_is_independent_of_chunk_size() {
        let frames = [3, 0, 100, 0].map(frame);
        let bytes: Vec<u8> = frames.iter().flat_map(encode).collect();
        for size in 1..=bytes.len() {
            assert_eq!(decode_all(&bytes, size), (frames.to_vec(), Code::Ok), "in chunks of {size}");
        }
    }

    #[test]
    fn invalid_frames_are_refused() {
        let whole = encode(&frame(3));
        for end in 1..whole.len() {
            assert_eq!(decode_all(&whole[..end], 4), (vec![], Code::Internal), "{end} bytes");
        }
        assert_eq!(decode_all(&[1, 0, 0, 0, 0], 5).1, Code::Unimplemented);
        assert_eq!(decode_all(&[0, 0, 0x80, 0, 1], 5).1, Code::OutOfRange);
        assert_eq!(decode_all(&[0, 0, 0, 0, 1, 0xff], 5).1, Code::Internal);
        assert_eq!(decode_all(&encode(&frame(300_000)), 1 << 14).1, Code::InvalidArgument);
    }

    #[test]
    fn response_ends_with_its_status() {
        for (frames, code) in [(vec![], Code::Ok), (vec![Err(Status::unavailable("shutting down"))], Code::Unavailable)]
        {
            let mut body = response(stream::iter(frames).boxed()).into_body();
            let mut next =
                || poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).now_or_never().expect("the input is ready");
            let trailers = next().unwrap().unwrap().into_trailers().unwrap();
            assert_eq!(Status::from_header_map(&trailers).unwrap().code(), code);
            assert!(next().is_none());
        }
    }

    proptest! {
        #[test]
        fn corrupt_stream_decodes_alike_in_any_chunks(at: prop::sample::Index, byte: u8, size in 1..20_usize) {
            let mut bytes: Vec<u8> = [2, 0, 5].map(frame).iter().flat_map(encode).collect();
            *at.get_mut(&mut bytes) = byte;
            prop_assert_eq!(decode_all(&bytes, size), decode_all(&bytes, bytes.len()));
        }
    }
}
