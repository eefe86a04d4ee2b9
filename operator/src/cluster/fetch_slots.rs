//! The limit on concurrent fetches of code.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::model::code::Source;

/// The number of files from each kind of source that the operator holds at once.
const SLOTS: usize = 2;

/// Limits the memory that the code of all services takes. Each kind of source has its own slots, so that slow
/// registries do not delay ConfigMaps.
#[derive(Clone)]
pub struct FetchSlots {
    config_maps: Arc<Semaphore>,
    registries: Arc<Semaphore>,
}

impl Default for FetchSlots {
    fn default() -> Self {
        FetchSlots { config_maps: Arc::new(Semaphore::new(SLOTS)), registries: Arc::new(Semaphore::new(SLOTS)) }
    }
}

impl FetchSlots {
    /// Waits for a free slot, in the order of arrival.
    pub async fn acquire(&self, source: &Source) -> OwnedSemaphorePermit {
        let slots = match source {
            Source::ConfigMap(_) => &self.config_maps,
            Source::Oci(_) => &self.registries,
        };
        slots.clone().acquire_owned().await.expect("never closed")
    }
}
