//! The task that serves all watches of a replica. It follows the store, times the progress notifications and checks the
//! replica's health, so an idle stream has no timer.

use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;

use lockstep_etcd::View;
use lockstep_etcd::watch::{Hub, Page};
use lockstep_replica_ingress::replica::{Published, Stage};
use lockstep_replica_ingress::stream_health::StreamHealth;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::EtcdApi;

/// The memory for recent events. A watch that is further behind reads the store.
const WINDOW_BYTES: usize = 8 << 20;
/// The interval of the health check, and the pause after a failed read.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The state that the task shares with the streams.
pub(super) struct Watches {
    hub: Mutex<Hub<Arc<Notify>>>,
    /// Tells the task that a watch was created.
    pub created: Notify,
    /// The reason why streams must end, from [`StreamHealth::check`].
    outage: watch::Sender<Option<&'static str>>,
    started: Once,
    /// Each open stream has a clone.
    pub streams: Arc<()>,
}

impl Default for Watches {
    fn default() -> Self {
        let hub = Mutex::new(Hub::new(WINDOW_BYTES));
        Watches {
            hub,
            created: Notify::new(),
            outage: watch::Sender::new(None),
            started: Once::new(),
            streams: Arc::default(),
        }
    }
}

impl Watches {
    pub fn hub(&self) -> MutexGuard<'_, Hub<Arc<Notify>>> {
        self.hub.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a future that completes with the reason why streams must end.
    pub fn outage(&self) -> impl Future<Output = &'static str> + Send + use<> {
        let mut outage = self.outage.subscribe();
        async move {
            let reason = outage.wait_for(Option::is_some).await.ok().and_then(|reason| *reason);
            reason.unwrap_or("has stopped")
        }
    }
}

impl EtcdApi {
    /// Starts the task, unless it has been started before. It ends when the replica drains.
    pub(super) fn start_watch_hub(self: &Arc<Self>) {
        let Some(running) = self.ingress.running() else { return };
        self.watches.started.call_once(|| {
            let api = Arc::clone(self);
            let published = running.published.clone();
            tokio::spawn(async move {
                tokio::select! {
                    () = api.follow_store(&published) => {}
                    () = api.tick_progress() => {}
                    () = api.check_stream_health(&published) => {}
                    () = api.ingress.reached(Stage::Draining) => {}
                }
                api.watches.outage.send_replace(Some("is shutting down"));
            });
        });
    }

    /// Feeds the hub with the store's new events, one page at a time, for as long as there are watches.
    async fn follow_store(&self, published: &Published) {
        let mut applied = published.applied.clone();
        loop {
            let Some(from) = self.watches.hub().wanted() else {
                self.watches.created.notified().await;
                continue;
            };
            let read = self.inspect(move |state| (Page::read(View::Live(state.store()), from), state.applied()));
            let Ok((page, height)) = read.await else {
                sleep(CHECK_INTERVAL).await;
                continue;
            };

            let (is_caught_up, woken) = {
                let mut hub = self.watches.hub();
                // The hub ignores the page if a first watch has moved it meanwhile.
                let is_caught_up = page.is_last() && hub.wanted() == Some(from);
                let woken = hub.append(page);
                (is_caught_up, woken)
            };
            for stream in &woken {
                stream.notify_one();
            }

            // There is nothing more to read until the next block. The wait fails when the core thread has stopped.
            if is_caught_up && applied.wait_for(|applied| *applied > height).await.is_err() {
                return;
            }
        }
    }

    async fn tick_progress(&self) {
        loop {
            sleep(self.ingress.settings.etcd.progress_interval).await;
            let woken = self.watches.hub().tick();
            for stream in &woken {
                stream.notify_one();
            }
        }
    }

    async fn check_stream_health(&self, published: &Published) {
        let mut health = StreamHealth::ignoring_the_leader();
        loop {
            let outage = health.check(&self.ingress, published).err();
            self.watches.outage.send_if_modified(|current| {
                let has_changed = *current != outage;
                *current = outage;
                has_changed
            });
            sleep(CHECK_INTERVAL).await;
        }
    }
}
