//! `Admin.SetQuota`, which sets the quota or makes it automatic.

use std::num::NonZeroU64;
use std::time::Duration;

use lockstep_replica_ingress::admin::Admin;
use lockstep_types::{Command, FeatureLevel, Invalid, Outcome};
use lockstep_wire::v1;
use tonic::Status;

/// The timeout for reading the feature level, and for committing the change.
const TIMEOUT: Duration = Duration::from_secs(4);

pub(super) async fn set(admin: Admin<'_>, request: v1::SetQuotaRequest) -> Result<v1::SetQuotaResponse, Status> {
    let bytes = NonZeroU64::new(request.quota_bytes);
    if bytes.is_none() {
        // Below this level the quota is automatic already, and the command would rule out a rollback for nothing.
        let view = admin.view(TIMEOUT).await?;
        if view.status().feature_level < FeatureLevel::QUOTAS {
            return Ok(v1::SetQuotaResponse {});
        }
    }
    match admin.commit(&Command::SetQuota { bytes }, TIMEOUT).await? {
        Outcome::Replied { .. } => {
            // A follower learns the outcome before it applies the block, and the caller may ask for its status next.
            let _ = admin.view(TIMEOUT).await;
            Ok(v1::SetQuotaResponse {})
        }
        Outcome::Invalid { reason: Invalid::Malformed } => Err(Status::failed_precondition(
            "this service cannot have a quota yet, because a member runs an older release or has not connected since \
             the leader started; upgrade and start every member, then retry",
        )),
        outcome => Err(Status::internal(format!("unexpected outcome: {outcome}"))),
    }
}
