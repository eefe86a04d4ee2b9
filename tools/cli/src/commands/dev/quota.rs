//! Applies `spec.quota` and `spec.retention` at the start, as the operator would.

use std::num::NonZeroU64;
use std::time::Duration;

use lockstep_api::resource::Spec;
use lockstep_client::{AdminClient, RetentionPeriods, SignedAdmin, SignedAdminError};
use lockstep_types::FailureCode;
use tokio::time::{Instant, sleep};

use super::console::print_line;
use super::fleet::{Fleet, StopReason};
use crate::CliError;

/// The time for which a refusal is retried. The leader refuses until every member has connected to it.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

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

/// Applies the settings through the replica `leader`. Without a field, the service returns to its default.
pub async fn apply(fleet: &mut Fleet, leader: usize, settings: Settings) -> Result<(), StopReason> {
    let admin = fleet.replicas[leader].admin.clone().with_timeout(TIMEOUT);
    let (signed, state) = (fleet.signed_admin()?, fleet.state()?);
    if let Some(signed) = &signed {
        // The council may even have revoked this key.
        let status = fleet.supervise_until(signed.council(0)).await?;
        let is_revoked = matches!(&status, Err(SignedAdminError::Failed(it)) if it.code == FailureCode::NotAuthorized);
        if is_revoked || status.is_ok_and(|status| status.council.is_some()) {
            print_line!("a council governs the service, so spec.quota and spec.retention are not applied");
            return Ok(());
        }
    }
    if let Err(error) = fleet.supervise_until(retry(|| reconcile(&admin, signed.as_ref(), settings.quota))).await? {
        print_line!("spec.quota was not applied: {error}; try again with `lockstep quota set`");
    }
    let set_retention = || async {
        let usage = admin.status_report().await.map_err(CliError::failed)?.usage;
        if usage.and_then(|usage| usage.retention).unwrap_or_default().periods != settings.retention {
            state.set_retention(settings.retention).await?;
        }
        Ok(())
    };
    if let Err(error) = fleet.supervise_until(retry(set_retention)).await? {
        print_line!("spec.retention was not applied: {error}");
    }
    Ok(())
}

async fn retry<F: Future<Output = Result<(), CliError>>>(attempt: impl Fn() -> F) -> Result<(), CliError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
            result => return result,
        }
    }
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
