//! The size of a service's state against its quota, and the space on a replica's volume.

use lockstep_types::retention::RetentionPeriods;

use crate::v1;

/// The size of the state against its quota, and the space on one replica's volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// The size of the state, as the quota counts it.
    pub state_bytes: u64,
    /// The size above which the state cannot grow. `None` while a member runs a release without quotas.
    pub quota_bytes: Option<u64>,
    /// True if the quota is derived from the members' memory limits and volumes, and false if it was set explicitly.
    pub quota_automatic: bool,
    /// The largest state that this replica's memory limit and volume can hold safely, if it is known.
    pub capacity_bytes: Option<u64>,
    /// The free space of the volume.
    pub disk_free_bytes: u64,
    /// The size of the volume, or 0 if it is not known.
    pub disk_total_bytes: u64,
    /// True if the volume has so little free space that the service refuses writes that do not shrink the state.
    pub disk_low: bool,
    /// The memory that the replica's process may use, if it is known. Release 0.1.2 and older do not report it.
    pub memory_bytes: Option<u64>,
    /// Whether the state has outgrown that memory, or `None` from a release that holds all of it there.
    pub on_disk: Option<bool>,
    /// How long keys and events are kept. Release 0.1.2 and older do not report it.
    pub retention: Option<RetentionStatus>,
}

/// How long idempotency keys and events are kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RetentionStatus {
    /// The periods that an administrator has set.
    pub periods: RetentionPeriods,
    /// The age of the oldest key, if there is one.
    pub oldest_key_seconds: Option<u64>,
    /// The age that the oldest event has at least, if there is one and events have a period.
    pub oldest_event_seconds: Option<u64>,
}

impl Usage {
    /// The share of the quota, in percent, from which the state counts as nearly full.
    pub const NEARLY_FULL_PERCENT: u64 = 90;

    /// Returns the quota that an administrator has set, or `None` if the quota is automatic.
    pub fn explicit_quota(&self) -> Option<core::num::NonZeroU64> {
        if self.quota_automatic {
            return None;
        }
        self.quota_bytes?.try_into().ok()
    }

    /// Returns the size of the state in percent of the quota, rounded down. It exceeds 100 if the quota was lowered.
    pub fn quota_percent(&self) -> Option<u64> {
        self.quota_bytes.map(|quota| self.state_bytes.saturating_mul(100) / quota.max(1))
    }

    /// Returns true if the state has reached [`Self::NEARLY_FULL_PERCENT`] of its quota.
    pub fn is_nearly_full(&self) -> bool {
        self.quota_percent().is_some_and(|percent| percent >= Self::NEARLY_FULL_PERCENT)
    }
}

impl From<Usage> for v1::Usage {
    fn from(usage: Usage) -> Self {
        v1::Usage {
            state_bytes: usage.state_bytes,
            quota_bytes: usage.quota_bytes,
            quota_automatic: usage.quota_automatic,
            capacity_bytes: usage.capacity_bytes,
            disk_free_bytes: usage.disk_free_bytes,
            disk_total_bytes: usage.disk_total_bytes,
            disk_low: usage.disk_low,
            memory_bytes: usage.memory_bytes,
            on_disk: usage.on_disk,
            retention: usage.retention.map(|retention| v1::RetentionStatus {
                key_period: retention.periods.seconds().0,
                event_period: retention.periods.seconds().1,
                oldest_key: retention.oldest_key_seconds,
                oldest_event: retention.oldest_event_seconds,
            }),
        }
    }
}

impl From<v1::Usage> for Usage {
    fn from(usage: v1::Usage) -> Self {
        Usage {
            state_bytes: usage.state_bytes,
            quota_bytes: usage.quota_bytes,
            quota_automatic: usage.quota_automatic,
            capacity_bytes: usage.capacity_bytes,
            disk_free_bytes: usage.disk_free_bytes,
            disk_total_bytes: usage.disk_total_bytes,
            disk_low: usage.disk_low,
            memory_bytes: usage.memory_bytes,
            on_disk: usage.on_disk,
            retention: usage.retention.map(|retention| RetentionStatus {
                periods: RetentionPeriods::new(retention.key_period, retention.event_period),
                oldest_key_seconds: retention.oldest_key,
                oldest_event_seconds: retention.oldest_event,
            }),
        }
    }
}
