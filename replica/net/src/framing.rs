//! gRPC message framing for the responses of long-lived streams, with one buffer per message.
//!
//! tonic keeps one buffer per stream and direction, which grows to the largest message and never shrinks. A thousand
//! idle clients that had each written and read one large value would pin gigabytes. Unary calls still use tonic's
//! framing, because their buffers are freed with the call.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes};
use futures::stream::{BoxStream, StreamExt};
use http_body::Frame;
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response, header};
use tonic::metadata::GRPC_CONTENT_TYPE;

use crate::messages::PREFIX_BYTES;

/// The compression flag of an uncompressed message.
const UNCOMPRESSED: u8 = 0;

/// The response messages of one stream. An error ends the stream.
pub type Responses<M> = BoxStream<'static, Result<M, Status>>;

/// Returns an HTTP response that carries these frames, followed by the gRPC status.
pub fn response<M: Message + 'static>(frames: Responses<M>) -> Response<Body> {
    with_frames(Outgoing { frames: Some(frames), encode: |message| encode(&message) })
}

/// Like [`response`], for messages that are already encoded.
pub fn encoded_response(frames: Responses<Bytes>) -> Response<Body> {
    with_frames(Outgoing { frames: Some(frames), encode: |message| start_message(&message, 0) })
}

/// Returns a response with one message, whose last `rest_bytes` are produced as the client reads them.
pub fn piecewise_response(first: &[u8], rest_bytes: usize, rest: Responses<Bytes>) -> Response<Body> {
    let frames = futures::stream::iter([Ok(start_message(first, rest_bytes))]).chain(rest).boxed();
    with_frames(Outgoing { frames: Some(frames), encode: |piece| piece })
}

/// Returns the prefix and the first bytes of a message that has `rest_bytes` more.
fn start_message(start: &[u8], rest_bytes: usize) -> Bytes {
    [&prefix(start.len() + rest_bytes), start].concat().into()
}

fn with_frames<M: 'static>(body: Outgoing<M>) -> Response<Body> {
    let mut response = Response::new(Body::new(body));
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// The response body.
struct Outgoing<M> {
    /// `None` once the status has been sent.
    frames: Option<Responses<M>>,
    encode: fn(M) -> Bytes,
}

impl<M> http_body::Body for Outgoing<M> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(frames) = &mut self.frames else { return Poll::Ready(None) };
        let status = match ready!(frames.poll_next_unpin(cx)) {
            Some(Ok(frame)) => return Poll::Ready(Some(Ok(Frame::data((self.encode)(frame))))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.frames = None;
        let mut trailers = HeaderMap::new();
        let added = status.add_header(&mut trailers);
        Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))))
    }
}

fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_slice(&prefix(length));
    message.encode(&mut bytes).expect("a vector grows as needed");
    bytes.into()
}

fn prefix(length: usize) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = u32::try_from(length).expect("a frame's length fits in u32").to_be_bytes();
    [UNCOMPRESSED, a, b, c, d]
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::{FutureExt, stream};
    use http_body::Body as _;
    use tonic::Code;

    use super::*;

    #[test]
    fn response_ends_with_its_status() {
        for (frames, code) in [(vec![], Code::Ok), (vec![Err(Status::unavailable("shutting down"))], Code::Unavailable)]
        {
            let mut body = response::<()>(stream::iter(frames).boxed()).into_body();
            let mut next =
                || poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).now_or_never().expect("the input is ready");
            let trailers = next().unwrap().unwrap().into_trailers().unwrap();
            assert_eq!(Status::from_header_map(&trailers).unwrap().code(), code);
            assert!(next().is_none());
        }
    }
}
