//! Snapshots that rot under a replica that runs, and that a peer asks for before any scrub: it gets one all the same.

mod group;

use std::fs;
use std::path::PathBuf;

use group::volume::Condition;
use group::{Group, slot, with_laggard};
use lockstep_engine::snapshots::manifest::{chunk_file, is_manifest};
use lockstep_engine::{Event, PeerMessage};
use lockstep_types::{Digest, Epoch, Height};

/// Of two that are left one needs a snapshot of the other: nobody can take another before.
struct Pair {
    group: Group,
    source: u32,
    away: u32,
}

impl Pair {
    /// The laggard is still down, and has missed what `more` writes, too.
    fn after(more: impl FnOnce(&mut Group, u32)) -> Pair {
        let (mut group, away) = with_laggard();
        let (source, other) = group.beside(away);
        more(&mut group, source);
        group.quiet_but(away);
        group.down(other);
        Pair { group, source, away }
    }

    /// A chunk of both snapshots has rotted. Gives its file, and what that held.
    fn with_a_shared_chunk_rotten() -> (Pair, PathBuf, Vec<u8>) {
        let pair = Pair::after(|group, leader| {
            (0..4).for_each(|number| group.put(leader, format!("large {number}"), 1 << 19));
            group.write(80);
        });
        let kept = pair.group.manifests(pair.source);
        let shared = kept[0].chunks.iter().find(|chunk| kept[1].chunks.contains(chunk));
        let file = pair.group.folder(pair.source).join(chunk_file(shared.expect("not all was written since").digest));
        let before = fs::read(&file).unwrap();
        fs::write(&file, b"rot").unwrap();
        (pair, file, before)
    }

    /// The laggard installs a snapshot, and the two commit again. Gives its height.
    fn goes_on(&mut self) -> Option<Height> {
        self.group.until("it installs", |group| group.status(self.away).snapshots.counters.installed == 1);
        let installed = self.group.status(self.away).snapshots.newest;
        self.group.until("the two of them lead", |group| group.leader().is_some());
        self.group.write(1);
        installed
    }
}

/// Lets a chunk rot that only the newest snapshot has. Gives it, and the height of the older one.
fn rot_newest(group: &Group, number: u32) -> (Digest, Height) {
    let [older, newest] = &group.manifests(number)[..] else { panic!("two are kept") };
    let own = newest.chunks.iter().find(|chunk| !older.chunks.contains(chunk)).expect("something was written since");
    fs::write(group.folder(number).join(chunk_file(own.digest)), b"rot").unwrap();
    (own.digest, older.block.height)
}

#[test]
fn offered_snapshot_that_cannot_be_read_gives_way_to_the_older_one() {
    let mut pair = Pair::after(|_, _| {});
    let (_, older) = rot_newest(&pair.group, pair.source);
    pair.group.up(pair.away);
    assert_eq!(pair.goes_on(), Some(older));
}

#[test]
fn manifest_whose_file_has_rotted_is_served_from_memory() {
    let mut pair = Pair::after(|_, _| {});
    let newest = pair.group.status(pair.source).snapshots.newest;
    for file in pair.group.files(pair.source, is_manifest) {
        fs::write(pair.group.folder(pair.source).join(file), b"rot").unwrap();
    }
    pair.group.up(pair.away);
    assert_eq!(pair.goes_on(), newest);
}

#[test]
fn chunk_that_all_snapshots_share_is_written_anew_from_the_state_though_nobody_writes() {
    let (mut pair, file, before) = Pair::with_a_shared_chunk_rotten();
    pair.group.up(pair.away);
    pair.goes_on();
    assert_eq!(fs::read(&file).unwrap(), before);
}

#[test]
fn rotten_chunk_that_found_no_room_is_written_anew_once_there_is_some() {
    let (mut pair, file, before) = Pair::with_a_shared_chunk_rotten();
    pair.group.set_disk(pair.source, Condition::Tight);
    pair.group.up(pair.away);
    (0..15_000).for_each(|_| pair.group.turn());
    assert_eq!(pair.group.status(pair.source).snapshots.newest, None, "it knows, and has none to offer");
    pair.group.set_disk(pair.source, Condition::Well);
    pair.goes_on();
    assert_eq!(fs::read(&file).unwrap(), before);
}

#[test]
fn snapshot_found_damaged_while_it_is_served_is_replaced_before_the_next_scrub() {
    let mut group = Group::start(3);
    group.write(60);
    group.quiet();
    let damaged = group.status(1).snapshots.newest;
    // The older one can still be offered, so nothing is mended; and nobody writes.
    let (digest, _) = rot_newest(&group, 1);
    group.take(1, Event::Peer { from: slot(2), epoch: Epoch::FIRST, message: PeerMessage::FetchChunk { digest } });
    group.until("a newer one is agreed on", |group| group.status(1).snapshots.agreed > damaged);
}
