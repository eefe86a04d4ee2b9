//! etcd's API on real replicas.

mod auth;
mod authority;
mod caller;
mod concurrency;
mod differential;
mod json;
mod kv;
mod large_requests;
mod long_lived;
mod many_watchers;
mod metrics;
mod outages;
mod range_stream;
mod restart;
mod roles;
mod services;
mod snapshot;
mod watch;

use bytes::Bytes;
use lockstep_etcd::pb;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_types::Genesis;

use crate::service::{Replica, Service};

/// Starts a service with the etcd machine, and waits for a leader.
pub async fn start(replicas: usize) -> Service {
    Service::bootstrapped_with(replicas, |genesis| genesis.machine = Genesis::ETCD.to_owned()).await
}

/// The same with options for the replicas.
pub async fn start_with(replicas: usize, options: &[&str]) -> Service {
    let mut service = Service::stopped(replicas);
    for replica in &mut service.replicas {
        options.iter().for_each(|option| replica.option(option));
        replica.start();
        replica.up().await;
    }
    service.bootstrap_with(|genesis| genesis.machine = Genesis::ETCD.to_owned()).await;
    service.leader().await;
    service
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn put_request(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: bytes(key), value: bytes(value), ..Default::default() }
}

/// Puts a value, and returns the revision.
pub async fn put(replica: &Replica, key: &str, value: &str) -> i64 {
    let response = KvClient::new(replica.channel()).put(put_request(key, value)).await.expect("the put succeeds");
    response.into_inner().header.expect("a header").revision
}

async fn get(replica: &Replica, key: &str) -> Option<pb::KeyValue> {
    let request = pb::RangeRequest { key: bytes(key), ..Default::default() };
    KvClient::new(replica.channel()).range(request).await.expect("the range succeeds").into_inner().kvs.pop()
}
