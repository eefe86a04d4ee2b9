//! Tests that restores, archivers and audits fail if they deliver less than was asked for.

use std::fs;
use std::process::Command;

use lockstep_tidy::{read, root};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::backup::{Service, Store, fails, ok, text, wait_until_current};
use crate::support::*;

/// Asserts that a command fails in its exit code and in its JSON, and returns the latter.
#[track_caller]
pub fn incomplete(mut command: Command, missing: &str) -> Value {
    let output = command.args(["-o", "json"]).output().unwrap();
    let result: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert_eq!((output.status.code(), &result["complete"]), (Some(1), &json!(false)), "{result}");
    assert!(text(&result["missing"]).contains(missing) && text(&result["error"]).contains(missing), "{result}");
    result
}

/// Stops an archiver, and returns its result.
#[track_caller]
fn stop(mut archiver: Dev, code: i32) -> Value {
    archiver.signal(Signal::TERM);
    assert_eq!(archiver.exit_code(), Some(code), "{}", archiver.errors());
    serde_json::from_str(&archiver.next_line()).unwrap()
}

#[test]
fn restore_across_a_gap_fails_unless_the_loss_is_accepted() {
    let (source, target) = (Service::key_value(1), Service::key_value(1));
    let store = Store::directory(&source.dir);
    let archiver = source.archive(&store);
    for colour in ["blue", "magenta", "red"] {
        source.put_archived(&store, "colour", colour);
    }
    let second = ok(source.at(store.command(&["create", "--name", "second"])));
    let archived = stop(archiver, 0);
    let first = ok(store.command(&["list"]))["backups"][0]["name"].take();
    ok(store.command(&["verify", text(&first), "--replay", "--to-height", &second["height"].to_string()]));
    for segment in store.objects(&archived, "archive") {
        if String::from_utf8_lossy(&fs::read(&segment).unwrap()).contains("magenta") {
            fs::remove_file(segment).unwrap();
        }
    }
    incomplete(store.command(&["verify", text(&first), "--replay"]), "a gap lies between");
    for options in [&["--dry-run"][..], &[]] {
        let removed = ok(store.command(&[&["delete", "second", "--force"], options].concat()));
        assert_eq!(removed["removed"], json!(["second"]));
    }

    assert_eq!(ok(store.command(&["list"]))["gaps"][0]["toHeight"], archived["height"]);
    let refused = incomplete(target.at(store.command(&["restore"])), "a gap lies between");
    for _ in 0..2 {
        fails(target.at(store.command(&["restore"])), 1, "--allow-incomplete");
        let restored = ok(target.at(store.command(&["restore", "--allow-incomplete"])));
        assert_eq!((&restored["complete"], &restored["height"]), (&json!(false), &refused["reachableHeight"]));
    }
    assert_eq!(target.value("colour"), "blue");
}

#[test]
fn second_restore_follows_the_successor_or_warns_of_it() {
    let [first, second, following, plain] = [(); 4].map(|()| Service::key_value(1));
    let store = Store::directory(&first.dir);
    first.run(&["kv", "put", "colour", "blue"]);
    let origin = ok(first.at(store.command(&["create", "--name", "one"])))["service"].take();
    assert_eq!(ok(second.at(store.command(&["restore", "--name", "one"])))["warning"], Value::Null);
    second.run(&["kv", "put", "colour", "red"]);
    let successor = ok(second.at(store.command(&["create"])))["service"].take();

    for options in [&["--service", text(&origin)][..], &[]] {
        let restored = ok(following.at(store.command(&[&["restore", "--follow-successors"], options].concat())));
        assert_eq!((&restored["sourceService"], &restored["warning"]), (&successor, &Value::Null));
    }
    let restored = ok(plain.at(store.command(&["restore", "--service", text(&origin)])));
    assert!(text(&restored["warning"]).contains(text(&successor)), "{restored}");
    assert_eq!([following.value("colour"), plain.value("colour")], ["red", "blue"]);
}

#[test]
fn missing_end_of_the_archive_is_noticed() {
    let (source, target) = (Service::key_value(1), Service::key_value(1));
    let store = Store::directory(&source.dir);
    let archiver = source.archive(&store);
    source.put_archived(&store, "colour", "blue");
    source.put_archived(&store, "colour", "red");
    source.dev.children().into_iter().for_each(|replica| kill_process(replica, Signal::STOP).unwrap());
    let archived = stop(archiver, 1);
    source.dev.children().into_iter().for_each(|replica| kill_process(replica, Signal::CONT).unwrap());
    assert!(text(&archived["missing"]).contains("no quorum answered"), "{archived}");
    assert_eq!(store.objects(&archived, "_heads").len(), 2);

    let segments = store.objects(&archived, "archive");
    for lost in [&segments[1..], &segments[..1]] {
        lost.iter().for_each(|segment| fs::remove_file(segment).unwrap());
        incomplete(store.command(&["verify", "--replay"]), "a gap lies between");
        incomplete(target.at(store.command(&["restore"])), "a gap lies between");
        assert_eq!(ok(store.command(&["list"]))["gaps"][0]["toHeight"], archived["height"]);
    }
}

#[test]
#[ignore = "slow: tests/run backups"]
fn long_backup_archiver_stops_with_the_last_write_while_a_replica_is_frozen() {
    let (source, target) = (Service::key_value(3), Service::key_value(1));
    let store = Store::directory(&source.dir);
    let (mut archiver, frozen) = (source.archive(&store), *source.dev.children().last().unwrap());
    wait_until_current(&store);
    kill_process(frozen, Signal::STOP).unwrap();
    source.run(&["kv", "put", "colour", "blue"]);
    archiver.signal(Signal::TERM);
    let code = archiver.exit_code();
    kill_process(frozen, Signal::CONT).unwrap();
    assert_eq!(code, Some(0), "{}", archiver.errors());
    ok(target.at(store.command(&["restore"])));
    assert_eq!(target.value("colour"), "blue");
}

#[test]
fn raised_versions_match_none_that_the_old_service_assigned() {
    let (source, target) = (Service::key_value(1), Service::key_value(1));
    let store = Store::directory(&source.dir);
    source.run(&["kv", "put", "colour", "blue"]);
    ok(source.at(store.command(&["create"])));
    for _ in 0..2 {
        ok(target.at(store.command(&["restore", "--raise-versions", "1000"])));
    }
    assert_eq!(target.run(&["kv", "get", "colour"]), json!({"key": "colour", "value": "blue", "version": 1001}));
    assert_eq!([source, target].map(|it| it.run(&["kv", "put", "colour", "red"])["version"].take()), [2, 1002]);
}

#[test]
fn status_notices_a_quorum_that_has_just_frozen() {
    let service = Service::key_value(3);
    let signal = |signal| service.dev.children().into_iter().skip(1).for_each(|it| kill_process(it, signal).unwrap());
    let endpoints = [0, 10, 20].map(|offset| format!("127.0.0.1:{}", service.base + offset)).join(",");
    signal(Signal::STOP);
    let output = lockstep(&["status", "--endpoints", &endpoints, "--timeout", "1s"]);
    signal(Signal::CONT);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
}

#[test]
fn restore_chooses_no_state_before_its_target_is_ready() {
    let (source, target) = (Service::key_value(1), Service::key_value(3));
    let store = Store::directory(&source.dir);
    ok(source.at(store.command(&["create"])));
    let signal = |signal| target.dev.children().into_iter().skip(1).for_each(|it| kill_process(it, signal).unwrap());
    let endpoints = [0, 10, 20].map(|offset| format!("127.0.0.1:{}", target.base + offset)).join(",");
    signal(Signal::STOP);
    assert!(!lockstep(&["status", "--endpoints", &endpoints, "--timeout", "1s"]).status.success());
    let options = ["restore", "--endpoints", &endpoints, "--timeout", "1s", "--admin-token", "unused"];
    let output = store.command(&options).output().unwrap();
    signal(Signal::CONT);
    assert!(String::from_utf8_lossy(&output.stderr).contains("the new service is not ready"), "{output:?}");
}

#[test]
fn empty_prefix_is_a_usage_error() {
    let output = lockstep(&["backup", "prune", "--store=missing", "--service", &"0".repeat(32), "--name-prefix="]);
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("an empty prefix"), "{output:?}");
}

#[test]
fn archiver_replaces_a_missing_base_and_exits_without_its_store() {
    let source = Service::key_value(1);
    let store = Store::directory(&source.dir);
    let archiver = source.archive(&store);
    source.put_archived(&store, "colour", "blue");
    fs::remove_file(&store.objects(&store.ranges()[0], "backups")[0]).unwrap();
    source.put_archived(&store, "colour", "red");
    wait_until_current(&store);
    assert!(text(&stop(archiver, 1)["missing"]).contains("lost the backup"));
    ok(store.command(&["verify", "--replay"]));

    let mut archiver = source.archive(&store);
    wait_until_current(&store);
    fs::rename(&store.files, source.dir.path().join("moved")).unwrap();
    assert_eq!(archiver.exit_code(), Some(1));
    assert!(archiver.errors().contains("moved or removed"));
}

#[test]
fn archiver_exits_when_its_token_expires() {
    let (server, source) = (lockstep_s3::Server::start(), Service::key_value(1));
    let mut archiver = source.archive(&Store::s3(&server));
    server.expire_token();
    assert_eq!(archiver.exit_code(), Some(1));
    assert!(archiver.errors().contains("ExpiredToken"));
}

/// Has the replicas drop all blocks that exist now. Each snapshot waits for the archive in `store`, if there is one.
fn compact(service: &Service, store: Option<&Store>) {
    let height = service.run(&["snapshot"])["height"].as_u64();
    until("all replicas have compacted their logs", || {
        store.map(wait_until_current);
        service.run(&["kv", "put", "filler", "1"]);
        service.run(&["snapshot"]);
        let is_compacted = |row: &Value| row["snapshots"]["logBeginsAbove"].as_u64() >= height;
        service.run(&["status"]).as_array()?.iter().all(is_compacted).then_some(())
    });
}

#[test]
#[ignore = "slow: tests/run backups"]
fn long_backup_keeps_the_certified_chain_from_the_genesis() {
    let service = Service::of(&read(&root().join("examples/byzantine.yaml")), TempDir::new().unwrap(), &[]);
    let store = Store::directory(&service.dir);
    let command = |line: &str| {
        let mut command = crate::program();
        command.args(line.split_whitespace()).current_dir(service.dir.path());
        command
    };
    let audit = |options: &str| command(&format!("chain verify --store new/store --genesis genesis.json {options}"));
    fs::write(service.dir.path().join("genesis.json"), service.at(command("genesis")).output().unwrap().stdout)
        .unwrap();
    service.run(&["kv", "put", "colour", "blue"]);
    let archivers = [(); 2].map(|()| service.archive_with(&store, &["--chain"]));
    compact(&service, Some(&store));
    drop(archivers.map(|archiver| stop(archiver, 0)));
    incomplete(service.at(command("chain export chain.bin --from 1")), "blocks 1 to");
    incomplete(service.at(command("chain export chain.bin --to 99999")), "to 99999 are missing");
    assert_eq!(service.run(&["chain", "export", "chain.bin"])["fromGenesis"], false);
    fails(service.at(command("backup archive --chain --store late")), 1, "cannot start at the genesis");

    // The replicas keep the blocks while no archiver runs.
    (0..4).for_each(|_| drop(service.run(&["snapshot"])));

    // A new archiver continues the chain while a replica hangs, and a prune leaves it alone.
    let (archiver, hanging) = (service.archive_with(&store, &["--chain"]), *service.dev.children().last().unwrap());
    kill_process(hanging, Signal::STOP).unwrap();
    service.run(&["kv", "put", "colour", "red", "--receipt", "red.json"]);
    wait_until_current(&store);
    kill_process(hanging, Signal::CONT).unwrap();
    ok(service.at(store.command(&["create"])));
    let archived = stop(archiver, 0);
    ok(store.command(&["prune", "--service", text(&archived["service"]), "--keep=1"]));
    let receipt = ok(command("receipt verify red.json --genesis genesis.json"));
    let replayed = ok(audit(&format!("--replay --to {}", receipt["height"])));
    assert_eq!((&replayed["first"], &replayed["executionDigest"]), (&json!(1), &receipt["executionDigest"]));
    ok(audit(""));

    // After a gap, the chain goes on, and only its parts can be audited.
    service.restart();
    compact(&service, None);
    let archiver = service.archive_with(&store, &["--chain"]);
    service.put_archived(&store, "colour", "green");
    service.put_archived(&store, "colour", "white");
    assert!(text(&stop(archiver, 1)["missing"]).contains("the certified chain lacks blocks"));
    incomplete(audit(""), "are missing");
    let rest = format!("--from {}", ok(store.command(&["list"]))["chain"][1]["fromHeight"]);
    ok(audit(&rest));
    let last = store.objects(&archived, "chain").pop().unwrap();
    fs::write(&last, "").unwrap();
    assert!(String::from_utf8_lossy(&audit(&rest).output().unwrap().stderr).contains("is damaged"));
    fs::remove_file(last).unwrap();
    incomplete(audit(&rest), "are missing");
    assert_eq!(ok(store.command(&["list"]))["archives"][0]["chainFromHeight"], Value::Null);
}
