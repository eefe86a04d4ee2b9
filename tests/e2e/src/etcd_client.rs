//! A client of etcd's API that checks every response. A [pod](crate::counting_pod) runs it from this binary.
//!
//! It increments a key, watches that key and renews a lease, all through one address. The key's version shows a lost or
//! repeated write or event at once.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use futures::stream;
use lockstep_etcd::pb::cluster_client::ClusterClient;
use lockstep_etcd::pb::compare::{CompareResult, CompareTarget, TargetUnion};
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::lease_client::LeaseClient;
use lockstep_etcd::pb::maintenance_client::MaintenanceClient;
use lockstep_etcd::pb::watch_client::WatchClient;
use lockstep_etcd::pb::watch_request::RequestUnion;
use lockstep_etcd::{Operation, pb};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::{Result, ensure, fail, wait};

/// The flag that makes this binary act as the client: `e2e --etcd HOST:PORT`. It counts the events of its watch.
pub const FLAG: &str = "--etcd";

const COUNTER: &str = "counter";
const MEMBERS: usize = 3;
/// The TTL of the leases in seconds.
const TTL: i64 = 15;
/// The time for which the client retries one step.
const WITHIN: Duration = Duration::from_secs(60);
/// The time after which a connection attempt, a ping or a renewal has failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Limits the rate, because the whole cluster shares a few cores.
const PAUSE: Duration = Duration::from_millis(20);

/// Returns a channel to a URL. It connects again after each failure.
pub fn channel(url: String) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(url)?.connect_timeout(ATTEMPT_TIMEOUT);
    Ok(endpoint.http2_keep_alive_interval(ATTEMPT_TIMEOUT).keep_alive_timeout(ATTEMPT_TIMEOUT).connect_lazy())
}

/// Returns the request that puts a key.
pub fn put(key: &str, value: &str, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), lease, ..Default::default() }
}

struct Client {
    channel: Channel,
    /// The version of the counter in the last event.
    watched: Cell<i64>,
    stopping: Cell<bool>,
}

/// Runs the client.
pub async fn run(address: &str) -> Result {
    let mut terminate = signal(SignalKind::terminate())?;
    let client = Client { channel: channel(format!("http://{address}"))?, watched: 0.into(), stopping: false.into() };
    let held = client.lease("held").await?;
    // When this younger lease has expired, the other one has outlived its TTL.
    client.lease("abandoned").await?;
    let stop = async {
        terminate.recv().await;
        client.stopping.set(true);
        Ok(())
    };
    let work = async {
        let (written, ()) = futures::try_join!(client.write(), stop)?;
        client.check_at_the_end(written, held).await
    };
    tokio::select! {
        result = work => result,
        Err(error) = client.watch() => Err(error),
        Err(error) = client.renew(held) => Err(error),
    }
}

impl Client {
    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    async fn get(&self, key: &'static str) -> Result<Option<pb::KeyValue>> {
        let request = pb::RangeRequest { key: key.into(), ..Default::default() };
        wait::until(key, WITHIN, async || Ok(self.kv().range(request.clone()).await?.into_inner().kvs.pop())).await
    }

    /// Grants a lease, attaches a key to it and returns its id.
    async fn lease(&self, key: &str) -> Result<i64> {
        wait::until("a lease", WITHIN, async || {
            let mut leases = LeaseClient::new(self.channel.clone());
            let id = leases.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: TTL }).await?.into_inner().id;
            self.kv().put(put(key, "", id)).await?;
            Ok(id)
        })
        .await
    }

    /// Increments the counter until the client stops, and returns the number of writes.
    async fn write(&self) -> Result<i64> {
        let mut version = 0;
        while !self.stopping.get() {
            let request = increment(version);
            let mut attempts = 0;
            let response = wait::until("a write", WITHIN, async || {
                attempts += 1;
                Ok(self.kv().txn(request.clone()).await?.into_inner())
            })
            .await?;
            version += 1;
            // An attempt that failed may have been executed.
            if !response.succeeded {
                let found = self.get(COUNTER).await?.map(|kv| kv.version);
                ensure!(
                    attempts > 1 && found == Some(version),
                    "attempt {attempts} of write {version} finds {found:?}"
                );
            }
            sleep(PAUSE).await;
        }
        Ok(version)
    }

    /// Watches the counter, and resumes after the last event whenever the stream ends.
    async fn watch(&self) -> Result<Infallible> {
        let mut start_revision = 1;
        loop {
            let create = pb::WatchCreateRequest { key: COUNTER.into(), start_revision, ..Default::default() };
            let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let mut responses = wait::until("a watch", WITHIN, async || {
                Ok(WatchClient::new(self.channel.clone()).watch(stream::iter([request.clone()])).await?.into_inner())
            })
            .await?;
            while let Ok(Some(response)) = responses.message().await {
                ensure!(!response.canceled, "the watch was cancelled: {response:?}");
                for kv in response.events.into_iter().map(|event| event.kv.unwrap_or_default()) {
                    let expected = self.watched.get() + 1;
                    ensure!(kv.version == expected && kv.value == expected.to_string(), "event {expected} is {kv:?}");
                    self.watched.set(expected);
                    start_revision = kv.mod_revision + 1;
                    println!("{expected}");
                }
            }
            sleep(PAUSE).await;
        }
    }

    async fn renew(&self, id: i64) -> Result<Infallible> {
        let attempt = async || -> Result<i64> {
            let requests = stream::iter([pb::LeaseKeepAliveRequest { id }]);
            let mut responses = LeaseClient::new(self.channel.clone()).lease_keep_alive(requests).await?.into_inner();
            let Some(response) = responses.message().await? else { fail!("the stream has no response") };
            Ok(response.ttl)
        };
        loop {
            let ttl = wait::until("a renewal", WITHIN, async || timeout(ATTEMPT_TIMEOUT, attempt()).await?).await?;
            ensure!(ttl == TTL, "a renewal gives the TTL {ttl}");
            sleep(Duration::from_secs(1)).await;
        }
    }

    async fn check_at_the_end(&self, written: i64, held: i64) -> Result {
        wait::until("the last event and the end of the abandoned lease", WITHIN, async || {
            ensure!(self.watched.get() == written, "{written} writes gave {} events", self.watched.get());
            ensure!(self.get("abandoned").await?.is_none(), "the lease has not expired");
            Ok(())
        })
        .await?;
        let (counter, leased) = (self.get(COUNTER).await?, self.get("held").await?);
        ensure!(counter.as_ref().is_some_and(|kv| kv.version == written), "{written} writes gave {counter:?}");
        ensure!(leased.as_ref().is_some_and(|kv| kv.lease == held), "the key of the renewed lease is {leased:?}");
        // DNS can still have the address of a pod that was replaced.
        wait::until("an answer from each member", WITHIN, async || self.check_members().await).await
    }

    /// Checks that each member's URL leads to that member.
    async fn check_members(&self) -> Result {
        let request = pb::MemberListRequest { linearizable: true };
        let members = ClusterClient::new(self.channel.clone()).member_list(request).await?.into_inner().members;
        ensure!(members.len() == MEMBERS, "the members are {members:?}");
        for member in members {
            ensure!(member.client_ur_ls.len() == 1 && !member.is_learner, "a member is {member:?}");
            let url = &member.client_ur_ls[0];
            ensure!(url.starts_with(&format!("http://{}.", member.name)), "a member is {member:?}");
            let status = MaintenanceClient::new(channel(url.clone())?).status(pb::StatusRequest {}).await?.into_inner();
            let is_member = status.header.is_some_and(|header| header.member_id == member.id);
            ensure!(is_member && status.leader != 0, "{member:?} has the status {status:?}");
        }
        Ok(())
    }
}

/// Returns the transaction that increments the counter if it has this version.
fn increment(version: i64) -> pb::TxnRequest {
    let compare = pb::Compare {
        key: COUNTER.into(),
        target: CompareTarget::Version.into(),
        result: CompareResult::Equal.into(),
        target_union: Some(TargetUnion::Version(version)),
        ..Default::default()
    };
    let request = Some(Operation::RequestPut(put(COUNTER, &(version + 1).to_string(), 0)));
    pb::TxnRequest { compare: vec![compare], success: vec![pb::RequestOp { request }], failure: Vec::new() }
}
