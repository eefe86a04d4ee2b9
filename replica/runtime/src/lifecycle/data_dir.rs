//! Detection of a data directory that is removed or replaced while the replica runs.
//!
//! Writes to open files still succeed in that case, but a restart would not find them. The replica therefore treats it
//! as a disk failure and exits. [`FileDisk::is_gone`] performs the check.

use std::sync::Arc;
use std::time::Duration;

use lockstep_replica_net::threads::blocking;
use lockstep_wal::FileDisk;
use tokio::time::sleep;

/// The interval between checks. For about this long, the replica may acknowledge writes that are already lost.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before a second, confirming check. A network file system may briefly report an existing file as missing.
const CONFIRM_DELAY: Duration = Duration::from_millis(200);

/// Returns once two consecutive checks find the directory missing. A check that hangs does not count as missing.
pub(crate) async fn until_lost(disk: &Arc<FileDisk>) {
    let mut was_gone = false;
    loop {
        sleep(if was_gone { CONFIRM_DELAY } else { CHECK_INTERVAL }).await;
        let disk = Arc::clone(disk);
        let is_gone = blocking(move || disk.is_gone()).await;
        if is_gone && was_gone {
            return;
        }
        was_gone = is_gone;
    }
}
