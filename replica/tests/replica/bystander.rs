//! A well-behaved client that measures write latency during an attack. It runs on its own thread, so that it measures
//! the replica and not the attackers' use of the test's runtime.

use std::fmt;
use std::future::Future;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use lockstep_wire::v1;
use lockstep_wire::v1::key_value_client::KeyValueClient;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::service::{Replica, TIMEOUT};

/// The minimum number of timed writes.
const WRITES: usize = 20;
/// The pause between writes.
const PAUSE: Duration = Duration::from_millis(2);

static THREAD: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("start a runtime"));

/// A client with one long-lived connection.
pub struct Bystander(KeyValueClient<Channel>);

/// Write latency statistics.
#[derive(Clone, Copy)]
pub struct Latency {
    pub median: Duration,
    p99: Duration,
    pub longest: Duration,
    writes: usize,
}

impl Bystander {
    pub fn of(replica: &Replica) -> Self {
        let _runtime = THREAD.enter();
        Bystander(replica.kv())
    }

    /// Writes until `attack` completes, and at least [`WRITES`] times. Returns the latencies and the attack's result.
    pub async fn writes_during<T: Send + 'static>(
        &self,
        attack: impl Future<Output = T> + Send + 'static,
    ) -> (Latency, T) {
        let (attack, mut kv) = (tokio::spawn(attack), self.0.clone());
        let writes = THREAD.spawn(async move {
            let mut took = Vec::new();
            while !attack.is_finished() || took.len() < WRITES {
                let started = Instant::now();
                let put = v1::PutRequest { key: "key".into(), value: "value".into() };
                timeout(TIMEOUT, kv.put(put)).await.expect("the write completes").expect("the write succeeds");
                took.push(started.elapsed());
                sleep(PAUSE).await;
            }
            took.sort_unstable();
            let [median, p99, longest] = [50, 99, 100].map(|percent| took[(took.len() * percent).div_ceil(100) - 1]);
            (Latency { median, p99, longest, writes: took.len() }, attack.await.expect("the attack does not panic"))
        });
        writes.await.unwrap_or_else(|failed| std::panic::resume_unwind(failed.into_panic()))
    }
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} writes, median {:.1?}, p99 {:.1?}", self.writes, self.median, self.p99)
    }
}
