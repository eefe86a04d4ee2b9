//! The `resources` thread, which measures the memory limit and the volume for the engine. It also keeps a little disk
//! space in reserve, and returns freed memory to the system.

mod spares;
mod trim;

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{io, thread};

use lockstep_engine::{Resources, Status};
use lockstep_replica_net::threads::ExitOnPanic;
use lockstep_wal::{Allocator, Disk, FileDisk};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

use crate::core::Control;
use crate::log_writer;
use trim::Trimmer;

/// The interval between two measurements of the volume. Writes that wait for space resume after the next one.
const INTERVAL: Duration = Duration::from_millis(100);
/// The number of intervals between two looks at the memory.
const MEMORY_INTERVALS: u64 = 10;
/// The smallest log segment.
const SEGMENT_BYTES_MIN: u64 = 8 << 20;
/// The number of segments that a volume should hold. The log needs four even if the state is empty.
const SEGMENTS_PER_VOLUME: u64 = 12;

/// Returns the size of new log segments: `configured`, or less on a volume that would hold too few of them.
pub(crate) fn segment_bytes(configured: u64, volume_bytes: Option<u64>) -> u64 {
    let volume = match volume_bytes {
        None | Some(0) => return configured,
        Some(bytes) => bytes,
    };
    let fitting = (volume / SEGMENTS_PER_VOLUME).max(SEGMENT_BYTES_MIN);
    let power_of_two = 1 << fitting.ilog2();
    configured.min(power_of_two)
}

/// The running thread.
pub(crate) struct Monitor {
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

impl Monitor {
    /// Starts the thread, and sends the first measurement before it returns.
    pub fn start(
        disk: Arc<FileDisk>,
        allocator: Allocator<FileDisk>,
        control: UnboundedSender<Control>,
        status: watch::Receiver<Status>,
    ) -> io::Result<Self> {
        let mut meter = Meter { disk, allocator, control, memory_bytes: lockstep_wasm::memory_limit() };
        let snapshot_bytes = status.borrow().machine.snapshot_bytes;
        meter.report(snapshot_bytes);

        let (stop, stopped) = channel();
        let thread = thread::Builder::new().name("resources".to_owned()).spawn(move || {
            let _guard = ExitOnPanic;
            let mut trimmer = Trimmer::default();
            let mut intervals = 0_u64;
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                intervals += 1;
                if intervals.is_multiple_of(MEMORY_INTERVALS) {
                    // The limit of a pod can change while it runs.
                    meter.memory_bytes = lockstep_wasm::memory_limit().or(meter.memory_bytes);
                    // The core thread cannot publish while the status is borrowed.
                    let is_due = trimmer.is_due(&status.borrow());
                    if is_due {
                        trim::release_free_memory();
                    }
                }
                let snapshot_bytes = status.borrow().machine.snapshot_bytes;
                meter.report(snapshot_bytes);
            }
        })?;
        Ok(Monitor { stop, thread })
    }

    /// Stops the thread and waits for it, because it holds the data directory's lock.
    pub fn join(self) {
        drop(self.stop);
        // A panic would already have exited the process.
        let _ = self.thread.join();
    }
}

struct Meter {
    disk: Arc<FileDisk>,
    allocator: Allocator<FileDisk>,
    control: UnboundedSender<Control>,
    memory_bytes: Option<u64>,
}

impl Meter {
    /// Sends a measurement to the engine, then adapts the spare segments and the reserve to the free space.
    fn report(&self, snapshot_bytes: u64) {
        let (disk_total_bytes, disk_free_bytes) = match (self.disk.size(), self.disk.free()) {
            // Some file systems report no size.
            (Ok(0), _) => (0, u64::MAX),
            (Ok(total), Ok(free)) => (total, free),
            _ => return,
        };
        let (active_segment, spare_segments) = self.allocator.spares();
        let memory_bytes = self.memory_bytes;
        let free_inodes = self.disk.free_inodes();
        let resources =
            Resources { memory_bytes, disk_total_bytes, disk_free_bytes, active_segment, spare_segments, free_inodes };
        // The core loop may have stopped already.
        let _ = self.control.send(Control::Measured(resources));

        let segment_bytes = self.allocator.segment_bytes();
        let limit = spares::limit(spare_segments, segment_bytes, snapshot_bytes, disk_free_bytes);
        // Each call deletes one surplus segment. The next measurement must not be late, so some may have to wait for
        // it.
        let until = Instant::now() + INTERVAL;
        loop {
            let has_deleted = self.allocator.keep_spares(limit).unwrap_or_else(|error| log_writer::stop(&error));
            if !has_deleted || Instant::now() >= until {
                break;
            }
        }

        if disk_free_bytes >= segment_bytes {
            // The next measurement tries again.
            let _ = self.disk.hold_ballast(segment_bytes / 16);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_volume_gets_small_segments() {
        let in_mib = |volume: Option<u64>| segment_bytes(64 << 20, volume.map(|mib| mib << 20)) >> 20;
        assert_eq!([Some(1), Some(100), Some(500), Some(973), Some(1 << 20)].map(in_mib), [8, 8, 32, 64, 64]);
        assert_eq!([None, Some(0)].map(in_mib), [64, 64]);
    }
}
