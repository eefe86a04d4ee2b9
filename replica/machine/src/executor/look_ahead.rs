//! Looks up the keys of upcoming requests before they are executed. No outcome depends on it.
//!
//! One thread executes all calls, and on a state that has spilled, a simple call spends most of its time finding its
//! key. That part needs no order, because the layers do not change between two seals. Several threads can therefore do
//! it for several blocks at once, and the calls then find the results in memory.
//!
//! Only a built-in machine can name the keys of a request without executing it.

use std::sync::Arc;

use super::Executor;
use crate::machine::StateMachine;
use crate::store::FrozenStore;

/// A view of a state for lookups on any thread. Drop it before the next block, or that must copy what it changes.
#[derive(Debug)]
pub struct LookAhead {
    machine: Arc<dyn StateMachine>,
    store: FrozenStore,
}

impl Executor {
    /// Returns a look-ahead, if the state of a crash-tolerant service has spilled and its machine is built in.
    pub fn look_ahead(&self) -> Option<LookAhead> {
        if !self.has_spilled() || self.machine.runs_code() || self.is_byzantine() {
            return None;
        }
        Some(LookAhead { machine: Arc::clone(&self.machine), store: self.store.freeze() })
    }
}

impl LookAhead {
    /// Looks up the keys of one batch of requests. Call it within [`try_reading`](crate::try_reading).
    pub fn run(&self, requests: &[&[u8]]) {
        let Ok(instance) = self.machine.instantiate(None) else { return };
        instance.prefetch(requests, &self.store.for_look_ahead());
    }
}
