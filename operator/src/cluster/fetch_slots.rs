//! The limits on concurrent fetches of code and of issuers' keys.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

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
    /// Lets each registry's pulls run one at a time, so that a slow one cannot take all of `registries`.
    turns: Arc<Mutex<HashMap<String, Weak<Semaphore>>>>,
    cluster_keys: Arc<Semaphore>,
    provider_keys: Arc<Semaphore>,
}

impl Default for FetchSlots {
    fn default() -> Self {
        let [config_maps, registries, cluster_keys, provider_keys] =
            [SLOTS, SLOTS, KEY_SLOTS, KEY_SLOTS].map(|slots| Arc::new(Semaphore::new(slots)));
        FetchSlots { config_maps, registries, turns: Arc::default(), cluster_keys, provider_keys }
    }
}

impl FetchSlots {
    /// Waits for a free slot, in the order of arrival, and runs `fetch` in it. The caller keeps the slot for as long as
    /// it holds the file.
    pub async fn fetch<T>(&self, source: &Source, fetch: impl Future<Output = T>) -> (T, OwnedSemaphorePermit) {
        let (slots, _turn) = match source {
            Source::ConfigMap(_) => (&self.config_maps, None),
            Source::Oci(oci) => {
                // The turn comes first, so that a pull holds no slot while it waits for its registry.
                let turn = acquire(&self.turns_of(&oci.reference)).await;
                (&self.registries, Some(turn))
            }
        };
        let slot = acquire(slots).await;
        (fetch.await, slot)
    }

    /// Waits for a slot for the keys of the cluster, or of another issuer.
    pub async fn acquire_for_keys(&self, is_cluster: bool) -> OwnedSemaphorePermit {
        acquire(if is_cluster { &self.cluster_keys } else { &self.provider_keys }).await
    }

    /// Returns the semaphore of a reference's registry. It exists only while a pull holds it or waits for it.
    fn turns_of(&self, reference: &str) -> Arc<Semaphore> {
        let registry = reference.split_once('/').map_or(reference, |(registry, _)| registry);
        let mut all = self.turns.lock().expect("no holder panics");
        all.retain(|_, turns| turns.strong_count() > 0);
        let entry = all.entry(registry.to_ascii_lowercase()).or_default();
        let turns = entry.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(1)));
        *entry = Arc::downgrade(&turns);
        turns
    }
}

async fn acquire(slots: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    slots.clone().acquire_owned().await.expect("never closed")
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt;

    use super::*;

    fn artifact(reference: &str) -> Source {
        Source::Oci(serde_json::from_value(serde_json::json!({"reference": reference})).unwrap())
    }

    #[tokio::test]
    async fn slow_registry_leaves_a_slot_to_the_others() {
        let (slots, fast) = (FetchSlots::default(), artifact("fast.example/bank:1"));
        let slow = ["slow.example/a:1", "slow.example/b:1", "slow.example/c:1"].map(artifact);
        let mut pulls = slow.each_ref().map(|source| Box::pin(slots.fetch(source, pending::<()>())));
        assert!(pulls.iter_mut().all(|pull| pull.now_or_never().is_none()));
        assert!(slots.fetch(&fast, ready(())).now_or_never().is_some());
    }

    #[tokio::test]
    async fn file_keeps_its_slot_but_not_its_registrys_turn() {
        let (slots, source) = (FetchSlots::default(), artifact("registry.example/bank:1"));
        let files = [(); SLOTS + 1].map(|()| slots.fetch(&source, ready(())).now_or_never());
        assert_eq!(files.each_ref().map(Option::is_some), [true, true, false]);
    }
}
