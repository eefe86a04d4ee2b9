//! Tests of a transfer with slow, silent and faulty peers.

use lockstep_types::{BlockRef, Height, LogTime, View};

use super::*;
use crate::snapshot_files::manifest::tests::configuration;
use crate::snapshots::LOOKUPS_PER_POLL;

const SECOND: u64 = 1_000_000;
const LEADER: u32 = 2;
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
        sheet_chunks: None,
    }
}

/// Takes all steps that are due, on a disk that needs no time. Returns the requests.
fn requests(transfer: &mut Transfer, now: Moment) -> Vec<(Slot, Digest)> {
    let mut requested = Vec::new();
    loop {
        match transfer.next(now, Some(slot(LEADER))) {
            Some(TransferStep::Request(peer, digest)) => requested.push((peer, digest)),
            Some(TransferStep::Store(chunks)) => transfer.on_stored(&digests(&chunks)),
            Some(TransferStep::Install) | None => return requested,
            Some(TransferStep::Fail) => panic!("the transfer failed"),
        }
    }
}

fn digests(chunks: &[(Digest, Bytes)]) -> Vec<Digest> {
    chunks.iter().map(|(digest, _)| *digest).collect()
}

/// Delivers the correct reply to a request.
fn reply(transfer: &mut Transfer, now: Moment, (peer, digest): (Slot, Digest)) {
    let bytes = (0..).map(part).find(|bytes| Digest::of(bytes) == digest);
    transfer.on_reply(now, peer, digest, bytes, |_| false);
}

fn count(requested: &[(Slot, Digest)], peer: u32) -> usize {
    requested.iter().filter(|(other, _)| *other == slot(peer)).count()
}

#[test]
fn transfer_uses_all_peers_within_their_windows() {
    let manifest = manifest(4 * IN_FLIGHT);
    let mut transfer = with_manifest(&manifest, &[1, 3]);
    for _ in 0..2 {
        let requested = requests(&mut transfer, at(1));
        assert_eq!((count(&requested, 1), count(&requested, 3)), (IN_FLIGHT, IN_FLIGHT));
        requested.into_iter().for_each(|request| reply(&mut transfer, at(1), request));
    }
    assert_eq!(requests(&mut transfer, at(1)), []);
    assert_eq!(transfer.progress(), (4 * IN_FLIGHT, 4 * IN_FLIGHT));
    assert_eq!(transfer.next(at(2), None), Some(TransferStep::Install));
    assert_eq!(transfer.manifest(), Some(&Arc::new(manifest)));
}

#[test]
fn leader_serves_little_unless_it_is_the_only_source() {
    let mut transfer = with_manifest(&manifest(100), &[LEADER, 3]);
    let requested = requests(&mut transfer, at(1));
    assert_eq!((count(&requested, LEADER), count(&requested, 3)), (1, IN_FLIGHT));
    transfer.on_disconnected(slot(3));
    assert_eq!(requests(&mut transfer, at(2)).len(), LEADER_IN_FLIGHT - 1);
}

#[test]
fn slow_disk_gets_groups_and_bounds_the_chunks_in_memory() {
    let mut transfer = with_manifest(&manifest(100), &[1, 3]);
    let (mut fetched, mut groups) = (0, Vec::new());
    while let Some(step) = transfer.next(at(1), None) {
        match step {
            TransferStep::Request(peer, digest) => {
                fetched += 1;
                reply(&mut transfer, at(1), (peer, digest));
            }
            TransferStep::Store(chunks) => groups.push(digests(&chunks)),
            step => panic!("{step:?}"),
        }
    }
    assert_eq!((fetched, groups.len(), transfer.progress()), (CHUNKS_IN_MEMORY, 1, (0, 100)));
    assert_eq!(transfer.deadline(), NEVER, "no peer is to blame");
    transfer.on_stored(&groups[0]);
    assert!(matches!(transfer.next(at(2), None), Some(TransferStep::Store(chunks)) if chunks.len() == GROUP_CHUNKS));
}

#[test]
fn unrequested_chunks_cannot_exceed_the_memory() {
    let manifest = manifest(100);
    let mut transfer = with_manifest(&manifest, &[1]);
    manifest.chunks.iter().for_each(|chunk| reply(&mut transfer, at(1), (slot(1), chunk.digest)));
    assert_eq!(requests(&mut transfer, at(1)).len(), IN_FLIGHT);
    assert_eq!(transfer.progress(), (CHUNKS_IN_MEMORY, 100));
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

#[test]
fn long_manifest_is_examined_a_part_at_a_time() {
    let manifest = manifest(3 * LOOKUPS_PER_POLL);
    let last = manifest.chunks.last().unwrap().digest;
    let lookups = std::cell::Cell::new(0);
    let is_on_disk = |chunk| {
        lookups.set(lookups.get() + 1);
        chunk != last
    };
    let mut transfer = Transfer::new(manifest.reference(), SERVICE, [slot(1)], SECOND);
    transfer.on_manifest(manifest.clone(), is_on_disk);
    for _ in 0..2 {
        assert_eq!(lookups.take(), LOOKUPS_PER_POLL);
        assert!(transfer.next(at(1), None).is_none() && transfer.deadline() <= at(1));
        assert_eq!(transfer.loadable(&manifest.chunks[2 * LOOKUPS_PER_POLL..]), 0);
        transfer.look_ahead(is_on_disk);
    }
    assert_eq!(requests(&mut transfer, at(1)), [(slot(1), last)]);
    reply(&mut transfer, at(1), (slot(1), last));
    requests(&mut transfer, at(1));
    assert_eq!(transfer.next(at(1), None), Some(TransferStep::Install));
}

#[test]
fn chunk_that_occurs_twice_is_fetched_once() {
    let mut manifest = manifest(2);
    manifest.chunks.push(manifest.chunks[0]);
    let mut transfer = with_manifest(&manifest, &[1]);
    let requested = requests(&mut transfer, at(1));
    assert_eq!(requested.len(), 2);
    requested.into_iter().for_each(|request| reply(&mut transfer, at(1), request));
    requests(&mut transfer, at(1));
    assert_eq!(transfer.next(at(1), None), Some(TransferStep::Install));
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
    transfer.on_reply(at(1), slot(1), chunk, Some(Bytes::from_static(b"corrupt")), |_| false);
    assert_eq!(requests(&mut transfer, at(2)), [(slot(3), chunk)]);
    // The peer announces the snapshot again.
    transfer.add_source(slot(1));
    transfer.on_reply(at(3), slot(3), chunk, None, |_| false);
    assert_eq!(transfer.next(at(3), None), Some(TransferStep::Fail));
    assert!(!transfer.had_timeout());
}

#[test]
fn peers_that_each_have_half_of_the_chunks_complete_a_transfer() {
    let manifest = manifest(60);
    let mut transfer = with_manifest(&manifest, &[1, 3]);
    let holder = |digest: Digest| slot(if digest.as_bytes()[0].is_multiple_of(2) { 1 } else { 3 });
    while transfer.progress().0 < 60 {
        for (peer, digest) in requests(&mut transfer, at(1)) {
            if holder(digest) == peer {
                reply(&mut transfer, at(1), (peer, digest));
            } else {
                transfer.on_reply(at(1), peer, digest, None, |_| false);
            }
        }
    }
    assert_eq!(transfer.next(at(1), None), Some(TransferStep::Install));
}

#[test]
fn transfer_fails_after_trying_each_silent_peer() {
    let manifest = manifest(1);
    let mut transfer = Transfer::new(manifest.reference(), SERVICE, [slot(1), slot(3)], SECOND);
    let mut now = at(0);
    let mut sources = Vec::new();
    loop {
        match transfer.next(now, None) {
            Some(TransferStep::Request(peer, _)) => sources.push((peer, now)),
            Some(TransferStep::Fail) => break,
            Some(step @ (TransferStep::Store(_) | TransferStep::Install)) => panic!("{step:?}"),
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
    first.into_iter().filter(|(peer, _)| *peer == slot(3)).for_each(|request| reply(&mut transfer, at(500), request));
    requests(&mut transfer, at(500));
    // Peer 1 last replied with the manifest, before its outstanding requests were sent.
    assert_eq!(transfer.deadline(), at(1_010));
    let again = requests(&mut transfer, at(1_010));
    assert_eq!((count(&again, 1), count(&again, 3)), (0, IN_FLIGHT));
    assert_eq!(transfer.deadline(), at(2_010));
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
    assert_eq!(transfer.next(at(12), None), None);
}

#[test]
fn slow_but_responsive_peer_does_not_time_out() {
    let manifest = manifest(IN_FLIGHT);
    let mut transfer = with_manifest(&manifest, &[1]);
    let requested = requests(&mut transfer, at(0));
    assert_eq!(requested.len(), IN_FLIGHT);
    for (index, request) in requested.into_iter().enumerate() {
        let now = at(900 * (index as u64 + 1));
        assert_eq!(requests(&mut transfer, now), [], "the transfer keeps waiting");
        reply(&mut transfer, now, request);
    }
    requests(&mut transfer, at(10_000));
    assert_eq!(transfer.next(at(10_000), None), Some(TransferStep::Install));
    assert_eq!(transfer.manifest(), Some(&Arc::new(manifest)));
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
    let request_to = |slot: Slot| *requested.iter().find(|(peer, _)| *peer == slot).expect("both peers got a request");
    reply(&mut transfer, at(500), request_to(slot(3)));
    assert_eq!(count(&requests(&mut transfer, at(1_000)), 1), 0);
    let (_, late) = request_to(slot(1));
    reply(&mut transfer, at(1_001), (slot(1), late));
    reply(&mut transfer, at(1_001), (slot(3), late));
    assert!(count(&requests(&mut transfer, at(1_001)), 1) > 0);
    assert_eq!(transfer.progress(), (2, 3 * IN_FLIGHT), "the second copy is ignored");
}

#[test]
fn manifest_of_another_service_fails_the_transfer() {
    let other = Manifest { service: ServiceId::from_bytes([8; 16]), ..manifest(1) };
    let mut transfer = Transfer::new(other.reference(), SERVICE, [slot(1), slot(3)], SECOND);
    requests(&mut transfer, at(0));
    transfer.on_reply(at(1), slot(1), other.reference().manifest, Some(other.encode()), |_| false);
    assert_eq!(transfer.next(at(1), None), Some(TransferStep::Fail));
}

#[test]
fn chunks_become_loadable_in_the_order_of_the_manifest() {
    let manifest = manifest(100);
    let mut transfer = with_manifest(&manifest, &[1]);
    let mut requested = requests(&mut transfer, at(1));
    let late = requested.remove(3);
    requested.into_iter().for_each(|request| reply(&mut transfer, at(1), request));
    assert_eq!(transfer.loadable(&manifest.chunks), 0, "none is on the disk yet");
    requests(&mut transfer, at(1));
    assert_eq!(transfer.loadable(&manifest.chunks), 3);
    reply(&mut transfer, at(1), late);
    requests(&mut transfer, at(1));
    assert_eq!(transfer.loadable(&manifest.chunks), IN_FLIGHT);
}
