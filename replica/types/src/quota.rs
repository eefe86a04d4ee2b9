//! The state quota, which bounds the size of a service's state (`docs/internals/protocol.md#quota`).
//!
//! The size is that of the store's keys and values, plus a fixed overhead for each key. Timers, messages, kept answers
//! and the results for other services count too. Sessions, events, idempotency keys and code do not, because they have
//! limits of their own and a delete could not free them.
//!
//! A call fails if it grows the state and leaves it above the quota. The rule applies to the net effect, so a call that
//! deletes data may also write.

use core::num::NonZeroU64;

use crate::codec::{ByteString, DecodeError, Reader, Writer};

/// The size that each key counts for in addition to its content. It is about the memory that the store needs for it.
pub const ENTRY_OVERHEAD: u64 = 192;

/// The largest state, and the upper bound of the automatic quota.
pub const STATE_BYTES_MAX: u64 = 1 << 40;

/// The same below [`FeatureLevel::SHEETS`](crate::FeatureLevel::SHEETS). A snapshot then holds at least 16 GiB, which
/// includes the tables and the code.
pub const UNSHEETED_STATE_BYTES_MAX: u64 = 15 << 30;

/// The factor by which a state may exceed a replica's memory limit. The lists of its files stay in memory, and most
/// lookups should find their filters there.
pub const STATE_PER_MEMORY_BYTE: u64 = 32;

/// The factor by which the memory exceeds [`Capacity::table_bytes`] at least.
pub const MEMORY_PER_TABLE_BYTE: u64 = 8;

/// What the voters' memory and disks can hold, as the leader has logged it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Capacity {
    /// The largest state that every voter can hold safely.
    pub state_bytes: u64,
    /// The lower bound of the automatic quota, for a state that was already large when it got its first quota.
    pub floor_bytes: u64,
    /// The size that the idempotency keys may have, and also the cached replies of the sessions. Their own limits apply
    /// if they are lower. For a machine with large writes, it follows from the memory alone, and so bounds those too.
    pub table_bytes: u64,
    /// True while a voter is low on disk space. No call may then grow the state.
    pub disk_low: bool,
}

impl Capacity {
    /// Returns the automatic quota.
    pub fn quota_bytes(&self) -> u64 {
        self.state_bytes.max(self.floor_bytes)
    }

    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.u64(self.state_bytes).u64(self.floor_bytes).u64(self.table_bytes).u8(self.disk_low.into())
    }

    /// Reads the canonical encoding.
    ///
    /// # Errors
    /// The input is truncated, or the flag is neither 0 nor 1.
    pub fn read<B: ByteString>(reader: &mut Reader<B>) -> Result<Self, DecodeError> {
        Ok(Capacity {
            state_bytes: reader.u64("state capacity")?,
            floor_bytes: reader.u64("quota floor")?,
            table_bytes: reader.u64("table capacity")?,
            disk_low: reader.flag("disk flag")?,
        })
    }
}

/// The replicated settings that bound the state. Both are `None` below [`FeatureLevel::QUOTAS`](crate::FeatureLevel).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// The quota that an administrator has set. It overrides the automatic quota.
    pub explicit: Option<NonZeroU64>,
    /// The source of the automatic quota.
    pub capacity: Option<Capacity>,
}

impl Quota {
    /// Returns the size above which the state cannot grow, if there is one.
    pub fn bytes(&self) -> Option<u64> {
        match self.explicit {
            Some(explicit) => Some(explicit.get()),
            None => self.capacity.map(|capacity| capacity.quota_bytes()),
        }
    }

    /// Returns the additional limit on the idempotency keys and on the cached replies.
    pub fn table_bytes(&self) -> u64 {
        self.capacity.map_or(u64::MAX, |capacity| capacity.table_bytes)
    }

    /// Returns the memory that the writes of one block may take, for a machine with large writes. A state that earlier
    /// releases could hold has no such limit.
    pub fn block_memory(&self, state_bytes: u64) -> Option<u64> {
        let memory = self.table_bytes().saturating_mul(MEMORY_PER_TABLE_BYTE);
        let is_large_state = state_bytes > memory / 3;
        if is_large_state { Some(memory / 4) } else { None }
    }

    /// Returns the part of the quota that a state leaves free, as far as the disks can hold it.
    pub fn spare_bytes(&self, state_bytes: u64) -> u64 {
        let capacity_bytes = self.capacity.map_or(0, |capacity| capacity.state_bytes);
        let quota_bytes = self.bytes().unwrap_or(0);
        capacity_bytes.min(quota_bytes).saturating_sub(state_bytes)
    }

    /// Returns whether a voter is low on disk space.
    pub fn is_disk_low(&self) -> bool {
        self.capacity.is_some_and(|capacity| capacity.disk_low)
    }
}
