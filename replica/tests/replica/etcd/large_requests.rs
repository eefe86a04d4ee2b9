//! Requests that read or delete much of the store.

use bytes::Bytes;
use futures::future::join_all;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::{Operation, pb};

use super::{bytes, get, json, many_watchers, put, put_request, start};
use crate::admin::metric;
use crate::http::post;
use crate::http2::{begin, connect, framed, take_message};

fn delete_all() -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: bytes("k"), range_end: bytes("l"), prev_kv: false }
}

#[tokio::test]
async fn range_above_the_memory_for_responses_is_read_as_it_is_downloaded() {
    const KEYS: usize = 60;
    let service = many_watchers::start(256 << 20).await;
    let (replica, value) = (&service.replicas[0], "v".repeat(400_000));
    for number in 0..KEYS {
        put(replica, &format!("k{number:02}"), &value).await;
    }
    let all = pb::RangeRequest { key: bytes("k"), range_end: bytes("l"), ..Default::default() };
    let calls = connect(&replica.client_address(), 65_535).await;
    let response = begin(&calls, "/etcdserverpb.KV/Range", Bytes::from(framed(&all)), true).await.0;
    let mut body = response.await.expect("a response").into_body();
    let mut text = post(replica, "/v3/kv/range", &[], br#"{"key":"aw==","range_end":"bA==","limit":50}"#).await;
    assert!(metric(replica, "lockstep_client_memory_bytes").await < 4e6);

    let mut kv = KvClient::new(replica.channel());
    kv.delete_range(delete_all()).await.expect("the delete succeeds");
    let revision = put(replica, "later", "").await;
    kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("the compaction succeeds");

    let mut received = Vec::new();
    while let Some(data) = body.data().await.transpose().expect("the download continues") {
        received.extend_from_slice(&data);
        body.flow_control().release_capacity(data.len()).expect("the bytes were received");
    }
    let range: pb::RangeResponse = take_message(&mut received).expect("a complete message");
    assert_eq!((range.kvs.len(), range.count, range.header.map(|it| it.revision)), (KEYS, 60, Some(revision - 2)));
    assert!(received.is_empty() && range.kvs.iter().all(|kv| kv.value == value));
    while let chunk = json::chunk(&mut text).await
        && !chunk.is_empty()
    {
        received.extend(chunk);
    }
    let range: serde_json::Value = serde_json::from_slice(&received).expect("JSON");
    assert!(range["kvs"].as_array().map(Vec::len) == Some(50) && range["more"] == true && range["count"] == "60");
}

#[tokio::test]
async fn write_gets_a_response_above_the_memory_for_responses() {
    let service = many_watchers::start(256 << 20).await;
    let (replica, value) = (&service.replicas[0], "v".repeat(400_000));
    let fill = async |keys: usize| {
        for number in 0..keys {
            put(replica, &format!("k{number:02}"), &value).await;
        }
    };
    let mut kv = KvClient::new(replica.channel()).max_decoding_message_size(usize::MAX);
    fill(50).await;
    let deleted = kv.delete_range(pb::DeleteRangeRequest { prev_kv: true, ..delete_all() }).await;
    let deleted = deleted.expect("the response arrives").into_inner();
    assert_eq!((deleted.deleted, deleted.prev_kvs.len(), deleted.header.map(|it| it.revision)), (50, 50, Some(52)));
    assert!(deleted.prev_kvs.iter().all(|kv| kv.value == value));

    // The gateway converts messages that span pieces.
    fill(6).await;
    let txn = br#"{"success": [{"request_range": {"key": "aw==", "range_end": "bA==", "sort_order": "DESCEND"}},
        {"request_txn": {"success": [
            {"request_delete_range": {"key": "aw==", "range_end": "bA==", "prev_kv": true}}]}}]}"#;
    let (mut text, mut received) = (post(replica, "/v3/kv/txn", &[], txn).await, Vec::new());
    while let chunk @ [_, ..] = &json::chunk(&mut text).await[..] {
        received.extend_from_slice(chunk);
    }
    let txn: serde_json::Value = serde_json::from_slice(&received).expect("JSON");
    let (range, inner) = (&txn["responses"][0]["response_range"], &txn["responses"][1]["response_txn"]);
    let delete = &inner["responses"][0]["response_delete_range"];
    assert!(txn["succeeded"] == true && range["count"] == "6" && delete["deleted"] == "6");
    assert!(range["kvs"][0]["key"] == "azA1" && range["kvs"][0] == delete["prev_kvs"][5]);
}

#[tokio::test]
async fn write_whose_response_no_message_can_hold_says_that_it_was_executed() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    for number in 0..20 {
        put(replica, &format!("k{number}"), &"v".repeat(900_000)).await;
    }
    let all =
        Operation::RequestRange(pb::RangeRequest { key: bytes("k"), range_end: bytes("l"), ..Default::default() });
    let operations = std::iter::repeat_n(all, 127).chain([Operation::RequestPut(put_request("written", ""))]);
    let success = operations.map(|operation| pb::RequestOp { request: Some(operation) }).collect();
    let status =
        KvClient::new(replica.channel()).txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap_err();
    assert!(status.code() == tonic::Code::DataLoss && status.message().contains("executed at revision 22"), "{status}");
    assert_eq!(get(replica, "written").await.map(|kv| kv.mod_revision), Some(22));
}

#[tokio::test]
async fn large_delete_runs_on_the_execution_thread() {
    let mut service = start(3).await;
    let replica = &service.replicas[0];
    let mut kv = KvClient::new(replica.channel());
    for batch in 0..50 {
        let put = |key| Operation::RequestPut(put_request(&format!("k{batch}.{key}"), ""));
        let success = (0..100).map(|key| pb::RequestOp { request: Some(put(key)) }).collect();
        kv.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("the puts succeed");
    }
    let tasks = || metric(replica, "lockstep_execution_task_seconds_count");
    assert_eq!(tasks().await, 0.0);
    let stale = pb::RangeRequest { key: bytes("k0.0"), serializable: true, ..Default::default() };
    let reader = async |_| {
        while KvClient::new(replica.channel()).range(stale.clone()).await.expect("a read").get_ref().count > 0 {}
    };
    let (deleted, _) = tokio::join!(kv.delete_range(delete_all()), join_all((0..2).map(reader)));
    assert_eq!((deleted.expect("the delete succeeds").get_ref().deleted, tasks().await), (5000, 1.0));
    assert_eq!(get(replica, "k49.99").await, None);
    service.digests_agree().await;
}
