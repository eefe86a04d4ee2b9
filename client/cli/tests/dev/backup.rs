//! Tests of backups and restores with real replicas, an S3 server and directories.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use lockstep_client::{Client, ClientOptions};
use lockstep_tidy::{read, root};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::*;

/// A store, and the environment that reaches it.
pub struct Store {
    url: String,
    environment: Vec<(&'static str, String)>,
    /// The directory that has the store's objects as files.
    pub files: PathBuf,
}

impl Store {
    pub fn s3(server: &lockstep_s3::Server) -> Self {
        let url = format!("s3://{}/team/kv", lockstep_s3::BUCKET);
        Store { url, environment: server.environment(), files: server.bucket().join("team/kv") }
    }

    /// Returns the store with further variables, which replace earlier ones.
    pub fn with(mut self, variables: &[(&'static str, &str)]) -> Self {
        self.environment.extend(variables.iter().map(|(name, value)| (*name, (*value).to_owned())));
        self
    }

    pub fn directory(parent: &TempDir) -> Self {
        let files = parent.path().join("new/store");
        Store { url: files.display().to_string(), environment: Vec::new(), files }
    }

    /// Returns the directory below this store in which a site keeps its backups.
    pub fn of_site(&self, site: &str) -> Self {
        Store {
            url: format!("{}/{site}", self.url),
            environment: self.environment.clone(),
            files: self.files.join(site),
        }
    }

    /// Returns a `backup` command for this store.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = crate::program();
        command.arg("backup").args(args).args(["--store", &self.url]).envs(self.environment.clone());
        command
    }

    /// Returns the files of one kind that belong to the service of a backup.
    pub fn objects(&self, backup: &Value, kind: &str) -> Vec<PathBuf> {
        let folder = self.files.join(text(&backup["service"])).join(kind);
        let mut files: Vec<PathBuf> = folder.read_dir().into_iter().flatten().map(|it| it.unwrap().path()).collect();
        files.sort();
        files
    }

    pub fn ranges(&self) -> Vec<Value> {
        ok(self.command(&["list"]))["ranges"].as_array().unwrap().clone()
    }
}

/// A service that `lockstep dev` runs.
pub struct Service {
    pub dev: Dev,
    pub dir: TempDir,
    pub base: u16,
}

impl Service {
    pub fn key_value(replicas: u16) -> Self {
        Self::of(
            &read(&example()).replace("replicas: 3", &format!("replicas: {replicas}")),
            TempDir::new().unwrap(),
            &[],
        )
    }

    pub fn of(resource: &str, dir: TempDir, options: &[&str]) -> Self {
        let base = ports_for(4);
        fs::write(dir.path().join("service.yaml"), resource).unwrap();
        let mut dev = Dev::run(&mut command_of("service.yaml".as_ref(), &dir, base, options));
        let waits = options.contains(&"--await-restore") || resource.contains("manual: true");
        dev.wait_for(if waits { "waiting to be restored" } else { "ready after" });
        Service { dev, dir, base }
    }

    /// Points a command at this service. It finds the token and the credentials in the directory.
    pub fn at(&self, mut command: Command) -> Command {
        command.args(["--timeout", "60s"]).current_dir(self.dir.path());
        command.env("LOCKSTEP_ENDPOINTS", format!("127.0.0.1:{}", self.base));
        command
    }

    #[track_caller]
    pub fn run(&self, args: &[&str]) -> Value {
        let mut command = crate::program();
        command.args(args);
        ok(self.at(command))
    }

    /// Writes values that are large enough to fill several chunks.
    pub fn fill(&self, keys: std::ops::Range<u8>, letter: u8) {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let options = ClientOptions::new([format!("127.0.0.1:{}", self.base)]).with_timeout(TIMEOUT);
            let kv = Client::connect(options).unwrap().kv();
            for key in keys {
                kv.put(format!("large/{key:03}"), vec![letter; 600_000]).await.unwrap();
            }
        });
    }

    /// Has `lockstep dev` restart all replicas, which then hold no blocks for archivers.
    pub fn restart(&self) {
        self.dev.children().into_iter().for_each(|replica| kill_process(replica, Signal::KILL).unwrap());
        let mut put = crate::program();
        put.args(["kv", "put", "restarted", "1"]);
        let mut put = self.at(put);
        until("the service is back", || put.output().unwrap().status.success().then_some(()));
    }

    pub fn value(&self, key: &str) -> String {
        text(&self.run(&["kv", "get", key])["value"]).to_owned()
    }

    /// Starts an archiver, and waits until it has a backup to continue from.
    pub fn archive(&self, store: &Store) -> Dev {
        self.archive_with(store, &[])
    }

    pub fn archive_with(&self, store: &Store, options: &[&str]) -> Dev {
        let mut command = self.at(store.command(&["archive", "--interval", "100ms", "-o", "json"]));
        let archiver = Dev::run(command.args(options).stderr(Stdio::piped()));
        until("the store has a backup", || (store.files.exists() && !store.ranges().is_empty()).then_some(()));
        archiver
    }

    /// Writes a key, waits until the archive is current beyond that, and returns a time at which it had this value.
    pub fn put_archived(&self, store: &Store, key: &str, value: &str) -> String {
        self.run(&["kv", "put", key, value]);
        wait_until_current(store)
    }
}

/// Waits until the archive is current up to the present, and returns the time that it has then reached.
pub fn wait_until_current(store: &Store) -> String {
    let now = format!("{:.3}", jiff::Timestamp::now());
    until("the archive is current", || Some(text(&store.ranges().last()?["toTime"]).to_owned()).filter(|it| *it > now))
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}

#[track_caller]
pub fn ok(mut command: Command) -> Value {
    let result = command.args(["-o", "json"]).output().unwrap();
    assert!(result.status.success(), "{command:?}: {}", String::from_utf8_lossy(&result.stderr));
    serde_json::from_slice(&result.stdout).unwrap()
}

/// Asserts the exit code and a part of the message, which the report must have too.
#[track_caller]
pub fn fails(mut command: Command, code: i32, message: &str) {
    let report = tempfile::NamedTempFile::new().unwrap();
    let result = command.arg("--report").arg(report.path()).output().unwrap();
    let stderr = String::from_utf8(result.stderr).unwrap();
    assert!(result.status.code() == Some(code) && stderr.contains(message), "{command:?}: {}: {stderr}", result.status);
    let report: Value = serde_json::from_str(&read(report.path())).unwrap();
    assert!(text(&report["error"]).contains(message), "{report}");
}

/// Takes two backups, prunes the first, and restores the second.
fn round_trip(store: &Store) {
    let source = Service::key_value(3);
    source.fill(0..6, b'a');
    let first = ok(source.at(store.command(&["create", "--name", "first", "--report", "report.json"])));
    assert_eq!(first["uploadedBytes"], first["bytes"]);
    assert_eq!(read(&source.dir.path().join("report.json")), first.to_string());
    source.fill(2..3, b'b');
    let repeated = ok(source.at(store.command(&["create", "--name", "first"])));
    assert_eq!((&repeated["digest"], &repeated["uploadedBytes"]), (&first["digest"], &json!(0)));
    let second = ok(source.at(store.command(&["create"])));
    assert!((600_000..700_000).contains(&second["uploadedBytes"].as_u64().unwrap()), "{second}");

    let prune =
        |options: &[&str]| ok(store.command(&[&["prune", "--service", text(&first["service"])], options].concat()));
    assert_eq!(prune(&["--keep=1", "--keep-for=30d"])["removed"], json!([]));
    assert_eq!(prune(&["--keep=1"])["removed"], json!(["first"]));
    assert_eq!(ok(store.command(&["verify", "--expect", text(&second["digest"])]))["name"], second["name"]);
    fails(store.command(&["verify", "--expect", text(&first["digest"])]), 1, "has the digest");
    fails(source.at(store.command(&["restore"])), 1, "create a new, empty service");

    let target = Service::key_value(1);
    let restored = ok(target.at(store.command(&["restore"])));
    assert_eq!((&restored["sourceService"], &restored["height"]), (&second["service"], &second["height"]));
    assert_ne!(restored["service"], second["service"]);
    assert_eq!(target.run(&["kv", "scan"]), source.run(&["kv", "scan"]));

    // A repeated restore chooses the same state, although the store now has a newer one and a second service.
    source.run(&["kv", "put", "later", "1"]);
    ok(source.at(store.command(&["create"])));
    ok(target.at(store.command(&["create"])));
    assert_eq!(ok(target.at(store.command(&["restore"]))), restored);
    fails(store.command(&["verify"]), 2, "pass --service");
}

#[test]
fn backups_in_s3_are_incremental_and_restored() {
    round_trip(&Store::s3(&lockstep_s3::Server::start()));
}

/// `tests/s3/seaweedfs run` starts the server, and names it in variables that nothing else reads.
#[test]
#[ignore = "needs SeaweedFS: tests/run seaweedfs"]
fn seaweedfs_round_trip() {
    let variable = |name: &str| std::env::var(name).expect("run this test with `tests/run seaweedfs`");
    let environment = vec![
        ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", variable("SEAWEEDFS_PORT"))),
        ("AWS_ACCESS_KEY_ID", variable("SEAWEEDFS_ACCESS_KEY")),
        ("AWS_SECRET_ACCESS_KEY", variable("SEAWEEDFS_SECRET_KEY")),
        ("AWS_SESSION_TOKEN", String::new()),
        ("NO_PROXY", "127.0.0.1".to_owned()),
    ];
    let store = Store { url: "s3://backups/kv".to_owned(), environment, files: PathBuf::new() };
    round_trip(&store);
    let mut wrong = store.command(&["list"]);
    wrong.env("AWS_SECRET_ACCESS_KEY", "wrong");
    fails(wrong, 1, "was denied");
}

#[test]
fn bad_credentials_and_buckets_fail_without_retries() {
    let server = lockstep_s3::Server::start();
    let mut store = Store::s3(&server);
    let with = |name: &str, value: &str| {
        let mut command = store.command(&["list"]);
        command.env(name, value);
        command
    };
    fails(with("AWS_SECRET_ACCESS_KEY", ""), 2, "set AWS_SECRET_ACCESS_KEY");
    assert_eq!(server.requests(), 0);
    fails(with("AWS_SECRET_ACCESS_KEY", "wrong"), 1, "was denied; check AWS_ACCESS_KEY_ID");
    store.url = "s3://missing".to_owned();
    fails(store.command(&["list"]), 1, "NoSuchBucket");
    assert_eq!(server.requests(), 2);
}

#[test]
fn damaged_chunks_are_reported_and_replaced() {
    let source = Service::key_value(1);
    let store = Store::directory(&source.dir);
    source.fill(0..3, b'a');
    let mut unauthorized = source.at(store.command(&["create", "--admin-token", "wrong"]));
    unauthorized.env_remove("LOCKSTEP_ADMIN_TOKEN_FILE");
    fails(unauthorized, 1, "invalid admin token");
    let first = ok(source.at(store.command(&["create", "--name", "first"])));
    let mut chunks = store.objects(&first, "chunks");
    chunks.retain(|chunk| size(chunk) > 600_000);
    fs::write(&chunks[0], vec![0; size(&chunks[0])]).unwrap();
    fs::remove_file(&chunks[1]).unwrap();
    fails(store.command(&["verify"]), 1, "backup first is damaged: 1 missing and 1 corrupt");
    fails(source.at(store.command(&["create", "--name", "first"])), 1, "choose another name");
    assert_eq!(ok(store.command(&["list"]))["backups"][0]["damaged"], true);

    ok(source.at(store.command(&["create", "--name", "second"])));
    for name in ["first", "second"] {
        ok(store.command(&["verify", name]));
    }
    assert_eq!(store.objects(&first, "damaged"), [] as [PathBuf; 0]);
}

fn size(file: &Path) -> usize {
    fs::metadata(file).unwrap().len() as usize
}

#[test]
fn archive_is_restored_to_a_time() {
    let (source, target) = (Service::key_value(1), Service::key_value(1));
    let store = Store::directory(&source.dir);
    let mut archiver = source.archive(&store);
    let blue = source.put_archived(&store, "colour", "blue");
    source.run(&["kv", "put", "colour", "red"]);
    archiver.signal(Signal::TERM);
    let stopped: Value = serde_json::from_str(&archiver.next_line()).unwrap();
    assert_eq!(archiver.exit_code(), Some(0));
    assert_eq!(ok(store.command(&["verify", "--replay"]))["replayedHeight"], stopped["height"]);

    let covered = format!("to {} (", stopped["height"]);
    fails(target.at(store.command(&["restore", "--to-time", "2999-01-01T00:00:00Z"])), 1, &covered);
    fails(target.at(store.command(&["restore", "--to-height", "100000"])), 1, &covered);
    ok(target.at(store.command(&["restore", "--to-time", &blue])));
    assert_eq!(target.value("colour"), "blue");
    fails(target.at(store.command(&["restore", "--to-height", &stopped["height"].to_string()])), 1, "another state");
    assert_eq!(target.value("colour"), "blue");

    let entries = |folder: &std::path::Path| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut segments: Vec<_> = entries(&entries(&store.files).next().unwrap().join("archive")).collect();
    segments.sort();
    segments.pop();
    segments.iter().for_each(|segment| fs::remove_file(segment).unwrap());
    fails(store.command(&["verify", "--replay"]), 1, "a gap lies between");
}

#[test]
#[ignore = "slow: tests/run backups"]
fn long_backup_survives_a_store_that_fails_halfway() {
    let (server, source) = (lockstep_s3::Server::start(), Service::key_value(1));
    let store = Store::s3(&server);
    let first = ok(source.at(store.command(&["create", "--name", "first"])));
    source.fill(0..12, b'a');
    server.fail_puts_after(6);
    fails(source.at(store.command(&["create", "--name", "second"])), 1, "500 Internal Server Error");
    assert_eq!(ok(store.command(&["verify"]))["digest"], first["digest"]);
    server.fail_puts_after(u64::MAX);
    let second = ok(source.at(store.command(&["create", "--name", "second"])));
    assert!(second["uploadedBytes"].as_u64() < second["bytes"].as_u64(), "{second}");
    assert_eq!(ok(store.command(&["verify"]))["digest"], second["digest"]);
}

#[test]
#[ignore = "slow: tests/run backups"]
fn long_backup_moves_to_another_replica() {
    let source = Service::key_value(3);
    let store = Store::directory(&source.dir);
    source.fill(0..3, b'a');
    source.run(&["snapshot"]);
    let rows = until("all replicas have the snapshot", || {
        let rows = statuses(&source.dir, source.base)?;
        let replicas = source.dir.path().join(".lockstep/kv").read_dir().unwrap().map(|it| it.unwrap().path());
        let files = replicas.filter(|it| it.is_dir()).map(|it| it.read_dir().unwrap().map(|it| it.unwrap().path()));
        let is_large_chunk = |file: &PathBuf| file.to_string_lossy().contains("/chunk-") && file.extension().is_none();
        let chunks: Vec<Vec<PathBuf>> =
            files.map(|it| it.filter(is_large_chunk).filter(|it| size(it) > 600_000).collect()).collect();
        Some(chunks.into_iter().filter(|it| it.len() == 3).collect::<Vec<_>>()).filter(|it| it.len() == rows.len())
    });
    // Each replica loses another chunk, and the next snapshot reuses its file. No replica can deliver all of them.
    for (index, mut chunks) in rows.into_iter().enumerate() {
        chunks.sort();
        fs::write(&chunks[index], "damaged").unwrap();
    }
    ok(source.at(store.command(&["create"])));
    ok(store.command(&["verify"]));
}

#[test]
#[ignore = "slow: tests/run backups"]
fn long_backup_archivers_overlap_resume_and_bridge_a_gap() {
    let (server, source) = (lockstep_s3::Server::start(), Service::key_value(3));
    let store = Store::s3(&server);
    let archivers = [source.archive(&store), source.archive(&store)];
    source.put_archived(&store, "colour", "blue");
    let blue = store.ranges()[0]["toHeight"].to_string();
    source.put_archived(&store, "colour", "green");
    drop(archivers);

    // A restart continues the range, even across later snapshots and a backup.
    source.run(&["kv", "put", "colour", "red"]);
    ok(source.at(store.command(&["create"])));
    (0..3).for_each(|_| drop(source.run(&["snapshot"])));
    let archiver = source.archive(&store);
    source.put_archived(&store, "colour", "white");
    assert_eq!(store.ranges().len(), 1);
    drop(archiver);

    source.restart();
    let end = store.ranges()[0]["toHeight"].as_u64().unwrap();
    until("all replicas have compacted the next block", || {
        source.run(&["kv", "put", "colour", "black"]);
        source.run(&["snapshot"]);
        let is_compacted = |row: &Value| row["snapshots"]["logBeginsAbove"].as_u64() > Some(end + 10);
        statuses(&source.dir, source.base)?.iter().all(is_compacted).then_some(())
    });
    let _archiver = source.archive(&store);
    source.put_archived(&store, "colour", "yellow");
    assert_eq!(store.ranges().len(), 2);
    for (options, colour) in [(&["--to-height", &blue][..], "blue"), (&[], "yellow")] {
        let target = Service::key_value(1);
        ok(target.at(store.command(&[&["restore"], options].concat())));
        assert_eq!(target.value("colour"), colour);
    }
}

#[test]
#[ignore = "slow: tests/run backups"]
fn long_backup_of_a_byzantine_service_is_restored() {
    let byzantine = || Service::of(&read(&root().join("examples/byzantine.yaml")), TempDir::new().unwrap(), &[]);
    let source = byzantine();
    let store = Store::directory(&source.dir);
    source.run(&["kv", "put", "shape", "round"]);
    let archiver = source.archive(&store);
    let blue = source.put_archived(&store, "colour", "blue");
    source.put_archived(&store, "colour", "red");
    drop((archiver, source.dev));
    let target = byzantine();
    ok(target.at(store.command(&["restore", "--to-time", &blue])));
    assert_eq!([target.value("shape"), target.value("colour")], ["round", "blue"]);
}

#[test]
#[ignore = "slow: tests/run backups"]
fn long_backup_does_not_overwrite_a_service_with_data() {
    let (source, target) = (Service::key_value(1), Service::key_value(1));
    let store = Store::directory(&source.dir);
    source.run(&["kv", "put", "colour", "blue"]);
    target.run(&["kv", "put", "colour", "red"]);
    ok(source.at(store.command(&["create"])));
    fails(target.at(store.command(&["restore"])), 1, "already has data");
    assert_eq!(target.value("colour"), "red");
}

/// Returns a resource that names the probe, and a directory that has its module.
fn probe_project() -> (String, TempDir) {
    let (code, dir) = (lockstep_guests::probe(1), TempDir::new().unwrap());
    fs::write(dir.path().join("bank.wasm"), &code).unwrap();
    let hash = lockstep_wasm::Module::from_file(&code).unwrap().id().to_string();
    let resource = read(&root().join("examples/bank.yaml")).replace(&"0".repeat(64), &hash);
    (resource, dir)
}

#[test]
#[ignore = "slow: tests/run backups"]
fn long_backup_includes_code_and_replays_its_calls() {
    let (resource, dir) = probe_project();
    let source = Service::of(&resource, dir, &[]);
    let store = Store::directory(&source.dir);
    source.run(&["call", "increment"]);
    source.run(&["call", "emit topic saved"]);
    let _archiver = source.archive(&store);
    source.run(&["call", "increment", "--idempotency-key", "once"]);
    wait_until_current(&store);

    let other = Service::key_value(1);
    fails(other.at(store.command(&["restore"])), 1, "it runs the state machine KeyValue");
    let mut target = Service::of(&resource, TempDir::new().unwrap(), &["--await-restore"]);
    ok(target.at(store.command(&["restore"])));
    target.dev.wait_for("ready after");
    assert_eq!(target.run(&["call", "increment", "--idempotency-key", "once"])["reply"], "2");
    assert_eq!(target.run(&["call", "increment"])["reply"], "3");

    // A watcher of the original may have seen events that the archive lacks.
    (0..3).for_each(|_| drop(target.run(&["call", "emit topic new"])));
    assert_eq!(target.run(&["watch", "--after", "0", "--count", "1"])["payload"], "saved");
    let mut resume = crate::program();
    resume.args(["watch", "--after", "2", "--count", "1"]);
    let resumed = target.at(resume).output().unwrap();
    assert_eq!(resumed.status.code(), Some(1), "{resumed:?}");
    assert!(String::from_utf8_lossy(&resumed.stderr).contains("skipped by a restore"), "{resumed:?}");
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow: tests/run backups"]
fn long_backup_is_not_restored_into_replicas_that_its_code_could_exhaust() {
    use lockstep_client::AdminClient;
    use rustix::process::{Resource, Rlimit, getrlimit, prlimit};

    let (resource, dir) = probe_project();
    let resource = resource.replace("replicas: 3", "replicas: 1");
    let source = Service::of(&resource.replace("# oci", "limits: {memory: 1Gi}\n      # oci"), dir, &[]);
    let store = Store::directory(&source.dir);
    source.run(&["call", "increment"]);
    ok(source.at(store.command(&["create"])));

    let target = Service::of(&resource, TempDir::new().unwrap(), &["--await-restore"]);
    let limit_memory = |current: Option<u64>| {
        let [replica] = target.dev.children()[..] else { panic!("there is one replica") };
        let maximum = getrlimit(Resource::Data).maximum;
        prlimit(Some(replica), Resource::Data, Rlimit { current, maximum }).unwrap();
        until("the replica reports its limit", || {
            let report = tokio::runtime::Runtime::new().unwrap().block_on(async {
                AdminClient::connect(&format!("127.0.0.1:{}", target.base), None).unwrap().status_report().await
            });
            ((report.ok()?.usage?.memory_bytes? == 2 << 30) == current.is_some()).then_some(())
        });
    };
    limit_memory(Some(2 << 30));
    fails(target.at(store.command(&["restore"])), 1, "has 2048 MiB of memory, but the restored code needs 2287 MiB");
    limit_memory(None);
    ok(target.at(store.command(&["restore"])));
    assert_eq!(target.run(&["call", "increment"])["reply"], "2");
}

#[test]
#[ignore = "slow, and needs faketime: tests/run backups"]
fn long_backup_from_a_host_whose_clock_is_ahead_does_not_misdate_later_writes() {
    let (source, target) = (Service::key_value(1), Service::key_value(1));
    let (store, mut ahead) = (Store::directory(&source.dir), Store::directory(&source.dir));
    let library = Command::new("faketime").args(["-m", "-f", "+1d", "printenv", "LD_PRELOAD"]).output().unwrap();
    ahead.environment = vec![
        ("LD_PRELOAD", String::from_utf8(library.stdout).unwrap().trim().to_owned()),
        ("FAKETIME", "+1d".to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ];
    let _archiver = source.archive(&ahead);
    source.put_archived(&store, "colour", "blue");
    let created = ok(source.at(ahead.command(&["create"])));
    let now = jiff::Timestamp::now();
    assert!(*text(&created["name"]) > *format!("backup-{}", now.strftime("%Y%m%d-999999")), "the clock is not ahead");
    assert!(text(&created["time"]).parse::<jiff::Timestamp>().unwrap() <= now, "{created}");

    source.put_archived(&store, "colour", "red");
    let time = format!("{:.3}", jiff::Timestamp::now());
    wait_until_current(&store);
    source.put_archived(&store, "colour", "green");
    ok(target.at(store.command(&["restore", "--to-time", &time])));
    assert_eq!(target.value("colour"), "red");
}

#[test]
#[ignore = "needs user namespaces: tests/run small-disks"]
fn small_disk_of_a_store_warns_of_its_last_inodes_and_can_be_pruned_when_it_is_full() {
    let service = Service::key_value(1);
    let store = Store::directory(&service.dir);
    for name in ["old", "new"] {
        service.run(&["kv", "put", "name", name]);
        ok(service.at(store.command(&["create", "--name", name])));
    }
    let script = r#"set -e
        mkdir small && mount -t tmpfs -o size=16m,nr_inodes=200 tmpfs small && cp -R "$1" small/store
        while [ "$(stat -f -c %d small)" -gt 10 ]; do mktemp -p small >/dev/null; done
        "$0" backup list --store small/store >/dev/null
        cat /dev/zero >small/filler || true
        "$0" backup delete old --store small/store -o json"#;
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--mount", "sh", "-c", script, env!("CARGO_BIN_EXE_lockstep")]);
    let result = command.arg(&store.files).current_dir(service.dir.path()).output().unwrap();
    let errors = String::from_utf8_lossy(&result.stderr);
    assert!(errors.contains("has only 10 of 200 inodes free") && errors.contains("No space left"), "{errors}");
    assert!(result.status.success(), "{errors}");
    assert_eq!(serde_json::from_slice::<Value>(&result.stdout).unwrap()["removed"][0], "old");
}
