//! The messages of a client's stream as bytes, each in a buffer of its own ("gRPC over HTTP2", Length-Prefixed-Message).
//!
//! tonic has one buffer a stream and direction, which grows to the largest message and never shrinks: a thousand idle clients that had
//! each put and got a large value would keep gigabytes. Not here: unary calls, whose buffers go with them.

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

use crate::unfinished::HEAD;

/// The flag of a message that is not compressed.
const PLAIN: u8 = 0;

/// Answers of one stream. An error is its end.
pub(crate) type Frames = BoxStream<'static, Result<v1::ServerFrame, Status>>;

/// What a client says.
pub(super) struct Incoming {
    body: Body,
    /// What has come and is not read yet.
    rest: Bytes,
}

impl Incoming {
    pub fn new(body: Body) -> Self {
        Incoming { body, rest: Bytes::new() }
    }

    /// The next frame, and the bytes that it came as; none once the client has said all.
    /// Not to be called again after an error, or after it was cancelled.
    pub async fn next(&mut self) -> Result<Option<(v1::ClientFrame, usize)>, Status> {
        if !self.has_more().await? {
            return Ok(None);
        }
        let mut head = [0; HEAD];
        self.read(HEAD, &mut head[..]).await?;
        let [PLAIN, length @ ..] = head else {
            return Err(Status::unimplemented("compressed messages are not taken; turn compression off"));
        };
        let length = u32::from_be_bytes(length) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(Status::out_of_range(format!(
                "a frame may have {FRAME_BYTES_MAX} bytes, and this one has {length}"
            )));
        }
        let mut message = Vec::with_capacity(length);
        self.read(length, &mut message).await?;
        lockstep_wire::decode(message.into()).map(|frame| Some((frame, length)))
    }

    async fn read(&mut self, mut bytes: usize, mut into: impl BufMut) -> Result<(), Status> {
        while bytes > 0 {
            if !self.has_more().await? {
                return Err(Status::internal("the stream ended within a message"));
            }
            let part = self.rest.split_to(bytes.min(self.rest.len()));
            into.put_slice(&part);
            bytes -= part.len();
        }
        Ok(())
    }

    /// Waits for a byte, or for the end.
    async fn has_more(&mut self) -> Result<bool, Status> {
        while self.rest.is_empty() {
            let frame = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await.transpose()?;
            let Some(Ok(bytes)) = frame.map(Frame::into_data) else { return Ok(false) };
            self.rest = bytes;
        }
        Ok(true)
    }
}

/// The response that says these frames, and then how they ended.
pub(super) fn response(frames: Frames) -> Response<Body> {
    let mut response = Response::new(Body::new(Outgoing(Some(frames))));
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response.headers_mut().insert("grpc-accept-encoding", HeaderValue::from_static("identity"));
    response
}

/// None once the status is said.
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
    let mut bytes = Vec::with_capacity(HEAD + length);
    bytes.put_u8(PLAIN);
    bytes.put_u32(u32::try_from(length).expect("a frame has a few megabytes"));
    message.encode(&mut bytes).expect("a vector has room");
    bytes.into()
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, stream};
    use proptest::prelude::*;
    use tonic::Code;

    use super::*;

    /// The frames in these bytes, if they come in pieces of this size, and how they end.
    fn heard(bytes: &[u8], size: usize) -> (Vec<v1::ClientFrame>, Code) {
        let pieces: Vec<_> =
            bytes.chunks(size).flat_map(|piece| [Bytes::copy_from_slice(piece), Bytes::new()]).collect();
        let body = axum::body::Body::from_stream(stream::iter(pieces).map(Ok::<_, Status>));
        let mut incoming = Incoming::new(Body::new(body));
        let mut frames = Vec::new();
        loop {
            match incoming.next().now_or_never().expect("all is there") {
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
    fn frames_are_read_however_they_are_cut() {
        let frames = [3, 0, 100, 0].map(frame);
        let bytes: Vec<u8> = frames.iter().flat_map(encode).collect();
        for size in 1..=bytes.len() {
            assert_eq!(heard(&bytes, size), (frames.to_vec(), Code::Ok), "in pieces of {size}");
        }
    }

    #[test]
    fn frame_that_is_cut_short_compressed_too_large_or_none_is_refused() {
        let whole = encode(&frame(3));
        for end in 1..whole.len() {
            assert_eq!(heard(&whole[..end], 4), (vec![], Code::Internal), "{end} bytes");
        }
        assert_eq!(heard(&[1, 0, 0, 0, 0], 5).1, Code::Unimplemented);
        assert_eq!(heard(&[0, 0, 0x80, 0, 1], 5).1, Code::OutOfRange);
        assert_eq!(heard(&[0, 0, 0, 0, 1, 0xff], 5).1, Code::Internal);
        assert_eq!(heard(&encode(&frame(300_000)), 1 << 14).1, Code::InvalidArgument);
    }

    #[test]
    fn response_ends_with_its_status() {
        for (frames, code) in [(vec![], Code::Ok), (vec![Err(Status::unavailable("it stops"))], Code::Unavailable)] {
            let mut body = response(stream::iter(frames).boxed()).into_body();
            let mut next = || poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).now_or_never().expect("all is there");
            let trailers = next().unwrap().unwrap().into_trailers().unwrap();
            assert_eq!(Status::from_header_map(&trailers).unwrap().code(), code);
            assert!(next().is_none());
        }
    }

    proptest! {
        #[test]
        fn damaged_stream_says_the_same_however_it_is_cut(at: prop::sample::Index, byte: u8, size in 1..20_usize) {
            let mut bytes: Vec<u8> = [2, 0, 5].map(frame).iter().flat_map(encode).collect();
            *at.get_mut(&mut bytes) = byte;
            prop_assert_eq!(heard(&bytes, size), heard(&bytes, bytes.len()));
        }
    }
}
