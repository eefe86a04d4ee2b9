//! Runs one snapshot [`Transfer`] at a time and backs off after failures.

use std::sync::Arc;

use lockstep_consensus::Moment;
use lockstep_types::{ServiceId, Slot, SnapshotRef};

use super::transfer::{PEER_TIMEOUT, PEER_TIMEOUT_MAX, Transfer, TransferStep};
use crate::output::NEVER;
use crate::snapshot_files::Loading;
use crate::snapshot_files::manifest::Manifest;

/// The initial and the maximum pause after a local failure, in microseconds.
const PAUSE: u64 = 1_000_000;
const PAUSE_MAX: u64 = 64_000_000;

/// The state of snapshot fetching.
#[derive(Debug)]
pub(super) struct Fetcher {
    transfer: Option<Transfer>,
    /// The loaded parts of snapshots that no job has. They outlive a failed transfer until the next poll.
    loaded: Vec<Loading>,
    /// All chunks have arrived, and the install job is running.
    installing: bool,
    /// The peer timeout for the next transfer.
    peer_timeout: u64,
    /// After a failure, the time at which consensus is notified and the next transfer may start.
    retry_at: Option<Moment>,
    /// The pause after the next local failure.
    pause: u64,
    installed: u64,
    failed: u64,
}

impl Default for Fetcher {
    fn default() -> Self {
        Fetcher {
            transfer: None,
            loaded: Vec::new(),
            installing: false,
            peer_timeout: PEER_TIMEOUT,
            retry_at: None,
            pause: PAUSE,
            installed: 0,
            failed: 0,
        }
    }
}

impl Fetcher {
    pub fn transfer(&self) -> Option<&Transfer> {
        self.transfer.as_ref()
    }

    pub fn transfer_mut(&mut self) -> Option<&mut Transfer> {
        self.transfer.as_mut()
    }

    /// Returns whether neither a transfer nor the pause after one is in progress.
    pub fn is_idle(&self) -> bool {
        self.transfer.is_none() && self.retry_at.is_none()
    }

    pub fn is_installing(&self) -> bool {
        self.installing
    }

    pub fn installed(&self) -> u64 {
        self.installed
    }

    pub fn failed(&self) -> u64 {
        self.failed
    }

    /// The time of the next timer. A transfer that waits for an install job or a sweep has none, because the end of
    /// that job causes a poll.
    pub fn deadline(&self, is_sweeping: bool) -> Moment {
        let timeout_at = match &self.transfer {
            Some(transfer) if !self.installing && !is_sweeping => transfer.deadline(),
            _ => NEVER,
        };
        timeout_at.min(self.retry_at.unwrap_or(NEVER))
    }

    pub fn start(&mut self, snapshot: SnapshotRef, service: ServiceId, peers: impl IntoIterator<Item = Slot>) {
        self.transfer = Some(Transfer::new(snapshot, service, peers, self.peer_timeout));
    }

    /// Returns the next step of the transfer, if one is due.
    pub fn next_step(&mut self, now: Moment, leader: impl FnOnce() -> Option<Slot>) -> Option<TransferStep> {
        if self.installing {
            return None;
        }
        let step = self.transfer.as_mut()?.next(now, leader())?;
        self.installing = step == TransferStep::Install;
        Some(step)
    }

    /// Lends the loaded part of the state to the job of a `Store` or `Install` step. Also returns the number of chunks
    /// that it can load now.
    pub fn take_loading(&mut self, start: impl FnOnce(Arc<Manifest>) -> Loading) -> (Box<Loading>, usize) {
        let transfer = self.transfer.as_ref().expect("a step belongs to a transfer");
        let manifest = transfer.manifest().expect("the manifest arrives before any chunk");
        let loading = self.loaded.pop_if(|loading| Arc::ptr_eq(loading.manifest(), manifest));
        let loading = loading.unwrap_or_else(|| start(Arc::clone(manifest)));
        let loadable = transfer.loadable(loading.remaining());
        (Box::new(loading), loadable)
    }

    pub fn return_loading(&mut self, loading: Loading) {
        self.loaded.push(loading);
    }

    /// Takes what earlier transfers have loaded. Even a transfer of the same snapshot restarts, because the loading
    /// may be what failed. So does a loading that relies on a state which is now in doubt.
    pub fn take_abandoned(&mut self, is_state_in_doubt: bool) -> impl Iterator<Item = Loading> {
        let current = self.transfer.as_ref().and_then(Transfer::manifest);
        self.loaded.extract_if(.., move |loading| {
            let is_current = current.is_some_and(|manifest| Arc::ptr_eq(loading.manifest(), manifest));
            !is_current || (is_state_in_doubt && loading.relies_on_state())
        })
    }

    /// Ends the transfer as a success.
    pub fn finish(&mut self) {
        self.transfer = None;
        self.installing = false;
        self.peer_timeout = PEER_TIMEOUT;
        self.pause = PAUSE;
        self.installed += 1;
    }

    /// Ends the transfer as a failure and returns its snapshot. Returns `None` if there is no transfer.
    pub fn abort(&mut self, now: Moment) -> Option<SnapshotRef> {
        let transfer = self.transfer.take()?;
        self.installing = false;
        self.failed += 1;
        self.retry_at = Some(now);
        if transfer.had_timeout() {
            // A peer behind a slow link looks silent while it sends. A longer timeout lets the next attempt get
            // further.
            self.peer_timeout = (2 * self.peer_timeout).min(PEER_TIMEOUT_MAX);
        }
        Some(transfer.snapshot())
    }

    /// Delays the retry after a local failure, such as a full disk. An immediate retry would fail in the same way.
    pub fn back_off(&mut self, now: Moment) {
        if let Some(retry_at) = &mut self.retry_at {
            *retry_at = now.plus(self.pause);
            self.pause = (2 * self.pause).min(PAUSE_MAX);
        }
    }

    /// Returns true once for each failed transfer, when its pause has ended.
    pub fn take_failure(&mut self, now: Moment) -> bool {
        self.retry_at.take_if(|at| now >= *at).is_some()
    }
}
