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

    pub fn subscribe(&self) -> (watch::Receiver<Height>, watch::Receiver<Settings>) {
        (self.applied.subscribe(), self.etcd_auth.subscribe())
    }

    pub(super) fn push(&mut self, inspection: Inspection) {
        self.waiting.push(inspection);
    }

    pub(super) fn observe_blocks(&self, blocks: &[AppliedBlock]) {
        blocks.iter().for_each(|applied| self.changes.record(applied.block.height, &applied.changed));
    }

    /// Publishes the height of the state, and runs the waiting reads on it.
    pub fn serve(&mut self, state: Option<&Executor>) {
        if let Some(state) = state.filter(|state| state.applied() != *self.applied.borrow()) {
            if self.is_etcd {
                // The engine is about to give the state up, and no request may be checked against older rights.
                let Ok(auth) = try_reading(|| View::Live(state.store()).auth()) else { return self.serve(None) };
                self.etcd_auth.send_replace(auth);
            }
            self.changes.observe(state.applied());
            self.applied.send_replace(state.applied());
        }
        // The core thread must not wait for the disk.
        let Some(copy) = state.filter(|state| !self.waiting.is_empty() && state.has_spilled()).map(Executor::share)
        else {
            return self.waiting.drain(..).for_each(|inspection| inspection(state));
        };
        let copy = Arc::new(copy);
        for inspection in self.waiting.drain(..) {
            let copy = Arc::clone(&copy);
            self.runtime.spawn_blocking(move || inspection(Some(&copy)));
        }
    }
}
