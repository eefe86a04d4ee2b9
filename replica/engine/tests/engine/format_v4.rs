//! Compatibility tests on the data directories of a Byzantine service, in format version 4. They hold keys, snapshots,
//! and logs with certified blocks, membership changes, evidence and a block on which the voters are locked. Every later
//! release must start from them, decide that block and reach the state recorded next to them.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use lockstep_engine::{EngineOptions, key};
use lockstep_fixtures::{Fixtures, updating};
use lockstep_proof::{Ballot, Request, SecretKey, Signer, Step};
use lockstep_types::{Change, Command, Digest, Height, Outcome};
use lockstep_wal::FileDisk;

use crate::byzantine::{has_precommit, run};
use crate::group::byzantine::{ADMIN, Session, put, signer};
use crate::group::{Group, slot};

/// The replicas whose directories are frozen. They are a quorum, and the last one has joined from a snapshot.
const FROZEN: [u32; 3] = [2, 3, 5];
/// The number of the client's key.
const CLIENT: u32 = 50;
/// The writes of the recorded session. The last one is in the locked block.
const WRITES: u64 = 17;

/// Returns options that keep the files small, because the fixtures are stored in the repository.
fn options() -> EngineOptions {
    let wal = lockstep_wal::Options { segment_bytes: 48 << 10 };
    EngineOptions { wal, block_bytes: 8 << 10, ..EngineOptions::default() }
}

/// Loads the key in a data directory. An empty directory gets the key of replica `number`.
fn load_key(folder: &Path, number: u32) -> SecretKey {
    key::load_or_create(&FileDisk::open(folder).unwrap(), SecretKey::from_seed([number as u8; 32])).unwrap()
}

fn open_session(group: &mut Group) -> Session {
    match group.signed(2, CLIENT, Request::Command(Command::OpenSession { nonce: *b"a frozen session" })) {
        Ok(Outcome::SessionOpened { session }) => Session { id: session, sequence: 0 },
        other => panic!("unexpected outcome {other:?}"),
    }
}

/// Runs a service through everything that leaves a trace in a data directory.
fn generate_history() -> Group {
    let mut group = Group::stopped_byzantine(options());
    (1..=5).for_each(|number| drop(load_key(group.folder(number), number)));
    (1..=4).for_each(|number| group.up(number));
    group.until_ready(&[1, 2, 3, 4]);
    group.signed(2, ADMIN, Request::AddClientKey(signer(CLIENT).public_key())).unwrap();
    let mut session = open_session(&mut group);
    (1..WRITES).for_each(|_| drop(group.signed(2, CLIENT, session.next(put())).unwrap()));
    group.until("the logs are compacted", |group| {
        (1..=4).all(|number| group.status(number).snapshots.log_begins_above > Height::ZERO)
    });

    group.signed_change(2, Change::AddStandby { replica: signer(5).public_key().replica_id() });
    group.up(5);
    group.until("r5 has installed a snapshot", |group| group.status(5).snapshots.counters.installed == 1);
    group.signed_change(2, Change::Promote { slot: slot(5) });
    group.signed_change(2, Change::Remove { slot: slot(1) });
    group.until_ready(&FROZEN);
    run(&mut group, 50);
    [1, 4].into_iter().for_each(|number| group.down(number));

    let height = group.status(2).head.next();
    for block in [None, Some(Digest::ZERO)] {
        let signed = Ballot::vote(height, 0, Step::Prevote, block).sign(group.genesis.service, &*signer(4));
        group.inject(4, 2, lockstep_bft::Message::Ballots(vec![signed]));
    }
    group.byzantine.drops = Some(has_precommit);
    let frame = group.frame(CLIENT, &[session.next(put())]);
    group.submit(2, &frame);
    run(&mut group, 50);
    let is_locked =
        |number| group.byzantine.ballots.contains_key(&(signer(number).public_key(), height, 0, Step::Precommit));
    assert!(FROZEN.into_iter().all(|number| is_locked(number) && group.status(number).head < height));
    group
}

/// Returns a stopped group with the fixture data. Records the fixture first if it is missing and updates are enabled.
fn thaw(frozen: &Fixtures) -> Group {
    if updating() && !frozen.folder().exists() {
        let mut group = generate_history();
        for number in FROZEN {
            group.down(number);
            fs::remove_file(group.folder(number).join("LOCK")).expect("the lock file can be removed");
            frozen.freeze_folder(&number.to_string(), group.folder(number));
        }
    }
    let mut group = Group::stopped_byzantine(options());
    FROZEN.into_iter().for_each(|number| frozen.thaw_folder(&number.to_string(), group.folder(number)));
    // The clock and the admin sequence numbers continue above those of the recording.
    (group.now, group.tokens) = (group.now.plus(60_000_000), 1_000);
    group
}

/// Describes each replica directly after its start.
fn describe_starts(group: &Group) -> String {
    let mut description = String::new();
    for number in FROZEN {
        let status = group.status(number);
        let (newest, above) = (status.snapshots.newest.expect("a snapshot"), status.snapshots.log_begins_above);
        let epoch = group.history(number).newest().epoch();
        writeln!(description, "r{number}: head {}, proves epoch {epoch}", status.head).unwrap();
        writeln!(description, "    newest snapshot {newest}, log begins above {above}").unwrap();
        writeln!(description, "    applied {} with digest {}", status.applied, status.digest.to_hex()).unwrap();
        for evidence in status.byzantine.expect("the Byzantine model").evidence {
            let height = evidence.ballots()[0].ballot.height;
            writeln!(description, "    evidence against {} at height {height}", evidence.offender()).unwrap();
        }
    }
    description
}

#[test]
fn replicas_of_version_4_start_and_decide_their_locked_block() {
    let frozen = Fixtures::of("v4", "data");
    let mut group = thaw(&frozen);
    for number in FROZEN {
        assert_eq!(load_key(group.folder(number), 0).public_key(), signer(number).public_key());
        group.up(number);
    }
    let starts = describe_starts(&group);
    assert_eq!(starts, frozen.read_or_write("starts.txt", || starts.clone()));

    // No client sends the last write again, so only the journals can bring it back.
    let locked = group.status(2).head.next();
    group.until("the locked block is executed", |group| FROZEN.iter().all(|it| group.status(*it).applied == locked));
    for number in FROZEN {
        let state = format!("applied {locked} with digest {}\n", group.status(number).digest.to_hex());
        assert_eq!(state, frozen.read_or_write("state.txt", || state.clone()));
        assert_eq!(group.reported(number), Vec::<String>::new(), "r{number} found damage");
    }

    // The client's key and session still work, and its last write is not executed twice.
    let mut session = Session { sequence: WRITES - 1, ..open_session(&mut group) };
    for version in [WRITES, WRITES + 1] {
        let outcome = group.signed(5, CLIENT, session.next(put()));
        assert!(matches!(outcome, Ok(Outcome::Replied { .. })), "{outcome:?}");
        assert_eq!(group.version(3), version);
    }
}

#[test]
fn key_file_of_version_4_is_read() {
    let frozen = Fixtures::of("v4", "key");
    let encode = |_: &_| {
        let folder = tempfile::tempdir().unwrap();
        load_key(folder.path(), 1);
        fs::read(folder.path().join(key::FILE)).unwrap()
    };
    let decode = |bytes: Vec<u8>| {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(key::FILE), bytes).unwrap();
        load_key(folder.path(), 0).public_key()
    };
    frozen.check("key", &signer(1).public_key(), encode, decode);
    frozen.finish();
}
