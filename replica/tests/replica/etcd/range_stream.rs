//! Ranges in chunks.

use futures::TryStreamExt;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::{Error, pb};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::{bytes, put, start};
use crate::admin::metric;
use crate::service::Service;

const KEYS: usize = 24;
const VALUE_BYTES: usize = 400_000;

pub async fn chunks(mut kv: KvClient<Channel>, request: pb::RangeRequest) -> Result<Vec<pb::RangeResponse>, Status> {
    let responses = kv.range_stream(request).await?.into_inner();
    responses.map_ok(|response| response.range_response.expect("a chunk")).try_collect().await
}

/// Returns the response that the chunks stand for.
pub fn merged(mut chunks: Vec<pb::RangeResponse>) -> pb::RangeResponse {
    let last = chunks.pop().expect("at least one chunk");
    assert!(chunks.iter().all(|chunk| (chunk.header, chunk.count, chunk.more) == (None, 0, false)));
    pb::RangeResponse { kvs: chunks.into_iter().flat_map(|chunk| chunk.kvs).chain(last.kvs).collect(), ..last }
}

/// Starts a service with large values, and returns the request for all of them.
async fn filled() -> (Service, pb::RangeRequest) {
    let service = start(1).await;
    for number in 0..KEYS {
        put(&service.replicas[0], &format!("k{number:02}"), &"v".repeat(VALUE_BYTES)).await;
    }
    (service, pb::RangeRequest { key: bytes("k"), range_end: bytes("l"), ..Default::default() })
}

#[tokio::test]
async fn chunks_add_up_to_the_range() {
    let (service, all) = filled().await;
    let kv = KvClient::new(service.replicas[0].channel()).max_decoding_message_size(usize::MAX);
    for (request, expected_chunks) in [
        (all.clone(), KEYS / 3),
        (pb::RangeRequest { limit: 6, ..all.clone() }, 2),
        (pb::RangeRequest { limit: 7, revision: 8, ..all.clone() }, 3),
        (pb::RangeRequest { keys_only: true, ..all.clone() }, 1),
        (pb::RangeRequest { count_only: true, limit: 1, ..all.clone() }, 1),
        (pb::RangeRequest { key: bytes("absent"), ..Default::default() }, 1),
    ] {
        let chunks = chunks(kv.clone(), request.clone()).await.expect("the chunks");
        assert_eq!(chunks.len(), expected_chunks, "{request:?}");
        let whole = kv.clone().range(request.clone()).await.expect("the range").into_inner();
        assert!(merged(chunks) == whole, "{request:?}");
    }
    for (request, code) in [
        (pb::RangeRequest { sort_target: 2, ..all.clone() }, Code::Unimplemented),
        (pb::RangeRequest { min_mod_revision: 2, ..all.clone() }, Code::Unimplemented),
        (pb::RangeRequest { revision: 1000, ..all }, Code::OutOfRange),
        (pb::RangeRequest::default(), Code::InvalidArgument),
    ] {
        assert_eq!(chunks(kv.clone(), request).await.expect_err("a refusal").code(), code);
    }
}

#[tokio::test]
async fn slow_reader_holds_one_chunk_and_keeps_its_revision_until_a_compaction() {
    let (service, all) = filled().await;
    let replica = &service.replicas[0];
    let begin = async || {
        let endpoint = Endpoint::from_shared(format!("http://{}", replica.client_address())).expect("an address");
        let mut kv = KvClient::new(endpoint.initial_stream_window_size(64 << 10).connect_lazy());
        let mut responses = kv.range_stream(all.clone()).await.expect("a stream").into_inner();
        let first = responses.message().await.expect("a chunk").and_then(|response| response.range_response);
        (Vec::from_iter(first), responses)
    };
    let ((mut received, mut patient), (_, overtaken)) = (begin().await, begin().await);
    let held = metric(replica, "lockstep_client_memory_bytes").await;
    assert!(held < (7 * VALUE_BYTES) as f64, "two streams hold {held} bytes");

    let revision = put(replica, &format!("k{}", KEYS - 1), "later").await;
    while let Some(response) = patient.message().await.expect("a chunk") {
        received.extend(response.range_response);
    }
    let range = merged(received);
    assert_eq!((range.header.map(|header| header.revision), range.kvs.len()), (Some(revision - 1), KEYS));
    assert!(range.kvs.iter().all(|kv| kv.value.len() == VALUE_BYTES));

    let compaction = pb::CompactionRequest { revision, physical: false };
    KvClient::new(replica.channel()).compact(compaction).await.expect("the compaction succeeds");
    let status = overtaken.try_for_each(async |_| Ok(())).await.expect_err("the revision is gone");
    assert_eq!(status.message(), Error::Compacted.to_string());
}
