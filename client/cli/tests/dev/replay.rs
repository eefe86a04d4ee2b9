//! Tests of `replay`, on a running service and on its backups.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use lockstep_guests::{failing_migration, probe};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::app::*;
use crate::delivery::mock::Mock;
use crate::machine::fails;
use crate::support::*;

fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read =
        |path: PathBuf| if path.is_dir() { files(&path) } else { [(path.clone(), fs::read(path).unwrap())].into() };
    fs::read_dir(directory).unwrap().flat_map(|entry| read(entry.unwrap().path())).collect()
}

fn inputs(found: &Value) -> Vec<&str> {
    found["calls"].as_array().unwrap().iter().map(|call| call["input"].as_str().unwrap_or("-")).collect()
}

fn replays_a_service_and_its_archive(spec: Value) {
    let mock = Mock::echo();
    let app = App::new(spec, &[destination("pay", &mock.url)]);
    let dev = app.start();
    app.call("put k 1");
    let mut archiver = Dev::run(&mut app.command("backup archive --store store --interval 100ms"));
    until("there is a backup", || {
        app.command("backup verify --store store").output().unwrap().status.success().then_some(())
    });
    for request in ["put k \x1b[2J", "log <b>hello", "send pay /charges - body", "variant"] {
        app.call(request);
    }
    app.answers(1);
    fails(&mut app.command("call loop"), 1, "steps");
    app.call("delete k");

    assert_eq!(inputs(&app.json("replay --key k")), ["put k 1", "put k \x1b[2J", "delete k"]);
    let text = app.ok("replay --key k --limit 2");
    assert!(text.contains(r"\u{1b}[2J") && text.contains("(deleted)") && text.contains("last 2 of 3"), "{text}");
    assert_eq!(app.json("replay --call 4")["calls"][0]["log"], json!(["<b>hello"]));
    assert_eq!(inputs(&app.json("replay --route answer")), ["status 200 body"]);
    assert_eq!(app.json("replay --failed")["calls"][0]["failure"]["code"], "out_of_steps");
    fails(&mut app.command("replay --call 99"), 3, "the last one is 9");
    let live = app.json("replay --limit 7")["calls"].clone();

    let is_archived = || (app.json("replay --store store")["replayed"]["last"] == 9).then_some(());
    until("the archive has every call", is_archived);
    archiver.signal(Signal::TERM);
    archiver.exit_code();
    stop(dev);
    let before = files(&app.dir.path().join("store"));
    assert_eq!(app.json("replay --store store")["calls"], live);
    fails(&mut app.command("replay --store store --call 1"), 3, "no earlier backup");

    app.write("new.wasm", probe(7));
    app.write("broken.wasm", failing_migration(8));
    let same = app.json("replay --store store --module app.wasm");
    assert_eq!([&same["rehearsal"]["differingCalls"], &same["rehearsal"]["differingKeys"]], [0, 0], "{same}");
    let text = app.ok("replay --store store --module new.wasm");
    assert!(text.contains("new code:  7") && text.contains("PASSED"), "{text}");
    assert!(fails(&mut app.command("replay --store store --module broken.wasm"), 1, "").contains("migration refused"));
    assert_eq!((files(&app.dir.path().join("store")), mock.bodies().len()), (before.clone(), 1));

    // A replay names damage, and leaves it to `backup verify` to mark it.
    let chunk = before.keys().find(|path| path.parent().unwrap().ends_with("chunks")).unwrap();
    fs::write(chunk, vec![0; before[chunk].len()]).unwrap();
    fails(&mut app.command("replay --store store"), 1, "1 corrupt");
    assert!(files(&app.dir.path().join("store")).keys().eq(before.keys()));
}

#[test]
fn crash_service_and_its_archive_are_replayed() {
    replays_a_service_and_its_archive(single());
}

#[test]
#[ignore = "slow: tests/run byzantine-cli"]
fn long_byzantine_service_and_its_archive_are_replayed() {
    replays_a_service_and_its_archive(byzantine());
}

#[test]
fn compacted_service_is_replayed_from_its_oldest_snapshot() {
    let app = App::new(json!({"replicas": 1, "snapshots": {"retainLogBytes": "0"}}), &[]);
    let _dev = app.start();
    let mut round = 0;
    until("the log is compacted", || {
        round += 1;
        app.write("request", [b"echo ", &vec![b'x'; 1_000_000][..]].concat());
        app.ok("call --file request");
        app.call(&format!("put round {round}"));
        app.ok("snapshot");
        (app.json("status")[0]["snapshots"]["logBeginsAbove"] != 0 && round > 2).then_some(())
    });
    let found = app.json("replay --key round");
    assert_eq!(inputs(&found).last(), Some(&&*format!("put round {round}")), "{found}");
    fails(&mut app.command("replay --call 1"), 3, "--store replays a backup");
}

#[test]
#[ignore = "slow: tests/run units-long"]
fn long_case_replay_without_a_quorum_warns_and_rehearses_nothing() {
    let app = App::new(json!({"replicas": 3}), &[]);
    let dev = app.start();
    app.call("put k 1");
    let is_other = |pid: &Pid| {
        let arguments = fs::read_to_string(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).unwrap_or_default();
        arguments.contains("--client-listen") && !arguments.contains(&format!("--client-listen=127.0.0.1:{}", app.base))
    };
    let others = Vec::from_iter(dev.children().into_iter().filter(is_other));
    others.iter().for_each(|pid| kill_process(*pid, Signal::STOP).unwrap());
    let [listed, rehearsed] = ["replay", "replay --module app.wasm"].map(|it| app.command(it).output().unwrap());
    others.iter().for_each(|pid| kill_process(*pid, Signal::CONT).unwrap());
    for (output, code) in [(listed, 0), (rehearsed, 1)] {
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(code) && errors.contains("no quorum is ready"), "{output:?}");
    }
    stop(dev);
    fails(&mut app.command("replay"), 1, "--store replays a backup");
}

#[test]
fn backups_after_the_end_of_the_archive_do_not_hide_it() {
    let app = App::new(single(), &[]);
    let _dev = app.start();
    app.ok("backup create --store store --name first");
    let archiver = Dev::run(&mut app.command("backup archive --store store --interval 100ms"));
    app.call("put k 1");
    until("the call is archived", || (app.json("replay --store store")["matched"] == 1).then_some(()));
    let time = app.json("replay --store store")["calls"][0]["time"].as_str().unwrap().to_owned();
    stop(archiver);
    app.call("put k 2");
    app.ok("backup create --store store --name second");

    for options in [String::new(), format!("--since {time}")] {
        assert_eq!(inputs(&app.json(&format!("replay --store store {options}"))), ["put k 1"]);
    }
    fails(&mut app.command("replay --store store"), 0, "does not reach the backup second");
    assert!(app.ok("replay --store store --module app.wasm").contains("none of 1 compared call"));
    assert!(app.ok("replay --store store --module app.wasm --backup second").contains("no call was compared"));
}
