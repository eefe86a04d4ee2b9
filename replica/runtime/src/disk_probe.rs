//! Notices a disk that hangs or fails while the log is idle, for diagnosis only.
//!
//! The probe overwrites and syncs a file of its own. A probe through the log would add blocks to every archive.

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use lockstep_replica_net::threads::blocking;
use lockstep_wire::{Warning, WarningKind};
use rustix::io::Errno;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::process::Process;

/// The time between two probes.
const INTERVAL: Duration = Duration::from_secs(2);
/// The time after which a probe counts as hanging.
const STALL_AFTER: Duration = Duration::from_secs(3);

/// The result of the last probe.
#[derive(Default)]
pub(crate) struct DiskProbe(watch::Sender<Option<Warning>>);

impl DiskProbe {
    pub fn warning(&self) -> Option<Warning> {
        self.0.borrow().clone()
    }

    async fn observe(&self, write: impl Future<Output = io::Result<()>>) {
        let warn = |message| Some(Warning::new(WarningKind::DiskStalled, true, message));
        let mut write = std::pin::pin!(write);
        let result = match timeout(STALL_AFTER, &mut write).await {
            Ok(result) => result,
            Err(_) => {
                self.0.send_replace(warn(format!("its disk has not finished a test write within {STALL_AFTER:?}")));
                write.await
            }
        };
        // A full disk has its own warnings.
        let error = result.err().filter(|it| !matches!(it.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded));
        self.0.send_replace(error.and_then(|error| warn(format!("its disk failed a test write: {error}"))));
    }
}

/// Probes the disk whenever the log has not grown for an interval, and until a warning has ended.
pub(crate) async fn run(process: &Process) -> Infallible {
    let (mut file, mut last_head) = (None::<Arc<File>>, None);
    loop {
        sleep(INTERVAL).await;
        let Some(head) = process.last_status().map(|status| status.head) else { continue };
        if last_head.replace(head).is_some_and(|last| last != head) && process.disk_probe.warning().is_none() {
            continue;
        }
        let write = async {
            if file.is_none() {
                let disk = Arc::clone(&process.disk);
                file = match blocking(move || disk.occupy(0)).await {
                    // Neither a lack of descriptors nor a race for the temporary name says anything about the disk.
                    Err(error)
                        if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE | Errno::NOENT)) =>
                    {
                        None
                    }
                    created => Some(Arc::new(created?)),
                };
            }
            let Some(file) = file.clone() else { return Ok(()) };
            blocking(move || file.write_all_at(&[1], 0).and_then(|()| file.sync_data())).await
        };
        process.disk_probe.observe(write).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn warning_lasts_while_a_write_hangs_or_fails() {
        let probe = DiskProbe::default();
        let slow = async {
            for is_late in [false, true] {
                sleep(STALL_AFTER * 3 / 4).await;
                assert_eq!(probe.warning().is_some(), is_late);
            }
            Ok(())
        };
        probe.observe(slow).await;
        assert_eq!(probe.warning(), None);
        for (kind, warns) in [(ErrorKind::ReadOnlyFilesystem, true), (ErrorKind::StorageFull, false)] {
            probe.observe(async { Err(kind.into()) }).await;
            assert_eq!(probe.warning().is_some(), warns);
        }
    }
}
