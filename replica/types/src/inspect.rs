//! The requests with which an admin reads and repairs the state of a user's machine
//! (`docs/internals/protocol.md#repairs`). They travel as an [`Inquiry`](crate::control::Inquiry) and as a
//! [`Control`](crate::control::Control).

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::codec::{DecodeError, Reader, Writer};
use crate::control::BATCH_MAX;
use crate::ids::Digest;
use crate::outbox::read_name;

/// The start of the name of a timer that Lockstep sets for a backfill or an unhandled answer. The SDKs name timers with
/// text, which never has this first byte.
pub const JOB_TIMER_PREFIX: &[u8] = b"\xfflockstep ";

/// A range of keys or of timer names, and how many of them to return.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Range {
    /// Only names with this prefix are returned.
    pub prefix: Bytes,
    /// The least name to return.
    pub start: Bytes,
    /// The most items to return. A page has [`BATCH_MAX`] at most, and also ends for its size.
    pub limit: u32,
}

impl Range {
    /// Returns the range of the first names with a prefix.
    pub fn new(prefix: impl Into<Bytes>, limit: u32) -> Self {
        Range { prefix: prefix.into(), start: Bytes::new(), limit }
    }

    /// Leaves out the names up to this one.
    #[must_use]
    pub fn after(self, name: &[u8]) -> Self {
        Range { start: [name, &[0]].concat().into(), ..self }
    }

    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.bytes(&self.prefix).bytes(&self.start).u32(self.limit)
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Range { prefix: reader.bytes("prefix")?, start: reader.bytes("start")?, limit: reader.u32("limit")? })
    }
}

/// A read of what the machine has stored. The reply is a [`Listing`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Inspection {
    /// Lists each [`Entry`] in key order, with at most this many bytes of its value.
    Entries(Range, u32),
    /// Lists each [`Timer`] in the order of the names.
    Timers(Range, Selection),
}

impl Inspection {
    pub(crate) fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        match self {
            Inspection::Entries(range, value_bytes) => range.write(out.u8(1)).u32(*value_bytes),
            Inspection::Timers(range, selection) => range.write(out.u8(2)).u8(*selection as u8),
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u8("inspection")? {
            1 => Ok(Inspection::Entries(Range::read(reader)?, reader.u32("size of a value")?)),
            2 => Ok(Inspection::Timers(Range::read(reader)?, Selection::read(reader)?)),
            tag => Err(DecodeError::UnknownTag { what: "inspection", tag }),
        }
    }
}

/// The timers that a request applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Selection {
    /// Any timer.
    All = 0,
    /// Only those that wait for a retry of their handler.
    Failing = 1,
}

impl Selection {
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(if reader.flag("selection")? { Selection::Failing } else { Selection::All })
    }
}

/// A key of the machine's store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The value, or as much of its start as was asked for.
    pub value: Bytes,
    /// The size of the whole value.
    pub size: u32,
}

impl Entry {
    /// Returns an entry.
    pub fn new(key: Bytes, value: Bytes, size: u32) -> Self {
        Entry { key, value, size }
    }

    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.bytes(&self.key).bytes(&self.value).u32(self.size)
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Entry { key: reader.bytes("key")?, value: reader.bytes("value")?, size: reader.u32("size")? })
    }
}

/// A timer that is set.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Timer {
    /// The name.
    pub name: Bytes,
    /// The milliseconds of the service clock until the timer fires.
    pub due_in_ms: u64,
    /// How often its handler has failed in a row. The count ends where the delay stops growing.
    pub failures: u8,
}

impl Timer {
    /// Returns a timer.
    pub fn new(name: Bytes, due_in_ms: u64, failures: u8) -> Self {
        Timer { name, due_in_ms, failures }
    }

    /// Returns `backfill NAME` or `answer DESTINATION/ID` for a timer that Lockstep has set.
    pub fn job(&self) -> Option<&str> {
        str::from_utf8(self.name.strip_prefix(JOB_TIMER_PREFIX)?).ok()
    }

    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.bytes(&self.name).u64(self.due_in_ms).u8(self.failures)
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Timer { name: reader.bytes("name")?, due_in_ms: reader.u64("delay")?, failures: reader.u8("failures")? })
    }
}

/// One page of a [`Range`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing<T> {
    /// The items, in order.
    pub items: Vec<T>,
    /// Whether the range continues after the last item.
    pub has_more: bool,
}

impl<T> Listing<T> {
    /// Returns a page.
    pub fn new(items: Vec<T>, has_more: bool) -> Self {
        Listing { items, has_more }
    }

    /// Returns the canonical encoding.
    pub fn encode(&self, write: impl for<'a> Fn(&T, &'a mut Writer) -> &'a mut Writer) -> Bytes {
        Writer::encode(|out| out.list(&self.items, write).u8(self.has_more.into()))
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader, read: fn(&mut Reader) -> Result<T, DecodeError>) -> Result<Self, DecodeError> {
        Ok(Listing { items: reader.list(BATCH_MAX, "items", read)?, has_more: reader.flag("end of the page")? })
    }
}

/// The condition on the current value under which a [`Repair::Write`] takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Guard {
    /// None.
    Always,
    /// The key does not exist.
    Absent,
    /// The value has this digest.
    Value(Digest),
}

impl Guard {
    /// Returns the condition that the key has this value, or none.
    pub fn expecting(value: Option<&[u8]>) -> Self {
        value.map_or(Guard::Absent, |value| Guard::Value(Digest::of(value)))
    }
}

/// A change that an admin makes in place of the machine. It is numbered like a call, and its reply is the number of
/// keys, timers or messages that it has applied to, in decimal digits.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Repair {
    /// Sets a key, or deletes it if there is no value. It is rejected unless the guard holds.
    Write(Bytes, Guard, Option<Bytes>),
    /// Cancels the selected ones of the machine's timers with these names.
    CancelTimers(Vec<Bytes>, Selection),
    /// Makes the failing timers with these names fire now. No other timer may fire early.
    RetryTimers(Vec<Bytes>),
    /// Ends the wait of these messages to a destination, for their next delivery or for their handler.
    RetryMessages(String, Vec<u64>),
}

impl Repair {
    pub(crate) fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        match self {
            Repair::Write(key, guard, value) => match (out.u8(1).bytes(key), guard) {
                (out, Guard::Always) => out.u8(0),
                (out, Guard::Absent) => out.u8(1),
                (out, Guard::Value(digest)) => out.u8(2).raw(digest.as_bytes()),
            }
            .option(value.as_ref(), |value, out| out.bytes(value)),
            Repair::CancelTimers(names, selection) => {
                out.u8(2).list(names, |it, out| out.bytes(it)).u8(*selection as u8)
            }
            Repair::RetryTimers(names) => out.u8(3).list(names, |it, out| out.bytes(it)),
            Repair::RetryMessages(destination, ids) => {
                out.u8(4).bytes(destination.as_bytes()).list(ids, |id, out| out.u64(*id))
            }
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let names = |reader: &mut Reader| reader.list(BATCH_MAX, "the number of timers", |it| it.bytes("name"));
        match reader.u8("repair")? {
            1 => {
                let key = reader.bytes("key")?;
                let guard = match reader.u8("guard")? {
                    0 => Guard::Always,
                    1 => Guard::Absent,
                    2 => Guard::Value(reader.digest("expected value")?),
                    tag => return Err(DecodeError::UnknownTag { what: "guard", tag }),
                };
                Ok(Repair::Write(key, guard, reader.option(|it| it.bytes("value"))?))
            }
            2 => Ok(Repair::CancelTimers(names(reader)?, Selection::read(reader)?)),
            3 => names(reader).map(Repair::RetryTimers),
            4 => {
                let destination = read_name(reader)?;
                let ids = reader.list(BATCH_MAX, "the number of messages", |it| it.u64("message id"))?;
                Ok(Repair::RetryMessages(destination, ids))
            }
            tag => Err(DecodeError::UnknownTag { what: "repair", tag }),
        }
    }
}
