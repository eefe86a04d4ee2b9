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
pub(super) struct Turn {
    _until_dropped: Sender<()>,
}

impl Turn {
    /// Waits for the lock. Returns `None` if it cannot be had.
    pub fn wait(directory: &Path) -> Option<Turn> {
        let directory = File::open(directory).ok()?;
        let (mut seen, mut seen_at) = (None, Instant::now());
        while let Err(error) = directory.try_lock() {
            let modified = directory.metadata().and_then(|metadata| metadata.modified()).ok();
            if modified != seen {
                (seen, seen_at) = (modified, Instant::now());
            }
            if !matches!(error, TryLockError::WouldBlock) || seen_at.elapsed() > SILENCE_MAX {
                return None;
            }
            // A blocking lock has no timeout, so it would wait for a frozen holder too.
            thread::sleep(POLL_INTERVAL);
        }
        let (_until_dropped, dropped) = channel();
        let beat = move || {
            while dropped.recv_timeout(HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                _ = directory.set_modified(SystemTime::now());
            }
        };
        thread::Builder::new().spawn(beat).ok().map(|_| Turn { _until_dropped })
    }
}
