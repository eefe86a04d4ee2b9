//! A write load through the client library, which survives the loss of a replica and notices a lost write.
//!
//! Each key belongs to one writer, so its next version is known. A value's number holds its key and its version.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_client::{Kv, Scan};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::BenchError;
use crate::rounds::io;
use crate::systems::System;
use crate::workload::{Random, Values};

/// The writers that share a client. This is the window of a session.
const WRITERS_PER_CLIENT: u64 = 64;
/// A write that takes longer fails the run.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The keys that the writers overwrite, and how fast.
pub(crate) struct Plan {
    pub(crate) values: Values,
    pub(crate) keys: u64,
    /// True if every key has been written exactly once. Otherwise a key's version is unknown until its first write.
    pub(crate) is_fresh: bool,
    /// The number of writers. Each has one write in flight.
    pub(crate) writers: u64,
    /// The writes per second of all writers, or `None` for a closed loop.
    pub(crate) rate: Option<u32>,
}

/// The running load.
pub(crate) struct Writers {
    shared: Arc<Shared>,
    tasks: JoinSet<Result<(), BenchError>>,
    runtime: Runtime,
}

struct Shared {
    plan: Plan,
    /// The last acknowledged version of each key, or 0 if it is unknown.
    versions: Vec<AtomicU32>,
    /// The latencies in microseconds since they were last taken.
    latencies: Mutex<Vec<u32>>,
    stop: AtomicBool,
}

/// The writes that were acknowledged in some period.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Period {
    pub(crate) writes: u64,
    pub(crate) p99_millis: f64,
    pub(crate) max_millis: f64,
}

impl Writers {
    pub(crate) fn start(system: &System, plan: Plan) -> Result<Self, BenchError> {
        assert!(plan.keys >= plan.writers, "each writer needs a key");
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().map_err(io)?;
        let versions = (0..plan.keys).map(|_| AtomicU32::new(plan.is_fresh.into())).collect();
        let shared = Arc::new(Shared { plan, versions, latencies: Mutex::default(), stop: AtomicBool::new(false) });
        let (mut tasks, writers) = (JoinSet::new(), shared.plan.writers);
        for first in (0..writers).step_by(WRITERS_PER_CLIENT as usize) {
            let client = system.connect(&runtime, TIMEOUT)?;
            for writer in first..writers.min(first + WRITERS_PER_CLIENT) {
                tasks.spawn_on(Arc::clone(&shared).write(client.kv(), writer), runtime.handle());
            }
        }
        Ok(Writers { shared, tasks, runtime })
    }

    /// Fails if a writer has failed.
    pub(crate) fn check(&mut self) -> Result<(), BenchError> {
        self.tasks.try_join_next().map_or(Ok(()), |ended| ended.map_err(failed)?)
    }

    /// Summarizes the writes since the previous call.
    pub(crate) fn take(&self) -> Period {
        let mut latencies = std::mem::take(&mut *self.shared.latencies.lock().expect("no writer panics"));
        latencies.sort_unstable();
        let at = |percent| {
            let latency = latencies.get(crate::generator::rank(latencies.len(), percent));
            latency.map_or(0.0, |micros| f64::from(*micros) / 1e3)
        };
        Period { writes: latencies.len() as u64, p99_millis: at(99), max_millis: at(100) }
    }

    /// Waits for the writes in flight, and sends no more.
    pub(crate) fn stop(&mut self) -> Result<(), BenchError> {
        self.shared.stop.store(true, Relaxed);
        while let Some(ended) = self.runtime.block_on(self.tasks.join_next()) {
            ended.map_err(failed)??;
        }
        Ok(())
    }

    /// Reads all keys, and checks that each has its last acknowledged write. The load must be fresh and stopped.
    pub(crate) fn verify(&self, system: &System, interrupted: &AtomicBool) -> Result<(), BenchError> {
        let (kv, Plan { values, keys, .. }) = (system.connect(&self.runtime, TIMEOUT)?.kv(), &self.shared.plan);
        let (mut next, mut key) = (Some(Scan::all()), 0);
        while let Some(scan) = next {
            if interrupted.load(Relaxed) {
                return Err(BenchError::Interrupted);
            }
            let page = self.runtime.block_on(kv.scan(scan)).map_err(failed)?;
            for entry in page.entries {
                let version = self.shared.versions.get(key as usize).map_or(0, |version| version.load(Relaxed));
                let found = (entry.found.version, values.number(&entry.found.value));
                if entry.key != values.key(key) || found != (version.into(), Some(number(key, version))) {
                    return Err(failed(format!("key {key} does not have its acknowledged write, version {version}")));
                }
                key += 1;
            }
            next = page.next.map(|start| Scan { start, ..Scan::all() });
        }
        if key == *keys { Ok(()) } else { Err(failed(format!("{key} of {keys} keys are left"))) }
    }
}

impl Shared {
    async fn write(self: Arc<Self>, kv: Kv, writer: u64) -> Result<(), BenchError> {
        let Plan { values, keys, writers, rate, .. } = &self.plan;
        let (mut random, own_keys, began) = (Random::new(writer), (keys - writer).div_ceil(*writers), Instant::now());
        for count in (0..).take_while(|_| !self.stop.load(Relaxed)) {
            // A write that is late counts from when it was due, so that a stall shows in all the writes that it delays.
            let due = rate.map(|rate| began + Duration::from_secs(count * writers + writer) / rate);
            let sent = match due {
                Some(due) if due <= Instant::now() => due,
                Some(due) => {
                    sleep_until(due).await;
                    Instant::now()
                }
                None => Instant::now(),
            };
            let key = random.next() % own_keys * writers + writer;
            let known = self.versions[key as usize].load(Relaxed);
            let put = kv.put(values.key(key), values.value(number(key, known + 1)));
            let version = put.await.map_err(|error| failed(format!("key {key} was not written: {error}")))?;
            if known != 0 && version != u64::from(known) + 1 {
                return Err(failed(format!("key {key} went from version {known} to {version}: lost or duplicated")));
            }
            self.versions[key as usize].store(version as u32, Relaxed);
            let micros = u32::try_from(sent.elapsed().as_micros()).unwrap_or(u32::MAX);
            self.latencies.lock().expect("no writer panics").push(micros);
        }
        Ok(())
    }
}

/// Returns the number of a key's value. That of version 1 is the one that a fill writes.
fn number(key: u64, version: u32) -> u64 {
    u64::from(version.wrapping_sub(1)) << 32 | key
}

fn failed(error: impl std::fmt::Display) -> BenchError {
    BenchError::Failed(format!("the write load failed: {error}"))
}
