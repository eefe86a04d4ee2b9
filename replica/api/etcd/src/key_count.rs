//! Counts the keys for the metrics. The store does not keep their number, so a scrape scans a frozen copy.

use std::sync::Arc;

use lockstep_etcd::{Budget, KeyRange, Position, View};
use lockstep_replica_ingress::Ingress;
use lockstep_replica_net::threads::blocking;
use tokio::sync::Mutex;

/// The last count. Only one scan runs at a time, however many scrapes there are.
#[derive(Default)]
pub(super) struct KeyCount(Arc<Mutex<Option<Counted>>>);

#[derive(Clone, Copy)]
struct Counted {
    /// The store's revision and entries. An import adds entries at one revision.
    version: (i64, usize),
    keys: u64,
}

impl KeyCount {
    /// Returns the number of keys at the newest revision, or `None` if the state is not readable.
    pub async fn get(&self, ingress: &Ingress) -> Option<u64> {
        let mut last = Arc::clone(&self.0).lock_owned().await;
        let store = ingress.inspect(|state| state.store().freeze()).await.ok()??;
        // The thread keeps the lock even if the scrape gives up.
        let count = move || {
            let view = View::Frozen(&store);
            let version = (view.head().revision, store.entries());
            let keys = last.filter(|last| last.version == version).map(|last| last.keys).unwrap_or_else(|| {
                let (all, mut budget) = (KeyRange { key: &[0], end: &[0] }, Budget { entries: u64::MAX, bytes: 0 });
                view.keys(all, Position::after(version.0), &mut budget).count() as u64
            });
            *last = Some(Counted { version, keys });
            keys
        };
        Some(blocking(count).await)
    }
}
