//! Reads JSON messages from a request body, within the client port's limits on size, memory and time.
//!
//! The body of a stream holds any number of JSON objects, with or without white space between them, and may stay open.

use std::fmt::Display;

use bytes::{Buf, Bytes};
use futures::{StreamExt, stream};
use http_body_util::{BodyDataStream, BodyExt};
use lockstep_etcd::Error;
use lockstep_replica_net::budget::{Account, Charge, Pool, ReceiveRate};
use lockstep_replica_net::messages::RECEIVE_TIMEOUT;
use lockstep_replica_net::threads::blocking;
use lockstep_replica_port::etcd::MESSAGE_BYTES_MAX;
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, Kind, MessageDescriptor};
use serde_json::Value;
use tokio::task::coop::consume_budget;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Code, Status};

use super::numbers;
use crate::Messages;

/// The maximum number of JSON values in a message. A transaction with three full lists has about 3,000.
const VALUES_MAX: usize = 20_000;
/// The approximate memory of a parsed value, apart from its bytes.
const VALUE_BYTES: usize = 512;
/// A message that needs more memory than this is parsed in another thread.
const INLINE_BYTES_MAX: usize = 256 << 10;
/// The bytes that are read and discarded after an error.
const DISCARD_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
/// The characters of a parser's error that are kept. It may quote a whole value.
const CAUSE_CHARS_MAX: usize = 200;

/// The messages of a request body.
pub(super) struct Requests {
    /// `None` once the body has ended.
    chunks: Option<BodyDataStream<Body>>,
    /// Bytes that were received but not yet scanned.
    rest: Bytes,
    descriptor: MessageDescriptor,
    account: Account,
    declared_bytes: u64,
}

impl Requests {
    pub fn new(body: Body, descriptor: MessageDescriptor, account: &Account) -> Self {
        let declared_bytes = http_body::Body::size_hint(&body).lower();
        Requests {
            declared_bytes,
            chunks: Some(body.into_data_stream()),
            rest: Bytes::new(),
            descriptor,
            account: account.clone(),
        }
    }

    /// Returns the encoded message of a method that takes only one, and its charge. An empty body is an empty message.
    pub async fn only(mut self) -> Result<(Bytes, Charge), Status> {
        in_time(async {
            let result = self.read_only().await;
            if result.is_err() {
                self.discard().await;
            }
            result
        })
        .await
    }

    /// Returns the encoded messages. The timeout applies only within a message.
    pub fn into_stream(self) -> Messages {
        let next = |mut requests: Self| async move {
            if !requests.find_message().await? {
                return Ok(None);
            }
            let (message, _charge) = in_time(requests.read_message()).await?;
            Ok(Some((message, requests)))
        };
        stream::try_unfold(self, next).boxed()
    }

    async fn read_only(&mut self) -> Result<(Bytes, Charge), Status> {
        if !self.find_message().await? {
            return Ok((Bytes::new(), self.account.empty_charge(Pool::Messages)));
        }
        let message = self.read_message().await?;
        // Like etcd, this ignores further bytes, such as the NUL of a C string. A second request must not get lost.
        if self.skip_space().await? == Some(b'{') {
            return Err(malformed("this method takes only one JSON object"));
        }
        self.discard().await;
        Ok(message)
    }

    /// Many clients read the response only after they have sent the whole body. Closing the connection before that
    /// would show them a reset in place of the error.
    async fn discard(&mut self) {
        let mut discarded = 0;
        while discarded <= DISCARD_BYTES_MAX && self.has_more().await.unwrap_or(false) {
            discarded += std::mem::take(&mut self.rest).len();
        }
    }

    /// Skips to the start of a message. Returns false at the end of the body.
    async fn find_message(&mut self) -> Result<bool, Status> {
        match self.skip_space().await? {
            Some(b'{') => Ok(true),
            Some(_) => Err(malformed("expected a JSON object")),
            None => Ok(false),
        }
    }

    /// Skips white space and byte order marks, and returns the next byte.
    async fn skip_space(&mut self) -> Result<Option<u8>, Status> {
        while self.has_more().await? {
            let start = self.rest.iter().position(|byte| !b" \t\r\n\xef\xbb\xbf".contains(byte));
            self.rest.advance(start.unwrap_or(self.rest.len()));
            if let Some(byte) = self.rest.first() {
                return Ok(Some(*byte));
            }
        }
        Ok(None)
    }

    /// Receives one JSON object, and converts it to an encoded message. The next byte must be its `{`.
    async fn read_message(&mut self) -> Result<(Bytes, Charge), Status> {
        // A gRPC message waits for its declared size. Here the body's size is the best guess, if it is known.
        let declared = std::mem::take(&mut self.declared_bytes);
        let expected = 2 * self.rest.len().max(declared.min(MESSAGE_BYTES_MAX as u64) as usize);
        let mut charge = self.account.wait(Pool::Messages, expected).await?;

        // Collect the bytes up to the end of the object.
        let mut json = Vec::new();
        let mut scanner = Scanner::default();
        let mut rate = ReceiveRate::of(&charge);
        loop {
            let has_more = rate.receive(std::pin::pin!(self.has_more())).await??;
            if !has_more {
                return Err(malformed("the body ends in the middle of a JSON object"));
            }
            let end = self.rest.iter().position(|byte| scanner.ends_with(*byte));
            let part = self.rest.split_to(end.map_or(self.rest.len(), |end| end + 1));
            if json.len() + part.len() > MESSAGE_BYTES_MAX || scanner.values > VALUES_MAX {
                return Err(Error::RequestTooLarge.into());
            }
            json.extend_from_slice(&part);
            rate.count(2 * part.len());
            charge.grow(json.capacity()).await?;
            if end.is_some() {
                break;
            }
        }

        // The parser's memory is charged first. Afterwards, the charge shrinks to the encoded message.
        json.shrink_to_fit();
        charge.grow(2 * json.len() + scanner.values * VALUE_BYTES).await?;
        let descriptor = self.descriptor.clone();
        let is_small = charge.bytes() <= INLINE_BYTES_MAX;
        let convert = move || {
            let message = parse(descriptor, if scanner.has_numbers { with_exact_numbers(&json) } else { json })?;
            charge.resize(message.len())?;
            Ok((message, charge))
        };
        if is_small { convert() } else { blocking(convert).await }
    }

    /// Waits until a byte is available. Returns false at the end of the body.
    async fn has_more(&mut self) -> Result<bool, Status> {
        consume_budget().await;
        while self.rest.is_empty() {
            // An empty slice would keep its buffer alive while the stream is idle.
            self.rest = Bytes::new();
            let Some(mut chunks) = self.chunks.take() else { return Ok(false) };
            match chunks.next().await {
                Some(Ok(chunk)) => {
                    self.rest = chunk;
                    self.chunks = Some(chunks);
                }
                Some(Err(status)) if status.code() == Code::ResourceExhausted => return Err(status),
                Some(Err(_)) => return Err(malformed("the body is incomplete")),
                None => {}
            }
        }
        Ok(true)
    }
}

/// Finds the end of a JSON object. The parser checks its syntax afterwards.
#[derive(Default)]
struct Scanner {
    depth: usize,
    /// An upper bound on the number of values so far.
    values: usize,
    has_numbers: bool,
    is_in_string: bool,
    is_escaped: bool,
}

impl Scanner {
    /// Takes the next byte, and returns whether it is the last. The first byte must be `{`.
    fn ends_with(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'"' => self.is_in_string = !self.is_in_string,
            _ if self.is_in_string => self.is_escaped = byte == b'\\',
            b'{' | b'[' => {
                self.depth += 1;
                self.values += 1;
            }
            b'}' | b']' => self.depth -= 1,
            b',' => self.values += 1,
            b'0'..=b'9' => self.has_numbers = true,
            _ => {}
        }
        self.depth == 0
    }
}

/// Rewrites the [`numbers`] of a JSON object.
fn with_exact_numbers(json: &[u8]) -> Vec<u8> {
    let mut exact = Vec::with_capacity(json.len());
    let mut scanner = Scanner::default();
    // The length of the token at the end of `exact` that may be a number.
    let mut token_bytes = 0;
    for byte in json {
        scanner.ends_with(*byte);
        if !scanner.is_in_string && numbers::is_numeric(*byte) {
            token_bytes += 1;
        } else if token_bytes > 0 {
            let start = exact.len() - token_bytes;
            token_bytes = 0;
            if let Some(number) = numbers::exact(&exact[start..]) {
                exact.splice(start.., number.into_bytes());
            }
        }
        exact.push(*byte);
        // Only invalid JSON has more numbers than separators. The parser refuses it at the first of them.
        if exact.len() > json.len() + (scanner.values + 1) * VALUE_BYTES {
            break;
        }
    }
    exact
}

/// Converts a JSON object to an encoded message. serde_json limits its nesting to 128 levels.
fn parse(descriptor: MessageDescriptor, json: Vec<u8>) -> Result<Bytes, Status> {
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    // A string can hold a line break only as an escape.
    let message = if json.contains(&b'\\') {
        let mut value = serde_json::from_slice(&json).map_err(malformed)?;
        drop(json);
        join_base64_lines(&mut value, &Kind::Message(descriptor.clone()));
        DynamicMessage::deserialize_with_options(descriptor, value, &options)
    } else {
        let mut parser = serde_json::Deserializer::from_slice(&json);
        let message = DynamicMessage::deserialize_with_options(descriptor, &mut parser, &options);
        drop(json);
        message
    };
    Ok(message.map_err(malformed)?.encode_to_vec().into())
}

/// Removes the line breaks that many encoders put into base64. etcd's decoder skips them.
fn join_base64_lines(value: &mut Value, kind: &Kind) {
    match (value, kind) {
        (Value::String(base64), Kind::Bytes) => base64.retain(|character| !matches!(character, '\r' | '\n')),
        (Value::Array(elements), _) => {
            for element in elements {
                join_base64_lines(element, kind);
            }
        }
        (Value::Object(members), Kind::Message(descriptor)) => {
            for (name, member) in members {
                if let Some(field) = descriptor.get_field_by_json_name(name).or(descriptor.get_field_by_name(name)) {
                    join_base64_lines(member, &field.kind());
                }
            }
        }
        _ => {}
    }
}

async fn in_time<T>(read: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(RECEIVE_TIMEOUT, read).await.unwrap_or_else(|_| {
        Err(Status::deadline_exceeded(format!("lockstep: the request did not arrive within {RECEIVE_TIMEOUT:?}")))
    })
}

fn malformed(cause: impl Display) -> Status {
    let cause: String = cause.to_string().chars().take(CAUSE_CHARS_MAX).collect();
    Status::invalid_argument(format!("lockstep: malformed request: {cause}"))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;

    use futures::TryStreamExt;
    use lockstep_etcd::pb;

    use super::super::routes::DESCRIPTORS;
    use super::*;
    use lockstep_replica_net::budget::Budget;

    /// Returns the put requests of a body that sends these chunks and then stays open.
    fn open_body(json: &[u8], chunk_bytes: usize, all: &Arc<Budget>) -> Requests {
        let chunks: Vec<_> = json.chunks(chunk_bytes).map(|chunk| Ok::<_, Infallible>(chunk.to_vec())).collect();
        let body = Body::new(axum::body::Body::from_stream(stream::iter(chunks).chain(stream::pending())));
        let descriptor = DESCRIPTORS.get_message_by_name("etcdserverpb.PutRequest").expect("a descriptor");
        Requests::new(body, descriptor, &Account::new(all))
    }

    #[tokio::test(start_paused = true)]
    async fn messages_are_split_wherever_chunks_end() {
        let json = concat!("\u{feff}", r#"{"x":["}\"\\",{}],"lease":1}{"lease":"2"}"#, "\r\n {}\n").as_bytes();
        for chunk_bytes in 1..=json.len() {
            let mut messages = open_body(json, chunk_bytes, &Budget::new(|_| 0)).into_stream();
            for lease in [1, 2, 0] {
                let message = messages.try_next().await.expect("no error").expect("a message");
                assert_eq!(pb::PutRequest::decode(message).expect("a put").lease, lease);
            }
            assert!(timeout(2 * RECEIVE_TIMEOUT, messages.next()).await.is_err(), "an idle stream stays open");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_or_excess_message_is_refused_and_releases_its_share() {
        let all = Budget::new(|_| 400_000);
        for (bytes, code) in [(100_000, Code::DeadlineExceeded), (400_000, Code::ResourceExhausted)] {
            let mut messages = open_body(&[&b"{"[..], &vec![b' '; bytes]].concat(), 8192, &all).into_stream();
            assert_eq!(messages.try_next().await.expect_err("the message is refused").code(), code);
            assert_eq!(all.total_used(), 0);
        }
        let unended = open_body(b"{}", 1, &all).only().await;
        assert_eq!(unended.expect_err("the body must end").code(), Code::DeadlineExceeded);
    }
}
