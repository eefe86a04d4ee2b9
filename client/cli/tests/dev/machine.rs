//! Tests of services that run WebAssembly code, and of the commands that call and deploy it.

use std::fs;
use std::io::Write;
use std::process::{Command, Output, Stdio};

use lockstep_guests::{failing_migration, global_counter, migrating_probe, probe};
use lockstep_tidy::{read, root};
use lockstep_wasm::Module;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::*;

/// A directory with a module and a resource that names it.
struct Project {
    dir: TempDir,
    base: u16,
}

pub fn hash(code: &[u8]) -> String {
    Module::from_file(code).unwrap().id().to_string()
}

impl Project {
    fn new(code: &[u8]) -> Self {
        let project = Project { dir: TempDir::new().unwrap(), base: ports() };
        project.build(code);
        project
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        fs::write(self.dir.path().join(name), bytes).unwrap();
    }

    /// Writes the files as `machine build` does.
    fn build(&self, code: &[u8]) {
        self.write("bank.wasm", code);
        self.write("service.yaml", read(&root().join("examples/bank.yaml")).replace(&"0".repeat(64), &hash(code)));
    }

    fn dev(&self, options: &[&str]) -> Command {
        command_of("service.yaml".as_ref(), &self.dir, self.base, options)
    }

    fn start(&self) -> Dev {
        let mut dev = Dev::run(&mut self.dev(&[]));
        dev.wait_for("ready after");
        dev
    }

    fn command(&self, args: &[&str]) -> Command {
        let endpoints = [0, 10, 20].map(|offset| format!("127.0.0.1:{}", self.base + offset));
        let mut command = crate::program();
        command.args(args).current_dir(self.dir.path()).env("LOCKSTEP_ENDPOINTS", endpoints.join(","));
        command
    }

    #[track_caller]
    fn ok(&self, args: &[&str]) -> String {
        let Output { status, stdout, stderr } = self.command(args).output().unwrap();
        assert!(status.success(), "{args:?}: {}", String::from_utf8_lossy(&stderr));
        String::from_utf8(stdout).unwrap()
    }

    #[track_caller]
    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.ok(&[args, &["-o", "json"]].concat())).unwrap()
    }

    #[track_caller]
    fn fails(&self, args: &[&str], code: i32, message: &str) -> String {
        fails(&mut self.command(args), code, message)
    }
}

/// Asserts the exit code and a part of the error message, and returns standard output.
#[track_caller]
pub fn fails(command: &mut Command, code: i32, message: &str) -> String {
    let result = command.output().unwrap();
    let stderr = String::from_utf8(result.stderr).unwrap();
    assert!(result.status.code() == Some(code) && stderr.contains(message), "{}: {stderr}", result.status);
    String::from_utf8(result.stdout).unwrap()
}

#[test]
fn calls_and_queries_reach_the_machine() {
    let project = Project::new(&probe(1));
    let _dev = project.start();
    assert_eq!(project.ok(&["call", "increment"]), "1\n");
    for _ in 0..2 {
        assert_eq!(project.ok(&["call", "increment", "--idempotency-key", "once"]), "2\n");
    }
    project.fails(&["call", "count", "--idempotency-key", "once"], 1, "already used for a different request");

    project.write("request", b"echo \xff\x1b");
    assert_eq!(project.json(&["query", "--file", "request"]), json!({"replyHex": "ff1b"}));
    let mut piped = project.command(&["call"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    piped.stdin.take().unwrap().write_all("\u{feff}echo hello".as_bytes()).unwrap();
    assert_eq!(piped.wait_with_output().unwrap().stdout, b"hello\n");

    let stdout = project.fails(&["call", "reject no\x1b", "-o", "json"], 3, r"rejected the request: no\u{1b}");
    let failure = &serde_json::from_str::<Value>(&stdout).unwrap()["failure"];
    assert_eq!((&failure["code"], &failure["detail"]), (&json!("rejected"), &json!("no\x1b")));
    project.fails(&["call", "loop"], 1, "limit of steps");
    project.fails(&["query", "increment"], 1, "send the request with `call`");

    let calls = project.ok(&["call", "sequence"]).trim().parse::<u64>().unwrap();
    for command in [&["kv", "put", "a", "b"][..], &["kv", "get", "a"], &["load"], &["bench"]] {
        project.fails(command, 2, "needs a key-value service");
    }
    assert_eq!(project.ok(&["call", "sequence"]), format!("{}\n", calls + 1), "the machine executed nothing between");
    assert_eq!(project.ok(&["query", "count"]), "2\n");
    assert!(project.ok(&["status"]).contains(&format!("code {}", &hash(&probe(1))[..12])));
    assert_eq!(project.ok(&["why"]), "the service has no known problems\n");
}

#[test]
fn watch_survives_the_loss_of_its_replica() {
    let project = Project::new(&probe(1));
    let dev = project.start();
    project.ok(&["call", "emit a one\n\x1b"]);
    let mut watch =
        Dev::run(&mut project.command(&["watch", "--after", "0", "--topic", "a", "--count", "3", "--timeout", "60s"]));
    assert_eq!(watch.next_line(), "1\ta\tone\\n\\u{1b}");
    for replica in dev.children() {
        kill_process(replica, Signal::KILL).unwrap();
    }
    for request in ["emit a two", "emit b other", "emit a three"] {
        project.ok(&["call", request, "--timeout", "60s"]);
    }
    assert_eq!([watch.next_line(), watch.next_line()], ["2\ta\ttwo", "4\ta\tthree"]);
    assert_eq!(watch.exit_code(), Some(0));
    let event = project.json(&["watch", "--after", "2", "--count", "1"]);
    assert_eq!(event, json!({"sequence": 3, "topic": "b", "payload": "other"}));
    project.fails(&["watch", "--after", "99"], 1, "the watch was refused");
}

#[test]
fn dev_upgrades_the_code_and_shows_its_log_once() {
    let project = Project::new(&probe(1));
    let mut dev = project.start();
    project.ok(&["call", "log first line"]);
    project.ok(&["call", "timer fail 1"]);
    dev.wait_for("timer");

    project.build(&probe(2));
    dev.wait_for("from bank.wasm is active");
    assert_eq!(project.ok(&["query", "variant"]), "2\n");
    project.build(&failing_migration(3));
    assert!(dev.wait_for("migration refused").ends_with("the old code keeps serving"), "{:?}", dev.output);
    let why_shows = |text: &str, shown: bool| {
        let why = || String::from_utf8(project.command(&["why"]).output().unwrap().stdout).unwrap();
        until(&format!("why shows {text:?}: {shown}"), || (why().contains(text) == shown).then_some(()));
    };
    why_shows("the migration of code", true);
    why_shows("timer fail fails and fires again", true);
    project.build(&probe(2));
    why_shows("the migration of code", false);
    project.write("service.yaml", read(&project.dir.path().join("service.yaml")) + "  tls: {clients: Required}\n");
    dev.wait_for("restart to apply");
    project.write("service.yaml", "kind: [");
    assert!(dev.wait_for("service.yaml: ").ends_with("the old code keeps serving"), "{:?}", dev.output);
    assert_eq!(project.ok(&["query", "variant"]), "2\n");
    project.ok(&["call", "log last line"]);
    dev.wait_for("machine: last line");
    for text in ["machine: first line", "timer"] {
        assert_eq!(dev.output.iter().filter(|line| line.contains(text)).count(), 1, "{:?}", dev.output);
    }

    // The next run needs no module, and does not repeat the lines that the replicas log while they replay.
    project.build(&probe(2));
    dev.signal(Signal::INT);
    assert_eq!(dev.exit_code(), Some(0));
    fs::remove_file(project.dir.path().join("bank.wasm")).unwrap();
    let mut dev = project.start();
    project.ok(&["call", "log new line"]);
    dev.wait_for("machine: new line");
    assert_eq!(dev.output.iter().filter(|line| line.ends_with(" line")).count(), 1, "{:?}", dev.output);
}

#[test]
fn code_is_uploaded_and_activated_by_hand() {
    let project = Project::new(&probe(1));
    let _dev = project.start();
    let (first, second) = (hash(&probe(1)), hash(&probe(2)));
    project.write("second", probe(2));
    project.ok(&["machine", "upload", "second", "--no-activate"]);
    assert_eq!(project.ok(&["query", "variant"]), "1\n");
    until("the upload is shown", || project.ok(&["machine", "status"]).contains(&second).then_some(()));
    project.ok(&["machine", "activate", &second[..8], "--steps", "5000", "--memory", "2Mi"]);
    assert_eq!(project.ok(&["query", "variant"]), "2\n");
    project.fails(&["call", "spin 6000"], 1, "limit of steps");

    assert_eq!(project.json(&["machine", "upload"])["sha256"], first);
    let status = until("the third version is shown", || {
        Some(project.json(&["machine", "status"])).filter(|status| status["version"] == 3)
    });
    assert_eq!((&status["active"]["sha256"], &status["previous"]["sha256"]), (&json!(first), &json!(second)));
    assert_eq!(status["limits"], json!({"steps": 5000, "memoryBytes": 2 << 20}));

    project.write("failing", failing_migration(3));
    project.fails(&["machine", "upload", "failing"], 1, "migration refused");
    project.fails(&["machine", "upload", "service.yaml"], 2, "service.yaml: the file is text");
    project.fails(&["machine", "activate", &"f".repeat(64)], 1, "does not have code");
    project.fails(&["machine", "upload", "second", "--admin-token", "wrong"], 1, "token");
    assert_eq!(project.ok(&["query", "variant"]), "1\n");
}

#[test]
fn dev_explains_a_missing_or_different_module() {
    let project = Project::new(&probe(1));
    project.write("bank.wasm", probe(2));
    let (named, found) = (hash(&probe(1)), hash(&probe(2)));
    fails(&mut project.dev(&[]), 2, &format!("SHA-256 {named}, but bank.wasm has the SHA-256 {found}; run"));
    fails(&mut project.dev(&["--module", "absent"]), 2, "failed to read absent");
    fails(&mut project.dev(&["--demo"]), 2, "--demo needs a key-value service");
    fs::remove_file(project.dir.path().join("bank.wasm")).unwrap();
    fails(&mut project.dev(&[]), 2, "there is no .wasm file beside it; run `lockstep machine build`");
}

#[test]
fn machine_test_finds_state_in_a_global() {
    let project = Project::new(&probe(1));
    project.write("requests.jsonl", "@call increment\n".repeat(10));
    project.ok(&["machine", "test", "--seeds", "2"]);
    project.write("global.wasm", global_counter());
    assert!(project.fails(&["machine", "test", "global.wasm"], 1, "").contains("counter"));
    project.fails(&["machine", "test", "--requests", "absent"], 2, "failed to read absent");
}

#[test]
fn new_project_is_not_overwritten_and_must_be_built() {
    let project = Project::new(&probe(1));
    assert!(project.ok(&["machine", "new", "ledger", "--language", "go"]).contains("ledger/machine.go"));
    project.fails(&["machine", "new", "ledger", "--language", "go"], 2, "already exists");
    project.fails(&["machine", "new", "../up", "--language", "go"], 2, "invalid name");
    project.fails(&["machine", "build"], 2, "is not a state machine project");
    project.fails(&["dev", "ledger/service.yaml"], 2, "run `lockstep machine build`");
}

impl Project {
    /// Returns a project with one replica, whose resource has this `spec.restore` and names `code`.
    fn restoring(code: &[u8], restore: &str) -> Self {
        let project = Project::new(code);
        project.rebuild(code, restore);
        project
    }

    fn rebuild(&self, code: &[u8], restore: &str) {
        let resource = read(&root().join("examples/bank.yaml")).replace(&"0".repeat(64), &hash(code));
        self.write("bank.wasm", code);
        self.write("service.yaml", resource.replace("replicas: 3", &format!("replicas: 1\n  {restore}")));
    }

    fn await_restore(&self) -> Dev {
        let mut dev = Dev::run(&mut self.dev(&[]));
        dev.wait_for("waiting to be restored");
        dev
    }

    fn variant(&self) -> String {
        self.ok(&["query", "variant", "--timeout", "60s"]).trim().to_owned()
    }
}

#[test]
fn restore_names_the_code_that_migrates_it_or_keeps_its_own() {
    const KEEP: &str = "restore: {manual: true, keepCode: true}";
    const MIGRATE: &str = "restore: {manual: true}";
    let good = probe(1);
    let faulty = migrating_probe(2);
    let names_both = |line: String| line.contains(&hash(&good)) && line.contains(&hash(&faulty));
    let stop = |mut dev: Dev| {
        dev.signal(Signal::INT);
        assert_eq!(dev.exit_code(), Some(0));
    };

    let old = Project::restoring(&good, "");
    let store = old.dir.path().join("store").display().to_string();
    let restore = ["backup", "restore", "--store", &store, "--timeout", "60s"];
    let dev = old.start();
    old.ok(&["backup", "create", "--store", &store]);
    stop(dev);

    let migrated = Project::restoring(&faulty, MIGRATE);
    let mut dev = migrated.await_restore();
    assert!(migrated.ok(&restore).contains(&format!("the restored code is {}", hash(&good))));
    assert!(names_both(dev.wait_for("which migrates it")));
    dev.wait_for("ready after");
    assert_eq!(migrated.variant(), "2");

    // The field is set while the service waits, outlasts a restart, and holds back no other code.
    let kept = Project::restoring(&faulty, MIGRATE);
    let mut dev = kept.await_restore();
    kept.rebuild(&faulty, KEEP);
    assert_eq!(kept.json(&restore)["codeSha256"], hash(&good));
    assert!(names_both(dev.wait_for("holds back")));
    stop(dev);
    let mut dev = kept.start();
    assert_eq!(kept.variant(), "1");
    for (code, variant) in [(&probe(3), "3"), (&faulty, "2")] {
        kept.rebuild(code, KEEP);
        dev.wait_for("is active");
        assert_eq!(kept.variant(), variant);
    }

    let released = Project::restoring(&faulty, KEEP);
    let mut dev = released.await_restore();
    let volume = old.dir.path().join(".lockstep/bank/r1").display().to_string();
    assert_eq!(released.json(&["recover", &volume, "--yes", "--timeout", "60s"])["codeSha256"], hash(&good));
    dev.wait_for("ready after");
    assert_eq!(released.variant(), "1");
    released.rebuild(&faulty, "");
    dev.wait_for("is active");
    assert_eq!(released.variant(), "2");
}
