//! Tests of snapshots with latent corruption that a peer requests before a scrub has found it. The peer must still get
//! a usable snapshot.

use std::fs;
use std::path::PathBuf;

use crate::group::volume::Condition;
use crate::group::{Group, slot, with_laggard};
use lockstep_engine::snapshot_files::manifest::{chunk_file, is_manifest};
use lockstep_engine::{Event, PeerMessage};
use lockstep_types::{Digest, Epoch, Height};

/// Two surviving replicas, of which `laggard` needs a snapshot from `source`. No new snapshot can be taken until it has
/// one, because there is no quorum.
struct Pair {
    group: Group,
    source: u32,
    laggard: u32,
}

impl Pair {
    /// Creates the pair. The lagging replica is still down and has also missed the writes of `more`.
    fn after(more: impl FnOnce(&mut Group, u32)) -> Pair {
        let (mut group, laggard) = with_laggard();
        let (source, other) = group.leader_and_other(laggard);
        more(&mut group, source);
        group.until_quiescent_except(laggard);
        group.down(other);
        Pair { group, source, laggard }
    }

    /// Corrupts a chunk that both snapshots share. Returns the pair, the chunk's file and its original contents.
    fn with_corrupt_shared_chunk() -> (Pair, PathBuf, Vec<u8>) {
        let pair = Pair::after(|group, leader| {
            (0..4).for_each(|number| group.put(leader, format!("large {number}"), 1 << 19));
            group.write(80);
        });
        let kept = pair.group.manifests(pair.source);
        let shared = kept[0].chunks.iter().find(|chunk| kept[1].chunks.contains(chunk));
        let file = pair.group.folder(pair.source).join(chunk_file(shared.expect("the snapshots share a chunk").digest));
        let before = fs::read(&file).unwrap();
        fs::write(&file, b"rot").unwrap();
        (pair, file, before)
    }

    /// Waits until the lagging replica has installed a snapshot and the pair commits again. Returns the height of that
    /// snapshot.
    fn install_and_commit(&mut self) -> Option<Height> {
        self.group
            .until("a snapshot is installed", |group| group.status(self.laggard).snapshots.counters.installed == 1);
        let installed = self.group.status(self.laggard).snapshots.newest;
        self.group.until("the two replicas have a leader", |group| group.leader().is_some());
        self.group.write(1);
        installed
    }
}

/// Corrupts a chunk that only the newest snapshot has. Returns its digest and the height of the older snapshot.
fn corrupt_newest(group: &Group, number: u32) -> (Digest, Height) {
    let [older, newest] = &group.manifests(number)[..] else { panic!("expected two snapshots") };
    let own = newest.chunks.iter().find(|chunk| !older.chunks.contains(chunk)).expect("the snapshots differ");
    fs::write(group.folder(number).join(chunk_file(own.digest)), b"rot").unwrap();
    (own.digest, older.block.height)
}

#[test]
fn unreadable_offer_falls_back_to_older_snapshot() {
    let mut pair = Pair::after(|_, _| {});
    let (_, older) = corrupt_newest(&pair.group, pair.source);
    pair.group.up(pair.laggard);
    assert_eq!(pair.install_and_commit(), Some(older));
}

#[test]
fn corrupt_manifest_is_served_from_memory() {
    let mut pair = Pair::after(|_, _| {});
    let newest = pair.group.status(pair.source).snapshots.newest;
    for file in pair.group.files(pair.source, is_manifest) {
        fs::write(pair.group.folder(pair.source).join(file), b"rot").unwrap();
    }
    pair.group.up(pair.laggard);
    assert_eq!(pair.install_and_commit(), newest);
}

#[test]
fn corrupt_shared_chunk_is_rewritten_from_state() {
    let (mut pair, file, before) = Pair::with_corrupt_shared_chunk();
    pair.group.up(pair.laggard);
    pair.install_and_commit();
    assert_eq!(fs::read(&file).unwrap(), before);
}

#[test]
fn chunk_repair_is_retried_once_there_is_space() {
    let (mut pair, file, before) = Pair::with_corrupt_shared_chunk();
    pair.group.set_disk(pair.source, Condition::LowSpace);
    pair.group.up(pair.laggard);
    (0..15_000).for_each(|_| pair.group.turn());
    assert_eq!(
        pair.group.status(pair.source).snapshots.newest,
        None,
        "the source has detected the damage and has no snapshot to offer"
    );
    pair.group.set_disk(pair.source, Condition::Healthy);
    pair.install_and_commit();
    assert_eq!(fs::read(&file).unwrap(), before);
}

#[test]
fn damage_found_while_serving_is_repaired_by_a_peer() {
    let mut group = Group::start(3);
    group.write(60);
    group.until_quiescent();
    let before = group.status(1).snapshots.newest;
    let (digest, _) = corrupt_newest(&group, 1);
    group.deliver(1, Event::Peer { from: slot(2), epoch: Epoch::FIRST, message: PeerMessage::FetchChunk { digest } });
    let path = group.folder(1).join(chunk_file(digest));
    group.until("the chunk is intact", |_| Digest::of(&fs::read(&path).unwrap()) == digest);
    group.run_for_ms(20_000);
    assert_eq!(group.status(1).snapshots.agreed, before, "no new snapshot is needed");
}

#[test]
fn chunk_that_no_peer_has_triggers_new_snapshot() {
    let mut group = Group::start(3);
    group.write(60);
    group.until_quiescent();
    let damaged = group.status(1).snapshots.newest;
    // The older snapshot can still be offered, so no chunk is repaired from the state. No client writes either.
    let [(digest, _), ..] = [1, 2, 3].map(|number| corrupt_newest(&group, number));
    group.deliver(1, Event::Peer { from: slot(2), epoch: Epoch::FIRST, message: PeerMessage::FetchChunk { digest } });
    group.until("a newer snapshot is agreed on", |group| group.status(1).snapshots.agreed > damaged);
}
