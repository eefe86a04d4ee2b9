//! Counts the keys for the metrics. The store does not keep their number, so a scrape scans a frozen copy.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lockstep_etcd::{Budget, KeyRange, Position, View};
use lockstep_machine::try_reading;
use lockstep_replica_ingress::Ingress;
use lockstep_replica_net::threads::blocking;
use tokio::sync::Mutex;

/// A scan that takes longer is not repeated for a multiple of the excess, so that scrapes do not keep the disk busy.
const QUICK_SCAN: Duration = Duration::from_secs(1);
const PAUSE_FACTOR: u32 = 100;

/// The last count. Only one scan runs at a time, however many scrapes there are.
#[derive(Default)]
pub(super) struct KeyCount(Arc<Mutex<Option<Counted>>>);

#[derive(Clone, Copy)]
struct Counted {
    /// The store's revision and entries. An import adds entries at one revision.
    version: (i64, usize),
    keys: u64,
    /// The time until which the count serves for later versions too.
    kept_until: Instant,
}

impl KeyCount {
    /// Returns the number of keys at the newest revision, or `None` if the state is not readable.
    pub async fn get(&self, ingress: &Ingress) -> Option<u64> {
        let mut last = Arc::clone(&self.0).lock_owned().await;
        let store = ingress.inspect(|state| state.store().freeze()).await.ok()??;
        // The thread keeps the lock even if the scrape gives up.
        let count = move || {
            let view = View::Frozen(&store);
            let revision = view.head().revision;
            let version = (revision, store.entries());
            let started = Instant::now();
            if let Some(last) = *last
                && (last.version == version || started < last.kept_until)
            {
                return last.keys;
            }

            let all = KeyRange { key: &[0], end: &[0] };
            let mut unlimited = Budget { entries: u64::MAX, bytes: 0 };
            let keys = view.keys(all, Position::after(revision), &mut unlimited).count() as u64;
            let kept_until = Instant::now() + started.elapsed().saturating_sub(QUICK_SCAN) * PAUSE_FACTOR;
            *last = Some(Counted { version, keys, kept_until });
            keys
        };
        blocking(move || try_reading(count).ok()).await
    }
}
