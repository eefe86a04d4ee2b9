//! The benchmark's workers, each of which sends one request at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use lockstep_client::{Client, ClientError};
use rand::RngExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::Workload;
use super::keys::{self, Keys};
use super::stats::{Outcome, RequestKind, Stats};
use crate::error::describe_client_error;

/// The pause after an error, so that immediate failures do not cause a busy loop.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// The send times of a fixed-rate run, shared by all workers.
#[derive(Debug)]
struct Schedule {
    started: Instant,
    per_second: f64,
    next: AtomicU64,
}

impl Schedule {
    /// Claims the next send time.
    fn take(&self) -> Instant {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.started + Duration::from_secs_f64(number as f64 / self.per_second)
    }
}

/// A task that sends requests sequentially.
struct Worker {
    client: Client,
    workload: Workload,
    keys: Keys,
    value: Bytes,
    stats: Arc<Stats>,
    schedule: Option<Arc<Schedule>>,
    halted: watch::Receiver<bool>,
}

/// Starts one worker per concurrent request. After a halt, each worker exits when its current request completes.
pub(super) fn start(
    clients: &[Client],
    workload: &Workload,
    keys: &Keys,
    stats: &Arc<Stats>,
    halted: watch::Receiver<bool>,
) -> JoinSet<()> {
    let schedule = workload.rate.map(|rate| {
        Arc::new(Schedule { started: Instant::now(), per_second: f64::from(rate), next: AtomicU64::new(0) })
    });
    let value = keys::value(workload);
    let mut workers = JoinSet::new();
    for client in clients {
        for _ in 0..workload.in_flight {
            let worker = Worker {
                client: client.clone(),
                workload: workload.clone(),
                keys: keys.clone(),
                value: value.clone(),
                stats: Arc::clone(stats),
                schedule: schedule.clone(),
                halted: halted.clone(),
            };
            workers.spawn(worker.run());
        }
    }
    workers
}

impl Worker {
    async fn run(mut self) {
        while !*self.halted.borrow() {
            let due = match &self.schedule {
                None => Instant::now(),
                Some(schedule) => {
                    let due = schedule.take();
                    tokio::select! {
                        () = sleep_until(due) => {}
                        _ = self.halted.wait_for(|halted| *halted) => return,
                    }
                    due
                }
            };
            if !self.request(due).await {
                tokio::select! {
                    () = sleep(ERROR_BACKOFF) => {}
                    _ = self.halted.wait_for(|halted| *halted) => {}
                }
            }
        }
    }

    /// Sends one request and measures its latency from `due`. Returns `false` if the request failed.
    async fn request(&self, due: Instant) -> bool {
        let is_read = rand::rng().random_range(0..100) < self.workload.read_share;
        let key = rand::rng().random_range(0..self.workload.keys);
        let kind = if is_read { RequestKind::Read } else { RequestKind::Write };
        let kv = self.client.kv();

        self.stats.sent(kind);
        let response = match kind {
            RequestKind::Read => kv.get(self.keys.name(key)).await.map(drop),
            RequestKind::Write => kv.put(self.keys.name(key), self.value.clone()).await.map(drop),
        };
        let outcome = match response {
            Ok(()) => Outcome::Answered(due.elapsed()),
            Err(error) => outcome_of(&error),
        };
        let answered = matches!(outcome, Outcome::Answered(_));
        self.stats.done(kind, outcome);
        answered
    }
}

fn outcome_of(error: &ClientError) -> Outcome {
    match error {
        ClientError::Unknown { .. } | ClientError::Lost { .. } => Outcome::Unknown(describe_client_error(error)),
        ClientError::NeverSent { .. }
        | ClientError::Unanswered { .. }
        | ClientError::Rejected { .. }
        | ClientError::Reply { .. }
        | ClientError::Endpoint { .. }
        | ClientError::NoEndpoint
        | ClientError::Closed => Outcome::Failed(error.to_string()),
    }
}
