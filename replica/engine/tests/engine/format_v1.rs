//! Compatibility tests on three data directories written in format version 1. They hold identities, snapshots, and logs
//! with blocks, hard state and a base record. Every later release must start from them and reach the state recorded
//! next to them.

use std::fmt::Write as _;
use std::fs;

use crate::group::{Group, slot};
use bytes::Bytes;
use lockstep_engine::log::reservation::{self, Rounds};
use lockstep_engine::snapshot_files::inventory;
use lockstep_engine::{Answer, EngineOptions, Event, Operation};
use lockstep_fixtures::{Fixtures, to_hex, updating};
use lockstep_types::kv::{Compare, KvOperation, KvReply, KvRequest, Scan, Transaction};
use lockstep_types::{Change, Command, Height, Outcome, ReplicaId, SessionId};
use lockstep_wal::FileDisk;

const NONCE: [u8; 16] = *b"a frozen session";

fn frozen() -> Fixtures {
    Fixtures::of("v1", "data")
}

/// Returns options that keep the files small, because the fixtures are stored in the repository.
fn options() -> EngineOptions {
    let wal = lockstep_wal::Options { segment_bytes: 48 << 10 };
    EngineOptions { wal, block_bytes: 8 << 10, ..EngineOptions::default() }
}

fn text(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn command(group: &mut Group, command: &Command) -> Outcome {
    let at = group.leader().expect("there is a leader");
    match group.ask(at, Operation::Command(command.encode())) {
        Answer::Outcome(outcome) => outcome,
        other => panic!("unexpected answer {other:?}"),
    }
}

fn execute(group: &mut Group, session: SessionId, sequence: u64, request: &KvRequest) -> KvReply {
    let body = request.encode();
    let execute = Command::Execute { session, sequence, acknowledged: 0, body };
    match command(group, &execute) {
        Outcome::Replied { reply } => KvReply::decode(reply).expect("the machine's reply"),
        other => panic!("unexpected outcome {other:?}"),
    }
}

/// Returns the requests of the recorded session. When repeated, they are answered from the session table.
fn requests() -> [KvRequest; 2] {
    let put = KvRequest::Put { key: text("session"), value: text("first") };
    let transaction = Transaction {
        compares: vec![Compare::exists("session")],
        then: vec![KvOperation::put("session", "second"), KvOperation::get("session"), KvOperation::delete("none")],
        otherwise: vec![],
    };
    [put, KvRequest::Transaction(transaction)]
}

fn change(group: &mut Group, change: Change) {
    let at = group.leader().expect("there is a leader");
    let expected = group.status(at).epoch;
    let now = group.now;
    let up = group.hosts.get_mut(&slot(at)).unwrap().up.as_mut().expect("the replica is running");
    up.engine.change(now, change, expected).unwrap().expect("the change is valid");
    group.until("the change is settled everywhere", |group| {
        let settled = |number| group.status(number).membership;
        (1..=3).all(|number| settled(number).settled && settled(number).committed.epoch() > expected)
    });
}

/// Runs a group through everything that can leave a trace in a data directory, except a fence.
fn generate_history() -> Group {
    let mut group = Group::start_with(3, options());
    let Outcome::SessionOpened { session } = command(&mut group, &Command::OpenSession { nonce: NONCE }) else {
        panic!("no session");
    };
    let requests = requests();
    (1..).zip(&requests).for_each(|(sequence, request)| drop(execute(&mut group, session, sequence, request)));
    let laggard = (1..=3).find(|number| Some(*number) != group.leader()).unwrap();
    group.until_quiescent();
    group.down(laggard);
    (0..1_000).for_each(|_| group.turn());
    group.write(60);
    group.up(laggard);
    group.write(1);
    group.until_quiescent();
    assert_eq!(group.status(laggard).snapshots.counters.installed, 1, "the log has a base record");
    change(&mut group, Change::AddStandby { replica: ReplicaId::from_bytes([4; 16]) });
    change(&mut group, Change::Remove { slot: slot(4) });
    let (before, target) = (group.leader().unwrap(), laggard);
    group.deliver(before, Event::HandOver(Some(slot(target))));
    group.until("another replica leads", |group| group.leader() == Some(target));
    group.write(2);
    group.until_quiescent();
    group
}

/// Waits until all replicas are ready, then describes their membership, keys and session.
fn describe(group: &mut Group) -> String {
    let mut description = String::new();
    group.until("all replicas are ready", |group| {
        group.leader().is_some() && (1..=3).all(|number| group.status(number).not_ready.is_none())
    });
    let at = group.leader().expect("there is a leader");
    let membership = group.status(at).membership;
    let configuration = to_hex(&membership.committed.encode());
    writeln!(description, "members {}, changed at height {}:", membership.committed.epoch(), membership.height)
        .unwrap();
    description += &configuration;
    let scan = KvRequest::Scan(Scan { limit: 1_000, ..Scan::all() });
    let Answer::Read(page) = group.ask(at, Operation::Read(scan.encode())) else { panic!("no answer") };
    let Ok(KvReply::Scanned(page)) = KvReply::decode(page) else { panic!("no page") };
    for entry in page.entries {
        let key = String::from_utf8_lossy(&entry.key).into_owned();
        let (value, version) = (&entry.found.value, entry.found.version);
        writeln!(description, "key {key:?}: version {version}, {} bytes, the first {:?}", value.len(), value[0])
            .unwrap();
    }
    let opened = command(group, &Command::OpenSession { nonce: NONCE });
    writeln!(description, "session {opened}").unwrap();
    let Outcome::SessionOpened { session } = opened else { panic!("no session") };
    for (sequence, request) in (1..).zip(&requests()) {
        let reply = execute(group, session, sequence, request);
        writeln!(description, "request {sequence} asked again: {reply:?}").unwrap();
    }
    description
}

/// Describes each replica directly after its start.
fn describe_starts(group: &Group) -> String {
    let mut description = String::new();
    for number in 1..=3 {
        let status = group.status(number);
        let (snapshots, machine) = (&status.snapshots, status.machine);
        writeln!(description, "r{number}: head {}, epoch {}, view {}", status.head, status.epoch, status.view).unwrap();
        let (newest, above) = (snapshots.newest.expect("a snapshot"), snapshots.log_begins_above);
        writeln!(description, "    newest snapshot {newest}, log begins above {above}").unwrap();
        write!(description, "    applied {} with digest {}", status.applied, to_hex(status.digest.as_bytes())).unwrap();
        writeln!(
            description,
            "    {} sessions, {} keys, {} executed",
            machine.sessions, machine.keys, machine.executed
        )
        .unwrap();
    }
    description
}

/// Returns a stopped group with the fixture data. Records the fixture first if it is missing and updates are enabled.
fn thaw() -> Group {
    let frozen = frozen();
    if updating() && !frozen.folder().exists() {
        let mut group = generate_history();
        for number in 1..=3 {
            group.down(number);
            fs::remove_file(group.folder(number).join("LOCK")).expect("the lock file can be removed");
            frozen.freeze_folder(&number.to_string(), group.folder(number));
        }
    }
    let root = tempfile::tempdir().expect("the temporary directory is usable");
    (1..=3).for_each(|number| frozen.thaw_folder(&number.to_string(), &root.path().join(number.to_string())));
    Group::stopped_in(root, 3, options())
}

#[test]
fn replicas_of_version_1_start_and_have_their_state() {
    let frozen = frozen();
    let mut group = thaw();
    (1..=3).for_each(|number| group.up(number));
    let starts = describe_starts(&group);
    assert_eq!(starts, frozen.read_or_write("starts.txt", || starts.clone()));
    assert!((1..=3).all(|number| group.status(number).applied > Height::ZERO), "they start from their snapshots");
    let state = describe(&mut group);
    assert_eq!(state, frozen.read_or_write("state.txt", || state.clone()));
    // The group keeps working.
    group.write(20);
    group.until_quiescent();
}

/// The manifests of this version have no checksum, which only the first start accepts.
#[test]
fn second_start_on_version_1_finds_no_damage() {
    let mut group = thaw();
    for number in 1..=3 {
        group.up(number);
        let newest = group.status(number).snapshots.newest;
        group.down(number);
        group.up(number);
        assert_eq!(group.status(number).snapshots.newest, newest);
    }
    group.until_quiescent();
    assert!((1..=3).all(|number| group.reported(number).is_empty()));
}

#[test]
fn round_reservation_of_version_1_is_read() {
    let frozen = Fixtures::of("v1", "rounds");
    let mut group = Group::start(3);
    group.down(1);
    let file = group.folder(1).join(reservation::FILE);
    let read = || Rounds::load(&FileDisk::open(group.folder(1)).unwrap()).unwrap().expect("the reservation is intact");
    let written = |_: &Rounds| fs::read(&file).unwrap();
    let decode = |bytes: Vec<u8>| {
        fs::write(&file, bytes).unwrap();
        read()
    };
    frozen.check("rounds", &read(), written, decode);
    frozen.finish();
}

#[test]
fn inventory_of_version_1_is_read() {
    let frozen = Fixtures::of("v1", "inventory");
    let mut group = Group::start(1);
    group.write(15);
    group.until_quiescent();
    group.down(1);
    let file = group.folder(1).join(inventory::FILE);
    let read = || inventory::load(&FileDisk::open(group.folder(1)).unwrap()).unwrap();
    let decode = |bytes: Vec<u8>| {
        fs::write(&file, bytes).unwrap();
        read()
    };
    assert!(!read().is_empty());
    frozen.check("inventory", &read(), |_| fs::read(&file).unwrap(), decode);
    frozen.finish();
}
