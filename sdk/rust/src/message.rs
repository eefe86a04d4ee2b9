//! The HTTP requests that a machine sends, and their answers.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::encoding::parse;
use crate::{Result, to_json};

/// An HTTP request for [`Context::send`](crate::Context::send).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct Message {
    /// GET, HEAD, POST, PUT, PATCH or DELETE.
    pub method: String,
    /// What is appended to the destination's URL. It is empty, or starts with `/` or `?`.
    pub path: String,
    /// Names and values.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
    /// Messages to one destination with the same non-empty key are delivered and answered one after the other.
    pub order_key: String,
    /// Text that is not sent, but returns in the [`Answer`].
    pub tag: String,
    /// The time after the call from which no attempt begins.
    pub deadline: Option<Duration>,
}

impl Message {
    /// Returns a request without headers or a body.
    pub fn new(method: impl Into<String>, path: impl Into<String>) -> Self {
        let (headers, body, order_key, tag) = Default::default();
        Message { method: method.into(), path: path.into(), headers, body, order_key, tag, deadline: None }
    }

    /// Returns a POST request.
    pub fn post(path: impl Into<String>) -> Self {
        Message::new("POST", path)
    }

    /// Sets a header, and replaces any other of that name.
    pub fn header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.retain(|(other, _)| !other.eq_ignore_ascii_case(name));
        self.headers.push((name.to_owned(), value.into()));
        self
    }

    /// Sets the body.
    pub fn body(self, body: impl Into<Vec<u8>>) -> Self {
        Message { body: body.into(), ..self }
    }

    /// Sets the body to the JSON form of a value, and `Content-Type` unless the message has one.
    #[track_caller]
    pub fn json(mut self, value: &(impl Serialize + ?Sized)) -> Self {
        if find(&self.headers, "Content-Type").is_none() {
            self = self.header("Content-Type", "application/json");
        }
        self.body(to_json(value))
    }

    /// Sets the order key.
    pub fn order_key(self, key: impl Into<String>) -> Self {
        Message { order_key: key.into(), ..self }
    }

    /// Sets the tag.
    pub fn tag(self, tag: impl Into<String>) -> Self {
        Message { tag: tag.into(), ..self }
    }

    /// Lets no attempt begin after this delay. The answer is then a failure, or the response to a running attempt.
    pub fn deadline(self, delay: Duration) -> Self {
        Message { deadline: Some(delay), ..self }
    }
}

/// The response to a [`Message`], or the reason why there is none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Answer {
    /// What [`Context::send`](crate::Context::send) returned.
    pub id: u64,
    /// The name of the destination.
    pub destination: String,
    /// The tag of the message.
    pub tag: String,
    /// The HTTP status, or 0 after a failure.
    pub status: u16,
    /// Names in lower case, and values. After a failure, they are those of the response with which it ended, if any.
    pub headers: Vec<(String, String)>,
    /// The body of the same response.
    pub body: Vec<u8>,
    /// The reason why the delivery has failed.
    pub failure: Option<String>,
    /// Whether the destination may have acted, although the answer is a failure or a redirect.
    pub uncertain: bool,
    /// The number of attempts.
    pub attempts: u32,
    /// The status of the response with which the delivery ended, also after a failure. It is 0 if there is none.
    pub last_status: u16,
}

impl Answer {
    /// Returns whether the status is from 200 to 299.
    pub fn is_ok(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Returns the first value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        find(&self.headers, name)
    }

    /// Decodes the body.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        parse("answer", &self.body)
    }
}

fn find<'a>(headers: &'a [(String, String)], name: &str) -> Option<&'a str> {
    headers.iter().find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
}
