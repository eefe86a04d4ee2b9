//! Applies `spec.quota` and `spec.retention` at the start, as the operator would.

use std::num::NonZeroU64;
use std::time::Duration;

use lockstep_api::resource::Spec;
use lockstep_client::{AdminClient, RetentionPeriods, ServiceAdmin, SignedAdminError};
use lockstep_types::FailureCode;

use super::console::print_line;
use super::fleet::{Fleet, StopReason, while_members_connect};
use crate::CliError;

/// The time for which a refusal is retried.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The values of both fields.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    quota: Option<NonZeroU64>,
    retention: RetentionPeriods,
}

impl Settings {
    pub fn of(spec: &Spec) -> Result<Self, String> {
        let (keys, events) = spec.retention_seconds()?;
        Ok(Settings { quota: spec.quota_bytes()?, retention: RetentionPeriods::new(keys, events) })
    }
}

/// Applies the settings, given that the replica `leader` leads. Without a field, the service returns to its default.
pub async fn apply(fleet: &mut Fleet, leader: usize, settings: Settings) -> Result<(), StopReason> {
    let leader = fleet.replicas[leader].admin.clone().with_timeout(TIMEOUT);
    let admin = fleet.service_admin()?;
    let state = fleet.state()?;
    if let Some(signed) = admin.signed() {
        // The council may even have revoked this key.
        let status = fleet.supervise_until(signed.council(0)).await?;
        let is_revoked =
            matches!(&status, Err(SignedAdminError::Failed(failure)) if failure.code == FailureCode::NotAuthorized);
        if is_revoked || status.is_ok_and(|status| status.council.is_some()) {
            print_line!("a council governs the service, so spec.quota and spec.retention are not applied");
            return Ok(());
        }
    }

    let set_quota = || apply_quota(&leader, &admin, settings.quota);
    if let Err(error) = fleet.supervise_until(while_members_connect(TIMEOUT, set_quota)).await? {
        print_line!("spec.quota was not applied: {error}; try again with `lockstep quota set`");
    }

    let set_retention = || async {
        let usage = leader.status_report().await.map_err(CliError::failed)?.usage;
        let current = usage.and_then(|usage| usage.retention).unwrap_or_default();
        if current.periods != settings.retention {
            state.set_retention(settings.retention).await?;
        }
        Ok(())
    };
    if let Err(error) = fleet.supervise_until(while_members_connect(TIMEOUT, set_retention)).await? {
        print_line!("spec.retention was not applied: {error}");
    }
    Ok(())
}

async fn apply_quota(leader: &AdminClient, admin: &ServiceAdmin, bytes: Option<NonZeroU64>) -> Result<(), CliError> {
    let usage = leader.status_report().await.map_err(CliError::failed)?.usage;
    // A needless change would raise the feature level, which rules out a return to an older release.
    if usage.and_then(|usage| usage.explicit_quota()) == bytes {
        return Ok(());
    }
    admin.set_quota(bytes).await?;
    if bytes.is_none() {
        print_line!("the quota is automatic again, because the resource has no spec.quota");
    }
    Ok(())
}
