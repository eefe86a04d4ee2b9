//! The quota that a leader enforces itself while it cannot raise the feature level to log one.
//!
//! The leader cannot tell what a request will do to the state. At the quota it therefore admits only deletes.
//!
//! Stored announcements could not justify raising the level, because a member may have been rolled back while it was
//! down.

use lockstep_types::Height;

use super::capacity::{GROWTH_PER_LOG_BYTE, ReplicaCapacity};
use super::{Admission, Refusals};
use crate::execution::Summary;

/// The size of the state that this process took over when it first became the leader.
///
/// It stands in for the size at which the first quota is logged, so that an upgraded service keeps space to grow.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum UnloggedQuota {
    #[default]
    NeverLed,
    /// The size is not known until the block at this height is applied.
    Applying(Height),
    Inherited(u64),
}

impl UnloggedQuota {
    /// Updates the value on a leader whose log ends at `head`.
    pub fn observe(&mut self, state: &Summary, head: Height) {
        let inherited = match *self {
            UnloggedQuota::NeverLed => head,
            UnloggedQuota::Applying(height) => height.min(head),
            UnloggedQuota::Inherited(_) => return,
        };
        *self = if state.applied >= inherited {
            UnloggedQuota::Inherited(state.stats.state_bytes)
        } else {
            UnloggedQuota::Applying(inherited)
        };
    }

    /// Returns the quota that this replica enforces, or would enforce as the leader.
    pub fn bytes(self, capacity: ReplicaCapacity, state: &Summary) -> u64 {
        let inherited = if let UnloggedQuota::Inherited(bytes) = self { bytes } else { state.stats.state_bytes };
        capacity.first_quota_bytes(inherited)
    }

    /// Decides on client writes. `in_flight_bytes` is the size of the blocks that are proposed but not applied.
    pub fn admission(self, capacity: ReplicaCapacity, state: &Summary, in_flight_bytes: u64) -> Admission {
        let space = self.bytes(capacity, state).saturating_sub(state.stats.state_bytes);
        if space == 0 {
            Admission::Refuse(Refusals::Unsupported)
        } else if space <= GROWTH_PER_LOG_BYTE * in_flight_bytes {
            // The blocks in flight may use up what is left.
            Admission::Hold
        } else {
            Admission::Open
        }
    }
}
