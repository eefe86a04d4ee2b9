//! How long a service keeps its idempotency keys and its events.

use core::num::NonZeroU32;

use crate::codec::{ByteString, DecodeError, Reader, Writer};

/// The times in seconds for which an administrator wants keys and events to be kept, as far as there is space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RetentionPeriods {
    /// The time for idempotency keys, or `None` for 24 hours.
    pub key_seconds: Option<NonZeroU32>,
    /// The time for events. The newest 16 MiB stay in any case.
    pub event_seconds: Option<NonZeroU32>,
}

impl RetentionPeriods {
    /// Returns the periods of these lengths. 0 selects the default.
    pub fn new(key_seconds: u32, event_seconds: u32) -> Self {
        RetentionPeriods { key_seconds: NonZeroU32::new(key_seconds), event_seconds: NonZeroU32::new(event_seconds) }
    }

    /// Returns the arguments of [`Self::new`].
    pub fn seconds(&self) -> (u32, u32) {
        (self.key_seconds.map_or(0, NonZeroU32::get), self.event_seconds.map_or(0, NonZeroU32::get))
    }

    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        let (key_seconds, event_seconds) = self.seconds();
        out.u32(key_seconds).u32(event_seconds)
    }

    /// Reads the canonical encoding.
    ///
    /// # Errors
    /// The input is truncated.
    pub fn read<B: ByteString>(reader: &mut Reader<B>) -> Result<Self, DecodeError> {
        Ok(Self::new(reader.u32("retention of keys")?, reader.u32("retention of events")?))
    }
}
