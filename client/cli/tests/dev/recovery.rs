//! Tests of `lockstep recover`, and of the restore into a service that waits for one.
//!
//! `tests/run` leaves the `long_*` tests to its long suite.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Output;

use lockstep_backup::recover::Survivor;
use lockstep_backup::{Numbering, Target, restore};
use lockstep_client::ClientOptions;
use lockstep_fixtures::Fixtures;
use lockstep_guests::probe;
use lockstep_tidy::{read, root};
use lockstep_types::Digest;
use lockstep_wasm::Module;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::*;

/// The directory from which `lockstep dev` runs the old service, and then the new one.
struct Site {
    dir: TempDir,
    base: u16,
}

impl Site {
    fn new(example: &str, change: impl FnOnce(String) -> String) -> Self {
        let site = Site { dir: TempDir::new().unwrap(), base: ports_for(4) };
        fs::write(site.path("service.yaml"), change(read(&root().join("examples").join(example)))).unwrap();
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn dev(&self, options: &[&str], line: &str) -> Dev {
        let mut dev = Dev::run(&mut command_of("service.yaml".as_ref(), &self.dir, self.base, options));
        dev.wait_for(line);
        dev
    }

    fn start_old(&self) -> Dev {
        self.dev(&["--data-dir", ".lockstep/old"], "ready after")
    }

    fn start_new(&self) -> Dev {
        self.dev(&["--data-dir", ".lockstep/new", "--await-restore"], "waiting to be restored")
    }

    fn run(&self, line: &str) -> Output {
        let mut command = crate::program();
        command.args(line.split(' ')).current_dir(self.dir.path());
        command.env("LOCKSTEP_ENDPOINTS", format!("127.0.0.1:{}", self.base)).output().unwrap()
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let Output { status, stdout, stderr } = self.run(line);
        assert!(status.success(), "{line}: {}", String::from_utf8_lossy(&stderr));
        String::from_utf8(stdout).unwrap().trim_end().to_owned()
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -o json"))).unwrap()
    }

    #[track_caller]
    fn fails(&self, line: &str, code: i32, message: &str) {
        let Output { status, stdout, stderr } = self.run(line);
        let output = String::from_utf8([stdout, stderr].concat()).unwrap();
        assert!(status.code() == Some(code) && output.contains(message), "{line}: {status}: {output}");
    }

    /// Waits until all replicas have applied the same blocks, and kills them.
    fn kill_when_level(&self, dev: Dev, replicas: usize) {
        until("the replicas are level", || {
            let rows: Vec<Value> = serde_json::from_slice(&self.run("status -o json").stdout).ok()?;
            (rows.len() == replicas && rows.iter().all(|row| row["applied"] == rows[0]["head"])).then_some(())
        });
        let children = dev.children();
        drop(dev);
        until("the replicas have exited", || (!children.iter().any(|pid| is_alive(*pid))).then_some(()));
    }

    /// Puts a data directory of the first release at `name`.
    fn thaw(&self, replica: &str, name: &str) -> PathBuf {
        Fixtures::of("v1", "data").thaw_folder(replica, &self.path(name));
        self.path(name)
    }

    fn inspect(&self, name: &str) -> Value {
        self.json(&format!("recover --inspect {name}"))["volumes"][0].take()
    }
}

fn contents(directory: &Path) -> BTreeMap<PathBuf, Digest> {
    let files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    files.map(|file| (file.clone(), Digest::of(&fs::read(file).unwrap()))).collect()
}

/// Returns the files whose names have this prefix, in order.
fn files(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let has_prefix = |file: &PathBuf| file.file_name().unwrap().to_str().unwrap().starts_with(prefix);
    contents(directory).into_keys().filter(has_prefix).collect()
}

fn overwrite(file: &Path, offset: u64, bytes: &[u8]) {
    fs::File::options().write(true).open(file).unwrap().write_all_at(bytes, offset).unwrap();
}

#[test]
fn service_is_recovered_after_two_of_three_directories_are_destroyed() {
    let site = Site::new("kv.yaml", |resource| resource);
    let old = site.start_old();
    fs::write(site.path("large"), "0123456789".repeat(90_000)).unwrap();
    for line in ["put a --value-file large", "put b --value-file large", "snapshot", "put c --value-file large"] {
        site.ok(line);
    }
    site.ok("put colour red");
    site.ok("put colour blue");
    let before = site.json("kv scan");
    let running = site.ok("recover --inspect .lockstep/old/r1 .lockstep/old/r2");
    assert!(running.contains("No acknowledged write is lost: the volumes of 2 of 3 voters"), "{running}");
    site.kill_when_level(old, 3);
    fs::remove_dir_all(site.path(".lockstep/old/r1")).unwrap();
    fs::remove_dir_all(site.path(".lockstep/old/r2")).unwrap();
    let survivor = site.path(".lockstep/old/r3");
    let (bytes, report) = (contents(&survivor), site.inspect(".lockstep/old/r3"));

    let mut new = site.start_new();
    site.fails("put colour green --timeout 300ms", 1, "no replica accepted");
    site.fails("why", 1, "the service is waiting to be restored");
    site.fails("recover .lockstep/old/r3", 2, &format!("Writes after height {} (", report["height"]));
    site.fails("recover .lockstep/old/r2 .lockstep/old/r3 --yes", 2, "failed to read the directory .lockstep/old/r2");
    site.fails(&format!("recover .lockstep/old/r3 --yes --expect-block {}", "0".repeat(64)), 1, "inspect it again");
    site.thaw("1", "other");
    site.fails("recover other --yes", 1, r#"machine "KeyValue", but the state belongs to "KeyValueWithFaults""#);
    site.ok("quota set 1Mi");
    site.fails("recover .lockstep/old/r3 --yes", 1, "but the service's quota is 1048576 bytes");
    site.ok("quota set auto");

    // All replicas are killed in the middle of the restore.
    let options = ClientOptions::new([format!("127.0.0.1:{}", site.base)]).with_timeout(TIMEOUT);
    let target = Target::new(options).with_token(read(&site.path(".lockstep/new/admin-token")));
    let (state, mut victims) = (Survivor::open(&survivor).unwrap().load().unwrap(), new.children());
    let kill = |done, parts| {
        if 0 < done && done < parts {
            victims.drain(..).for_each(|pid| kill_process(pid, Signal::KILL).unwrap());
        }
    };
    let restored =
        tokio::runtime::Runtime::new().unwrap().block_on(restore(&state, &target, Numbering::Skip, kill)).unwrap();
    assert!(victims.is_empty(), "the restore had only {} parts", restored.parts);
    new.wait_for("ready after");
    assert!(site.json("kv scan") == before);

    site.ok("put colour green");
    let block = report["block"].as_str().unwrap();
    let again = site.json(&format!("recover .lockstep/old/r3 --yes --expect-block {block} --report report.json"));
    let time = report["time"].as_str().unwrap();
    let (service, source) = (restored.service.to_string(), &report["service"]);
    assert_eq!(
        again,
        json!({
            "service": service,
            "sourceService": source,
            "height": report["height"],
            "time": report["time"],
            "warning": null,
            "complete": false,
            "missing": format!("writes after height {} ({time}) may be lost", report["height"]),
        })
    );
    assert_ne!(again["service"], again["sourceService"]);
    assert_eq!(serde_json::from_str::<Value>(&read(&site.path("report.json"))).unwrap(), again);
    assert_eq!(site.ok("get colour"), "green", "repeating a finished restore changes nothing");
    assert_eq!(contents(&survivor), bytes);
}

#[test]
fn data_of_the_first_release_is_recovered_only_into_an_empty_service() {
    let site = Site::new("kv.yaml", |resource| {
        resource.replace("replicas: 3", "replicas: 1").replace("builtin: KeyValue", "builtin: KeyValueWithFaults")
    });
    site.thaw("2", "released");
    let used = site.start_old();
    site.ok("put colour blue");
    site.fails("recover released --yes --report report.json", 1, "the service already has data");
    assert!(read(&site.path("report.json")).starts_with(r#"{"error":"failed to restore: the service already has"#));
    assert_eq!(site.json("status")[0]["machine"]["featureLevel"], 1);
    site.fails("recover released .lockstep/old/r1 --yes", 1, "the volumes belong to different services");
    site.kill_when_level(used, 1);

    let _new = site.start_new();
    site.fails("recover released --yes --admin-token wrong", 1, "invalid admin token");
    assert_eq!(site.json("recover released --yes")["height"], 72);
    assert_eq!((site.ok("get session"), site.ok("kv count")), ("second".to_owned(), "28".to_owned()));
    assert_eq!(site.json("status")[0]["restore"]["finished"], true);
    site.fails("recover .lockstep/old/r1 --yes", 1, "has imported or is importing another state");
    site.fails("recover --inspect .lockstep/old", 2, "such as .lockstep/old/r1");
}

#[test]
fn damaged_directories_are_used_as_far_as_they_are_intact() {
    let site = Site::new("kv.yaml", |resource| resource);
    let damaged = |name: &str, damage: &dyn Fn(&Path)| {
        let directory = site.thaw("2", name);
        damage(&directory);
        let (bytes, report) = (contents(&directory), site.inspect(name));
        if report["error"].is_null() {
            let state = Survivor::open(&directory).unwrap().load().unwrap();
            assert_eq!(state.applied().get(), report["height"], "{name}");
        }
        assert_eq!(contents(&directory), bytes, "{name}");
        let remark = report["error"].as_str().or(report["warning"].as_str()).unwrap_or_default();
        assert!(!remark.contains("empty directory"), "{name} advises to delete data: {remark}");
        (report["height"].as_u64().unwrap(), remark.to_owned())
    };
    let segment = |directory: &Path, from_end: usize| files(directory, "wal-").into_iter().nth_back(from_end).unwrap();
    let remove = |directory: &Path, prefix| files(directory, prefix).iter().for_each(|it| fs::remove_file(it).unwrap());

    // A torn write leaves the last batch incomplete and without its sync marker.
    let (height, warning) = damaged("torn", &|it| {
        overwrite(&segment(it, 0), 0x2040, &[0; 512]);
        overwrite(&segment(it, 0), 0xa000, &[0; 4096]);
    });
    assert!(height >= 71 && warning.is_empty(), "{height}: {warning}");
    assert_eq!(damaged("old-segment", &|it| overwrite(&files(it, "wal-")[0], 4200, b"rot")), (72, String::new()));
    assert_eq!(damaged("header", &|copy| overwrite(&segment(copy, 0), 4200, b"rot")), (72, String::new()));
    let destroy_first_batch = |copy: &Path| overwrite(&segment(copy, 0), 4200, &[0xaa; 2048]);
    let (height, warning) = damaged("tail", &destroy_first_batch);
    assert!((63..72).contains(&height) && warning.contains("used only up to a damage"), "{height}: {warning}");
    let (height, warning) = damaged("no-log", &|it| remove(it, "wal-"));
    assert!(height == 63 && warning.starts_with("only its snapshot is usable"), "{height}: {warning}");
    assert_eq!(
        damaged("newest-snapshot", &|it| overwrite(&files(it, "snapshot-")[1], 40, b"rot")),
        (72, String::new())
    );
    assert!(damaged("no-chunks", &|it| remove(it, "chunk-")).1.ends_with("it has no snapshot that is readable"));
    assert_eq!(damaged("no-identity", &|it| remove(it, "identity")).1, "it is not the data directory of a replica");
    site.fails("recover no-chunks no-identity --yes", 1, "no volume is usable");
}

/// Recovers a service that runs the probe from its first replica, and returns the explanation.
fn recover_probe(replicas: usize, fault_model: &str) -> String {
    let code = probe(1);
    let site = Site::new("bank.yaml", |resource| {
        let resource = resource.replace(&"0".repeat(64), &Module::from_file(&code).unwrap().id().to_string());
        let resource = resource.replace("  faultModel: Crash\n", "");
        resource.replace("replicas: 3", &format!("replicas: {replicas}\n  faultModel: {fault_model}"))
    });
    fs::write(site.path("bank.wasm"), &code).unwrap();
    let old = site.start_old();
    assert_eq!(site.ok("call increment --idempotency-key once"), "1");
    assert_eq!(site.ok("call increment"), "2");
    site.kill_when_level(old, replicas);

    // The code comes from the state.
    fs::remove_file(site.path("bank.wasm")).unwrap();
    let mut new = site.start_new();
    site.fails("call increment --timeout 300ms", 1, "no replica");
    site.ok("recover .lockstep/old/r1 --yes --timeout 60s");
    new.wait_for("ready after");
    assert_eq!(site.ok("call increment --idempotency-key once"), "1");
    assert_eq!(site.ok("call increment"), "3");
    site.ok("recover --inspect .lockstep/old/r1")
}

#[test]
#[ignore = "slow: tests/run backups"]
fn long_backup_recovered_code_runs_and_remembers_idempotency_keys() {
    assert!(recover_probe(1, "Crash").contains("No acknowledged write is lost"));
}

#[test]
#[ignore = "slow: tests/run byzantine-cli"]
fn long_byzantine_service_is_recovered_from_one_directory() {
    let explanation = recover_probe(4, "Byzantine");
    assert!(explanation.contains("A volume cannot prove that the voters decided no later block"), "{explanation}");
}
