//! The size limit of the first message on a peer stream, which arrives before the peer is identified.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Frame;
use lockstep_replica_net::messages::PREFIX_BYTES;
use tonic::Status;
use tonic::body::Body;

/// The size limit of a peer's first message.
pub(super) const HELLO_BYTES_MAX: u32 = 64 << 10;

/// A request body that fails if its first message is too large.
pub(crate) struct HelloLimit {
    body: Body,
    /// The bytes of the first message's prefix that have arrived.
    prefix: Vec<u8>,
}

impl HelloLimit {
    pub fn new(body: Body) -> Self {
        HelloLimit { body, prefix: Vec::new() }
    }
}

impl http_body::Body for HelloLimit {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(bytes) = frame.data_ref()
        {
            let missing = PREFIX_BYTES - self.prefix.len();
            self.prefix.extend(bytes.iter().take(missing));
        }
        // The pattern matches once the whole prefix has arrived, which may take several frames.
        if let Ok([_flag, length @ ..]) = <[u8; PREFIX_BYTES]>::try_from(&self.prefix[..])
            && u32::from_be_bytes(length) > HELLO_BYTES_MAX
        {
            return Poll::Ready(Some(Err(Status::invalid_argument("the first frame is too large to be a Hello"))));
        }
        Poll::Ready(frame)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn only_the_first_message_is_limited() {
        let (small, large) = ([0, 0, 0, 0, 1, 7], [0, 0, 0x10, 0, 0, 7]);
        for (messages, is_accepted) in [([small, large], true), ([large, small], false)] {
            let bytes = messages.concat().into_iter().map(|byte| Ok::<_, Status>(vec![byte]));
            let body = Body::new(axum::body::Body::from_stream(futures::stream::iter(bytes)));
            assert_eq!(HelloLimit::new(body).collect().await.is_ok(), is_accepted);
        }
    }
}
