//! Notices a disk that hangs or fails while the log is idle. The replica first warns, and then is not ready.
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

use crate::core::Control;
use crate::process::Process;

/// The time between two probes.
const INTERVAL: Duration = Duration::from_secs(2);
/// The time after which a probe counts as hanging.
const STALL_AFTER: Duration = Duration::from_secs(3);
/// The time after which it counts as failed. Replicas often share their storage and would all turn unready together, so
/// this is as long as a client waits for a write by default.
const FAIL_AFTER: Duration = Duration::from_secs(10);

/// The result of the last probe.
#[derive(Default)]
pub(crate) struct DiskProbe(watch::Sender<Option<Warning>>);

impl DiskProbe {
    pub fn warning(&self) -> Option<Warning> {
        self.0.borrow().clone()
    }

    /// Waits for a test write, and tells `report` whether it has failed.
    async fn observe(&self, write: impl Future<Output = io::Result<()>>, report: impl Fn(bool)) {
        let warn = |message| Some(Warning::new(WarningKind::DiskStalled, true, message));
        let mut write = std::pin::pin!(write);
        let result = match timeout(STALL_AFTER, &mut write).await {
            Ok(result) => result,
            Err(_) => {
                self.0.send_replace(warn(format!("its disk has not finished a test write within {STALL_AFTER:?}")));
                match timeout(FAIL_AFTER - STALL_AFTER, &mut write).await {
                    Ok(result) => result,
                    Err(_) => {
                        report(true);
                        write.await
                    }
                }
            }
        };

        // A full disk has its own warnings.
        let error =
            result.err().filter(|error| !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded));
        report(error.is_some());
        self.0.send_replace(error.and_then(|error| warn(format!("its disk failed a test write: {error}"))));
    }
}

/// Probes the disk whenever the log has not grown for an interval, and until a warning has ended.
pub(crate) async fn run(process: &Process) -> Infallible {
    let mut file = None;
    let mut last_head = None;
    loop {
        sleep(INTERVAL).await;
        let Some(head) = process.last_status().map(|status| status.head) else { continue };
        let has_log_grown = last_head.is_some_and(|last| last != head);
        last_head = Some(head);
        if has_log_grown && process.disk_probe.warning().is_none() {
            continue;
        }

        let report = |has_failed| {
            if let Some(running) = process.running() {
                // The core loop may have stopped already.
                let _ = running.core.control.send(Control::DiskTested { has_failed });
            }
        };
        process.disk_probe.observe(test_write(process, &mut file), report).await;
    }
}

/// Overwrites and syncs one byte of the probe's file. `kept` holds that file from one successful probe to the next.
async fn test_write(process: &Process, kept: &mut Option<File>) -> io::Result<()> {
    // A file whose write has failed may stay unusable, so it is put back only after a success.
    let file = match kept.take() {
        Some(file) => file,
        None => {
            let disk = Arc::clone(&process.disk);
            match blocking(move || disk.occupy(0)).await {
                Ok(file) => file,
                Err(error) if is_unrelated_to_disk(&error) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    };
    let write = move || -> io::Result<File> {
        file.write_all_at(&[1], 0)?;
        file.sync_data()?;
        Ok(file)
    };
    *kept = Some(blocking(write).await?);
    Ok(())
}

/// Neither a lack of descriptors nor a race for the temporary name says anything about the disk.
fn is_unrelated_to_disk(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE | Errno::NOENT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn warning_and_failure_last_while_a_write_hangs_or_fails() {
        let (probe, has_failed) = (DiskProbe::default(), std::cell::Cell::new(false));
        let (state, report) = (|| (probe.warning().is_some(), has_failed.get()), |result| has_failed.set(result));
        let slow = async {
            for (seconds, expected) in [(2, (false, false)), (7, (true, false)), (2, (true, true))] {
                sleep(Duration::from_secs(seconds)).await;
                assert_eq!(state(), expected);
            }
            Ok(())
        };
        probe.observe(slow, report).await;
        assert_eq!(state(), (false, false));
        for (kind, fails) in [(ErrorKind::ReadOnlyFilesystem, true), (ErrorKind::StorageFull, false)] {
            probe.observe(async { Err(kind.into()) }, report).await;
            assert_eq!(state(), (fails, fails));
        }
    }
}
