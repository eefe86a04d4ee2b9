//! `Maintenance.Snapshot`. The tests of the CLI give its files to real etcd.

use std::io::Cursor;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use lockstep_etcd::pb;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::maintenance_client::MaintenanceClient;
use lockstep_etcd_file::Reader;
use serde_json::Value;
use tonic::transport::Endpoint;
use tonic::{Code, Status, Streaming};

use super::json::chunk;
use super::{bytes, put, start};
use crate::admin::metric;
use crate::http::post;
use crate::service::Replica;

/// Starts a download on a connection of its own, which buffers little.
async fn begin(replica: &Replica) -> Result<Streaming<pb::SnapshotResponse>, Status> {
    let endpoint = Endpoint::from_shared(format!("http://{}", replica.client_address())).expect("an address");
    let mut client = MaintenanceClient::new(endpoint.initial_stream_window_size(64 << 10).connect_lazy());
    Ok(client.snapshot(pb::SnapshotRequest {}).await?.into_inner())
}

async fn finish(mut responses: Streaming<pb::SnapshotResponse>) -> Vec<u8> {
    let (mut file, mut sizes) = (Vec::new(), Vec::new());
    while let Some(response) = responses.message().await.expect("a piece") {
        file.extend(response.blob);
        sizes.push(file.len() + response.remaining_bytes as usize);
    }
    sizes.dedup();
    assert_eq!(sizes, [file.len() - 32, file.len()]);
    file
}

/// Returns the revision and the number of keys.
fn summary(file: &[u8]) -> (i64, usize) {
    let keys =
        Reader::open(Cursor::new(file), |_, _| {}).and_then(|reader| reader.keys(u64::MAX)).expect("a valid file");
    (keys.revision(), keys.remaining())
}

#[tokio::test]
async fn follower_sends_every_acknowledged_write() {
    let mut service = start(3).await;
    let leader = service.leader().await;
    let follower = (leader + 1) % 3;
    let revision = put(&service.replicas[leader], "a", &"v".repeat(600_000)).await;
    let file = finish(begin(&service.replicas[follower]).await.expect("a stream")).await;
    assert_eq!(summary(&file), (revision, 1));

    let mut response = post(&service.replicas[follower], "/v3/maintenance/snapshot", &[], b"{}").await;
    let mut from_json = Vec::new();
    while let Some(line) = chunk(&mut response).await.strip_suffix(b"\n") {
        let message: Value = serde_json::from_slice(line).expect("JSON");
        from_json.extend(BASE64_STANDARD.decode(message["result"]["blob"].as_str().expect("a blob")).expect("base64"));
    }
    assert!(from_json == file);
}

#[tokio::test]
async fn paused_downloads_hold_little_keep_their_state_and_delay_only_other_snapshots() {
    const KEYS: usize = 60;
    let service = start(1).await;
    let replica = &service.replicas[0];
    for number in 0..KEYS {
        put(replica, &format!("k{number}"), &"v".repeat(200_000)).await;
    }
    let patient = begin(replica).await.expect("a stream");
    let abandoned = begin(replica).await.expect("a stream");
    let refusal = begin(replica).await.expect_err("two are enough");
    assert!(refusal.code() == Code::ResourceExhausted && refusal.message().contains("2 snapshots"), "{refusal}");
    let held = metric(replica, "lockstep_client_memory_bytes").await;
    assert!(held < f64::from(4 << 20), "two downloads hold {held} bytes");

    let mut kv = KvClient::new(replica.channel()).max_decoding_message_size(usize::MAX);
    let (key, range_end) = (bytes("k"), bytes("l"));
    let all = pb::RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() };
    assert_eq!(kv.range(all).await.expect("a large range").into_inner().kvs.len(), KEYS);
    kv.delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await.expect("a delete");
    let revision = put(replica, "later", "").await;
    kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("a compaction");

    drop(abandoned);
    assert_eq!(summary(&finish(begin(replica).await.expect("a free permit")).await), (revision, 1));
    assert_eq!(summary(&finish(patient).await), (revision - 2, KEYS));
}
