//! etcd's v3 API on the client port (`docs/guides/etcd.md`). The state machine is in [`lockstep_etcd`].
//!
//! A call's messages are encoded protocol buffers, so that gRPC and the JSON gateway share the table in `methods`.
//!
//! | Module | Subject |
//! |---|---|
//! | `grpc` | The gRPC framing |
//! | `json` | The JSON gateway |
//! | `methods` | The choice of a handler |
//! | `kv` | Ranges, puts, deletes, transactions and compaction |
//! | `large_range` | Ranges that are read as the client downloads them |
//! | `large_write` | The same for the responses to writes |
//! | `range_stream` | Ranges in chunks |
//! | `lease`, `elections` | Leases, and their restart by a new leader |
//! | `auth`, `passwords`, `tokens` | Users, roles and logins |
//! | `identity` | The user of a call, and that user's rights |
//! | `concurrency`, `queue` | Locks and elections |
//! | `cluster`, `maintenance` | Members, status and hashes |
//! | `alarms` | The alarm of a full store |
//! | `snapshot` | Snapshot files |
//! | `refusals` | The methods that are not served |
//! | `leadership` | Calls that need a leader |
//! | `admission` | Calls that arrive while the replica cannot serve |
//! | `compactor` | Automatic compaction |
//! | `watch` | A stream of watches |
//! | `watch_hub` | The task that follows the store for all watches |
//! | `tally`, `calls`, `key_count` | Measurements for etcd's metrics |
//! | `state` | Reading this replica's state |

mod admission;
mod alarms;
mod auth;
mod calls;
mod cluster;
mod compactor;
mod concurrency;
mod elections;
mod grpc;
mod identity;
mod json;
mod key_count;
mod kv;
mod large_range;
mod large_write;
mod leadership;
mod lease;
mod maintenance;
mod methods;
mod passwords;
mod queue;
mod range_stream;
mod refusals;
mod snapshot;
mod state;
mod tally;
mod tokens;
mod watch;
mod watch_hub;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use lockstep_etcd::{Error, View, pb};
use lockstep_machine::MachineKind;
use lockstep_replica_ingress::Ingress;
use lockstep_replica_ingress::access::Access;
use lockstep_replica_ingress::etcd::EtcdRequests;
use lockstep_replica_ingress::observe::{EtcdSample, EtcdScrape, SAMPLE_TIMEOUT};
use lockstep_replica_ingress::replica::{Running, Stage};
use lockstep_replica_net::budget::{Account, Charge};
use lockstep_replica_net::messages;
use lockstep_replica_port::{EtcdFrontEnd, Wait, metadata};
use lockstep_types::ReplicaId;
use lockstep_wire::Refusal;
use lockstep_wire::v1::refusal::Reason;
use prometheus_client::metrics::counter::Counter;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Extensions, HeaderMap, Request, Response};

use crate::calls::Calls;

/// The release of etcd whose API is served. Clients choose their features by it.
const VERSION: &str = "3.7.0";

/// The encoded messages of one direction of a stream. An error ends the stream.
type Messages = BoxStream<'static, Result<Bytes, Status>>;

/// Starts etcd's API for a replica. It refuses all calls unless the service has the etcd machine.
pub fn front_end(ingress: &Arc<Ingress>) -> Arc<dyn EtcdFrontEnd> {
    Arc::new(FrontEnd(EtcdApi::new(ingress)))
}

/// The API as the client port sees it. Each call takes a share of the state along.
struct FrontEnd(Arc<EtcdApi>);

impl EtcdFrontEnd for FrontEnd {
    fn serve_grpc(
        &self,
        request: Parts,
        requests: messages::Messages,
        account: &Account,
    ) -> BoxFuture<'static, Result<Response<Body>, Status>> {
        self.0.serve_grpc(request, requests, account)
    }

    fn serves_json(&self, path: &str) -> bool {
        self.0.serves_json(path)
    }

    fn serve_json<'a>(&'a self, request: Request<Body>, account: &'a Account) -> BoxFuture<'a, Response<Body>> {
        Box::pin(self.0.serve_json(request, account))
    }

    fn scrape(&self) -> BoxFuture<'_, String> {
        Box::pin(self.0.scrape())
    }

    fn finished(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.waiters.gone())
    }
}

/// The state that all etcd calls of a replica share.
struct EtcdApi {
    ingress: Arc<Ingress>,
    leadership: leadership::Leadership,
    requests: EtcdRequests,
    readers: state::Readers,
    pages: kv::PageCounts,
    snapshots: snapshot::Permits,
    passwords: passwords::Passwords,
    permissions: identity::PermissionCache,
    tokens: tokens::TokenCache,
    watches: watch_hub::Watches,
    waiters: queue::Waiters,
    calls: LazyLock<Calls>,
    keys: key_count::KeyCount,
    /// The writes that [`admission`] has held back or refused. They count as failed proposals.
    held_writes: Counter,
}

impl EtcdApi {
    fn new(ingress: &Arc<Ingress>) -> Arc<Self> {
        let api = Arc::new(EtcdApi {
            ingress: Arc::clone(ingress),
            leadership: leadership::Leadership::start(ingress),
            requests: EtcdRequests::start(ingress),
            readers: state::Readers::default(),
            pages: kv::PageCounts::default(),
            snapshots: snapshot::Permits::default(),
            passwords: passwords::Passwords::default(),
            permissions: identity::PermissionCache::default(),
            tokens: tokens::TokenCache::default(),
            watches: watch_hub::Watches::default(),
            waiters: queue::Waiters::default(),
            calls: LazyLock::new(tally::methods),
            keys: key_count::KeyCount::default(),
            held_writes: Counter::default(),
        });
        spawn_while_serving(ingress, elections::run(Arc::clone(&api)));
        if let Some(retention) = ingress.settings.etcd.compaction {
            spawn_while_serving(ingress, compactor::run(Arc::clone(&api), retention));
        }
        api
    }

    /// Returns the current values of the metrics, or `None` if this replica has no readable state of the etcd machine.
    async fn sample(&self) -> Option<EtcdSample> {
        if self.ingress.running()?.machine != MachineKind::Etcd {
            return None;
        }
        let read = |view: View<'_>| (view.head(), view.lease_count());
        let (head, leases) = self.ingress.inspect(move |state| read(View::Live(state.store()))).await.ok()??;
        let hub = self.watches.hub();
        // Each open stream has a clone, and one more is the original.
        let watch_streams = Arc::strong_count(&self.watches.streams) - 1;
        Some(EtcdSample { head, leases, watches: hub.watches(), watch_streams, watch_lag: hub.lag(head.revision) })
    }

    /// Returns the number of keys, under the same condition.
    async fn count_keys(&self) -> Option<u64> {
        if self.ingress.running()?.machine != MachineKind::Etcd {
            return None;
        }
        self.keys.get(&self.ingress).await
    }

    /// Samples and encodes the replica's metrics, and those with etcd's names if the service has the etcd machine.
    async fn scrape(&self) -> String {
        let own = async {
            let sample = timeout(SAMPLE_TIMEOUT, self.sample());
            let keys = timeout(SAMPLE_TIMEOUT, self.count_keys());
            let (sample, keys) = tokio::join!(sample, keys);
            if !self.has_machine() {
                return None;
            }
            Some(EtcdScrape {
                version: VERSION,
                replica: self.ingress.settings.replica,
                member_id,
                register_calls: Box::new(|registry| self.calls.register(registry)),
                sample: sample.ok().flatten(),
                keys: keys.ok().flatten(),
                held_writes: self.held_writes.get(),
            })
        };
        self.ingress.scrape(own).await
    }

    /// Returns the running replica, if it has the etcd machine and is accepting requests.
    fn running(&self) -> Result<&Running, Status> {
        let running = self.ingress.check_accepting(None).map_err(refusal_status)?;
        if running.machine == MachineKind::Etcd {
            return Ok(running);
        }
        Err(Status::unimplemented(format!(
            "lockstep: this service runs the state machine {}; etcd's API needs `stateMachine: {{builtin: Etcd}}`",
            running.genesis.machine
        )))
    }

    fn has_leader(&self) -> bool {
        self.ingress.running().is_some_and(|running| running.published.summary.borrow().leader.is_some())
    }

    /// Returns the header of a response.
    fn header(&self, revision: i64) -> Option<pb::ResponseHeader> {
        let running = self.ingress.running()?;
        Some(pb::ResponseHeader {
            cluster_id: short_id(running.genesis.service.as_bytes()),
            member_id: member_id(self.ingress.settings.replica),
            revision,
            raft_term: running.published.summary.borrow().view.round,
        })
    }
}

/// One call of a client.
#[derive(Clone)]
struct Call {
    api: Arc<EtcdApi>,
    access: Access,
    credential: Option<Arc<identity::Credential>>,
    /// The memory of the client's connection.
    account: Account,
    /// The time that one read or write may take.
    timeout: Duration,
    /// Whether the client prefers an error to waiting while there is no leader.
    needs_leader: bool,
    is_go_client: bool,
    /// Set if the call may wait for other clients.
    wait: Option<Wait>,
}

impl Call {
    fn new(api: &Arc<EtcdApi>, headers: &HeaderMap, extensions: &Extensions, account: &Account) -> Self {
        Call {
            api: Arc::clone(api),
            access: Access::of(extensions).clone(),
            credential: identity::Credential::of(headers),
            account: account.clone(),
            timeout: metadata::timeout(headers),
            needs_leader: headers.get("hasleader").is_some_and(|value| value == "true"),
            is_go_client: headers.contains_key(admission::GO_CLIENT),
            wait: extensions.get().cloned(),
        }
    }

    /// Returns the charge of the call's request, unless the call may wait. The charge then ends when the wait begins.
    fn unless_waiting(&self, charge: Charge) -> Option<Charge> {
        let Some(wait) = &self.wait else { return Some(charge) };
        wait.hold(charge);
        None
    }

    /// Returns a call that this replica makes itself.
    fn of_replica(api: &Arc<EtcdApi>) -> Self {
        Call::new(api, &HeaderMap::new(), &Extensions::new(), &api.ingress.account)
    }
}

/// Runs a task from the start of the engine until the replica stops, if the service has the etcd machine.
fn spawn_while_serving(ingress: &Arc<Ingress>, task: impl Future<Output: Send> + Send + 'static) {
    let ingress = Arc::clone(ingress);
    let stopped = ingress.reached(Stage::Stopped);
    let serving = async move {
        ingress.started().await;
        if ingress.running().is_some_and(|running| running.machine == MachineKind::Etcd) {
            task.await;
        }
    };
    tokio::spawn(async move {
        tokio::select! {
            () = serving => {}
            () = stopped => {}
        }
    });
}

/// Returns etcd's id of a replica.
fn member_id(replica: ReplicaId) -> u64 {
    short_id(replica.as_bytes())
}

/// Returns the first half of an id, so that etcdctl shows a prefix of what `lockstep status` shows.
fn short_id(id: &[u8; 16]) -> u64 {
    (u128::from_be_bytes(*id) >> 64) as u64
}

/// Converts a refusal to the error that etcd has for it. Clients try another replica after `UNAVAILABLE`.
fn refusal_status(refusal: Refusal) -> Status {
    match refusal.reason {
        Reason::Overloaded => Error::TooManyRequests.into(),
        Reason::NoLeader => Error::NoLeader.into(),
        Reason::Deadline | Reason::LeaderLost => Error::Timeout.into(),
        Reason::Stopping => Error::Stopped.into(),
        _ => Status::unavailable(format!("lockstep: {}", refusal.message)),
    }
}
