//! A *feed* is a task that runs one query again whenever it is outdated, for all who subscribe to it.
//!
//! Subscribers with the same role share a feed as long as its query does not ask who they are. A feed keeps only its
//! newest result, so a slow subscriber skips the others and does not delay the feed.
//!
//! A subscriber first makes a read of its own. Of the feed's runs, it then takes only those that *start* later. All are
//! linearizable, so none of its results is older than one that it has seen before, even on another replica.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, select_all};
use lockstep_types::{Caller, Digest, Failure};
use lockstep_wire::Refusal;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep_until};

use super::share::{Held, Share};
use super::source::{Run, Source};

/// The live queries that run at a time. An ordinary query thus never waits behind thousands of them.
const TURNS: usize = 64;
/// The clients of a feed among whom it looks for a turn. A few busy ones thus cannot delay the rest.
const SPONSORS: usize = 8;
/// The shortest pause between two runs of a feed. It is also at least as long as the last run has taken.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// The memory of a feed's task and of its entries, apart from its query and its run.
const FEED_BYTES: usize = 3 << 10;

/// The feeds of one replica or gateway.
pub(super) struct Feeds {
    source: Source,
    by_key: Mutex<HashMap<Digest, Arc<Feed>>>,
    turns: Semaphore,
}

struct Feed {
    updates: watch::Sender<Update>,
    /// The number of runs that have started, and the fingerprint of the last one once it has ended.
    progress: Mutex<(u64, Option<Digest>)>,
    /// Asks for a run although nothing is known to have changed.
    wanted: Notify,
    /// The shares of the clients that have joined, by their addresses. Each run takes a turn from one of them.
    shares: Mutex<HashMap<usize, Weak<Share>>>,
}

impl Feed {
    fn add(&self, share: &Arc<Share>) -> watch::Receiver<Update> {
        let mut shares = lock(&self.shares);
        if shares.len() == shares.capacity() {
            shares.retain(|_, share| share.strong_count() > 0);
        }
        shares.insert(Arc::as_ptr(share).addr(), Arc::downgrade(share));
        self.updates.subscribe()
    }
}

/// The last word of a feed.
#[derive(Clone)]
pub(super) enum Update {
    /// The number of a run, and its result.
    Result(u64, Result<Bytes, Failure>),
    /// The shared query has asked for its caller, so each subscriber must join again.
    Split,
    Refused(Refusal),
}

/// A subscriber's place at a feed.
pub(super) struct Membership {
    pub updates: watch::Receiver<Update>,
    /// The number of runs that had started when it joined.
    pub runs_before: u64,
}

/// The result of a subscriber's own read, with its memory, and what follows.
pub(super) type Joined = (Result<Bytes, Failure>, Held, Membership);

impl Feeds {
    pub fn new(source: Source) -> Self {
        Feeds { source, by_key: Mutex::default(), turns: Semaphore::new(TURNS) }
    }

    /// Runs a query for a new subscriber, and finds or starts its feed.
    pub async fn join(self: Arc<Self>, caller: Caller, query: Bytes, mut held: Held) -> Result<Joined, Refusal> {
        let run = self.run(&caller, &query, std::slice::from_ref(&held.share)).await?;
        held.resize(run.bytes())?;
        let (key, fingerprint) = (key(&caller, &query, run.is_private), Some(run.fingerprint()));
        let mut by_key = lock(&self.by_key);
        if let Some(feed) = by_key.get(&key) {
            let (runs_before, current) = *lock(&feed.progress);
            if current != fingerprint {
                feed.wanted.notify_one();
            }
            let updates = feed.add(&held.share);
            return Ok((run.result, held, Membership { updates, runs_before }));
        }
        let own = held.another(FEED_BYTES + query.len() + run.bytes())?;
        let feed = Arc::new(Feed {
            updates: watch::Sender::new(Update::Result(0, Ok(Bytes::new()))),
            progress: Mutex::new((0, fingerprint)),
            wanted: Notify::new(),
            shares: Mutex::default(),
        });
        let updates = feed.add(&held.share);
        by_key.insert(key, Arc::clone(&feed));
        let task = Task { feeds: Arc::clone(&self), feed, key, caller, query, is_private: run.is_private, held: own };
        tokio::spawn(task.serve(run.outdated));
        Ok((run.result, held, Membership { updates, runs_before: 0 }))
    }

    /// Runs a query once any of the shares has a turn. There must be at least one.
    async fn run(&self, caller: &Caller, query: &Bytes, shares: &[Arc<Share>]) -> Result<Run, Refusal> {
        let _own_turn = select_all(shares.iter().map(|share| Box::pin(share.turns.acquire()))).await.0;
        let _turn = self.turns.acquire().await;
        // The box keeps the state of a read out of the thousands of tasks that only wait.
        Box::pin(self.source.run(caller, query)).await
    }
}

struct Task {
    feeds: Arc<Feeds>,
    feed: Arc<Feed>,
    key: Digest,
    /// The first subscriber, who also pays for the memory.
    caller: Caller,
    query: Bytes,
    is_private: bool,
    held: Held,
}

impl Task {
    async fn serve(mut self, mut outdated: BoxFuture<'static, ()>) {
        let mut not_before = Instant::now();
        let last = loop {
            tokio::select! {
                () = outdated => {}
                () = self.feed.wanted.notified() => {}
                () = self.feed.updates.closed() => {}
            }
            if self.leave_if_unused() {
                return;
            }
            // Even a timer that is due waits for the next millisecond.
            if Instant::now() < not_before {
                sleep_until(not_before).await;
            }
            let started = Instant::now();
            outdated = match self.run().await {
                Ok(outdated) => outdated,
                Err(last) => break last,
            };
            not_before = Instant::now() + started.elapsed().max(PAUSE_MIN);
        };
        lock(&self.feeds.by_key).remove(&self.key);
        self.feed.updates.send_replace(last);
    }

    fn leave_if_unused(&self) -> bool {
        let mut by_key = lock(&self.feeds.by_key);
        self.feed.updates.is_closed() && by_key.remove(&self.key).is_some()
    }

    async fn run(&mut self) -> Result<BoxFuture<'static, ()>, Update> {
        let number = {
            let mut progress = lock(&self.feed.progress);
            *progress = (progress.0 + 1, None);
            progress.0
        };
        // The task itself keeps the first subscriber's share alive.
        let shares: Vec<_> = lock(&self.feed.shares).values().filter_map(Weak::upgrade).take(SPONSORS).collect();
        let run = self.feeds.run(&self.caller, &self.query, &shares).await.map_err(Update::Refused)?;
        if run.is_private && !self.is_private {
            return Err(Update::Split);
        }
        // Each subscriber then pays for its own read, so only one that lacks the memory is refused.
        self.held.resize(FEED_BYTES + self.query.len() + run.bytes()).map_err(|_| Update::Split)?;
        lock(&self.feed.progress).1 = Some(run.fingerprint());
        self.feed.updates.send_replace(Update::Result(number, run.result));
        Ok(run.outdated)
    }
}

fn key(caller: &Caller, query: &[u8], is_private: bool) -> Digest {
    let own = Digest::of_parts(&[caller.digest().as_bytes(), caller.claims().as_bytes()]);
    let audience = if is_private { own } else { Digest::ZERO };
    Digest::of_parts(&[&[caller.role() as u8], audience.as_bytes(), query])
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
