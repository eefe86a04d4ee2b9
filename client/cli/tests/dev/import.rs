//! Imports or restores one service with etcd's API into another.

use std::process::Command;

use lockstep_etcd::pb;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::lease_client::LeaseClient;
use lockstep_etcd::pb::watch_client::WatchClient;
use lockstep_etcd::pb::watch_request::RequestUnion;
use lockstep_tidy::read;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tonic::codegen::tokio_stream::{self, StreamExt};
use tonic::transport::{Channel, Endpoint};

use crate::backup::{Service, Store, ok};
use crate::completeness::incomplete;
use crate::support::*;

pub fn etcd(more_spec: &str) -> Service {
    let resource = read(&example()).replace("replicas: 3", "replicas: 1").replace("KeyValue", "Etcd");
    Service::of(&(resource + more_spec), TempDir::new().unwrap(), &[])
}

pub fn channel(service: &Service) -> Channel {
    Endpoint::from_shared(format!("http://127.0.0.1:{}", service.base)).unwrap().connect_lazy()
}

pub fn import(port: u16, target: &Service) -> Command {
    let mut command = crate::program();
    command.args(["import", "etcd", "--from", &format!("http://127.0.0.1:{port}")]);
    target.at(command)
}

/// Puts a key, and returns the new revision.
pub async fn put(service: &Service, key: &str, value: Vec<u8>, lease: i64) -> i64 {
    let request = pb::PutRequest { key: key.to_owned().into(), value: value.into(), lease, ..Default::default() };
    KvClient::new(channel(service)).put(request).await.unwrap().into_inner().header.unwrap().revision
}

pub async fn all_keys(service: &Service) -> Vec<pb::KeyValue> {
    let request = pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    KvClient::new(channel(service)).range(request).await.unwrap().into_inner().kvs
}

/// Returns the first events of a watch, or its cancellation.
async fn first_response(service: &Service, key: &'static str, start_revision: i64) -> pb::WatchResponse {
    let create = pb::WatchCreateRequest { key: key.into(), start_revision, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let responses = WatchClient::new(channel(service)).watch(requests).await.unwrap().into_inner();
    responses.map(Result::unwrap).filter(|it| it.canceled || !it.events.is_empty()).next().await.unwrap()
}

#[tokio::test]
async fn import_copies_keys_revisions_and_leases() {
    let (source, mut target) = (etcd(""), etcd("  restore: {manual: true}\n"));
    LeaseClient::new(channel(&source)).lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 3600 }).await.unwrap();
    for index in 0..30 {
        put(&source, &format!("key/{}", index % 20), vec![index], 0).await;
    }
    put(&source, "large", vec![1; 1_200_000], 0).await;
    put(&source, "leased", Vec::new(), 7).await;
    let revision = put(&source, "gone", Vec::new(), 0).await + 1;
    let delete = pb::DeleteRangeRequest { key: "gone".into(), ..Default::default() };
    KvClient::new(channel(&source)).delete_range(delete).await.unwrap();

    let imported = ok(import(source.base, &target));
    let numbers = ["revision", "sourceRevision", "keys", "leases"].map(|field| imported[field].as_i64().unwrap());
    assert_eq!(numbers, [revision, revision, 22, 1]);
    target.dev.wait_for("ready after");
    assert!(all_keys(&target).await == all_keys(&source).await);
    let request = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    let lease = LeaseClient::new(channel(&target)).lease_time_to_live(request).await.unwrap().into_inner();
    assert!(lease.granted_ttl == 3600 && (3000..3600).contains(&lease.ttl) && lease.keys == ["leased"], "{lease:?}");
    let watched = first_response(&target, "gone", revision).await;
    assert!(!watched.canceled && watched.events == first_response(&source, "gone", revision).await.events);
    assert_eq!(put(&target, "key/0", Vec::new(), 0).await, revision + 1);

    let refused = import(target.base, &source).output().unwrap();
    let message = String::from_utf8(refused.stderr).unwrap();
    assert!(refused.status.code() == Some(1) && message.contains("already has data"), "{message}");
    assert_eq!(all_keys(&source).await[0].value, [20][..]);
}

#[tokio::test]
async fn import_of_an_etcd_that_changes_fails_unless_that_is_accepted() {
    let (source, target) = (etcd(""), etcd("  restore: {manual: true}\n"));
    let continuing = etcd("  restore: {manual: true}\n");
    // This relay writes a key before it passes on each piece of a request.
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = relay.local_addr().unwrap().port();
    let serve = async {
        loop {
            let (mut requests, mut client) = relay.accept().await.unwrap().0.into_split();
            let (mut responses, mut server) =
                TcpStream::connect(("127.0.0.1", source.base)).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut responses, &mut client).await });
            let mut piece = [0; 4096];
            while let Ok(length @ 1..) = requests.read(&mut piece).await {
                put(&source, "moving", Vec::new(), 0).await;
                let _ = server.write_all(&piece[..length]).await;
            }
        }
    };
    let [strict, mut lenient, mut keeping] = [&target, &target, &continuing].map(|target| import(port, target));
    keeping.args(["--allow-incomplete", "--keep-revisions"]);
    lenient.arg("--allow-incomplete");
    let imports =
        tokio::task::spawn_blocking(|| [incomplete(strict, "nothing was imported"), ok(lenient), ok(keeping)]);
    let results = tokio::select! {
        results = imports => results.unwrap(),
        () = serve => unreachable!(),
    };
    // A client of the source may resume from this revision.
    let revision = results[1]["sourceRevision"].as_i64().unwrap();
    let request = pb::RangeRequest { key: "moving".into(), revision, ..Default::default() };
    let refusal = KvClient::new(channel(&target)).range(request).await.unwrap_err();
    assert!(refusal.message().contains("compacted"), "{refusal}");
    assert_eq!(results[2]["revision"], put(&continuing, "next", Vec::new(), 0).await - 1);
    for result in results {
        assert!(result["complete"] == false && result["sourceRevision"].as_i64() > result["revision"].as_i64());
    }
}

#[tokio::test]
async fn watch_from_before_a_restore_is_compacted() {
    let (source, target) = (etcd(""), etcd("  restore: {manual: true}\n"));
    let store = Store::directory(&source.dir);
    put(&source, "key", vec![1], 0).await;
    ok(source.at(store.command(&["create"])));
    let start_revision = put(&source, "key", vec![2], 0).await + 1;
    ok(target.at(store.command(&["restore"])));
    for value in [3, 4] {
        put(&target, "key", vec![value], 0).await;
    }
    let first = first_response(&target, "key", start_revision).await;
    assert!(first.canceled && first.compact_revision > start_revision, "{first:?}");
}
