//! The limits on concurrent fetches of code and of issuers' keys.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::model::code::Source;

/// The number of files from each kind of source that the operator holds at once.
const SLOTS: usize = 2;
/// The same for key sets.
const KEY_SLOTS: usize = 32;

/// Limits the memory that the fetches of all services take. Each kind of source has its own slots, so that slow
/// registries and providers do not delay what comes from the API server.
#[derive(Clone)]
pub struct FetchSlots {
    config_maps: Arc<Semaphore>,
    registries: Arc<Semaphore>,
    cluster_keys: Arc<Semaphore>,
    provider_keys: Arc<Semaphore>,
}

impl Default for FetchSlots {
    fn default() -> Self {
        let [config_maps, registries, cluster_keys, provider_keys] =
            [SLOTS, SLOTS, KEY_SLOTS, KEY_SLOTS].map(|slots| Arc::new(Semaphore::new(slots)));
        FetchSlots { config_maps, registries, cluster_keys, provider_keys }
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

    /// The same for the keys of the cluster, or of another issuer.
    pub async fn acquire_for_keys(&self, is_cluster: bool) -> OwnedSemaphorePermit {
        let slots = if is_cluster { &self.cluster_keys } else { &self.provider_keys };
        slots.clone().acquire_owned().await.expect("never closed")
    }
}
