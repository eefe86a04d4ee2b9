//! The data directories of three replicas as format version 1 left them: logs with blocks, promises and a base, snapshots,
//! identities. Every later release starts from them and has the state that is written beside.

mod group;

use std::fmt::Write as _;
use std::fs;

use bytes::Bytes;
use group::{Group, slot};
use lockstep_engine::log::rounds::{self, Rounds};
use lockstep_engine::snapshots::inventory;
use lockstep_engine::{Answer, EngineOptions, Event, Operation};
use lockstep_fixtures::{Fixtures, to_hex, updating};
use lockstep_types::kv::{Compare, KvOperation, KvReply, KvRequest, Scan, Transaction};
use lockstep_types::{Change, Command, Height, Outcome, ReplicaId, SessionId};
use lockstep_wal::FileDisk;

const NONCE: [u8; 16] = *b"a frozen session";

fn frozen() -> Fixtures {
    Fixtures::of("v1", "data")
}

/// Small files: what is frozen lies in the repository.
fn options() -> EngineOptions {
    let wal = lockstep_wal::Options { segment_bytes: 48 << 10 };
    EngineOptions { wal, block_bytes: 8 << 10, ..EngineOptions::default() }
}

fn text(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn command(group: &mut Group, command: &Command) -> Outcome {
    let at = group.leader().expect("someone leads");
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

/// What the session asked: asked again, it is answered from the table.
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
    let at = group.leader().expect("someone leads");
    let expected = group.status(at).epoch;
    let now = group.now;
    let up = group.hosts.get_mut(&slot(at)).unwrap().up.as_mut().expect("it is up");
    up.engine.change(now, change, expected).expect("a change that can be made");
    group.until("the change is settled everywhere", |group| {
        let settled = |number| group.status(number).membership;
        (1..=3).all(|number| settled(number).settled && settled(number).committed.epoch() > expected)
    });
}

/// A life in which everything comes up that a data directory may hold, but for the fence.
fn live() -> Group {
    let mut group = Group::start_with(3, options());
    let Outcome::SessionOpened { session } = command(&mut group, &Command::OpenSession { nonce: NONCE }) else {
        panic!("no session");
    };
    let requests = requests();
    (1..).zip(&requests).for_each(|(sequence, request)| drop(execute(&mut group, session, sequence, request)));
    let away = (1..=3).find(|number| Some(*number) != group.leader()).unwrap();
    group.quiet();
    group.down(away);
    (0..1_000).for_each(|_| group.turn());
    group.write(60);
    group.up(away);
    group.write(1);
    group.quiet();
    assert_eq!(group.status(away).snapshots.counters.installed, 1, "its log says that it stands on a snapshot");
    change(&mut group, Change::AddStandby { replica: ReplicaId::from_bytes([4; 16]) });
    change(&mut group, Change::Remove { slot: slot(4) });
    let (before, target) = (group.leader().unwrap(), away);
    group.take(before, Event::HandOver(Some(slot(target))));
    group.until("another one leads", |group| group.leader() == Some(target));
    group.write(2);
    group.quiet();
    group
}

/// What the replicas find on their disks, each for itself; then what they agree on.
fn describe(group: &mut Group) -> String {
    let mut words = String::new();
    group.until("they agree", |group| {
        group.leader().is_some() && (1..=3).all(|number| group.status(number).not_ready.is_none())
    });
    let at = group.leader().expect("someone leads");
    let membership = group.status(at).membership;
    let configuration = to_hex(&membership.committed.encode());
    writeln!(words, "members {}, changed at height {}:", membership.committed.epoch(), membership.height).unwrap();
    words += &configuration;
    let scan = KvRequest::Scan(Scan { limit: 1_000, ..Scan::all() });
    let Answer::Read(page) = group.ask(at, Operation::Read(scan.encode())) else { panic!("no answer") };
    let Ok(KvReply::Scanned(page)) = KvReply::decode(page) else { panic!("no page") };
    for entry in page.entries {
        let key = String::from_utf8_lossy(&entry.key).into_owned();
        let (value, version) = (&entry.found.value, entry.found.version);
        writeln!(words, "key {key:?}: version {version}, {} bytes, the first {:?}", value.len(), value[0]).unwrap();
    }
    let opened = command(group, &Command::OpenSession { nonce: NONCE });
    writeln!(words, "session {opened}").unwrap();
    let Outcome::SessionOpened { session } = opened else { panic!("no session") };
    for (sequence, request) in (1..).zip(&requests()) {
        let reply = execute(group, session, sequence, request);
        writeln!(words, "request {sequence} asked again: {reply:?}").unwrap();
    }
    words
}

/// What each of them is right after its start.
fn describe_starts(group: &Group) -> String {
    let mut words = String::new();
    for number in 1..=3 {
        let status = group.status(number);
        let (snapshots, machine) = (&status.snapshots, status.machine);
        writeln!(words, "r{number}: head {}, epoch {}, view {}", status.head, status.epoch, status.view).unwrap();
        let (newest, above) = (snapshots.newest.expect("a snapshot"), snapshots.log_begins_above);
        writeln!(words, "    newest snapshot {newest}, log begins above {above}").unwrap();
        write!(words, "    applied {} with digest {}", status.applied, to_hex(status.digest.as_bytes())).unwrap();
        writeln!(words, "    {} sessions, {} keys, {} executed", machine.sessions, machine.keys, machine.executed)
            .unwrap();
    }
    words
}

/// The three with their frozen data, down.
fn thaw() -> Group {
    let frozen = frozen();
    if updating() && !frozen.folder().exists() {
        let mut group = live();
        for number in 1..=3 {
            group.down(number);
            fs::remove_file(group.folder(number).join("LOCK")).expect("nobody holds it");
            frozen.freeze_folder(&number.to_string(), group.folder(number));
        }
    }
    let root = tempfile::tempdir().expect("a folder of our own");
    (1..=3).for_each(|number| frozen.thaw_folder(&number.to_string(), &root.path().join(number.to_string())));
    Group::down_in(root, 3, options())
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
    // They go on from there.
    group.write(20);
    group.quiet();
}

#[test]
fn rounds_of_version_1_are_read() {
    let frozen = Fixtures::of("v1", "rounds");
    let mut group = Group::start(3);
    group.down(1);
    let file = group.folder(1).join(rounds::FILE);
    let read = || Rounds::load(&FileDisk::open(group.folder(1)).unwrap()).unwrap().expect("it is there");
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
    group.quiet();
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
