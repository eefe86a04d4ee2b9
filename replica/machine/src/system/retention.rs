//! Decides how much of the idempotency keys and of the events is kept.
//!
//! Each table has a fixed size that it may always use. From feature level 6 on, the keys may instead take half of what
//! the state leaves of its quota, and the events a quarter. They do not count against the quota, so they never cause a
//! refusal. They make way as the state grows. While a disk is nearly full, they keep their size: giving the history up
//! would turn a passing shortage into a lasting loss.
//!
//! Events have no time. While they have a period, the system records *marks*, each of which says that the events up to
//! a number existed at a time of the service clock.

use std::num::NonZeroU32;

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::retention::RetentionPeriods;
use lockstep_types::{DecodeError, FeatureLevel};

use super::{System, key, split_number};

pub(super) const MARKS: u8 = b'E';
pub(super) const SETTINGS: u8 = b'R';

/// The marks in one period. An event can outlast its period by the time between two of them.
const MARKS_PER_PERIOD: u64 = 64;
/// The most by which one block shrinks a table, beyond the block's growth of the state. Its deletes are in memory until
/// it ends, and a table can be gigabytes above a new limit.
const SHRINK_BYTES_MAX: u64 = 1 << 20;

/// The fixed limits on events and idempotency keys. All replicas must use the same values, in every release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The size of the event history. The oldest events are dropped beyond it.
    pub event_bytes: u64,
    /// The size of the remembered idempotency keys and their replies.
    pub key_bytes: u64,
    /// The microseconds for which a key is always remembered. Such keys may [exceed](crate::KEY_GROWTH_MAX)
    /// `key_bytes`.
    pub key_age_min: u64,
    /// The microseconds after which a key is forgotten even if there is space, unless the service has another period.
    pub key_age_max: u64,
}

impl Default for Retention {
    fn default() -> Self {
        const MINUTE: u64 = 60_000_000;
        Retention { event_bytes: 16 << 20, key_bytes: 64 << 20, key_age_min: 2 * MINUTE, key_age_max: 24 * 60 * MINUTE }
    }
}

/// The content of the entry [`SETTINGS`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Settings {
    pub periods: RetentionPeriods,
    /// The event number and the time of the last mark.
    last_mark: (u64, u64),
}

/// The sizes that the tables may have beside a state.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Room {
    /// The size of the keys that are older than their minimum age.
    pub keys: u64,
    pub events: u64,
}

/// The limits of the current block.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BlockLimits {
    pub room: Room,
    /// The sizes to which the tables shrink at most.
    pub floor: Room,
    /// The sizes of the state and of the tables before the block.
    before: (u64, Room),
}

/// How far back one of the tables reaches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// The age of the oldest entry in microseconds, if it is known.
    pub age: Option<u64>,
    /// The age below which the table is cut short. It is 0 unless the table fills its room.
    age_wanted: u64,
}

impl Reach {
    fn of(age: Option<u64>, period: u64, bytes: u64, room: u64) -> Self {
        // Both comparisons leave a margin of a sixteenth.
        let fills_room = bytes >= room / 16 * 15;
        let age_wanted = if fills_room { period / 16 * 15 } else { 0 };
        Reach { age, age_wanted }
    }

    /// Returns whether the lack of space makes the age clearly less than the period.
    pub fn is_cut_short(self) -> bool {
        self.age.is_some_and(|age| age < self.age_wanted)
    }

    pub(crate) fn after(self, micros: u64) -> Self {
        Reach { age: self.age.map(|age| age.saturating_add(micros)), ..self }
    }
}

fn micros(seconds: NonZeroU32) -> u64 {
    u64::from(seconds.get()) * 1_000_000
}

impl System {
    pub fn periods(&self) -> RetentionPeriods {
        self.settings.periods
    }

    pub fn set_periods(&mut self, periods: RetentionPeriods) {
        self.store_settings(Settings { periods, ..self.settings });
    }

    fn store_settings(&mut self, settings: Settings) {
        let Settings { periods, last_mark: (event, time) } = settings;
        self.store.put(&[SETTINGS], &Writer::encode(|out| periods.write(out).u64(event).u64(time)));
        self.settings = settings;
    }

    pub(super) fn restore_settings(&mut self, value: &[u8]) -> Result<(), &'static str> {
        let read = |reader: &mut Reader<&[u8]>| -> Result<Settings, DecodeError> {
            let periods = RetentionPeriods::read(reader)?;
            let last_mark = (reader.u64("event")?, reader.u64("time")?);
            Ok(Settings { periods, last_mark })
        };
        self.settings = Reader::decode(value, read).map_err(|_| "malformed retention")?;
        Ok(())
    }

    fn sizes(&self) -> Room {
        Room { keys: self.totals.key_bytes, events: self.totals.event_bytes }
    }

    /// Returns the room beside a state of this size.
    pub fn room(&self, state_bytes: u64) -> Room {
        self.room_from(state_bytes, self.sizes())
    }

    /// Returns the room beside a state of this size, for tables that have these `sizes`.
    fn room_from(&self, state_bytes: u64, sizes: Room) -> Room {
        let quota = &self.registers.quota;
        let spare = if self.level() >= FeatureLevel::RETENTION { quota.spare_bytes(state_bytes) } else { 0 };
        let mut for_keys = spare / 2;
        let mut for_events = spare / 4;
        // On a nearly full disk, a table does not grow. Without the rounding, each block would lose a part of an entry.
        if quota.is_disk_low() {
            for_keys = for_keys.min(sizes.keys.next_multiple_of(1 << 20));
            for_events = for_events.min(sizes.events.next_multiple_of(1 << 20));
        }
        Room { keys: self.retention.key_bytes.max(for_keys), events: self.retention.event_bytes.max(for_events) }
    }

    /// Notes the sizes before a block, and derives its limits from them.
    pub fn begin_block(&mut self, state_bytes: u64) {
        self.block.before = (state_bytes, self.sizes());
        self.set_block_limits(state_bytes);
    }

    fn set_block_limits(&mut self, state_bytes: u64) {
        let (state_before, sizes) = self.block.before;
        let is_bounded = self.level() >= FeatureLevel::RETENTION;
        let state_growth = state_bytes.saturating_sub(state_before);
        let shrink_max = if is_bounded { SHRINK_BYTES_MAX + state_growth } else { u64::MAX };
        self.block.floor =
            Room { keys: sizes.keys.saturating_sub(shrink_max), events: sizes.events.saturating_sub(shrink_max) };
        self.block.room = self.room_from(state_bytes, sizes);
    }

    /// Fits both tables beside the state that a block leaves.
    pub fn end_block(&mut self, state_bytes: u64) {
        if self.level() >= FeatureLevel::RETENTION {
            self.set_block_limits(state_bytes);
            self.trim_keys();
        }
        self.compact_events();
        self.mark_events();
    }

    /// Returns the microseconds after which a key is forgotten.
    pub(super) fn key_period(&self) -> u64 {
        let Retention { key_age_min, key_age_max, .. } = self.retention;
        self.periods().key_seconds.map_or(key_age_max, |seconds| micros(seconds).max(key_age_min))
    }

    /// Returns whether the period keeps an event that is beyond the fixed size of the history.
    pub(super) fn keeps_event(&self, sequence: u64) -> bool {
        let Some(period) = self.periods().event_seconds else { return false };
        if self.totals.event_bytes > self.block.room.events {
            return false;
        }
        // An event is at least as old as a mark at or above its number.
        let is_expired = self.first_mark().is_some_and(|(marked, age)| sequence <= marked && age >= micros(period));
        !is_expired
    }

    /// Returns the event number and the age of the oldest mark.
    fn first_mark(&self) -> Option<(u64, u64)> {
        let (event, time) = self.first::<MARKS>()?;
        let (event, _) = split_number(&event)?;
        let (time, _) = split_number(&time)?;
        Some((event, self.registers.clock.saturating_sub(time)))
    }

    /// Drops the mark of an event, if it has one.
    pub(super) fn on_event_dropped(&mut self, sequence: u64) {
        let (last_marked, _) = self.settings.last_mark;
        if sequence <= last_marked {
            self.store.delete(&key(MARKS, &[&sequence.to_be_bytes()]));
        }
    }

    /// Adds a mark if one is due.
    fn mark_events(&mut self) {
        let Some(period) = self.periods().event_seconds else { return };
        // An import sets the clock at its end.
        if self.is_importing() {
            return;
        }

        let (last_marked, marked_at) = self.settings.last_mark;
        let event = self.registers.last_event;
        let now = self.registers.clock;
        let is_due = last_marked == 0 || now.saturating_sub(marked_at) >= micros(period) / MARKS_PER_PERIOD;
        // A mark goes with its event, which must therefore exist.
        let (_, last_of_run) = self.totals.event_run;
        let event_exists = event == last_of_run && self.totals.events > 0;
        if is_due && event > last_marked && event_exists {
            self.store.put(&key(MARKS, &[&event.to_be_bytes()]), &now.to_be_bytes());
            self.store_settings(Settings { last_mark: (event, now), ..self.settings });
        }
    }

    /// Returns how far back the keys and the events reach.
    pub fn reach(&self, room: Room) -> (Reach, Reach) {
        let key_room = room.keys.min(self.key_bytes_max(room));
        let keys = Reach::of(self.oldest_key_age(), self.key_period(), self.totals.key_bytes, key_room);
        let events = match self.periods().event_seconds {
            Some(period) => {
                let age = self.first_mark().map(|(_, age)| age);
                Reach::of(age, micros(period), self.totals.event_bytes, room.events)
            }
            None => Reach::default(),
        };
        (keys, events)
    }
}

pub(super) fn check_mark(event: &[u8], time: &[u8]) -> Result<(), &'static str> {
    if event.len() == 8 && time.len() == 8 { Ok(()) } else { Err("malformed time of an event") }
}
