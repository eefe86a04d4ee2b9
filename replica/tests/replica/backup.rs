//! Tests of the backup service: who may call it, and what an open snapshot guarantees.

use futures::TryStreamExt;
use lockstep_client::{AdminClient, AdminError, Code};
use lockstep_engine::snapshot_files::manifest::Manifest;
use lockstep_types::{Digest, Height};

use crate::service::{Service, TOKEN, eventually};

fn code<T>(result: Result<T, AdminError>) -> Option<Code> {
    if let Err(AdminError::Refused { code, .. }) = result { Some(code) } else { None }
}

#[tokio::test]
async fn open_snapshots_are_limited_and_outlive_newer_ones() {
    let mut service = Service::bootstrapped(1).await;
    let leader = service.leader().await;
    let replica = &service.replicas[leader];
    let admin = AdminClient::connect(&replica.client_address(), Some(TOKEN)).unwrap();
    let snapshot_with = async |value: &str| {
        replica.put("key", value).await.expect("the replica is up");
        let height = admin.take_snapshot().await.expect("the replica is up");
        let is_agreed = || async { replica.status().await?.snapshots.agreed.filter(|agreed| *agreed >= height) };
        eventually("the snapshot is agreed", is_agreed).await
    };
    let height = snapshot_with("first value").await;
    let stranger = AdminClient::connect(&replica.client_address(), None).unwrap();
    assert_eq!(code(stranger.read_snapshot(height).await), Some(Code::Unauthenticated));
    assert_eq!(code(stranger.read_log(Height::ZERO).await), Some(Code::Unauthenticated));
    assert_eq!(code(admin.read_snapshot(height.next()).await), Some(Code::FailedPrecondition));
    assert_eq!(admin.read_log(Height::ZERO).await.unwrap().blocks.last().map(|block| block.height()), Some(height));

    let mut readers = futures::future::try_join_all((0..4).map(|_| admin.read_snapshot(height))).await.unwrap();
    assert_eq!(code(admin.read_snapshot(height).await), Some(Code::ResourceExhausted));
    let unknown = readers.remove(0).chunks(vec![Digest::ZERO]).try_collect::<Vec<_>>().await;
    assert_eq!(code(unknown), Some(Code::InvalidArgument));
    for value in ["second", "third", "fourth"] {
        snapshot_with(value).await;
    }
    let manifest = Manifest::decode(readers[0].manifest().clone()).unwrap();
    let digests = manifest.chunks.iter().map(|chunk| chunk.digest).collect();
    let chunks: Vec<_> = readers.remove(0).chunks(digests).try_collect().await.unwrap();
    assert!(chunks.iter().any(|(_, chunk)| chunk.ends_with(b"first value")));

    drop(readers);
    let open_four = || async { futures::future::try_join_all((0..4).map(|_| admin.read_snapshot(height))).await.ok() };
    eventually("the ended calls have released their snapshots", open_four).await;
}
