//! Logs changes of the quota, of the space on the volume and of the replica's speed.

use lockstep_engine::Status;

pub(super) fn log_changes(before: &Status, status: &Status) {
    let usage = &status.usage;
    let state_bytes = status.machine.state_bytes;
    let is_quota_new = !before.usage.is_quota_logged || before.usage.quota_bytes != usage.quota_bytes;
    if usage.is_quota_logged
        && is_quota_new
        && let Some(quota_bytes) = usage.quota_bytes
    {
        tracing::info!(quota_bytes, automatic = usage.quota_automatic, state_bytes, "state quota changed");
    }

    let free_bytes = usage.resources.map(|resources| resources.disk_free_bytes);
    match (before.usage.disk_low, usage.disk_low) {
        (false, true) => tracing::warn!(free_bytes, "low on disk space; writes other than deletes may be refused"),
        (true, false) => tracing::info!(free_bytes, "disk space recovered"),
        _ => {}
    }

    match (before.degradation, status.degradation) {
        (None, Some(degradation)) => tracing::info!(detail = %degradation, "slower than other voters"),
        (Some(_), None) => tracing::info!("no longer slower than other voters"),
        _ => {}
    }
}
