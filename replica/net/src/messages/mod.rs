//! Splits a request body into gRPC messages (Length-Prefixed-Message in "gRPC over HTTP2").
//!
//! A message waits for its connection's account before it is buffered, and must then arrive within a timeout. A
//! compressed message is inflated in steps, so that the size limit and the account also bound the result.

use std::future::poll_fn;
use std::io::Read;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use flate2::bufread::MultiGzDecoder;
use http_body::{Body as _, Frame};
use http_body_util::StreamBody;
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;

use crate::budget::{Account, Charge, Pool, ReceiveRate};

/// The size of the message prefix: a compression flag and a 32-bit length.
pub const PREFIX_BYTES: usize = 5;
/// The header that names the compression of a call's messages.
pub const ENCODING: &str = "grpc-encoding";
/// The time within which a message must arrive completely, unless it is [extended](ReceiveRate::extend).
pub const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// tonic buffers a message until the request ends. After a larger message than this, the timeout keeps running.
const LARGE_MESSAGE_BYTES: usize = 64 << 10;
/// The bytes that are inflated before other tasks get a turn.
const INFLATE_STEP_BYTES: usize = 64 << 10;
/// The size of the inflater's state.
const INFLATER_BYTES: usize = 48 << 10;

/// The compression that a call's messages may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// No message is compressed.
    Identity,
    /// A message may be compressed with gzip.
    Gzip,
}

/// Removes the encoding from a request's headers and returns it.
pub fn take_encoding(headers: &mut HeaderMap) -> Result<Encoding, Status> {
    match headers.remove(ENCODING) {
        None => Ok(Encoding::Identity),
        Some(name) if name == "identity" => Ok(Encoding::Identity),
        Some(name) if name == "gzip" => Ok(Encoding::Gzip),
        Some(_) => Err(Status::unimplemented("this compression is not supported; use gzip or no compression")),
    }
}

/// A complete, uncompressed message.
#[derive(Debug)]
pub struct Message {
    /// The message with its prefix.
    framed: Bytes,
    /// The memory of the message.
    pub charge: Charge,
}

impl Message {
    /// Returns the encoded message.
    #[inline]
    pub fn bytes(&self) -> Bytes {
        self.framed.slice(PREFIX_BYTES..)
    }
}

/// The messages of a request body.
pub struct Messages {
    body: Body,
    /// Bytes that were received but not yet decoded.
    rest: Bytes,
    encoding: Encoding,
    bytes_max: usize,
    account: Account,
    /// Whether the sender is subject to the timeout.
    is_timed: bool,
    /// The timeout, which starts when the body first has to wait.
    timer: Option<Pin<Box<Sleep>>>,
    /// Set while memory is held for more input.
    rate: Option<Box<ReceiveRate>>,
}

impl Messages {
    /// Starts to read a body whose messages may have up to `bytes_max` bytes.
    pub fn new(body: Body, encoding: Encoding, bytes_max: usize, account: &Account) -> Self {
        let account = account.clone();
        Messages { body, rest: Bytes::new(), encoding, bytes_max, account, is_timed: false, timer: None, rate: None }
    }

    /// Returns the next message, or `None` at the end of the body. Do not call it again after an error or after its
    /// future was cancelled.
    pub async fn next(&mut self) -> Result<Option<Message>, Status> {
        consume_budget().await;
        if !self.has_more().await? {
            return Ok(None);
        }

        // The timeout restarts with the first byte of each message.
        self.is_timed = true;
        self.timer = None;
        let start = self.rest.clone();
        let mut prefix = [0; PREFIX_BYTES];
        self.read(PREFIX_BYTES, &mut prefix[..]).await?;
        let [flag, length @ ..] = prefix;
        let length = u32::from_be_bytes(length) as usize;
        self.check(flag, length)?;

        let charge = self.account.wait(Pool::Messages, PREFIX_BYTES + length).await?;
        // The wait for memory does not count against the sender.
        self.timer = None;
        let framed = if start.len() >= PREFIX_BYTES + length {
            // The whole message is in one buffer, so it needs no copy.
            self.rest = self.rest.slice(length..);
            start.slice(..PREFIX_BYTES + length)
        } else {
            drop(start);
            self.rate = Some(Box::new(ReceiveRate::of(&charge)));
            let mut framed = Vec::with_capacity(PREFIX_BYTES + length);
            framed.put_slice(&prefix);
            self.read(length, &mut framed).await?;
            framed.into()
        };
        self.is_timed = false;
        self.timer = None;
        self.rate = None;

        let message = Message { framed, charge };
        let is_compressed = flag != 0;
        if is_compressed { Box::pin(self.inflate(message)).await.map(Some) } else { Ok(Some(message)) }
    }

    /// Returns a body for tonic, whose errors pass through `describe`, and a guard. The guard holds the charge of the
    /// largest message, because tonic's buffer keeps that size.
    pub fn into_body(self, describe: fn(Status) -> Status) -> (Body, Arc<Mutex<Option<Charge>>>) {
        let largest = Arc::new(Mutex::new(None::<Charge>));
        let next = |(mut messages, largest): (Self, Arc<Mutex<Option<Charge>>>)| async move {
            let Some(Message { framed, charge }) = messages.next().await? else { return Ok(None) };
            {
                let mut largest = largest.lock().unwrap_or_else(PoisonError::into_inner);
                let previous = largest.take();
                let larger = previous.filter(|previous| previous.bytes() > charge.bytes()).unwrap_or(charge);
                messages.is_timed = larger.bytes() > LARGE_MESSAGE_BYTES;
                messages.rate = if messages.is_timed { Some(Box::new(ReceiveRate::of(&larger))) } else { None };
                *largest = Some(larger);
            }
            Ok(Some((Frame::data(framed), (messages, largest))))
        };
        let frames = futures::stream::try_unfold((self, Arc::clone(&largest)), next);
        let frames = futures::TryStreamExt::map_err(frames, describe);
        (Body::new(StreamBody::new(frames)), largest)
    }

    /// Checks the compression flag and the length in a message's prefix.
    fn check(&self, flag: u8, length: usize) -> Result<(), Status> {
        match (flag, self.encoding) {
            (0, _) | (1, Encoding::Gzip) => {}
            (1, Encoding::Identity) => return Err(Status::internal("a compressed message needs a grpc-encoding")),
            _ => return Err(Status::internal(format!("invalid compression flag {flag}"))),
        }
        let limit = self.bytes_max;
        if length > limit {
            // Other servers use RESOURCE_EXHAUSTED. Here that code tells clients to retry.
            return Err(Status::out_of_range(format!("the message has {length} bytes; the limit is {limit}")));
        }
        Ok(())
    }

    /// Decompresses a message in steps. The charge grows before the buffer does.
    async fn inflate(&mut self, compressed: Message) -> Result<Message, Status> {
        let input = compressed.bytes();
        let limit = self.bytes_max;
        let mut inflater = MultiGzDecoder::new(&input[..]);
        let mut framed = vec![0; PREFIX_BYTES];
        let mut charge = self.account.empty_charge(Pool::Messages);
        // Most messages are small, so the steps start small. The inflater needs a charge only if it outlives a turn.
        let mut step = 1 << 10;
        loop {
            if framed.capacity() < framed.len() + step {
                let doubled = (2 * framed.len()).min(PREFIX_BYTES + limit);
                let capacity = doubled.max(framed.len() + step);
                let inflater_bytes = if step == INFLATE_STEP_BYTES { INFLATER_BYTES } else { 0 };
                charge.grow(capacity + inflater_bytes).await?;
                framed.reserve_exact(capacity - framed.len());
            }
            let read = inflater.by_ref().take(step as u64).read_to_end(&mut framed);
            let read = read.map_err(|error| Status::internal(format!("failed to decompress a message: {error}")))?;
            if framed.len() > PREFIX_BYTES + limit {
                return Err(Status::out_of_range(format!(
                    "the decompressed message exceeds the limit of {limit} bytes"
                )));
            }
            if read < step {
                break;
            }
            if step == INFLATE_STEP_BYTES {
                yield_now().await;
            }
            step = (2 * step).min(INFLATE_STEP_BYTES);
        }

        let length = u32::try_from(framed.len() - PREFIX_BYTES).expect("the limit fits in u32");
        framed[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        framed.shrink_to_fit();
        charge.resize(framed.len())?;
        Ok(Message { framed: framed.into(), charge })
    }

    /// Copies exactly `bytes` bytes from the body.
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

    /// Waits until a byte is available. Returns false at the end of the body.
    async fn has_more(&mut self) -> Result<bool, Status> {
        while self.rest.is_empty() {
            // An empty slice would keep its buffer alive while the stream is idle.
            self.rest = Bytes::new();
            let frame = poll_fn(|cx| {
                let frame = Pin::new(&mut self.body).poll_frame(cx);
                if frame.is_ready() || !self.is_timed {
                    return frame.map(Ok);
                }
                let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(RECEIVE_TIMEOUT)));
                ready!(timer.as_mut().poll(cx));
                Poll::Ready(Err(RECEIVE_TIMEOUT))
            });
            let frame = match &mut self.rate {
                Some(rate) => Box::pin(rate.receive(frame)).await?,
                None => frame.await,
            };
            let frame = match frame {
                Ok(frame) => frame,
                Err(limit) => {
                    if let Some(rate) = &mut self.rate
                        && rate.extend()
                    {
                        self.timer = None;
                        continue;
                    }
                    return Err(Status::deadline_exceeded(format!(
                        "the request did not arrive completely within {limit:?}"
                    )));
                }
            };

            let Some(frame) = frame else { return Ok(false) };
            // A frame without data has the trailers, which also end the body.
            let Ok(bytes) = frame?.into_data() else { return Ok(false) };
            if let Some(rate) = &self.rate {
                rate.count(bytes.len());
            }
            self.rest = bytes;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests;
