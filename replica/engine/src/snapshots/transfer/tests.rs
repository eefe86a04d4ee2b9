//! Tests of a transfer with slow, silent and faulty peers.

use lockstep_types::{BlockRef, Height, LogTime, View};

use super::*;
use crate::snapshot_files::manifest::Chunk;
use crate::snapshot_files::manifest::tests::configuration;

const SECOND: u64 = 1_000_000;
const SERVICE: ServiceId = ServiceId::from_bytes([7; 16]);

fn at(ms: u64) -> Moment {
    Moment::from_micros(ms * 1_000)
}

fn slot(number: u32) -> Slot {
    Slot::new(number)
}

fn part(index: usize) -> Bytes {
    Bytes::from(format!("part {index}"))
}

fn manifest(parts: usize) -> Manifest {
    let block = BlockRef { view: View::new(1, slot(1)), height: Height::new(9), hash: Digest::of(b"block") };
    let chunks = (0..parts).map(|index| Chunk::of(&part(index))).collect();
    let digest = Digest::of(b"state");
    Manifest {
        service: SERVICE,
        block,
        log_time: LogTime::from_millis(1),
        configuration: configuration(),
        digest,
        chunks,
    }
}

fn requests(transfer: &mut Transfer, now: Moment) -> Vec<(Slot, Digest)> {
    let mut requested = Vec::new();
    while let Some(step) = transfer.next(now) {
        let TransferStep::Request(peer, digest) = step else { panic!("{step:?}") };
        requested.push((peer, digest));
    }
    requested
}

#[test]
fn transfer_uses_all_peers_within_its_window() {
    let manifest = manifest(9);
    let mut transfer = Transfer::new(manifest.reference(), SERVICE, [slot(1), slot(3)], SECOND);
    assert_eq!(requests(&mut transfer, at(0)), [(slot(1), manifest.reference().manifest)]);
    transfer.on_reply(at(1), slot(1), manifest.reference().manifest, Some(manifest.encode()), |_| false);
    let (mut arrived, mut sources) = (0, BTreeSet::new());
    while arrived < 9 {
        let requested = requests(&mut transfer, at(1));
        assert!(requested.len() <= IN_FLIGHT && !requested.is_empty());
        for (peer, digest) in requested {
            sources.insert(peer);
            let bytes = (0..9).map(part).find(|bytes| Digest::of(bytes) == digest).expect("a chunk of the snapshot");
            assert_eq!(transfer.on_reply(at(1), peer, digest, Some(bytes.clone()), |_| false), Some((digest, bytes)));
            transfer.on_stored(digest);
            arrived += 1;
        }
    }
    assert_eq!(sources, BTreeSet::from([slot(1), slot(3)]));
    assert_eq!(transfer.progress(), (9, 9));
    assert_eq!(transfer.next(at(2)), Some(TransferStep::Install(Arc::new(manifest))));
}

#[test]
fn resumed_transfer_requests_only_missing_chunks() {
    let manifest = manifest(5);
    let mut transfer = Transfer::new(manifest.reference(), SERVICE, [slot(1)], SECOND);
    requests(&mut transfer, at(0));
    let absent = Chunk::of(&part(3)).digest;
    transfer.on_reply(at(1), slot(1), manifest.reference().manifest, Some(manifest.encode()), |chunk| chunk != absent);
    assert_eq!(requests(&mut transfer, at(1)), [(slot(1), absent)]);
}

/// Returns a transfer that has received its manifest from the first of `peers`.
fn with_manifest(manifest: &Manifest, peers: &[u32]) -> Transfer {
    let peers: Vec<Slot> = peers.iter().copied().map(slot).collect();
    let mut transfer = Transfer::new(manifest.reference(), SERVICE, peers.clone(), SECOND);
    let digest = manifest.reference().manifest;
    assert_eq!(requests(&mut transfer, at(0)), [(peers[0], digest)]);
    transfer.on_reply(at(0), peers[0], digest, Some(manifest.encode()), |_| false);
    transfer
}

#[test]
fn corrupt_chunk_is_requested_from_another_peer() {
    let manifest = manifest(1);
    let mut transfer = with_manifest(&manifest, &[1, 3]);
    let chunk = manifest.chunks[0].digest;
    assert_eq!(requests(&mut transfer, at(1)), [(slot(1), chunk)]);
    assert_eq!(transfer.on_reply(at(1), slot(1), chunk, Some(Bytes::from_static(b"corrupt")), |_| false), None);
    assert_eq!(requests(&mut transfer, at(2)), [(slot(3), chunk)]);
    // The peer announces the snapshot again.
    transfer.add_source(slot(1));
    assert_eq!(transfer.on_reply(at(3), slot(3), chunk, None, |_| false), None);
    assert_eq!(transfer.next(at(3)), Some(TransferStep::Fail));
    assert!(!transfer.had_timeout());
}

#[test]
fn transfer_fails_after_trying_each_silent_peer() {
    let manifest = manifest(1);
    let mut transfer = Transfer::new(manifest.reference(), SERVICE, [slot(1), slot(3)], SECOND);
    let mut now = at(0);
    let mut sources = Vec::new();
    loop {
        match transfer.next(now) {
            Some(TransferStep::Request(peer, _)) => sources.push((peer, now)),
            Some(TransferStep::Fail) => break,
            Some(step @ TransferStep::Install(_)) => panic!("{step:?}"),
            None => now = transfer.deadline(),
        }
    }
    assert_eq!(sources, [(slot(1), at(0)), (slot(3), at(1_000))]);
    assert_eq!((now, transfer.had_timeout()), (at(2_000), true));
}

#[test]
fn timeout_moves_all_requests_to_other_peers() {
    let manifest = manifest(2 * IN_FLIGHT);
    let mut transfer = with_manifest(&manifest, &[1, 3]);
    let first = requests(&mut transfer, at(10));
    for (peer, digest) in first.iter().filter(|(peer, _)| *peer == slot(3)) {
        let bytes = (0..2 * IN_FLIGHT).map(part).find(|bytes| Digest::of(bytes) == *digest);
        assert!(transfer.on_reply(at(500), *peer, *digest, bytes, |_| false).is_some());
        transfer.on_stored(*digest);
    }
    requests(&mut transfer, at(500));
    // Peer 1 last replied with the manifest, before its outstanding requests were sent.
    assert_eq!(transfer.deadline(), at(1_010));
    let again = requests(&mut transfer, at(1_010));
    assert!(!again.is_empty() && again.iter().all(|(peer, _)| *peer == slot(3)), "{again:?}");
    assert_eq!(transfer.deadline(), at(1_500), "peer 3 last replied at 500 ms");
}

#[test]
fn disconnect_moves_requests_to_other_peers() {
    let manifest = manifest(IN_FLIGHT);
    let mut transfer = with_manifest(&manifest, &[1, 3]);
    let first_peers_chunks: Vec<Digest> = requests(&mut transfer, at(10))
        .into_iter()
        .filter(|(peer, _)| *peer == slot(1))
        .map(|(_, chunk)| chunk)
        .collect();
    transfer.on_disconnected(slot(1));
    let again = requests(&mut transfer, at(11));
    assert!(
        !again.is_empty() && again.iter().all(|(peer, chunk)| *peer == slot(3) && first_peers_chunks.contains(chunk))
    );
    // The last source is kept.
    transfer.on_disconnected(slot(3));
    assert_eq!(transfer.next(at(12)), None);
}

#[test]
fn slow_but_responsive_peer_does_not_time_out() {
    let manifest = manifest(IN_FLIGHT);
    let mut transfer = with_manifest(&manifest, &[1]);
    let requested = requests(&mut transfer, at(0));
    assert_eq!(requested.len(), IN_FLIGHT);
    for (index, (peer, digest)) in requested.into_iter().enumerate() {
        let now = at(900 * (index as u64 + 1));
        assert_eq!(transfer.next(now), None, "the transfer keeps waiting");
        let bytes = (0..IN_FLIGHT).map(part).find(|bytes| Digest::of(bytes) == digest);
        assert!(transfer.on_reply(now, peer, digest, bytes, |_| false).is_some());
        transfer.on_stored(digest);
    }
    assert_eq!(transfer.next(at(4_000)), Some(TransferStep::Install(Arc::new(manifest))));
}

#[test]
fn source_added_later_is_used() {
    let manifest = manifest(2 * IN_FLIGHT);
    let mut transfer = with_manifest(&manifest, &[1]);
    assert!(requests(&mut transfer, at(0)).iter().all(|(peer, _)| *peer == slot(1)));
    transfer.add_source(slot(3));
    let again = requests(&mut transfer, at(1_000));
    assert_eq!(again.len(), IN_FLIGHT);
    assert!(again.iter().all(|(peer, _)| *peer == slot(3)), "{again:?}");
}

#[test]
fn late_reply_is_used_and_restores_its_peer() {
    let manifest = manifest(3 * IN_FLIGHT);
    let mut transfer = with_manifest(&manifest, &[1, 3]);
    let requested = requests(&mut transfer, at(0));
    let chunk_from = |slot: Slot| requested.iter().find(|(peer, _)| *peer == slot).expect("both peers got a request").1;
    let bytes_of = |digest: Digest| (0..3 * IN_FLIGHT).map(part).find(|bytes| Digest::of(bytes) == digest);
    transfer.on_reply(at(500), slot(3), chunk_from(slot(3)), bytes_of(chunk_from(slot(3))), |_| false);
    transfer.on_stored(chunk_from(slot(3)));
    let second = requests(&mut transfer, at(1_000));
    let late = chunk_from(slot(1));
    let bytes = bytes_of(late);
    let before = transfer.progress();
    assert!(transfer.on_reply(at(1_001), slot(1), late, bytes.clone(), |_| false).is_some());
    transfer.on_stored(late);
    assert_eq!(transfer.progress(), (before.0 + 1, before.1));
    assert_eq!(transfer.on_reply(at(1_002), slot(3), late, bytes, |_| false), None, "the chunk is already stored");
    let mut later_requests = requests(&mut transfer, at(1_002));
    for (peer, digest) in second {
        transfer.on_reply(at(1_003), peer, digest, bytes_of(digest), |_| false);
        transfer.on_stored(digest);
        later_requests.extend(requests(&mut transfer, at(1_003)));
    }
    assert!(later_requests.iter().any(|(peer, _)| *peer == slot(1)), "{later_requests:?}");
}

#[test]
fn manifest_of_another_service_fails_the_transfer() {
    let other = Manifest { service: ServiceId::from_bytes([8; 16]), ..manifest(1) };
    let mut transfer = Transfer::new(other.reference(), SERVICE, [slot(1), slot(3)], SECOND);
    requests(&mut transfer, at(0));
    transfer.on_reply(at(1), slot(1), other.reference().manifest, Some(other.encode()), |_| false);
    assert_eq!(transfer.next(at(1)), Some(TransferStep::Fail));
}
