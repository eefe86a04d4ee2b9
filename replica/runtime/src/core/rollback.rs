//! Logs what a copied data directory or a rollback has caused.

use lockstep_engine::rollback::RollbackStatus;

/// Logs the differences between two statuses.
pub(crate) fn log_changes(before: &RollbackStatus, now: &RollbackStatus) {
    match (&before.copy_awaits, &now.copy_awaits) {
        (None, Some(_)) => tracing::warn!("the data directory is a copy; not voting until it is known to lack nothing"),
        (Some(_), None) => tracing::info!("the copied data directory lacks nothing; voting again"),
        (None, None) | (Some(_), Some(_)) => {}
    }
    // The name of a file has the heights of its blocks.
    for file in now.lost_block_files.iter().filter(|file| !before.lost_block_files.contains(file)) {
        tracing::error!(%file, "the service has lost blocks that may have been acknowledged");
    }
}
