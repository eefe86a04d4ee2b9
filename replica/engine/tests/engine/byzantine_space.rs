//! The disks of a Byzantine service, and the snapshots that free them.

use std::fs;

use lockstep_engine::{EngineOptions, Event, FrameRefusal, PeerMessage, Resources};
use lockstep_proof::Request;
use lockstep_types::kv::KvRequest;
use lockstep_types::{Change, Command, Epoch, FailureCode, Height, Outcome};

use crate::group::byzantine::{ADMIN, Session, signer};
use crate::group::{Group, slot};

const SEGMENT_BYTES: u64 = 256 << 10;
const SMALL: u64 = 8 * SEGMENT_BYTES;
const LARGE: u64 = 1 << 30;

fn start(snapshot_bytes: u64) -> (Group, Session) {
    let wal = lockstep_wal::Options { segment_bytes: SEGMENT_BYTES };
    let mut group = Group::stopped_byzantine(EngineOptions { wal, block_bytes: 64 << 10, ..EngineOptions::default() });
    group.genesis.snapshot_bytes = snapshot_bytes;
    group.genesis = lockstep_proof::AdminPin::seal(group.genesis.clone(), &signer(ADMIN).public_key());
    (1..=4).for_each(|number| group.up(number));
    let session = group.open_session(2, ADMIN);
    (group, session)
}

fn put(key: &'static str, bytes: usize) -> KvRequest {
    KvRequest::Put { key: key.into(), value: vec![7; bytes].into() }
}

fn used_bytes(group: &Group, number: u32) -> u64 {
    fs::read_dir(group.folder(number)).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum()
}

/// Runs for 10 ms on volumes that have this much space for the replicas' files. Panics if one overflows. A replica with
/// 0 claims to have no space, whatever it writes.
fn run_on(group: &mut Group, volumes: [u64; 4]) {
    for (number, volume) in (1..).zip(volumes) {
        let used = used_bytes(group, number);
        assert!(used <= volume || volume == 0, "r{number} has filled its disk");
        let spares = group.hosts[&slot(number)].up.as_ref().unwrap().writer.allocator().spares();
        let (active_segment, spare_segments) = if volume == 0 { (0, 0) } else { spares };
        let disk_free_bytes = volume.saturating_sub(used);
        let resources = Resources { disk_free_bytes, active_segment, spare_segments, ..Resources::default() };
        group.deliver(number, Event::Measured(resources));
    }
    group.run_for_ms(10);
}

fn ask(group: &mut Group, volumes: [u64; 4], request: Request) -> Result<Outcome, FrameRefusal> {
    let frame = group.frame(ADMIN, &[request]);
    let token = group.submit(2, &frame);
    while !group.byzantine.receipts.contains_key(&token) {
        run_on(group, volumes);
    }
    group.outcomes(2, token).map(|mut outcomes| outcomes.remove(0))
}

fn succeeds(group: &mut Group, volumes: [u64; 4], request: Request) {
    let outcome = ask(group, volumes, request);
    assert!(matches!(outcome, Ok(Outcome::Replied { .. })), "{outcome:?}");
}

#[test]
fn writes_within_the_quota_cannot_fill_the_disks_whatever_the_leader_claims() {
    for of_leader in [SMALL, LARGE, 0] {
        let (mut group, mut session) = start(LARGE);
        // The log outruns the snapshots.
        group.hosts.values_mut().for_each(|host| host.job_interval = 150);
        for _ in 0..60 {
            succeeds(&mut group, [of_leader, SMALL, SMALL, SMALL], session.next(put("k", 60_000)));
        }
    }
}

#[test]
fn reads_and_refused_writes_leave_space_for_deletes_and_the_service_resumes() {
    let (mut group, mut session) = start(LARGE);
    group.signed_puts(2, &mut session, 1);
    // Another program has taken all but one segment, and no snapshot fits.
    let full = [used_bytes(&group, 2) + SEGMENT_BYTES + 4096; 4];
    group.hosts.values_mut().for_each(|host| host.full = true);
    (0..400).for_each(|_| run_on(&mut group, full));
    let refused = ask(&mut group, full, session.next(put("new", 100)));
    assert_eq!(refused, Ok(Outcome::Failed { failure: FailureCode::DiskFull.into() }));
    let read = Request::Query(KvRequest::Get { key: "k".into() }.encode());
    let reads = (0..100).take_while(|_| ask(&mut group, full, read.clone()).is_ok()).count();
    assert!((1..100).contains(&reads), "{reads} reads");
    succeeds(&mut group, full, session.next(KvRequest::Delete { key: "k".into() }));
    let write = session.next(put("new", 60_000));
    assert_eq!(ask(&mut group, full, write.clone()), Err(FrameRefusal::Overloaded));

    group.hosts.values_mut().for_each(|host| host.full = false);
    (0..200).for_each(|_| run_on(&mut group, [SMALL; 4]));
    succeeds(&mut group, [SMALL; 4], write);
}

#[test]
fn log_that_waits_for_space_is_still_compacted_and_keeps_its_history() {
    let (mut group, mut session) = start(LARGE);
    group.signed_change(2, Change::AddStandby { replica: signer(5).public_key().replica_id() });
    (0..10).for_each(|_| succeeds(&mut group, [LARGE; 4], session.next(put("k", 60_000))));
    group.signed(2, ADMIN, Request::Command(Command::Snapshot)).unwrap();
    group.until_quiescent();
    group.hosts.get_mut(&slot(4)).unwrap().stalled = true;
    group.signed_puts(2, &mut session, 1);
    run_on(&mut group, [LARGE, LARGE, LARGE, 0]);
    assert!(!group.folder(4).join(lockstep_wal::segment_file(1)).exists());
    group.down(4);
    group.up(4);
    assert_eq!(group.history(4).newest().epoch(), Epoch::new(2));
}

/// Makes the leader ask for a snapshot on the word of r4. The restart saves waiting for the pause between two of them.
fn force_snapshot(group: &mut Group) {
    (1..=4).for_each(|number| group.down(number));
    (1..=4).for_each(|number| group.up(number));
    group.until_ready(&[1, 2, 3, 4]);
    group.until_quiescent();
    request_snapshot(group);
}

fn request_snapshot(group: &mut Group) {
    let head = group.status(2).head;
    let message = PeerMessage::Snapshots { kept: Vec::new(), wants_reply: false, wants_snapshot: true };
    group.deliver(group.leader().unwrap(), Event::Peer { from: slot(4), epoch: Epoch::FIRST, message });
    group.until("the snapshot is agreed", |group| group.status(2).snapshots.agreed > Some(head));
    group.run_for_ms(200);
}

#[test]
fn snapshots_that_other_members_ask_for_do_not_drop_the_log() {
    let (mut group, _) = start(LARGE);
    (0..5).for_each(|_| force_snapshot(&mut group));
    assert!((1..=4).all(|number| group.status(number).snapshots.log_begins_above == Height::ZERO));
    assert_eq!(group.manifests(2).len(), 1);

    for _ in 0..2 {
        group.signed(2, ADMIN, Request::Command(Command::Snapshot)).unwrap();
        group.run_for_ms(200);
    }
    let base = group.status(2).snapshots.log_begins_above;
    assert!(base > Height::ZERO, "the admin's snapshots count");
    (0..3).for_each(|_| force_snapshot(&mut group));
    assert_eq!(group.status(2).snapshots.log_begins_above, base);
}

#[test]
fn snapshots_that_other_members_ask_for_do_not_prevent_compaction() {
    let (mut group, mut session) = start(500_000);
    // Each request restarts the interval before it has passed.
    for is_compacted in [false, false, false, true] {
        (0..5).for_each(|_| succeeds(&mut group, [LARGE; 4], session.next(put("k", 60_000))));
        request_snapshot(&mut group);
        assert_eq!(group.status(2).snapshots.log_begins_above > Height::ZERO, is_compacted);
    }
}
