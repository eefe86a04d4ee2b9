//! Lets other threads read the applied state without a read index, and tells them its height.

use lockstep_machine::Executor;
use lockstep_types::Height;
use tokio::sync::watch;

use super::queues::Inspection;

/// The reads that wait for the end of a poll, which compares the digests of new blocks with those of the peers.
#[derive(Default)]
pub(super) struct Inspector {
    waiting: Vec<Inspection>,
    applied: watch::Sender<Height>,
}

impl Inspector {
    pub fn subscribe(&self) -> watch::Receiver<Height> {
        self.applied.subscribe()
    }

    pub fn push(&mut self, inspection: Inspection) {
        self.waiting.push(inspection);
    }

    /// Publishes the height of the state, and runs the waiting reads on it.
    pub fn serve(&mut self, state: Option<&Executor>) {
        if let Some(height) = state.map(Executor::applied) {
            self.applied.send_if_modified(|applied| std::mem::replace(applied, height) != height);
        }
        self.waiting.drain(..).for_each(|inspection| inspection(state));
    }
}
