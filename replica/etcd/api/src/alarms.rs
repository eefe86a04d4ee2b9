//! etcd's alarm `NOSPACE`, by which its health checks notice a store that refuses puts.
//!
//! The alarm is not stored. It follows the size of the state, so it ends by itself and never refuses a write.

use lockstep_etcd::pb;
use lockstep_etcd::pb::alarm_request::AlarmAction;
use lockstep_wire::Usage;
use tonic::Status;

use super::{Call, member_id};

/// The free part of the quota below which a put may not fit. With a small quota, it is a tenth.
const FREE_BYTES_MIN: u64 = 2 << 20;

/// Returns whether the service may refuse a put for lack of space.
pub(super) fn is_full(usage: &Usage) -> bool {
    let lacks_room = |quota: u64| quota.saturating_sub(usage.state_bytes) < FREE_BYTES_MIN.min(quota / 10);
    usage.disk_low || usage.quota_bytes.is_some_and(lacks_room)
}

impl Call {
    /// Lists the alarms. A request to clear one succeeds and changes nothing.
    pub(super) async fn alarm(&self, request: pb::AlarmRequest) -> Result<pb::AlarmResponse, Status> {
        if request.action() == AlarmAction::Activate {
            return Err(Status::unimplemented(
                "lockstep: there are no alarms to raise; a full store accepts writes again after a compaction",
            ));
        }
        let head = self.api.head().await?;
        let is_listed = request.action() == AlarmAction::Get
            && request.alarm() != pb::AlarmType::Corrupt
            && is_full(&self.api.overview().await?.usage);
        let member_id = member_id(self.api.ingress.settings.replica);
        let alarms = if is_listed {
            vec![pb::AlarmMember { member_id, alarm: pb::AlarmType::Nospace.into() }]
        } else {
            Vec::new()
        };
        Ok(pb::AlarmResponse { header: self.api.header(head.revision), alarms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_is_full_when_a_put_may_not_fit() {
        let full = |(state_mib, quota_mib, disk_low): (u64, Option<u64>, bool)| {
            let mut usage = Usage::default();
            (usage.state_bytes, usage.quota_bytes) = (state_mib << 20, quota_mib.map(|mib| mib << 20));
            usage.disk_low = disk_low;
            is_full(&usage)
        };
        assert_eq!([(998, Some(1000), false), (0, Some(1), false), (5, None, false)].map(full), [false; 3]);
        assert_eq!([(999, Some(1000), false), (2, Some(1), false), (0, Some(1000), true)].map(full), [true; 3]);
    }
}
