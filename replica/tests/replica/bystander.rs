//! A client that behaves while others do not, on a thread of its own: on that of the attackers it would wait for them, not for the replica.

use std::fmt;
use std::future::Future;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use lockstep_wire::v1;
use lockstep_wire::v1::key_value_client::KeyValueClient;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::service::{PATIENCE, Replica};

/// Writes that are timed at least.
const WRITES: usize = 20;
/// Between two of them.
const PAUSE: Duration = Duration::from_millis(2);

static THREAD: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a thread"));

/// It keeps one connection.
pub struct Bystander(KeyValueClient<Channel>);

/// How long its writes took.
#[derive(Clone, Copy)]
pub struct Took {
    pub median: Duration,
    p99: Duration,
    pub longest: Duration,
    writes: usize,
}

impl Bystander {
    pub fn of(replica: &Replica) -> Self {
        let _there = THREAD.enter();
        Bystander(replica.kv())
    }

    /// Writes while the attack goes on, and some more; also gives what the attack holds on to.
    pub async fn writes_during<T: Send + 'static>(
        &self,
        attack: impl Future<Output = T> + Send + 'static,
    ) -> (Took, T) {
        let (attack, mut kv) = (tokio::spawn(attack), self.0.clone());
        let writes = THREAD.spawn(async move {
            let mut took = Vec::new();
            while !attack.is_finished() || took.len() < WRITES {
                let started = Instant::now();
                let put = v1::PutRequest { key: "key".into(), value: "value".into() };
                timeout(PATIENCE, kv.put(put)).await.expect("it is served").expect("a client that behaves");
                took.push(started.elapsed());
                sleep(PAUSE).await;
            }
            took.sort_unstable();
            let [median, p99, longest] = [50, 99, 100].map(|percent| took[(took.len() * percent).div_ceil(100) - 1]);
            (Took { median, p99, longest, writes: took.len() }, attack.await.expect("an attack of ours"))
        });
        writes.await.unwrap_or_else(|failed| std::panic::resume_unwind(failed.into_panic()))
    }
}

impl fmt::Display for Took {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} writes, median {:.1?}, p99 {:.1?}", self.writes, self.median, self.p99)
    }
}
