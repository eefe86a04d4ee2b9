//! A background task that keeps fetching the keys of one issuer, so that no reconcile waits for a provider.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::provider::{Keys, Source, TIMEOUT};
use crate::cluster::namespace::Cluster;

/// The time between two fetches.
const INTERVAL: Duration = Duration::from_secs(60);
/// The delay after a first failure. It doubles up to the interval.
const FIRST_RETRY: Duration = Duration::from_secs(2);

/// How often and how long a follower fetches.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub interval: Duration,
    pub timeout: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Timing { interval: INTERVAL, timeout: TIMEOUT }
    }
}

/// What a follower has found. It is empty until the first fetch has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Latest {
    /// The result of the last fetch that succeeded.
    pub keys: Option<Keys>,
    /// Why the last fetch failed.
    pub problem: Option<String>,
}

/// The task, which ends when this value is dropped.
#[derive(Debug)]
pub struct Follower {
    pub source: Source,
    latest: watch::Receiver<Latest>,
    task: JoinHandle<()>,
}

impl Follower {
    pub fn start(Cluster { context, service }: &Cluster<'_>, source: Source, timing: Timing) -> Self {
        let api = context.client.clone();
        let slots = context.fetch_slots.clone();
        let namespace = service.namespace.clone();
        let (sender, latest) = watch::channel(Latest::default());
        let followed = source.clone();
        let task = tokio::spawn(async move {
            let mut retry = FIRST_RETRY;
            loop {
                let slot = slots.acquire_for_keys(followed == Source::Cluster).await;
                let result = tokio::time::timeout(timing.timeout, followed.fetch(&api, &namespace)).await;
                drop(slot);
                let delay = match result.unwrap_or_else(|_| Err("the provider did not respond in time".to_owned())) {
                    Ok(keys) => {
                        sender.send_replace(Latest { keys: Some(keys), problem: None });
                        retry = FIRST_RETRY;
                        timing.interval
                    }
                    Err(problem) => {
                        sender.send_modify(|latest| latest.problem = Some(problem));
                        let delay = retry.min(timing.interval);
                        retry = delay * 2;
                        delay
                    }
                };
                tokio::time::sleep(delay).await;
            }
        });
        Follower { source, latest, task }
    }

    pub fn latest(&self) -> Latest {
        self.latest.borrow().clone()
    }

    /// Returns true until the first fetch has ended.
    pub fn is_pending(&self) -> bool {
        *self.latest.borrow() == Latest::default()
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.task.abort();
    }
}
