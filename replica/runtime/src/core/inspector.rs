//! Lets other threads read the applied state without a read index, and tells them its height, what has changed,
//! and whether etcd's clients must log in.

use std::sync::Arc;

use lockstep_engine::AppliedBlock;
use lockstep_etcd::View;
use lockstep_etcd::auth::Settings;
use lockstep_machine::{Executor, try_reading};
use lockstep_replica_ingress::live::Changes;
use lockstep_replica_ingress::replica::Inspection;
use lockstep_types::Height;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The reads that wait for the end of a poll, which compares the digests of new blocks with those of the peers.
pub(crate) struct Inspector {
    waiting: Vec<Inspection>,
    applied: watch::Sender<Height>,
    etcd_auth: watch::Sender<Settings>,
    pub(super) changes: Changes,
    is_etcd: bool,
    runtime: Handle,
}

impl Inspector {
    pub fn new(is_etcd: bool) -> Self {
        Inspector {
            waiting: Vec::new(),
            applied: Default::default(),
            etcd_auth: Default::default(),
            changes: Changes::default(),
            is_etcd,
            runtime: Handle::current(),
        }
    }

    /// Returns the receivers of the applied height and of the settings of etcd's authentication.
    pub fn subscribe(&self) -> (watch::Receiver<Height>, watch::Receiver<Settings>) {
        (self.applied.subscribe(), self.etcd_auth.subscribe())
    }

    pub(super) fn push(&mut self, inspection: Inspection) {
        self.waiting.push(inspection);
    }

    pub(super) fn observe_blocks(&self, blocks: &[AppliedBlock]) {
        for applied in blocks {
            self.changes.record(applied.block.height, &applied.changed);
        }
    }

    /// Publishes the height of the state, and runs the waiting reads on it. `None` means that no state may be read.
    pub fn serve(&mut self, state: Option<&Executor>) {
        if let Some(state) = state
            && state.applied() != *self.applied.borrow()
        {
            if self.is_etcd {
                // The engine is about to give the state up, and no request may be checked against older rights.
                let Ok(auth) = try_reading(|| View::Live(state.store()).auth()) else { return self.serve(None) };
                self.etcd_auth.send_replace(auth);
            }
            self.changes.observe(state.applied());
            self.applied.send_replace(state.applied());
        }

        if self.waiting.is_empty() {
            return;
        }
        match state {
            // The core thread must not wait for the disk, so other threads read a copy of a state that is on it.
            Some(state) if state.has_spilled() => {
                let copy = Arc::new(state.share());
                for inspection in self.waiting.drain(..) {
                    let copy = Arc::clone(&copy);
                    self.runtime.spawn_blocking(move || inspection(Some(&copy)));
                }
            }
            _ => {
                for inspection in self.waiting.drain(..) {
                    inspection(state);
                }
            }
        }
    }
}
