//! Tests of a Byzantine service: its keys, receipts, chain and evidence.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use lockstep_client::proof::Request;
use lockstep_guests::{failing_migration, probe};
use lockstep_tidy::{read, root};
use lockstep_types::kv::KvRequest;
use lockstep_types::{Change, Epoch, ReplicaId};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::machine::hash;
use crate::support::*;

/// The directory from which `lockstep dev` runs a service with four replicas.
pub struct Service {
    dir: TempDir,
    pub base: u16,
}

impl Service {
    fn of(resource: &str) -> Self {
        let service = Service { dir: TempDir::new().unwrap(), base: ports_for(4) };
        service.write("service.yaml", resource);
        service
    }

    pub fn key_value() -> Self {
        Self::of(&read(&root().join("examples/byzantine.yaml")))
    }

    /// Returns a service that starts with `bank.wasm`. Its next version is `next.wasm`.
    pub fn webassembly() -> Self {
        let resource = read(&root().join("examples/bank.yaml")).replace(&"0".repeat(64), &hash(&probe(1)));
        let resource = resource.replace("  faultModel: Crash\n", "");
        let service = Service::of(&resource.replace("replicas: 3", "replicas: 4\n  faultModel: Byzantine"));
        service.write("bank.wasm", probe(1));
        service.write("next.wasm", probe(2));
        service
    }

    pub fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        fs::write(self.dir.path().join(name), bytes).unwrap();
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.dir.path().join(name)).unwrap()
    }

    pub fn dev(&self, options: &[&str]) -> Dev {
        let mut dev = Dev::run(&mut command_of("service.yaml".as_ref(), &self.dir, self.base, options));
        dev.wait_for("ready after");
        dev
    }

    /// Returns a shell command in which `lockstep` is the program under test.
    pub fn command(&self, line: &str) -> Command {
        let programs = Path::new(env!("CARGO_BIN_EXE_lockstep")).parent().unwrap();
        let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
        let endpoints = [0, 10, 20, 30].map(|offset| format!("127.0.0.1:{}", self.base + offset)).join(",");
        let mut command = Command::new("sh");
        command.args(["-c", line]).current_dir(self.dir.path()).env("PATH", path).env("LOCKSTEP_ENDPOINTS", endpoints);
        command
    }

    pub fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        let Output { status, stdout, stderr } = self.run(line);
        assert!(status.success(), "{line}: {}", String::from_utf8_lossy(&stderr));
        String::from_utf8(stdout).unwrap()
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -o json"))).unwrap()
    }

    #[track_caller]
    pub fn fails(&self, line: &str, code: i32, message: &str) {
        let result = self.run(line);
        let stderr = String::from_utf8(result.stderr).unwrap();
        assert!(result.status.code() == Some(code) && stderr.contains(message), "{line}: {}: {stderr}", result.status);
    }

    /// Runs the command with which `why` replaces a faulty replica, and returns its output.
    pub fn replace_liar(&self) -> String {
        self.ok(&until("why advises the replacement", || {
            let diagnosis: Value = serde_json::from_slice(&self.run("lockstep why -o json").stdout).ok()?;
            let finding = diagnosis["findings"].as_array()?.iter().find(|it| it["reason"] == "Equivocated")?;
            Some(finding["command"].as_str()?.to_owned())
        }))
    }

    /// Exports the blocks from height `from` up to the block of a receipt. Returns what the receipt proves.
    pub fn export_up_to(&self, receipt: &str, from: u64, file: &str) -> Value {
        let proven = self.json(&format!("lockstep receipt verify {receipt} --genesis genesis.json"));
        let export = format!(
            "rm -f {file}; lockstep chain export {file} --allow-incomplete --from {from} --to {}",
            proven["height"]
        );
        until("f+1 replicas report the block", || (self.json(&export)["last"] == proven["height"]).then_some(()));
        proven
    }

    /// Checks that a replay of the chain up to a receipt arrives at the state that the voters signed.
    /// `earlier` is the file and the last height of an export that the new one continues.
    fn assert_replay_matches(&self, receipt: &str, earlier: Option<(&str, u64)>) {
        let (earlier, after) = earlier.unwrap_or_default();
        let proven = self.export_up_to(receipt, after + 1, "chain.bin");
        let replayed = self.json(&format!("lockstep chain verify {earlier} chain.bin --genesis genesis.json --replay"));
        assert_eq!((&replayed["first"], &replayed["lastHash"]), (&json!(1), &proven["block"]));
        assert_eq!(replayed["executionDigest"], proven["executionDigest"]);
    }
}

#[test]
fn keys_receipts_and_chain_work_across_a_restart() {
    let service = Service::key_value();
    let mut dev = service.dev(&[]);
    let key = service.ok("lockstep genesis > genesis.json && lockstep key create app");
    let mode = fs::metadata(service.dir.path().join("app/key.pem")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    service.fails("lockstep key create app", 2, "already holds another key");
    service.fails("cd app && lockstep kv get colour", 2, "pass --credentials DIR");
    service.fails("cd app && lockstep snapshot", 2, "pass --credentials DIR");
    service.fails("lockstep kv get colour --credentials app/key.pem", 2, "takes the directory");
    let foreign = root().join("tests/fixtures/v4/files/genesis.json");
    service.ok(&format!("lockstep key create foreign --genesis '{}'", foreign.display()));
    service.fails("lockstep key add foreign", 2, "holds credentials for service");
    service.fails("lockstep key add app --credentials app", 2, "needs the admin key");
    let pasted = service.run("lockstep key add \"$(cat app/key.pem)\"");
    assert!(pasted.status.code() == Some(2) && !String::from_utf8(pasted.stderr).unwrap().contains("PRIVATE KEY"));
    assert!(service.ok("lockstep key add app && lockstep key list").ends_with(&format!("authorized\n{key}")));
    assert_eq!(service.ok("lockstep kv put colour blue --credentials app --receipt put.json"), "1\n");
    service.fails("lockstep kv put colour red --receipt put.json", 2, "already exists");
    service.fails("lockstep kv count --receipt count.json", 2, "a receipt proves one request");
    service.ok("lockstep key revoke app");
    service.fails("lockstep key revoke app", 3, "is not authorized");
    service.fails("lockstep kv get colour --credentials app", 1, "lockstep key add");
    service.fails("lockstep evidence export evidence.json", 3, "no evidence");
    service.assert_replay_matches("put.json", None);
    dev.signal(Signal::INT);
    assert_eq!(dev.exit_code(), Some(0));

    let proven = service.ok("lockstep receipt verify put.json --genesis app");
    assert!(proven.contains("request    put \"colour\" \"blue\"\nreply      written as version 1\n"), "{proven}");
    let receipt = String::from_utf8(service.read("put.json")).unwrap();
    service.write("altered.json", receipt.replace(&hex::encode("blue"), &hex::encode("pink")));
    service.fails("lockstep receipt verify altered.json --genesis app", 1, "it answers another request");
    service.fails("head -c 300 chain.bin | lockstep chain verify - --genesis app", 1, "it is truncated");

    let _dev = service.dev(&[]);
    assert_eq!(service.ok("lockstep kv get colour"), "blue\n");
    service.ok("lockstep quota set 8Mi && lockstep snapshot");
    assert_eq!(service.json("lockstep quota")["quotaBytes"], 8 << 20);
}

#[test]
fn bootstrap_makes_empty_replicas_a_service() {
    let service = Service::key_value();
    service.write("token", "a token that is long enough");
    let ports = [0, 10, 20, 30].map(|offset| service.base + offset);
    let peers = ports.map(|port| format!("127.0.0.1:{}", port + 1)).join(",");
    let start = |port: u16| {
        let (peer, metrics) = (port + 1, port + 2);
        Dev::run(&mut service.command(&format!(
            "exec lockstep replica --fault-model byzantine --data-dir r{port} --admin-token-file token --peers {peers} \
             --client-listen 127.0.0.1:{port} --peer-listen 127.0.0.1:{peer} --metrics-listen 127.0.0.1:{metrics} \
             --log-level error"
        )))
    };
    service.fails("lockstep bootstrap admin --admin-token wrong --timeout 200ms", 1, "every replica must be up");
    // The replicas start only after the command has tried the first of them in vain.
    let placeholder = TcpListener::bind(("127.0.0.1", ports[0])).unwrap();
    let _replicas = std::thread::scope(|scope| {
        let command = "lockstep bootstrap admin --admin-token wrong --timeout 1m";
        scope.spawn(|| service.fails(command, 1, "repeat this command"));
        drop((placeholder.accept().unwrap(), placeholder));
        ports.map(start)
    });
    assert!(String::from_utf8_lossy(&service.run("lockstep status").stderr).contains("not bootstrapped yet"));
    let bootstrap = "lockstep bootstrap --admin-token-file token --timeout 1m";
    service.fails(&format!("{bootstrap} few --endpoints 127.0.0.1:{}", ports[0]), 2, "requires 4, 7 or 10 voters");
    let created = service.json(&format!("{bootstrap} admin"));
    assert_eq!(service.json(&format!("{bootstrap} admin")), created);
    service.fails(&format!("{bootstrap} other"), 2, "already belongs to service");
    assert_eq!(service.ok("lockstep kv put colour blue --credentials admin --timeout 1m"), "1\n");
}

#[test]
#[ignore = "slow: tests/run byzantine-cli"]
fn long_byzantine_demo_catches_a_liar_that_one_command_replaces() {
    let service = Service::key_value();
    let mut demo = service.dev(&["--demo", "--kills", "0"]);
    demo.wait_for("holds evidence that replica");
    demo.wait_for("caught: the client rejected the receipt");
    demo.wait_for("PASS");
    assert_eq!(demo.exit_code(), Some(0));

    let _dev = service.dev(&[]);
    assert!(service.replace_liar().contains("is a voter: epoch 4, 4 voters; it has replaced r"));
    service.fails("lockstep members remove r5", 1, "at least four voters");
    service.ok("lockstep genesis > genesis.json && lockstep evidence export evidence.json");
    let verified = service.json("lockstep evidence verify evidence.json --genesis genesis.json");
    assert_eq!(verified["evidence"][0]["removed"], true);
    service.ok("lockstep kv get demo/balance --receipt get.json");
    assert_eq!(service.json("lockstep receipt verify get.json --genesis genesis.json")["epoch"], 4);
    service.ok("lockstep key create late");
    let stored: Value = serde_json::from_slice(&service.read("late/epochs.json")).unwrap();
    assert_eq!(stored["epochChanges"].as_array().unwrap().len(), 3);
    service.assert_replay_matches("get.json", None);

    // An archiver follows the membership changes from the genesis, and the next one continues after them.
    for _ in 0..2 {
        let _archiver = Dev::run(&mut service.command("exec lockstep backup archive --store s --chain --interval 1s"));
        service.ok("rm get.json && lockstep kv get demo/balance --receipt get.json");
        let height = &service.json("lockstep receipt verify get.json --genesis genesis.json")["height"];
        let audit = format!("lockstep chain verify --store s --genesis genesis.json --to {height}");
        until("the store has the block", || service.run(&audit).status.success().then_some(()));
    }
}

#[test]
#[ignore = "slow: tests/run byzantine-cli"]
fn long_byzantine_webassembly_machine_is_called_and_replayed() {
    let service = Service::webassembly();
    let _dev = service.dev(&[]);
    assert_eq!(service.ok("lockstep genesis > genesis.json && lockstep call increment"), "1\n");
    // Each activation takes a snapshot, and the second snapshot lets the replicas drop the first blocks.
    let exported = service.json("lockstep chain export first.bin")["last"].as_u64().unwrap();
    service.ok("lockstep machine upload next.wasm");
    assert_eq!(service.ok("lockstep call increment --idempotency-key once --receipt call.json"), "2\n");
    let proven = service.json("lockstep receipt verify call.json --genesis genesis.json");
    assert_eq!((&proven["request"], &proven["reply"]), (&json!("increment"), &json!("2")));
    service.assert_replay_matches("call.json", Some(("first.bin", exported)));
}

#[test]
#[ignore = "slow: tests/run byzantine-cli"]
fn long_byzantine_client_key_queries_and_watches_across_a_restart() {
    let service = Service::webassembly();
    let dev = service.dev(&[]);
    service.ok("lockstep key create app && lockstep key add app");
    let line = |command: &str| format!("exec lockstep {command} --credentials app --timeout 60s");
    service.ok(&line("call 'emit a one'"));
    let mut watch = Dev::run(&mut service.command(&line("watch --after 0 --topic a --count 3")));
    assert_eq!(watch.next_line(), "1\ta\tone");
    dev.children().into_iter().for_each(|replica| kill_process(replica, Signal::KILL).unwrap());
    for request in ["emit a two", "emit b other", "emit a three", "increment"] {
        service.ok(&line(&format!("call '{request}'")));
    }
    assert_eq!([watch.next_line(), watch.next_line()], ["2\ta\ttwo", "4\ta\tthree"]);
    assert_eq!(watch.exit_code(), Some(0));
    let event = service.json(&line("watch --after 2 --count 1"));
    assert_eq!(event, json!({"sequence": 3, "topic": "b", "payload": "other"}));
    service.fails(&line("watch --after 99"), 1, "the watch was refused");

    assert_eq!(service.ok(&line("query count --receipt query.json")), "1\n");
    let proven = service.json("lockstep receipt verify query.json --genesis app");
    assert_eq!([&proven["kind"], &proven["request"], &proven["reply"]], ["query", "count", "1"]);
    service.fails(&line("query increment"), 1, "send the request with `call`");

    let mut watch = Dev::run(service.command(&line("watch --after 3")).stderr(Stdio::piped()));
    watch.next_line();
    service.ok("lockstep key revoke app");
    assert_eq!(watch.exit_code(), Some(1));
    let errors = watch.errors();
    assert!(errors.contains("not authorized") && errors.contains("resume with --after 4"), "{errors}");
    service.fails(&line("query count"), 1, "not authorized");
}

#[test]
#[ignore = "slow: tests/run byzantine-cli"]
fn long_byzantine_code_is_activated_only_with_the_admin_key() {
    let service = Service::webassembly();
    let _dev = service.dev(&[]);
    let (first, second) = (hash(&probe(1)), hash(&probe(2)));
    service.ok("lockstep key create app && lockstep key add app && lockstep machine upload next.wasm --no-activate");
    until("the upload is shown", || service.ok("lockstep machine status").contains(&second).then_some(()));
    let activate = format!("lockstep machine activate {} --steps 5000", &second[..8]);
    service.fails(&format!("{activate} --credentials app"), 2, "needs the admin key");
    assert_eq!(service.ok("lockstep query variant"), "1\n");
    for _ in 0..2 {
        assert_eq!(service.ok(&activate), format!("code {second} is active\n"));
    }
    assert_eq!(service.ok("lockstep query variant"), "2\n");
    service.fails("lockstep call 'spin 6000'", 1, "limit of steps");

    service.ok(&format!("lockstep machine activate {first}"));
    let status = until("the third version is shown", || {
        Some(service.json("lockstep machine status")).filter(|status| status["version"] == 3)
    });
    assert_eq!((&status["active"]["sha256"], &status["limits"]["steps"]), (&json!(first), &json!(5000)));
    service.write("failing.wasm", failing_migration(3));
    service.fails("lockstep machine upload failing.wasm", 1, "migration refused");
    service.fails(&format!("lockstep machine activate {}", "f".repeat(64)), 1, "does not have code");
    assert_eq!(service.ok("lockstep query variant"), "1\n");
}

#[test]
fn gateway_signs_for_a_plain_http_client() {
    let service = Service::key_value();
    service.fails("lockstep gateway", 2, "pass --credentials");
    let _dev = service.dev(&[]);
    let mut command = crate::program();
    command.args(["gateway", "--listen", "127.0.0.1:0", "--endpoints", &format!("127.0.0.1:{}", service.base)]);
    let mut gateway = Dev::run(command.current_dir(service.dir.path()));
    let line = gateway.wait_for("listening on");
    let address = line.rsplit(' ').next().unwrap();
    service.fails(&format!("lockstep gateway --listen {address}"), 1, "check --listen");

    let body = KvRequest::Put { key: bytes::Bytes::from("colour"), value: "blue".into() }.encode();
    let head = format!("POST /v1/call HTTP/1.0\r\nContent-Length: {}\r\n\r\n", body.len());
    let (mut stream, mut response) = (TcpStream::connect(address).unwrap(), Vec::new());
    stream.write_all(&[head.as_bytes(), &body].concat()).unwrap();
    stream.read_to_end(&mut response).unwrap();
    assert!(response.starts_with(b"HTTP/1.0 200 OK"), "{}", response.escape_ascii());
    assert_eq!(service.ok("lockstep kv get colour"), "blue\n");
    gateway.signal(Signal::TERM);
    assert_eq!(gateway.exit_code(), Some(0));
}

#[test]
#[ignore = "slow: tests/run byzantine-cli"]
fn long_byzantine_recovery_rejects_a_volume_that_old_keys_have_continued() {
    let service = Service::key_value();
    let stop = |mut dev: Dev| {
        dev.signal(Signal::INT);
        assert_eq!(dev.exit_code(), Some(0));
    };
    assert_eq!(service.dev(&["--demo", "--kills", "0"]).exit_code(), Some(0));
    service.ok("cp -a .lockstep copy");
    let dev = service.dev(&[]);
    service.replace_liar();
    let height = |service: &Service| service.json("lockstep status")[0]["head"].as_u64();
    let end = height(&service);
    stop(dev);

    // The copy has all keys of the first epoch.
    service.ok("mv .lockstep real && mv copy .lockstep");
    let dev = service.dev(&[]);
    until("the copy is longer", || {
        service.ok("lockstep kv put colour forged");
        (height(&service) > end).then_some(())
    });
    let inspect = |more: &str| format!("lockstep recover --inspect .lockstep/ledger/r? {more}");
    let (others, credentials) = ("real/ledger/r?", "--genesis real/ledger/credentials");
    stop(dev);
    assert!(!service.ok(&inspect("")).contains("unusable"));
    for more in [others, credentials] {
        assert!(service.ok(&inspect(more)).contains("beyond the end of its epoch"), "{more}");
    }
    let dev = service.dev(&[]);
    service.replace_liar();
    stop(dev);
    service.fails(&inspect(others), 1, "pass --genesis");
    let text = service.ok(&inspect(&format!("{others} {credentials}")));
    assert!(text.contains("contradicts") && text.contains("most advanced volume is real/"), "{text}");
}

#[test]
#[ignore = "slow: tests/run byzantine-cli"]
fn long_byzantine_watch_from_before_a_restore_fails() {
    let (old, new) = (Service::webassembly(), Service::webassembly());
    let store = old.dir.path().join("store").display().to_string();
    let dev = old.dev(&[]);
    old.ok(&format!("lockstep call 'emit a saved' && lockstep backup create --store '{store}'"));
    drop(dev);
    let mut dev = Dev::run(&mut command_of("service.yaml".as_ref(), &new.dir, new.base, &["--await-restore"]));
    dev.wait_for("waiting to be restored");
    new.ok(&format!("lockstep backup restore --store '{store}' --timeout 60s"));
    (0..3).for_each(|_| drop(new.ok("lockstep call 'emit a new' --timeout 60s")));
    assert_eq!(new.json("lockstep watch --after 0 --count 1")["payload"], "saved");
    new.fails("lockstep watch --after 2 --count 1", 1, "skipped by a restore");

    let mut gateway = Dev::run(&mut new.command("exec lockstep gateway --listen 127.0.0.1:0"));
    let mut stream = TcpStream::connect(gateway.wait_for("listening on").rsplit(' ').next().unwrap()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"GET /v1/events?after=2 HTTP/1.0\r\n\r\n").unwrap();
    let response = std::io::read_to_string(stream).unwrap();
    assert!(response.contains("compacted"), "{response}");
}

impl Service {
    /// Has two of the three members approve a proposal, and submits it.
    fn enact(&self, file: &str) -> String {
        self.ok(&format!("cp {file} copy-{file}; lockstep council approve {file} --key a --yes"));
        self.fails(&format!("lockstep council submit {file}"), 3, "has 1 of the 2 approvals");
        self.ok(&format!("lockstep council approve copy-{file} --key c --yes"));
        self.ok(&format!("lockstep council submit {file} copy-{file} --credentials b"))
    }
}

#[test]
#[ignore = "slow: tests/run byzantine-cli"]
fn long_byzantine_council_changes_the_code_and_the_members_across_a_restart() {
    let service = Service::webassembly();
    let mut dev = service.dev(&[]);
    service.ok("for name in a b c; do lockstep key create $name; done");
    let adopt = "lockstep council set --threshold 2 --member a=a --member b=b --member c=c";
    service.fails(adopt, 2, "confirm the council with --yes");
    service.ok(&format!("{adopt} --yes"));
    service.fails("lockstep machine upload next.wasm", 1, "a council governs the service");
    service.fails("lockstep council propose never.json -- kv put a b", 2, "it needs no approval");

    service.fails("lockstep council propose never.json -- key revoke a", 3, "the key is that of a member");
    let expiry = |line: &str| service.ok(line).lines().find(|line| line.starts_with("expires")).unwrap().to_owned();
    assert_eq!(
        expiry("lockstep council propose short.json --expires 1h -- quota set 2Gi"),
        expiry("lockstep council propose short.json -- quota set 3Gi")
    );

    let next = hash(&probe(2));
    assert!(service.ok("lockstep council propose code.json -- machine upload next.wasm").contains(&next));
    assert!(service.enact("code.json").contains("approved by a, c"));
    service.fails("lockstep council submit code.json copy-code.json", 3, "has passed already");
    until("the code is active", || service.ok("lockstep machine status").contains(&next[..12]).then_some(()));

    // A refusal names its request, which is how an operator asks for an approval.
    let refusal = String::from_utf8(service.run("lockstep quota set 1Gi").stderr).unwrap();
    service.ok(&refusal.split('`').nth(1).expect("a command").replace("FILE", "quota.json"));
    assert!(service.enact("quota.json").contains("Set the quota to 1073741824 bytes"));
    service.ok("lockstep backup create --store backups && lockstep backup create --store backups");

    let change = Change::AddStandby { replica: ReplicaId::from_bytes([5; 16]) };
    let request = hex::encode(Request::ChangeMembers { change, epoch: Epoch::FIRST }.encode());
    service.ok(&format!("lockstep council propose add.json --request {request}"));
    service.enact("add.json");
    until("the standby is listed", || service.ok("lockstep members list").contains("standby").then_some(()));
    service.ok("lockstep council propose remove.json -- members remove r5");
    service.enact("remove.json");

    dev.signal(Signal::INT);
    assert_eq!(dev.exit_code(), Some(0));
    let dev = service.dev(&[]);
    assert!(dev.output.iter().any(|line| line.contains("a council governs the service")), "{:?}", dev.output);
    assert_eq!(service.json("lockstep council status")["proposals"].as_array().unwrap().len(), 4);
    service.fails("lockstep key revoke a", 1, "a council governs the service");
}

#[test]
#[ignore = "slow: tests/run byzantine-cli"]
fn long_byzantine_council_replaces_a_voter_without_a_fifth_vote() {
    let service = Service::key_value();
    let _dev = service.dev(&[]);
    service.ok("for name in a b c; do lockstep key create $name; done; lockstep kv put colour blue");
    service.ok("lockstep council set --threshold 2 --member a=a --member b=b --member c=c --yes");
    service.ok("mv .lockstep/*/r2 lost");
    let replace = format!("members replace r2 --with 127.0.0.1:{}", service.base + 10);
    for (file, words) in [("add.json", "1. Add the replica"), ("remove.json", "1. Remove the member r2")] {
        let proposal = service.ok(&format!("lockstep council propose {file} -- {replace}"));
        assert!(proposal.contains(words) && !proposal.contains(" 2. "), "{proposal}");
        service.enact(file);
    }
    until("r5 votes", || {
        service.ok("lockstep members list").lines().find(|it| it.starts_with("r5") && it.contains("voter")).map(drop)
    });
    assert_eq!(service.ok("lockstep kv get colour").trim(), "blue");
}
