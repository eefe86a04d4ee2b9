//! What a delivery worker and a service tell each other about the attempts at a message
//! (`docs/internals/protocol.md#attempts`).
//!
//! A worker [begins](Event::Begin) an attempt in the log before it sends anything, as a database writes ahead. The
//! service therefore knows every attempt that may have acted, even if that worker never returns. It keeps only these
//! facts. The rules for retries stay in the worker, where a release can change them.

use alloc::format;
use alloc::string::String;

use crate::codec::{DecodeError, Reader, Writer};
use crate::ids::LogTime;
use crate::outbox::{Answer, DeliveryKey, Details, HttpResponse, REASON_BYTES_MAX, read_name};

/// The maximum size of the cause of a failed attempt.
pub const CAUSE_BYTES_MAX: usize = 256;

/// Identifies an attempt, so that a report is safe to repeat and to replay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AttemptId {
    /// The position among the attempts at the message, from 1.
    pub number: u32,
    /// A random number, which tells two workers apart.
    pub nonce: u64,
}

impl AttemptId {
    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.u32(self.number).u64(self.nonce)
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(AttemptId { number: reader.u32("attempt")?, nonce: reader.u64("nonce")? })
    }
}

/// A worker's news about one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The name of the destination.
    pub destination: String,
    /// The key of the message.
    pub key: DeliveryKey,
    /// The attempt.
    pub attempt: AttemptId,
    /// What has happened.
    pub event: Event,
}

/// The start or the end of an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Asks to make the attempt.
    Begin {
        /// The time within which it will be over.
        within_ms: u32,
        /// A digest of where the request has its key, and in which format.
        key_form: u32,
    },
    /// The worker no longer waits for the attempt.
    End(Effect, Conclusion),
}

impl Event {
    /// Returns the start of an attempt by a worker whose keys never change their form.
    pub fn begin(within_ms: u32) -> Self {
        Event::Begin { within_ms, key_form: 0 }
    }
}

/// What an attempt has done at the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The worker has not made the attempt after all, so it does not count.
    Skipped,
    /// The request did not arrive, or was turned away.
    None,
    /// The destination may have acted.
    Possible,
    /// It may have acted, or may still be working. A failure waits for this many milliseconds.
    Ongoing(u32),
}

/// What follows from an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Conclusion {
    /// The worker will try again. This is the cause.
    Retry(String),
    /// The response tells the outcome of all attempts with the key.
    Result(HttpResponse),
    /// The response may speak only for this attempt, as one of a gateway does.
    Refusal(HttpResponse),
    /// The worker gives up for this reason, after this response.
    GiveUp(String, Option<HttpResponse>),
}

impl Report {
    /// Returns the answer that the machine gets, if the report ends the delivery. `is_uncertain` says whether another
    /// attempt may have acted. The texts are part of the execution digest, so they must never change.
    pub fn answer(&self, attempts: u32, is_uncertain: bool) -> Option<Answer> {
        let Event::End(effect, conclusion) = &self.event else { return None };
        let (result, last_response) = match conclusion {
            Conclusion::Retry(_) => return None,
            Conclusion::Refusal(response) if is_uncertain => {
                let reason = format!("status {}, but an earlier attempt may have acted", response.status);
                (Err(reason), Some(response.clone()))
            }
            Conclusion::Result(response) | Conclusion::Refusal(response) => (Ok(response.clone()), None),
            Conclusion::GiveUp(reason, response) => (Err(reason.clone()), response.clone()),
        };
        // A result speaks for all attempts, so it leaves no doubt.
        let is_definite = matches!(conclusion, Conclusion::Result(_));
        let is_uncertain = !is_definite && (is_uncertain || effect.may_have_acted());
        let details = Some(Details::new(attempts, is_uncertain, last_response));
        Some(Answer { destination: self.destination.clone(), key: self.key, result, details })
    }

    /// Returns an upper bound for the size of the encoding.
    pub fn bytes(&self) -> usize {
        let variable_bytes = match &self.event {
            Event::Begin { .. } => 0,
            Event::End(_, Conclusion::Retry(cause)) => cause.len(),
            Event::End(_, Conclusion::Result(response) | Conclusion::Refusal(response)) => response.bytes(),
            Event::End(_, Conclusion::GiveUp(reason, last)) => {
                reason.len() + last.as_ref().map_or(0, HttpResponse::bytes)
            }
        };
        160 + variable_bytes
    }

    pub(crate) fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.bytes(self.destination.as_bytes());
        self.key.write(out);
        self.attempt.write(out);
        let (effect, conclusion) = match &self.event {
            Event::Begin { within_ms, key_form } => return out.u8(0).u32(*within_ms).u32(*key_form),
            Event::End(effect, conclusion) => (effect, conclusion),
        };
        effect.write(out.u8(1));
        match conclusion {
            Conclusion::Retry(cause) => out.u8(0).bytes(cause.as_bytes()),
            Conclusion::Result(response) => response.write(out.u8(1)),
            Conclusion::Refusal(response) => response.write(out.u8(2)),
            Conclusion::GiveUp(reason, last) => {
                out.u8(3).bytes(reason.as_bytes()).option(last.as_ref(), |last, out| last.write(out))
            }
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let destination = read_name(reader)?;
        let key = DeliveryKey::read(reader)?;
        let attempt = AttemptId::read(reader)?;
        let is_end = reader.flag("event of an attempt")?;
        let event = if is_end {
            Event::End(Effect::read(reader)?, Conclusion::read(reader)?)
        } else {
            Event::Begin { within_ms: reader.u32("duration of an attempt")?, key_form: reader.u32("key form")? }
        };
        Ok(Report { destination, key, attempt, event })
    }
}

impl Effect {
    /// Returns whether the attempt leaves a doubt.
    pub fn may_have_acted(self) -> bool {
        matches!(self, Effect::Possible | Effect::Ongoing(_))
    }

    fn write(self, out: &mut Writer) -> &mut Writer {
        match self {
            Effect::Skipped => out.u8(0),
            Effect::None => out.u8(1),
            Effect::Possible => out.u8(2),
            Effect::Ongoing(ms) => out.u8(3).u32(ms),
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u8("effect")? {
            0 => Ok(Effect::Skipped),
            1 => Ok(Effect::None),
            2 => Ok(Effect::Possible),
            3 => reader.u32("duration of an attempt").map(Effect::Ongoing),
            tag => Err(DecodeError::UnknownTag { what: "effect", tag }),
        }
    }
}

impl Conclusion {
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u8("conclusion")? {
            0 => reader.text(CAUSE_BYTES_MAX, "cause").map(Conclusion::Retry),
            1 => HttpResponse::read(reader).map(Conclusion::Result),
            2 => HttpResponse::read(reader).map(Conclusion::Refusal),
            3 => Ok(Conclusion::GiveUp(reader.text(REASON_BYTES_MAX, "reason")?, reader.option(HttpResponse::read)?)),
            tag => Err(DecodeError::UnknownTag { what: "conclusion", tag }),
        }
    }
}

/// The service's reply to a [`Report`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The message needs no further attempt.
    Done,
    /// The block or the state was full. The worker must repeat the report.
    Again,
    /// The worker may make the attempt.
    Granted {
        /// The number of attempts that count, including this one.
        count: u32,
        /// The age of the first attempt that may have acted, in milliseconds.
        uncertain_for_ms: Option<u64>,
        /// Whether that attempt had its key in another form, so that the destination would not recognize this one.
        is_key_changed: bool,
    },
    /// The message needs a further attempt, which must have a higher number than this last one.
    Pending {
        /// The number of the last attempt.
        number: u32,
        /// Whether the worker should wait first, because delivery is paused or that attempt has not ended.
        is_busy: bool,
    },
}

impl Reply {
    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        match *self {
            Reply::Done => out.u8(0),
            Reply::Again => out.u8(1),
            Reply::Granted { count, uncertain_for_ms, is_key_changed } => {
                out.u8(2).u32(count).option(uncertain_for_ms, |age, out| out.u64(age)).u8(is_key_changed.into())
            }
            Reply::Pending { number, is_busy } => out.u8(3).u32(number).u8(is_busy.into()),
        }
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u8("reply to a report")? {
            0 => Ok(Reply::Done),
            1 => Ok(Reply::Again),
            2 => Ok(Reply::Granted {
                count: reader.u32("count")?,
                uncertain_for_ms: reader.option(|reader| reader.u64("age"))?,
                is_key_changed: reader.flag("change of key")?,
            }),
            3 => Ok(Reply::Pending { number: reader.u32("attempt")?, is_busy: reader.flag("wait")? }),
            tag => Err(DecodeError::UnknownTag { what: "reply to a report", tag }),
        }
    }
}

/// What a service knows about the delivery of a message so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct History {
    /// The number of attempts since the message was sent, or since an admin retried it.
    pub attempts: u32,
    /// Whether the last attempt has not ended.
    pub is_running: bool,
    /// Whether the destination may have acted on an attempt that has ended.
    pub is_uncertain: bool,
    /// When the last failed attempt ended, and why.
    pub last_error: Option<(LogTime, String)>,
    /// The time from which no attempt begins.
    pub deadline: Option<LogTime>,
    /// Whether the machine or an admin has cancelled the message.
    pub is_cancelled: bool,
}

impl History {
    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.u32(self.attempts).u8(self.is_running.into()).u8(self.is_uncertain.into());
        out.option(self.last_error.as_ref(), |(time, cause), out| out.u64(time.as_millis()).bytes(cause.as_bytes()));
        out.option(self.deadline, |time, out| out.u64(time.as_millis())).u8(self.is_cancelled.into())
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(History {
            attempts: reader.u32("attempts")?,
            is_running: reader.flag("running attempt")?,
            is_uncertain: reader.flag("uncertainty")?,
            last_error: reader.option(|reader| {
                let time = reader.log_time("time")?;
                let cause = reader.text(CAUSE_BYTES_MAX, "cause")?;
                Ok((time, cause))
            })?,
            deadline: reader.option(|reader| reader.log_time("deadline"))?,
            is_cancelled: reader.flag("cancellation")?,
        })
    }
}
