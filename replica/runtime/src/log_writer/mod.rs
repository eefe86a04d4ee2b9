//! The `wal` thread, which writes and syncs log batches in order and reports each completion to the core thread.
//!
//! A second thread, `wal-ahead`, zero-fills the next segment in the background so that no commit has to wait for that.
//!
//! A full disk does not end the process. The log waits for space, and consensus treats that like a hung disk.

mod marker;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{io, thread};

use lockstep_engine::Job;
use lockstep_replica_net::threads::ExitOnPanic;
use lockstep_wal::{Allocator, CommitError, Compaction, Disk, Prepared, Writer};
use tokio::sync::mpsc::UnboundedSender;

use crate::core::Control;
use crate::metrics::Metrics;
use marker::MarkerTimer;

/// The delay before retrying to allocate a segment on a full disk.
const DISK_FULL_RETRY: Duration = Duration::from_millis(500);
/// A commit that takes this long is logged. The warning explains why a leader with a slow disk has stepped down.
const SLOW_COMMIT: Duration = Duration::from_secs(3);

/// A unit of work for the `wal` thread.
#[allow(clippy::large_enum_variant, reason = "nearly all values are commits")]
pub(crate) enum Work {
    /// Write and sync a batch that contains `commands` client commands.
    Commit { prepared: Prepared, commands: usize },
    /// Recycle or delete compacted segments.
    Compact(Compaction),
    /// Run a small job that the next batch may depend on.
    Job(Job),
}

/// Allocates the next segment, then starts both threads. They exit when the returned sender is dropped. Joining the
/// returned handle waits for both.
pub(crate) fn start<D: Disk>(
    writer: Writer<D>,
    disk: Arc<D>,
    done: UnboundedSender<Control>,
    metrics: Arc<Metrics>,
) -> io::Result<(Sender<Work>, JoinHandle<()>)> {
    let (batches, queue) = channel();
    let allocator = writer.allocator();
    // Allocate before the replica can vote, because zero-filling may take longer than the election timeout.
    allocate_ahead(&allocator, &*disk);

    let (request_allocation, allocation_requests) = sync_channel(1);
    let ahead_disk = Arc::clone(&disk);
    let ahead = thread::Builder::new().name("wal-ahead".to_owned()).spawn(move || {
        let _guard = ExitOnPanic;
        allocate_on_request(&allocator, &*ahead_disk, &allocation_requests);
    })?;
    let thread = thread::Builder::new().name("wal".to_owned()).spawn(move || {
        let _guard = ExitOnPanic;
        write(writer, &*disk, &queue, &done, &metrics, request_allocation);
        // The allocator thread holds the data directory's lock, which the next process needs.
        ahead.join().expect("a panic would have exited the process");
    })?;
    Ok((batches, thread))
}

/// Carries out a compaction, and exits the process if that fails.
fn compact_log<D: Disk>(writer: &mut Writer<D>, compaction: &Compaction) {
    match writer.compact(compaction) {
        Ok(freed) => tracing::debug!(
            first_segment = %compaction.first_kept(),
            recycled = freed.recycled,
            removed = freed.removed,
            "compacted the log"
        ),
        Err(error) => stop(&error),
    }
}

/// The main loop of the `wal` thread. It signals `request_allocation` when the next segment must be allocated.
fn write<D: Disk>(
    mut writer: Writer<D>,
    disk: &D,
    queue: &Receiver<Work>,
    done: &UnboundedSender<Control>,
    metrics: &Metrics,
    request_allocation: SyncSender<()>,
) {
    // The work that has arrived while a commit waited for disk space. It precedes everything in `queue`.
    let mut deferred = VecDeque::new();
    // The unfinished compaction, which proceeds while there is no other work.
    let mut compacting = None;
    let mut marker_timer = MarkerTimer::new(Instant::now());
    loop {
        let work = deferred
            .pop_front()
            .or_else(|| compact_until_work(&mut writer, &mut compacting, &marker_timer, queue))
            .or_else(|| wait_for_work(&mut writer, &mut marker_timer, queue));
        let Some(work) = work else { return };
        let (prepared, commands) = match work {
            Work::Commit { prepared, commands } => (prepared, commands),
            Work::Compact(compaction) => {
                compacting = Some(compaction);
                continue;
            }
            Work::Job(job) => {
                let _ = done.send(Control::Job(job.run(disk)));
                continue;
            }
        };

        let started = Instant::now();
        if let Some(segment) = prepared.started_segment()
            && !make_next(&writer.allocator())
        {
            // The disk has no space for the batch's segment. The last marker must not stay unsynced during the wait.
            flush_marker(&mut writer);
            // Only a full disk makes a commit wait for a whole compaction, which can take seconds.
            if let Some(compaction) = compacting.take() {
                compact_log(&mut writer, &compaction);
            }
            if !wait_for_segment(&mut writer, segment, disk, queue, &mut deferred) {
                return;
            }
        }
        if let Err(error) = writer.commit(&prepared) {
            stop(&error);
        }

        let finished = Instant::now();
        marker_timer.on_commit(started, finished);
        let elapsed = finished - started;
        if elapsed >= SLOW_COMMIT {
            tracing::warn!(?elapsed, bytes = prepared.bytes(), "slow write to the log; the disk may be overloaded");
        }
        metrics.wal_sync_seconds.observe(elapsed.as_secs_f64());
        metrics.wal_bytes.inc_by(prepared.bytes());
        if commands > 0 {
            metrics.requests_per_sync.observe(commands as f64);
        }

        if done.send(Control::Written(prepared.seq())).is_err() {
            return;
        }
        if writer.needs_spare() {
            // If the channel is full, a request is already pending.
            let _ = request_allocation.try_send(());
        }
    }
}

/// Drops one segment at a time until other work arrives, so that a commit does not wait for a whole compaction.
/// Returns that work, or `None` once there is nothing to compact.
fn compact_until_work<D: Disk>(
    writer: &mut Writer<D>,
    compacting: &mut Option<Compaction>,
    marker_timer: &MarkerTimer,
    queue: &Receiver<Work>,
) -> Option<Work> {
    while let Some(compaction) = compacting {
        let oldest_segment_only = compaction.keeping(writer.first_segment() + 1);
        compact_log(writer, &oldest_segment_only);
        let is_finished = compaction.first_kept() <= writer.first_segment();
        if is_finished {
            *compacting = None;
        }

        if let Ok(work) = queue.try_recv() {
            return Some(work);
        }
        if Instant::now() >= marker_timer.deadline() {
            flush_marker(writer);
        }
    }
    None
}

/// Waits for the next work item, and syncs the last batch's marker if the log stays idle. Returns `None` once the
/// sender is dropped.
fn wait_for_work<D: Disk>(
    writer: &mut Writer<D>,
    marker_timer: &mut MarkerTimer,
    queue: &Receiver<Work>,
) -> Option<Work> {
    if writer.has_unsynced_marker() {
        let until_due = marker_timer.deadline().saturating_duration_since(Instant::now());
        if let Ok(work) = queue.recv_timeout(until_due) {
            return Some(work);
        }
        flush_marker(writer);
        // Whatever is queued by now has waited for that sync.
        if let Ok(work) = queue.try_recv() {
            if matches!(work, Work::Commit { .. }) {
                marker_timer.on_batch_delayed();
            }
            return Some(work);
        }
    }
    queue.recv().ok()
}

fn flush_marker<D: Disk>(writer: &mut Writer<D>) {
    writer.flush_marker().unwrap_or_else(|error| stop(&error));
}

/// Waits until `segment`, for which the disk had no space, is allocated. Work that arrives meanwhile goes to
/// `deferred`. Returns false if the sender is dropped.
fn wait_for_segment<D: Disk>(
    writer: &mut Writer<D>,
    segment: u64,
    disk: &D,
    queue: &Receiver<Work>,
    deferred: &mut VecDeque<Work>,
) -> bool {
    let allocator = writer.allocator();
    if retry_allocation(&allocator, disk) {
        return true;
    }
    tracing::error!(
        segment,
        "no space left for the next log segment; waiting until space is freed or the volume grows"
    );
    loop {
        match queue.recv_timeout(DISK_FULL_RETRY) {
            Ok(Work::Compact(compaction)) => {
                // Only the last written segment must stay until the waiting batch is durable.
                compact_log(writer, &compaction.keeping(segment - 1));
                let has_remainder = compaction.first_kept() >= segment;
                if has_remainder {
                    deferred.push_back(Work::Compact(compaction));
                }
            }
            Ok(work) => deferred.push_back(work),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return false,
        }
        if retry_allocation(&allocator, disk) {
            tracing::info!("the log has space again");
            return true;
        }
    }
}

/// Allocates the next segment if there is a spare or enough free space. A failing attempt would briefly take the space
/// that a snapshot needs.
fn retry_allocation<D: Disk>(allocator: &Allocator<D>, disk: &D) -> bool {
    let (_, spares) = allocator.spares();
    let may_succeed = spares > 0 || has_free_segments(allocator, disk, 1);
    may_succeed && make_next(allocator)
}

/// The main loop of the `wal-ahead` thread.
fn allocate_on_request<D: Disk>(allocator: &Allocator<D>, disk: &D, requests: &Receiver<()>) {
    while let Ok(()) = requests.recv() {
        if !allocate_ahead(allocator, disk) {
            thread::sleep(DISK_FULL_RETRY);
        }
    }
}

/// Allocates the next segment and returns true, unless that would take the last of the space for snapshots.
fn allocate_ahead<D: Disk>(allocator: &Allocator<D>, disk: &D) -> bool {
    has_free_segments(allocator, disk, 2) && make_next(allocator)
}

/// Returns whether the disk has space for `count` segments. A disk that cannot report its free space counts as having
/// it.
fn has_free_segments<D: Disk>(allocator: &Allocator<D>, disk: &D, count: u64) -> bool {
    let Ok(free) = disk.free() else { return true };
    free >= count * allocator.segment_bytes()
}

/// Allocates the next segment. Returns false if the disk is full.
fn make_next<D: Disk>(allocator: &Allocator<D>) -> bool {
    match allocator.make_next() {
        Err(CommitError::Io(failure)) if failure.is_no_space() => false,
        Err(error) => stop(&error),
        Ok(()) => true,
    }
}

/// Exits the process. After a failed write or sync the contents of the disk are unknown, so the state in memory cannot
/// be trusted (docs/internals/protocol.md#storage).
pub(crate) fn stop(error: &CommitError) -> ! {
    tracing::error!(%error, "failed to write the log; exiting");
    eprintln!("lockstep replica: {error}");
    std::process::exit(1);
}

#[cfg(test)]
mod tests;
