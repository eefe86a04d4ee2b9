//! The Byzantine fault model on real directories. The simulator covers the faulty behaviours at random.

use std::fs;

use bytes::Bytes;
use lockstep_bft::{Fault, Message, Status};
use lockstep_engine::{EngineOptions, Event, FrameRefusal, PeerMessage, Resources, key};
use lockstep_proof::{Ballot, Certificate, EpochChange, Request, SecretKey, Signer, Step, decode_client_keys};
use lockstep_types::kv::KvRequest;
use lockstep_types::{
    BlockRef, Change, Command, Digest, Epoch, FailureCode, Height, Invalid, Outcome, SnapshotRef, View,
};
use lockstep_wal::FileDisk;

use crate::group::byzantine::{ADMIN, put, signer};
use crate::group::machine::EMIT;
use crate::group::{Group, slot, small_segments};

const DONE: Outcome = Outcome::Replied { reply: Bytes::new() };

fn start() -> Group {
    let wal = lockstep_wal::Options { segment_bytes: 256 << 10 };
    Group::byzantine(EngineOptions { wal, block_bytes: 32 << 10, ..EngineOptions::default() })
}

fn failure(outcome: Result<Outcome, FrameRefusal>) -> FailureCode {
    match outcome {
        Ok(Outcome::Failed { failure }) => failure.code,
        other => panic!("{other:?}"),
    }
}

pub fn has_precommit(message: &Message) -> bool {
    matches!(message, Message::Ballots(ballots) if ballots.iter().any(|it| it.ballot.step == Step::Precommit))
}

pub fn run(group: &mut Group, milliseconds: u32) {
    (0..milliseconds).for_each(|_| group.turn());
}

#[test]
fn every_replica_returns_receipts_and_an_idle_service_decides_nothing() {
    let mut group = start();
    let mut session = group.open_session(1, ADMIN);
    (1..=4).for_each(|at| group.signed_puts(at, &mut session, 1));
    assert_eq!(group.version(3), 4);
    run(&mut group, 50);
    let head = group.status(1).head;
    run(&mut group, 2_000);
    assert!((1..=4).all(|number| group.status(number).head == head && group.status(number).leader == Some(slot(1))));
    assert_eq!(group.byzantine.faults, []);
}

#[test]
fn receipt_has_a_quorum_of_signatures_unless_statements_are_lost() {
    let mut group = start();
    let signatures = |group: &mut Group| {
        let frame = group.frame(ADMIN, &[Request::MachineStatus]);
        let token = group.submit(1, &frame);
        group.until("the frame is answered", |group| group.byzantine.receipts.contains_key(&token));
        group.byzantine.receipts.remove(&token).unwrap().unwrap()[0].signatures.len()
    };
    assert_eq!(signatures(&mut group), 3);
    group.byzantine.drops =
        Some(|it| matches!(it, Message::Statement(it) if it.signature.signer != signer(2).public_key()));
    assert_eq!(signatures(&mut group), 2);
}

#[test]
fn next_voter_takes_over_and_stays() {
    let mut group = start();
    let mut session = group.open_session(3, ADMIN);
    group.down(1);
    (2..=4).for_each(|number| group.deliver(number, Event::PeerDisconnected(slot(1))));
    let began = group.now;
    group.signed_puts(3, &mut session, 1);
    assert!(group.now.since(began) < 100_000, "a closed connection needs no timeout");
    group.up(1);
    group.signed_puts(3, &mut session, 2);
    group.until_ready(&[1, 2, 3, 4]);
    assert_eq!((group.leader(), group.version(1)), (Some(2), 3));

    group.deliver(2, Event::HandOver(None));
    group.until("r3 leads", |group| group.leader() == Some(3));
}

#[test]
fn locked_block_survives_a_restart_of_all_replicas() {
    let mut group = start();
    let mut session = group.open_session(1, ADMIN);
    run(&mut group, 50);
    let head = group.status(1).head;
    group.byzantine.drops = Some(has_precommit);
    let frame = group.frame(ADMIN, &[session.next(put())]);
    group.submit(1, &frame);
    run(&mut group, 50);
    assert_eq!(group.status(1).head, head);
    // No replica has the frame any more, except in the block on which it is locked.
    (1..=4).for_each(|number| group.down(number));
    group.byzantine.drops = None;
    (2..=4).for_each(|number| group.up(number));
    assert_eq!(group.version(2), 1);
}

#[test]
fn lagging_replica_installs_a_snapshot_and_votes_again() {
    let mut group = start();
    let mut session = group.open_session(1, ADMIN);
    group.down(4);
    run(&mut group, 600);
    group.signed_puts(2, &mut session, 40);
    group.until("the logs are compacted", |group| {
        (1..=3).all(|it| group.status(it).snapshots.log_begins_above.get() > 9)
    });
    (1..=3).for_each(|number| group.down(number));
    (1..=4).for_each(|number| group.up(number));
    // Snapshots sort by their view first, so this false one has the highest rank and the lowest height.
    let block = BlockRef { view: View::new(u64::MAX, slot(2)), ..BlockRef::GENESIS };
    let kept = vec![SnapshotRef { block, manifest: Digest::ZERO }];
    let message = PeerMessage::Snapshots { kept, wants_reply: false, wants_snapshot: false };
    group.deliver(4, Event::Peer { from: slot(2), epoch: Epoch::FIRST, message });
    group.until_ready(&[1, 2, 3, 4]);
    group.down(2);
    assert_eq!(group.version(4), 40);
    assert_eq!(group.status(4).snapshots.counters.installed, 1);
}

#[test]
fn two_old_keys_cannot_outrun_the_news_of_a_membership_change() {
    let mut group = start();
    group.down(4);
    group.signed_change(1, Change::AddStandby { replica: signer(5).public_key().replica_id() });
    group.up(5);
    group.until("the standby has caught up", |group| group.status(5).head == group.status(1).head);
    group.signed_change(1, Change::Promote { slot: slot(5) });
    let changes = group.history(1).changes_from(Epoch::FIRST).to_vec();
    [1, 2, 3, 5].into_iter().for_each(|number| group.down(number));
    group.up(4);

    let head = Height::new(1_000);
    let status = Status { head, base: head, epoch: Epoch::FIRST, declines: false, wants_block: false };
    let kept = vec![SnapshotRef { block: BlockRef { height: head, ..BlockRef::GENESIS }, manifest: Digest::ZERO }];
    let is_fetching_after = |group: &mut Group, tenths| {
        (0..tenths).any(|_| {
            for from in [1, 2] {
                let message = PeerMessage::Snapshots { kept: kept.clone(), wants_reply: false, wants_snapshot: false };
                group.inject(from, 4, Message::Status(status));
                group.deliver(4, Event::Peer { from: slot(from), epoch: Epoch::FIRST, message });
            }
            run(group, 100);
            group.status(4).snapshots.fetching.is_some()
        })
    };
    assert!(!is_fetching_after(&mut group, 19));
    // The news may be incomplete, so the wait starts again.
    group.inject(3, 4, Message::Epochs(changes));
    assert!(!is_fetching_after(&mut group, 19));
    assert!(is_fetching_after(&mut group, 3), "f+1 voters must suffice while the others are down");
}

#[test]
fn diverged_voter_rebuilds_its_state() {
    let mut group = Group::stopped_byzantine(small_segments());
    let machines: Vec<_> = (1..=4).map(|number| group.up_with_background(number)).collect();
    group.until_ready(&[1, 2, 3, 4]);
    let session = group.open_session(1, ADMIN).id;
    machines[3].miswrite_event();
    let emit = Command::Execute { session, sequence: 1, acknowledged: 0, body: EMIT.into() };
    group.signed(1, ADMIN, Request::Command(emit)).unwrap();
    group.until("the voter rebuilds", |group| group.status(4).divergences.rebuilds == 1);
    group.until_ready(&[4]);
    assert_eq!(group.topics(4), ["right"]);
}

#[test]
fn voter_is_replaced_and_the_history_outlives_compaction() {
    let mut group = start();
    let mut session = group.open_session(2, ADMIN);
    assert_eq!(failure(Ok(group.signed_change(2, Change::Remove { slot: slot(1) }))), FailureCode::ChangeRefused);
    assert_eq!(group.signed_change(2, Change::AddStandby { replica: signer(5).public_key().replica_id() }), DONE);
    group.up(5);
    assert_eq!(group.signed_change(2, Change::Promote { slot: slot(5) }), DONE);
    assert_eq!(group.signed_change(2, Change::Remove { slot: slot(1) }), DONE);
    group.down(1);
    group.signed_puts(2, &mut session, 40);
    (2..=5).for_each(|number| group.down(number));
    (3..=5).for_each(|number| group.up(number));
    assert!(group.status(3).snapshots.log_begins_above > Height::new(9));
    assert_eq!(group.history(3).newest().epoch(), Epoch::new(4));
    assert_eq!(group.version(5), 40);
}

#[test]
fn keys_are_limited_to_their_own_rights_and_sessions() {
    let mut group = start();
    let (client, read) = (signer(50).public_key(), Request::ClientKeys);
    assert_eq!(group.signed(1, 50, read.clone()), Err(FrameRefusal::Unauthorized));
    let add = group.frame(ADMIN, &[Request::AddClientKey(client)]);
    let token = group.submit(1, &add);
    assert_eq!(group.outcomes(1, token), Ok(vec![DONE]));
    let Ok(Outcome::Replied { reply }) = group.signed(1, 50, read.clone()) else { panic!() };
    assert_eq!(decode_client_keys(&reply), Ok(vec![client]));

    let mut of_admin = group.open_session(1, ADMIN);
    let removal = Request::ChangeMembers { change: Change::Remove { slot: slot(4) }, epoch: Epoch::FIRST };
    for request in [of_admin.next(put()), Request::AddClientKey(signer(51).public_key()), removal] {
        assert_eq!(failure(group.signed(1, 50, request)), FailureCode::NotAuthorized);
    }
    // A replay would execute it again.
    let plain = Request::Command(Command::Plain { body: put().encode() });
    assert_eq!(group.signed(1, 50, plain), Ok(Outcome::Invalid { reason: Invalid::Malformed }));

    assert_eq!(group.signed(1, ADMIN, Request::RevokeClientKey(client)), Ok(DONE));
    let token = group.submit(1, &add);
    assert_eq!(failure(group.outcomes(1, token).map(|mut it| it.remove(0))), FailureCode::Superseded);
    assert_eq!(group.signed(1, 50, read), Err(FrameRefusal::Unauthorized));
    assert_eq!(group.version(1), 0);
}

#[test]
fn evidence_reaches_every_replica_and_survives_a_restart() {
    let mut group = start();
    let height = group.status(2).head.next();
    for block in [None, Some(Digest::ZERO)] {
        let signed = Ballot::vote(height, 0, Step::Prevote, block).sign(group.genesis.service, &*signer(4));
        group.inject(4, 2, Message::Ballots(vec![signed]));
    }
    group.down(4);
    run(&mut group, 20);
    (1..=3).for_each(|number| group.down(number));
    for number in 1..=3 {
        group.up(number);
        let evidence = group.status(number).byzantine.unwrap().evidence;
        assert_eq!(evidence.iter().map(|it| it.offender()).collect::<Vec<_>>(), [group.genesis.voters[3]]);
    }
}

#[test]
fn one_peer_cannot_forward_a_command_or_halt_a_replica() {
    let mut group = start();
    let command = Command::Plain { body: put().encode() }.encode();
    let (first, digests) = (Height::new(1), vec![Digest::ZERO; 64]);
    let lies = PeerMessage::Digests { generation: u64::MAX, first, digests, acknowledged: (0, Height::ZERO) };
    for message in [PeerMessage::Forward { id: 1, command }, lies] {
        group.deliver(1, Event::Peer { from: slot(4), epoch: Epoch::FIRST, message });
    }
    let outsider = Ballot::vote(group.status(1).head.next(), 0, Step::Prevote, None);
    group.inject(4, 1, Message::Ballots(vec![outsider.sign(group.genesis.service, &*signer(9))]));
    assert_eq!(group.version(1), 0);
    assert_eq!(group.status(1).divergences.halts, 0);
    assert_eq!(group.byzantine.faults, [(slot(4), Fault::Malformed), (slot(4), Fault::WrongSigner)]);
}

#[test]
fn replica_that_lost_its_log_signs_only_at_later_heights() {
    let mut group = start();
    let mut session = group.open_session(1, ADMIN);
    group.signed_puts(1, &mut session, 2);
    group.down(3);
    for file in fs::read_dir(group.folder(3)).unwrap().map(Result::unwrap) {
        if lockstep_wal::is_segment(file.file_name().to_str().unwrap()) {
            fs::remove_file(file.path()).unwrap();
        }
    }
    let (head, key) = (group.status(1).head, signer(3).public_key());
    group.byzantine.ballots.clear();
    group.up(3);
    assert!(group.status(3).not_ready.is_some());
    // The idle leader proposes empty blocks for it.
    group.until_ready(&[3]);
    group.down(2);
    assert_eq!(group.version(3), 2);
    let lowest = group.byzantine.ballots.keys().filter(|it| it.0 == key).map(|it| it.1).min();
    assert!(lowest > Some(head.next()), "{lowest:?} after {head}");
}

#[test]
fn key_is_created_once_and_never_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let disk = FileDisk::open(folder.path()).unwrap();
    let created = key::load_or_create(&disk, SecretKey::generate()).unwrap();
    lockstep_engine::Identity::start(&disk, *created.public_key().replica_id().as_bytes()).unwrap();
    fs::write(folder.path().join(key::FILE), "damaged").unwrap();
    assert_eq!(key::load_or_create(&disk, SecretKey::generate()).unwrap(), created);
    key::destroy(&disk).unwrap();
    assert!(matches!(key::load_or_create(&disk, SecretKey::generate()), Err(key::KeyError::Unavailable)));
}

#[test]
fn certificate_of_a_change_decides_its_block() {
    let mut group = start();
    run(&mut group, 50);
    group.byzantine.drops = Some(has_precommit);
    let change = Change::AddStandby { replica: signer(5).public_key().replica_id() };
    let frame = group.frame(ADMIN, &[Request::ChangeMembers { change, epoch: Epoch::FIRST }]);
    let token = group.submit(1, &frame);
    run(&mut group, 50);
    // A faulty voter that has seen the precommits announces the new epoch, but serves no block.
    let header = *group.byzantine.proposed.as_ref().unwrap().header();
    let ballot = Ballot::vote(header.height, 0, Step::Precommit, Some(Digest::of(&header.encode())));
    let signatures = (2..=4).map(|number| ballot.sign(group.genesis.service, &*signer(number)).signature).collect();
    let certificate = Certificate::assemble(ballot, signatures, &group.genesis.configuration()).unwrap();
    group.inject(4, 1, Message::Epochs(vec![EpochChange { header, certificate }]));
    group.down(4);
    assert_eq!(group.outcomes(1, token), Ok(vec![DONE]));
}

#[test]
fn peer_that_serves_only_known_blocks_is_not_asked_again_at_once() {
    let mut group = start();
    let mut session = group.open_session(2, ADMIN);
    run(&mut group, 50);
    let (now, head) = (group.now, group.status(4).head);
    let engine = &mut group.hosts.get_mut(&slot(4)).unwrap().up.as_mut().unwrap().engine;
    let known = engine.certified_blocks(now, head.prev()).unwrap();
    group.down(4);
    group.signed_puts(2, &mut session, 3);
    group.down(1);
    group.up(4);
    let status = Status { head: Height::new(1_000), epoch: Epoch::FIRST, ..Status::default() };
    for _ in 0..400 {
        group.inject(1, 4, Message::Status(status));
        group.turn();
        group.inject(1, 4, Message::Blocks(known.clone()));
    }
    assert!(group.status(4).head > head);
}

#[test]
fn retries_of_a_large_reply_do_not_multiply_it_without_bound() {
    let mut group = Group::byzantine(small_segments());
    let mut session = group.open_session(1, ADMIN);
    let write = session.next(KvRequest::Put { key: "k".into(), value: vec![7; 1_000_000].into() });
    group.signed(1, ADMIN, write).unwrap();
    let read = session.next(KvRequest::Get { key: "k".into() });
    // The first frame repeats a request within its block, and the second finds its reply in the session.
    for _ in 0..2 {
        let frame = group.frame(ADMIN, &vec![read.clone(); 24]);
        let token = group.submit(1, &frame);
        let outcomes = group.outcomes(1, token).unwrap();
        assert!(matches!(outcomes[0], Outcome::Replied { .. }) && matches!(outcomes[23], Outcome::OverWindow { .. }));
    }
}

#[test]
fn automatic_quota_ignores_the_smallest_and_the_largest_voter() {
    let mut group = start();
    let mut session = group.open_session(1, ADMIN);
    let measure = |group: &mut Group, number: u32, mib: u64, expected: u64| {
        let resources =
            Resources { memory_bytes: Some((mib << 20) / 32), disk_free_bytes: u64::MAX, ..Resources::default() };
        run(group, 1_100);
        group.deliver(number, Event::Measured(resources));
        run(group, 50);
        let usage = group.status(2).usage;
        assert_eq!(usage.quota_bytes.filter(|_| usage.is_quota_logged), (expected > 0).then_some(expected << 20));
    };
    measure(&mut group, 1, 100, 0);
    measure(&mut group, 4, 1, 0);
    measure(&mut group, 2, 200, 100);
    measure(&mut group, 3, 200, 100);
    measure(&mut group, 4, 1 << 20, 200);
    // A replica's key authorizes nothing else.
    assert_eq!(failure(group.signed(1, 4, session.next(put()))), FailureCode::NotAuthorized);
}

#[test]
fn replica_in_the_slot_of_another_signs_nothing() {
    let mut group = Group::stopped(1, small_segments());
    group.genesis.voters = (11..=14).map(|number| signer(number).public_key().replica_id()).collect();
    group.genesis = lockstep_proof::AdminPin::seal(group.genesis.clone(), &signer(ADMIN).public_key());
    group.up(1);
    run(&mut group, 1_000);
    assert!(group.status(1).not_ready.is_some());
}
