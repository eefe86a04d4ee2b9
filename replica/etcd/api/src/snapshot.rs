//! `Maintenance.Snapshot`, which sends this replica's state as a snapshot file of etcd.
//!
//! Each piece is written from one frozen copy of the store when the client has taken the previous one. Unlike a range,
//! a snapshot cannot continue without its copy, so it has permits of its own, and fails if it loses the copy.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use lockstep_etcd::{View, pb};
use lockstep_etcd_file::Export;
use lockstep_machine::FrozenStore;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tonic::Status;

use super::methods::encode;
use super::{Call, Messages};

/// The snapshots that a replica sends at a time. Each copy can come to hold memory that the store has freed.
const SNAPSHOTS_MAX: usize = 2;
/// The time for which a further one waits.
const PERMIT_WAIT_MAX: Duration = Duration::from_secs(2);
/// The time within which a client must take the next piece.
const STALL_TIME_MAX: Duration = Duration::from_secs(60);
/// The time within which it must take all.
const DOWNLOAD_TIME_MAX: Duration = Duration::from_secs(3600);

/// The permits for snapshots.
pub(super) struct Permits(Arc<Semaphore>);

impl Default for Permits {
    fn default() -> Self {
        Permits(Arc::new(Semaphore::new(SNAPSHOTS_MAX)))
    }
}

/// A snapshot that is being sent.
struct Download {
    call: Call,
    store: Weak<FrozenStore>,
    /// Reports each step to [`while_active`].
    steps: watch::Sender<()>,
    header: Option<pb::ResponseHeader>,
    export: Export,
}

impl Call {
    /// Starts a download. Unlike etcd, a replica without a leader refuses it, because a scheduled backup would
    /// otherwise keep succeeding with the same old state.
    pub(super) async fn snapshot(self) -> Result<Messages, Status> {
        if !self.catch_up().await? {
            return Err(Status::unavailable(
                "lockstep: this replica reaches no leader, so its state may be old; try another replica, or use \
                 `lockstep recover` if the quorum is lost for good",
            ));
        }

        let acquiring = Arc::clone(&self.api.snapshots.0).acquire_owned();
        let Ok(permit) = timeout(PERMIT_WAIT_MAX, acquiring).await else {
            return Err(Status::resource_exhausted(format!(
                "lockstep: this replica is already sending {SNAPSHOTS_MAX} snapshots; try later, or another replica"
            )));
        };
        let (steps, activity) = watch::channel(());
        let needed = async move {
            let _permit = permit;
            while_active(activity).await;
        };
        let store = self.pin(needed).await?;

        // The users may have changed while the call waited.
        self.permit(|rights| rights.require_root()).await?;
        let revision = self.scan(Some(still_pinned(&store)?), |view, _| view.head().revision).await?;
        let header = self.api.header(revision);
        let download = Download { call: self, store, steps, header, export: Export::default() };
        Ok(stream::try_unfold(download, Download::next_message).boxed())
    }
}

impl Download {
    async fn next_message(mut self) -> Result<Option<(Bytes, Self)>, Status> {
        loop {
            let (message, export) = self.call.account.read_in_turn(|| self.step()).await?;
            self.export = export;
            self.steps.send_replace(());
            let Some(message) = message else { return Ok(None) };
            // The steps of the export's first pass have nothing to send.
            if !message.is_empty() {
                return Ok(Some((message, self)));
            }
        }
    }

    /// Returns the next piece as a message, the export after it, and the size of the message. An empty piece gives an
    /// empty message.
    async fn step(&self) -> Result<((Option<Bytes>, Export), usize), Status> {
        // The step works on a copy, because it is repeated if its message has to wait for memory.
        let mut export = self.export.clone();
        let header = self.header;
        let write = move |view: View<'_>, _: &mut _| {
            let message = export.next_piece(view).map(|piece| {
                if piece.is_empty() {
                    return Bytes::new();
                }
                let remaining_bytes = export.remaining_bytes();
                encode(&pb::SnapshotResponse { header, remaining_bytes, blob: piece.into(), version: String::new() })
            });
            let bytes = message.as_ref().map_or(0, Bytes::len);
            ((message, export), bytes)
        };
        self.call.scan(Some(still_pinned(&self.store)?), write).await
    }
}

fn still_pinned(store: &Weak<FrozenStore>) -> Result<Arc<FrozenStore>, Status> {
    store.upgrade().ok_or_else(|| {
        Status::aborted(format!(
            "lockstep: the download of the snapshot paused for {STALL_TIME_MAX:?} or took more than \
             {DOWNLOAD_TIME_MAX:?}"
        ))
    })
}

/// Returns when a download has ended, has stalled or is out of time.
async fn while_active(mut steps: watch::Receiver<()>) {
    let until_idle = async { while let Ok(Ok(())) = timeout(STALL_TIME_MAX, steps.changed()).await {} };
    let _ = timeout(DOWNLOAD_TIME_MAX, until_idle).await;
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Returns how long a download keeps its copy if it takes a number of steps, each after a pause, and then ends.
    async fn pinned_for(count: usize, pause: Duration) -> Duration {
        let ((steps, activity), started) = (watch::channel(()), Instant::now());
        tokio::spawn(async move {
            for _ in 0..count {
                sleep(pause).await;
                steps.send_replace(());
            }
        });
        while_active(activity).await;
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn download_loses_its_copy_when_it_ends_stalls_or_takes_too_long() {
        assert_eq!(pinned_for(4, STALL_TIME_MAX / 2).await, 2 * STALL_TIME_MAX);
        assert_eq!(pinned_for(4, 2 * STALL_TIME_MAX).await, STALL_TIME_MAX);
        assert_eq!(pinned_for(usize::MAX, STALL_TIME_MAX / 2).await, DOWNLOAD_TIME_MAX);
    }
}
