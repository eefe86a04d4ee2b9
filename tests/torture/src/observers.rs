//! The clients that only look: a watcher that resumes on any replica, and one reader of each replica's local state.
//!
//! Local reads and statuses may be stale, so they are not part of a history. Their promise is that the state at one
//! address never goes back, whether the replica there restarts or is replaced.

use std::cell::Cell;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::try_join_all;
use lockstep_bench::BenchError;
use tokio::time::sleep;

use crate::api::etcd;
use crate::api::http::Http;
use crate::changes::Changes;
use crate::service::{Endpoints, Service};

/// The pause between two reads or two connections. It is shorter than most replays of a log.
const PAUSE: Duration = Duration::from_millis(10);

/// The observers of one group.
pub(crate) struct Observers {
    endpoints: Endpoints,
    pub(crate) changes: Changes,
    /// The number of local reads and statuses that were answered.
    pub(crate) local_reads: Cell<u64>,
}

impl Observers {
    /// Returns `None` for the key-value machine, which has neither events nor local reads.
    pub(crate) fn new(endpoints: &Endpoints) -> Option<Self> {
        (endpoints.service != Service::KeyValue).then(|| Observers {
            endpoints: endpoints.clone(),
            changes: Changes::default(),
            local_reads: Cell::new(0),
        })
    }

    /// Observes until a guarantee is violated.
    pub(crate) async fn run(&self) -> Result<Infallible, BenchError> {
        let http = Http::new(&self.endpoints)?;
        let readers = try_join_all(self.endpoints.replicas.iter().map(|replica| self.read(*replica, &http)));
        tokio::try_join!(self.watch(&http), readers).map(|(never, _)| never)
    }

    async fn watch(&self, http: &Http) -> Result<Infallible, BenchError> {
        loop {
            if self.endpoints.service == Service::Etcd {
                etcd::watch(self.endpoints.any(), &self.changes).await?;
            } else {
                http.watch(&self.changes).await?;
            }
            sleep(PAUSE).await;
        }
    }

    async fn read(&self, replica: SocketAddr, http: &Http) -> Result<Infallible, BenchError> {
        let mut newest = 0;
        let mut check = async |writes: u64| {
            if writes < newest {
                return Err(BenchError::Failed(format!(
                    "{replica} went back in time, from {newest} writes to {writes}"
                )));
            }
            newest = writes;
            self.local_reads.update(|count| count + 1);
            sleep(PAUSE).await;
            Ok(())
        };
        loop {
            if self.endpoints.service != Service::Etcd {
                while let Some(writes) = http.last_event(replica).await? {
                    check(writes).await?;
                }
            } else if let Some(channel) = etcd::connect(replica).await {
                while let Some(writes) = etcd::local_writes(channel.clone()).await? {
                    check(writes).await?;
                }
            }
            sleep(PAUSE).await;
        }
    }
}
