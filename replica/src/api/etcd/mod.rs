//! etcd's v3 API on the client port (`docs/guides/etcd.md`). The state machine is in [`lockstep_etcd`].
//!
//! A call's messages are encoded protocol buffers, so that gRPC and the JSON gateway share the table in [`methods`].
//!
//! | Module | Subject |
//! |---|---|
//! | [`grpc`] | The gRPC framing |
//! | [`json`] | The JSON gateway |
//! | [`methods`] | The choice of a handler |
//! | [`kv`] | Ranges, puts, deletes, transactions and compaction |
//! | [`large_range`] | Ranges that are read as the client downloads them |
//! | [`range_stream`] | Ranges in chunks |
//! | [`lease`], [`elections`] | Leases, and their restart by a new leader |
//! | [`auth`], [`passwords`], [`tokens`] | Users, roles and logins |
//! | [`identity`] | The user of a call, and that user's rights |
//! | [`concurrency`], [`queue`] | Locks and elections |
//! | [`cluster`], [`maintenance`] | Members, status, alarms and hashes |
//! | [`snapshot`] | Snapshot files |
//! | [`refusals`] | The methods that are not served |
//! | [`leadership`] | Calls that need a leader |
//! | [`starting`] | Calls that arrive while the replica starts |
//! | [`compactor`] | Automatic compaction |
//! | [`watch`] | A stream of watches |
//! | [`watch_hub`] | The task that follows the store for all watches |
//! | [`tally`], [`key_count`] | Measurements for etcd's metrics |
//! | [`state`] | Reading this replica's state |

mod auth;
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
mod leadership;
mod lease;
mod maintenance;
mod methods;
mod passwords;
mod queue;
mod range_stream;
mod refusals;
mod snapshot;
mod starting;
mod state;
mod tally;
mod tokens;
mod watch;
mod watch_hub;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use lockstep_etcd::{Error, View, pb};
use lockstep_machine::MachineKind;
use lockstep_types::ReplicaId;
use lockstep_wire::Refusal;
use lockstep_wire::v1::refusal::Reason;
use tonic::Status;
use tonic::codegen::http::{Extensions, HeaderMap};

pub(crate) use grpc::MESSAGE_BYTES_MAX;
pub(crate) use json::JsonLines;
pub(crate) use methods::{is_status, is_stream};

use crate::api::metadata;
use crate::ingress::Ingress;
use crate::ingress::access::Access;
use crate::ingress::etcd::EtcdRequests;
use crate::metrics::{Calls, EtcdSample, EtcdScrape};
use crate::net::budget::Account;
use crate::runtime::process::{Process, Running};

/// The release of etcd whose API is served. Clients choose their features by it.
pub(super) const VERSION: &str = "3.7.0";

/// The encoded messages of one direction of a stream. An error ends the stream.
type Messages = BoxStream<'static, Result<Bytes, Status>>;

/// The state that all etcd calls of a replica share.
pub(crate) struct EtcdApi {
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
    calls: LazyLock<Calls>,
    keys: key_count::KeyCount,
}

impl EtcdApi {
    /// Creates the API. It refuses all calls unless the service has the etcd machine.
    pub fn new(ingress: &Arc<Ingress>) -> Arc<Self> {
        let api = Arc::new(EtcdApi {
            ingress: Arc::clone(ingress),
            leadership: leadership::Leadership::start(&ingress.process),
            requests: EtcdRequests::start(ingress),
            readers: state::Readers::default(),
            pages: kv::PageCounts::default(),
            snapshots: snapshot::Permits::default(),
            passwords: passwords::Passwords::default(),
            permissions: identity::PermissionCache::default(),
            tokens: tokens::TokenCache::default(),
            watches: watch_hub::Watches::default(),
            calls: LazyLock::new(tally::methods),
            keys: key_count::KeyCount::default(),
        });
        spawn_while_serving(&ingress.process, elections::run(Arc::clone(&api)));
        if let Some(retention) = ingress.process.args.etcd_compaction {
            spawn_while_serving(&ingress.process, compactor::run(Arc::clone(&api), retention));
        }
        api
    }

    /// Returns the current values of the metrics, or `None` if this replica has no readable state of the etcd machine.
    pub async fn sample(&self) -> Option<EtcdSample> {
        let running = self.ingress.process.running().filter(|running| running.machine == MachineKind::Etcd)?;
        let read = |view: View<'_>| (view.head(), view.lease_count());
        let (head, leases) = running.core.inspect(move |state| read(View::Live(state.store()))).await.ok()??;
        let (hub, watch_streams) = (self.watches.hub(), Arc::strong_count(&self.watches.streams) - 1);
        Some(EtcdSample { head, leases, watches: hub.watches(), watch_streams, watch_lag: hub.lag(head.revision) })
    }

    /// Returns the number of keys, under the same condition.
    pub async fn count_keys(&self) -> Option<u64> {
        self.keys.get(&self.ingress.process.running().filter(|it| it.machine == MachineKind::Etcd)?.core).await
    }

    /// Returns the input of the metrics that have etcd's names, if the service has the etcd machine.
    pub fn scrape(&self, sample: Option<EtcdSample>, keys: Option<u64>) -> Option<EtcdScrape<'_>> {
        let process = &self.ingress.process;
        self.has_machine().then(|| {
            let status = process.running().map(|running| running.core.status.borrow().clone());
            let replica = process.startup_identity.replica;
            EtcdScrape { version: VERSION, replica, member_id, calls: &self.calls, status, sample, keys }
        })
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
        self.ingress.process.running().is_some_and(|running| running.core.status.borrow().leader.is_some())
    }

    /// Returns the header of a response.
    fn header(&self, revision: i64) -> Option<pb::ResponseHeader> {
        let running = self.ingress.process.running()?;
        Some(pb::ResponseHeader {
            cluster_id: short_id(running.genesis.service.as_bytes()),
            member_id: member_id(self.ingress.process.startup_identity.replica),
            revision,
            raft_term: running.core.status.borrow().view.round,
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
            is_go_client: headers.contains_key(starting::GO_CLIENT),
        }
    }

    /// Returns a call that this replica makes itself.
    fn of_replica(api: &Arc<EtcdApi>) -> Self {
        Call::new(api, &HeaderMap::new(), &Extensions::new(), &api.ingress.account)
    }
}

/// Runs a task from the start of the engine until the replica stops, if the service has the etcd machine.
fn spawn_while_serving(process: &Arc<Process>, task: impl Future<Output: Send> + Send + 'static) {
    let (process, stopped) = (Arc::clone(process), process.stopped());
    let serving = async move {
        let has_started = process.started.subscribe().wait_for(|started| *started).await.is_ok();
        if has_started && process.running().is_some_and(|running| running.machine == MachineKind::Etcd) {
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
