//! A closed loop of puts through real clients, on one thread, followed by a check of the stored values.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use lockstep_client::{ClientError, Kv};
use tokio::task::JoinSet;

use super::cometbft::Connection;
use super::results::Sample;
use crate::generator::{self, rank};
use crate::rounds::io;
use crate::workload::{KEYS, Random, VALUE_BYTES, key};
use crate::{BenchError, machine};

/// How long a system may take to start or to respond.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// The delay between two checks of the load's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of keys to read back.
const READS_MAX: usize = 1024;

/// A client of either system.
#[derive(Clone)]
pub(super) enum Session {
    Lockstep(Kv),
    CometBft(Connection),
}

impl Session {
    async fn put(&self, index: u64, value: Vec<u8>) -> Result<(), BenchError> {
        match self {
            Session::Lockstep(kv) => kv.put(key(index).to_vec(), value).await.map(drop).map_err(failed),
            Session::CometBft(connection) => connection.call(key(index).to_vec(), Some(value)).await.map(drop),
        }
    }

    /// Fails unless the key has the value with this number.
    async fn expect(&self, index: u64, number: u64) -> Result<(), BenchError> {
        let found = match self {
            Session::Lockstep(kv) => kv.get(key(index).to_vec()).await.map_err(failed)?.map(|it| it.value.to_vec()),
            Session::CometBft(connection) => Some(connection.call(key(index).to_vec(), None).await?),
        };
        if found == Some(value(number)) {
            return Ok(());
        }
        let name = String::from_utf8_lossy(&key(index)).into_owned();
        Err(BenchError::Failed(format!("{name} does not have its last acknowledged value")))
    }
}

fn failed(error: ClientError) -> BenchError {
    BenchError::Failed(error.to_string())
}

/// Returns the value with this number. It has 64 different characters, because CometBFT's kvstore refuses `=` and `:`.
fn value(number: u64) -> Vec<u8> {
    let (mut random, mut value) = (Random::new(number), Vec::with_capacity(VALUE_BYTES));
    while value.len() < VALUE_BYTES {
        // Each byte is in the range from `?` to `~`.
        let word = (random.next() & u64::from_le_bytes([63; 8])) + u64::from_le_bytes([b'?'; 8]);
        value.extend_from_slice(&word.to_le_bytes());
    }
    value
}

/// The size of one measurement.
pub(super) struct Load<'a> {
    pub(super) in_flight: usize,
    pub(super) warm_up: Duration,
    pub(super) measured: Duration,
    pub(super) interrupted: &'a AtomicBool,
}

/// The CPU counters at the start or the end of a measurement.
struct Counts {
    at: Instant,
    servers: Duration,
    client: Duration,
    busy: Duration,
}

/// The tasks that have one request in flight each. A task returns one of its keys and the number of that key's value.
type Writers = JoinSet<Result<(u64, u64), BenchError>>;

impl Load<'_> {
    /// Spreads the load evenly over `sessions`. `cpu` returns the total CPU time of the servers.
    pub(super) async fn run(
        &self,
        sessions: &[Session],
        cpu: impl Fn() -> Result<Duration, BenchError>,
    ) -> Result<Sample, BenchError> {
        let window = Arc::new(Mutex::new(Window::new(self, Instant::now())));
        let mut writers = Writers::new();
        for (writer, session) in (0..).zip(sessions.iter().cycle().take(self.in_flight)) {
            writers.spawn(write(session.clone(), writer, self.in_flight as u64, Arc::clone(&window)));
        }
        let counts = || -> Result<Counts, BenchError> {
            let busy = machine::busy().map_err(io)?;
            Ok(Counts { at: Instant::now(), servers: cpu()?, client: generator::cpu(), busy })
        };
        let mut written = Vec::new();
        self.wait(&mut writers, &mut written, &window, |window| window.begin.is_some()).await?;
        let from = counts()?;
        self.wait(&mut writers, &mut written, &window, |window| window.end.is_some()).await?;
        let to = counts()?;
        tokio::time::timeout(TIMEOUT, read_back(writers, written, sessions)).await.map_err(|_| stalled())??;
        lock(&window).sample(&from, &to)
    }

    /// Waits for `condition`, and collects the results of writers that end meanwhile.
    async fn wait(
        &self,
        writers: &mut Writers,
        written: &mut Vec<(u64, u64)>,
        window: &Mutex<Window>,
        condition: impl Fn(&Window) -> bool,
    ) -> Result<(), BenchError> {
        while !condition(&lock(window)) {
            if self.interrupted.load(Ordering::Relaxed) {
                return Err(BenchError::Interrupted);
            }
            if lock(window).last.elapsed() > TIMEOUT {
                return Err(stalled());
            }
            while let Some(ended) = writers.try_join_next() {
                written.push(ended.expect("a writer does not panic")?);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

fn stalled() -> BenchError {
    BenchError::Failed(format!("no response for {TIMEOUT:?}"))
}

fn lock(window: &Mutex<Window>) -> MutexGuard<'_, Window> {
    window.lock().expect("a writer does not panic")
}

/// Writes until the measurement ends. No two writers share a key, so each knows the values of its keys.
async fn write(
    session: Session,
    writer: u64,
    writers: u64,
    window: Arc<Mutex<Window>>,
) -> Result<(u64, u64), BenchError> {
    let (mut random, mut number, mut written) = (Random::new(writer), writer << 32, BTreeMap::new());
    loop {
        number += 1;
        let (index, value) = (writer + writers * (random.next() % (KEYS / writers)), value(number));
        let sent = Instant::now();
        session.put(index, value).await?;
        written.insert(index, number);
        if !lock(&window).record(sent, Instant::now()) {
            return Ok(written.pop_first().expect("a key was written"));
        }
    }
}

/// Waits for the remaining writers, and then checks a sample of all writers' keys.
async fn read_back(mut writers: Writers, mut written: Vec<(u64, u64)>, sessions: &[Session]) -> Result<(), BenchError> {
    while let Some(ended) = writers.join_next().await {
        written.push(ended.expect("a writer does not panic")?);
    }
    // A key is read where it was written, because another validator may not have committed it yet.
    let session = |index: u64| &sessions[index as usize % written.len() % sessions.len()];
    let sample = written.iter().step_by(written.len().div_ceil(READS_MAX));
    try_join_all(sample.map(|&(index, number)| session(index).expect(index, number))).await.map(drop)
}

/// The measured interval. Responses arrive in bursts, one for each block, so the interval begins and ends with a
/// response. A fixed interval would count a whole block more or less by chance.
struct Window {
    /// The warm-up and the measurement each last for at least this many responses.
    in_flight: usize,
    warm_at: Instant,
    measured: Duration,
    warm_up_responses: usize,
    /// The time of the latest response.
    last: Instant,
    begin: Option<Instant>,
    end: Option<Instant>,
    /// The latencies of the responses from `begin` up to, but without, `end`.
    latencies: Vec<Duration>,
}

impl Window {
    fn new(load: &Load<'_>, now: Instant) -> Self {
        Window {
            in_flight: load.in_flight,
            warm_at: now + load.warm_up,
            measured: load.measured,
            warm_up_responses: 0,
            last: now,
            begin: None,
            end: None,
            latencies: Vec::new(),
        }
    }

    /// Records a response. Returns false once the measurement has ended.
    fn record(&mut self, sent: Instant, now: Instant) -> bool {
        self.last = now;
        if self.begin.is_none() && (now < self.warm_at || self.warm_up_responses < self.in_flight) {
            self.warm_up_responses += 1;
            return true;
        }
        let begin = *self.begin.get_or_insert(now);
        if now - begin >= self.measured && self.latencies.len() >= self.in_flight {
            self.end.get_or_insert(now);
            return false;
        }
        self.latencies.push(now - sent);
        true
    }

    fn per_second(&self) -> f64 {
        let (begin, end) = self.begin.zip(self.end).expect("the measurement has ended");
        self.latencies.len() as f64 / (end - begin).as_secs_f64()
    }

    fn sample(&mut self, from: &Counts, to: &Counts) -> Result<Sample, BenchError> {
        self.latencies.sort_unstable();
        let millis = |percent| self.latencies[rank(self.latencies.len(), percent)].as_secs_f64() * 1e3;
        let cores = |time: Duration| time.div_duration_f64(to.at - from.at);
        let (servers, client) = (to.servers - from.servers, to.client - from.client);
        let processors = std::thread::available_parallelism().map_err(io)?.get() as f64;
        let per_second = self.per_second();
        Ok(Sample {
            per_second,
            p50_millis: millis(50),
            p99_millis: millis(99),
            server_micros: cores(servers) * 1e6 / per_second,
            client_micros: cores(client) * 1e6 / per_second,
            elsewhere: cores((to.busy - from.busy).saturating_sub(servers + client)) / processors,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_differ_and_suit_the_line_protocol() {
        let values: std::collections::BTreeSet<Vec<u8>> = (0..1000).map(value).collect();
        assert_eq!(values.len(), 1000);
        for value in values {
            assert_eq!(value.len(), VALUE_BYTES);
            assert!(value.iter().all(|byte| byte.is_ascii_graphic() && !b"=:".contains(byte)));
        }
    }

    #[test]
    fn rate_does_not_depend_on_the_block_interval() {
        let (warm_up, measured) = (Duration::from_secs(1), Duration::from_secs(3));
        // The last interval is longer than the whole measurement.
        for interval in [10, 700, 1300, 5000].map(Duration::from_millis) {
            let load = Load { in_flight: 100, warm_up, measured, interrupted: &AtomicBool::new(false) };
            let mut now = Instant::now();
            let mut window = Window::new(&load, now);
            while (0..100).all(|_| window.record(now, now + interval)) {
                now += interval;
            }
            let per_block = window.per_second() * interval.as_secs_f64();
            assert!((per_block - 100.0).abs() < 1e-6, "{per_block} requests in each block of {interval:?}");
        }
    }
}
