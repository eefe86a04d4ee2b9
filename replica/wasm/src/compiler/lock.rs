//! Lets one of the replicas that share a directory compile, so that the others find its file.
//!
//! The holder of the lock may be frozen, which must not stop the others. It therefore keeps changing the directory's
//! time, and they compile by themselves if that stands still.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// The time without a heartbeat after which the holder counts as frozen. Some file systems keep only whole seconds.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A thread holds the lock until this is dropped.
pub(super) struct DirectoryLock {
    _until_dropped: Sender<()>,
}

impl DirectoryLock {
    /// Waits for the lock. Returns `None` if it cannot be had.
    pub fn acquire(directory: &Path) -> Option<DirectoryLock> {
        let directory = File::open(directory).ok()?;
        let mut last_heartbeat = None;
        let mut last_heartbeat_seen_at = Instant::now();
        while let Err(error) = directory.try_lock() {
            let modified = directory.metadata().and_then(|metadata| metadata.modified()).ok();
            if modified != last_heartbeat {
                last_heartbeat = modified;
                last_heartbeat_seen_at = Instant::now();
            }
            let is_held = matches!(error, TryLockError::WouldBlock);
            if !is_held || last_heartbeat_seen_at.elapsed() > SILENCE_MAX {
                return None;
            }
            // A blocking lock has no timeout, so it would wait for a frozen holder too.
            thread::sleep(POLL_INTERVAL);
        }

        // The thread owns the locked file, and closes it when the sender is dropped.
        let (_until_dropped, dropped) = channel();
        let send_heartbeats = move || {
            while dropped.recv_timeout(HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                _ = directory.set_modified(SystemTime::now());
            }
        };
        thread::Builder::new().spawn(send_heartbeats).ok()?;
        Some(DirectoryLock { _until_dropped })
    }
}
