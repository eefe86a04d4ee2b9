//! The messages that a machine sends to the outside, and their answers (`docs/reference/delivery.md`).

mod http;
mod key;
mod status;

use alloc::string::String;
use alloc::vec::Vec;

pub use http::{
    HEADER_BYTES_MAX, HEADER_OVERHEAD, HEADERS_MAX, Headers, HttpRequest, HttpResponse, METHODS, PATH_BYTES_MAX,
    RESERVED_HEADERS, RESERVED_PREFIXES, SAFE_METHODS, STATUSES,
};
pub use key::{DeliveryKey, LANES, Salt, Stream};
pub use status::{Backfill, Backlog, MessageState, OutboxStatus, Sender};

pub use crate::attempt::History;
use crate::caller::Caller;
use crate::codec::{DecodeError, Reader, Writer};
use crate::ids::LogTime;

/// The maximum number of destinations of a service.
pub const DESTINATIONS_MAX: usize = 32;
/// The maximum number of identities that may deliver, apart from admins.
pub const WORKERS_MAX: usize = 8;
/// The maximum size of the name of a destination or a backfill.
pub const NAME_BYTES_MAX: usize = 63;
/// The maximum size of the body of a message or an answer.
pub const BODY_BYTES_MAX: usize = 256 << 10;
/// The maximum size of a message's tag, and of its order key.
pub const TAG_BYTES_MAX: usize = 4 << 10;
/// The maximum size of the reason why a delivery was given up.
pub const REASON_BYTES_MAX: usize = 1024;

/// Returns whether a text can name a destination or a backfill: letters, digits, `-`, `_` and `.`.
pub fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

pub(crate) fn read_name(reader: &mut Reader) -> Result<String, DecodeError> {
    let what = "name";
    let name = reader.text(NAME_BYTES_MAX, what)?;
    if is_name(&name) { Ok(name) } else { Err(DecodeError::OutOfRange { what }) }
}

/// What the replicas know about a destination. Only the delivery worker has its URL and its secrets.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Destination {
    /// The name that the machine uses.
    pub name: String,
    /// Whether it is another Lockstep service, whose messages travel in [lanes](DeliveryKey::lane).
    pub is_lockstep: bool,
}

impl Destination {
    /// Returns a destination.
    pub fn new(name: impl Into<String>, is_lockstep: bool) -> Self {
        Destination { name: name.into(), is_lockstep }
    }
}

/// Where a machine may send messages, and who delivers them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Declaration {
    /// The destinations.
    pub destinations: Vec<Destination>,
    /// The [names](Caller::name) of the callers with the role write that may read messages and report answers.
    pub workers: Vec<String>,
}

impl Declaration {
    /// Returns a declaration with both lists sorted, so that it can be compared.
    pub fn new(mut destinations: Vec<Destination>, mut workers: Vec<String>) -> Self {
        destinations.sort();
        workers.sort();
        Declaration { destinations, workers }
    }

    /// Returns the destination with this name.
    pub fn destination(&self, name: &str) -> Option<&Destination> {
        self.destinations.iter().find(|destination| destination.name == name)
    }

    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.list(&self.destinations, |destination, out| {
            out.bytes(destination.name.as_bytes()).u8(destination.is_lockstep.into())
        });
        out.list(&self.workers, |worker, out| out.bytes(worker.as_bytes()))
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let destination = |reader: &mut Reader| Ok(Destination::new(read_name(reader)?, reader.flag("type")?));
        Ok(Declaration {
            destinations: reader.list(DESTINATIONS_MAX, "the number of destinations", destination)?,
            workers: reader
                .list(WORKERS_MAX, "the number of workers", |reader| reader.text(Caller::NAME_BYTES_MAX, "worker"))?,
        })
    }
}

/// A message in the outbox.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Message {
    /// The name of the destination.
    pub destination: String,
    /// The `Idempotency-Key` of every attempt, which includes the message's id.
    pub key: DeliveryKey,
    /// The time of the call that sent the message.
    pub sent_at: LogTime,
    /// The request.
    pub request: HttpRequest,
}

impl Message {
    /// Returns a message.
    pub fn new(destination: String, key: DeliveryKey, sent_at: LogTime, request: HttpRequest) -> Self {
        Message { destination, key, sent_at, request }
    }

    /// Returns the report of this message's response, or of the reason why its delivery was given up.
    pub fn answer(&self, result: Result<HttpResponse, String>) -> Answer {
        let shorten = |mut reason: String| {
            reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
            reason
        };
        Answer { destination: self.destination.clone(), key: self.key, result: result.map_err(shorten), details: None }
    }

    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.bytes(self.destination.as_bytes());
        self.key.write(out);
        out.u64(self.sent_at.as_millis());
        self.request.write(out)
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let destination = read_name(reader)?;
        let key = DeliveryKey::read(reader)?;
        let sent_at = reader.log_time("time")?;
        Ok(Message { destination, key, sent_at, request: HttpRequest::read(reader)? })
    }
}

/// The end of a message's delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Answer {
    /// The name of the destination.
    pub destination: String,
    /// The key of the message. A restored service reuses ids, but not keys.
    pub key: DeliveryKey,
    /// The response, or the reason why the delivery was given up.
    pub result: Result<HttpResponse, String>,
    /// What the service knows about the attempts. It is `None` if the worker has not recorded them.
    pub details: Option<Details>,
}

/// How a delivery has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Details {
    /// The number of attempts.
    pub attempts: u32,
    /// Whether the destination may have acted, although the delivery has failed or has ended with a redirect.
    pub is_uncertain: bool,
    /// The response with which a failed delivery has ended.
    pub last_response: Option<HttpResponse>,
}

impl Details {
    /// Returns the details.
    pub fn new(attempts: u32, is_uncertain: bool, last_response: Option<HttpResponse>) -> Self {
        Details { attempts, is_uncertain, last_response }
    }
}

impl Answer {
    /// Returns whether the destination may have acted, although the answer is a failure or a redirect.
    pub fn is_uncertain(&self) -> bool {
        match &self.details {
            Some(details) => details.is_uncertain,
            // Without a record of the attempts, any failure leaves a doubt.
            None => self.result.is_err(),
        }
    }

    /// Returns the response, or the one with which a failed delivery has ended.
    pub fn last_response(&self) -> Option<&HttpResponse> {
        match &self.result {
            Ok(response) => Some(response),
            Err(_) => self.details.as_ref()?.last_response.as_ref(),
        }
    }

    /// Returns an upper bound for the size of the encoding.
    pub fn bytes(&self) -> usize {
        let reason_bytes = self.result.as_ref().err().map_or(0, String::len);
        let response_bytes = self.last_response().map_or(0, HttpResponse::bytes);
        128 + reason_bytes + response_bytes
    }

    /// Appends the canonical encoding, which leaves out the details.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.bytes(self.destination.as_bytes());
        self.key.write(out);
        match &self.result {
            Ok(response) => response.write(out.u8(1)),
            Err(reason) => out.u8(0).bytes(reason.as_bytes()),
        }
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let destination = read_name(reader)?;
        let key = DeliveryKey::read(reader)?;
        let result = match reader.flag("kind of answer")? {
            true => Ok(HttpResponse::read(reader)?),
            false => Err(reader.text(REASON_BYTES_MAX, "reason")?),
        };
        Ok(Answer { destination, key, result, details: None })
    }

    fn write_with_details<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        self.write(out).option(self.details.as_ref(), |details, out| {
            out.u32(details.attempts).u8(details.is_uncertain.into());
            out.option(details.last_response.as_ref(), |response, out| response.write(out))
        })
    }

    fn read_with_details(reader: &mut Reader) -> Result<Self, DecodeError> {
        let answer = Answer::read(reader)?;
        let details = reader.option(|reader| {
            let attempts = reader.u32("attempts")?;
            let is_uncertain = reader.flag("uncertainty")?;
            let last_response = reader.option(HttpResponse::read)?;
            Ok(Details::new(attempts, is_uncertain, last_response))
        })?;
        Ok(Answer { details, ..answer })
    }
}
