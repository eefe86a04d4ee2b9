//! Applies `spec.quota` at the start, as the operator would.

use std::num::NonZeroU64;
use std::time::Duration;

use lockstep_client::{AdminClient, SignedAdmin};
use tokio::time::{Instant, sleep};

use super::console::print_line;
use super::fleet::{Fleet, StopReason};
use crate::CliError;

/// The time for which a refusal is retried. The leader refuses until every member has connected to it.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Sets the quota through the replica `leader`. Without `bytes`, the service returns to the automatic quota.
pub async fn apply(fleet: &mut Fleet, leader: usize, bytes: Option<NonZeroU64>) -> Result<(), StopReason> {
    let (admin, deadline) = (fleet.replicas[leader].admin.clone().with_timeout(TIMEOUT), Instant::now() + TIMEOUT);
    let signed = fleet.signed_admin()?;
    let attempts = async {
        loop {
            match reconcile(&admin, signed.as_ref(), bytes).await {
                Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                result => return result,
            }
        }
    };
    if let Err(error) = fleet.supervise_until(attempts).await? {
        print_line!("spec.quota was not applied: {error}; try again with `lockstep quota set`");
    }
    Ok(())
}

async fn reconcile(
    admin: &AdminClient,
    signed: Option<&SignedAdmin>,
    bytes: Option<NonZeroU64>,
) -> Result<(), CliError> {
    // A needless change would raise the feature level, which rules out a return to an older release.
    if bytes.is_none()
        && admin.status_report().await.map_err(CliError::failed)?.usage.is_none_or(|usage| usage.quota_automatic)
    {
        return Ok(());
    }
    match signed {
        Some(signed) => signed.set_quota(bytes).await.map_err(CliError::failed)?,
        None => admin.set_quota(bytes).await.map_err(CliError::failed)?,
    }
    if bytes.is_none() {
        print_line!("the quota is automatic again, because the resource has no spec.quota");
    }
    Ok(())
}
