//! Tests that keys and values pass through every `kv` command unchanged, and of the commands for ranges of keys.

use std::ffi::OsStr;
use std::fs;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::process::{Output, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::*;

/// A service with one replica.
struct Service {
    _dev: Dev,
    dir: TempDir,
    endpoint: String,
}

impl Service {
    /// Starts the service from standard input, in a file that also has other objects.
    fn start() -> Self {
        let (dir, base) = (TempDir::new().unwrap(), ports());
        let example = fs::read_to_string(example()).unwrap();
        let single = example.replace("name: kv", "name: single").replace("replicas: 3", "replicas: 1");
        let file = dir.path().join("all.yaml");
        fs::write(&file, format!("kind: Namespace\n---\n{example}---\n{single}---\n")).unwrap();
        let mut command = command_without_file(&dir, base, &["-", "--name", "single"]);
        let mut dev = Dev::run(command.stdin(fs::File::open(file).unwrap()));
        assert_eq!(dev.next_line(), "service single: 1 replica, data in .lockstep/single");
        dev.wait_for("ready after");
        Service { _dev: dev, dir, endpoint: format!("http://127.0.0.1:{base}/") }
    }

    fn run(&self, args: &[&[u8]], input: &[u8]) -> Output {
        let mut command = crate::program();
        command.args(["--endpoints", &self.endpoint, "--timeout", "1m0s", "kv"]).current_dir(self.dir.path());
        command.args(args.iter().map(|arg| OsStr::from_bytes(arg)));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        child.wait_with_output().unwrap()
    }

    /// Returns the output of a `kv` command that must succeed silently.
    fn bytes(&self, args: &[&[u8]]) -> Vec<u8> {
        let result = self.run(args, b"");
        assert!(result.status.success() && result.stderr.is_empty(), "{result:?}");
        result.stdout
    }

    fn text(&self, line: &str) -> String {
        String::from_utf8(self.bytes(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())).unwrap()
    }

    /// Runs a command on a pseudo-terminal, and returns what the terminal receives.
    fn on_terminal(&self, line: &str) -> String {
        let line = format!("'{}' --timeout 1m {line}", env!("CARGO_BIN_EXE_lockstep"));
        let mut command = std::process::Command::new("script");
        command.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
        let result = command.env("TERM", "xterm").env("LOCKSTEP_ENDPOINTS", &self.endpoint).output().unwrap();
        assert!(result.status.success(), "{result:?}");
        String::from_utf8(result.stdout).unwrap()
    }
}

#[test]
fn any_bytes_pass_through_every_option() {
    let service = Service::start();
    let (key, value): (&[u8], &[u8]) = (b"id\xff", b"\xfe\n");
    service.bytes(&[b"put", key, b"-1"]);
    service.bytes(&[b"cas", key, b"--expect-value", b"-1", value]);
    assert_eq!(service.bytes(&[b"get", key]), b"\xfe\n\n");
    assert_eq!(service.bytes(&[b"scan", b"--prefix", key, b"--from", key, b"--to", b"\xff"]), b"id\xff\t\xfe\n\n");
    assert_eq!(
        service.bytes(&[b"txn", b"--if", b"id\xff=value:\xfe\n", b"--then", b"put \xfd \xfc"]),
        b"put \xfd: version 1\n"
    );
    service.bytes(&[b"delete", key]);
    assert_eq!(service.text("scan --hex"), "fd\tfc\n");

    service.text("put --hex 00 0a00");
    service.text("cas --hex 00 --expect-value 0A00 0001");
    assert_eq!(service.bytes(&[b"txn", b"--hex", b"--if", b"00=value:0001", b"--then", b"get 00"]), b"get 00: 0001\n");
    assert_eq!(service.text("get --hex 00 -o json"), "{\"keyHex\":\"00\",\"valueHex\":\"0001\",\"version\":2}\n");
    assert_eq!(service.text("count --hex --from 00 --to 01"), "1\n");
    let refused = service.run(&[b"cas", b"\xfd", b"--expect-absent", b"x", b"-ojson"], b"");
    let expected = json!({"keyHex": "fd", "written": false, "current": {"valueHex": "fc", "version": 1}});
    assert_eq!((refused.status.code(), serde_json::from_slice::<Value>(&refused.stdout).unwrap()), (Some(3), expected));

    // A byte order mark, every byte and a final newline, in the largest value that fits beside the key.
    let mut file: Vec<u8> = b"\xef\xbb\xbf".iter().copied().chain((0..=255).cycle()).take(1_048_565).collect();
    file.push(b'\n');
    fs::write(service.dir.path().join("file"), &file).unwrap();
    service.text("put f --value-file file");
    assert!(service.bytes(&[b"get", b"f", b"--raw"]) == file);
    let refused = String::from_utf8(service.run(&[b"put", b"ff", b"--value-file", b"file"], b"").stderr).unwrap();
    assert!(refused.ends_with("it has 1048566 bytes, but the limit is 1048565\n"), "{refused}");

    fs::write(service.dir.path().join("file"), &file[..300]).unwrap();
    assert!(service.run(&[b"put", b"p"], &file[..300]).status.success());
    service.bytes(&[b"txn", b"--if", b"p=value-file:file", b"--then", b"put-file q file"]);
    service.text("cas q --expect-value-file file done");

    service.bytes(&[b"put", b"t", b"\x1b[2J"]);
    assert_eq!(service.on_terminal("get t"), "\\u{1b}[2J\r\n");
}

#[test]
fn ranges_are_counted_and_deleted() {
    let service = Service::start();
    // More keys than one page holds, and than the transactions in flight delete.
    let mut fill = crate::program();
    fill.args([
        "bench",
        "--keys",
        "10100",
        "--value-size",
        "1",
        "--read-share",
        "100",
        "--duration",
        "100ms",
        "--keep",
    ]);
    fill.args(["--timeout", "1m", "--endpoints", &service.endpoint]).output().unwrap();
    for key in ["bench", "bench0", "x", "y"] {
        service.text(&format!("put {key} v"));
    }
    assert_eq!(service.text("count --prefix bench/"), "10100\n");
    let listed: Value = serde_json::from_str(&service.text("scan --keys-only -o json")).unwrap();
    assert_eq!(listed["entries"].as_array().map(Vec::len), Some(10_104));

    // Deleting is how a user gets back below the quota.
    let mut limit = crate::program();
    limit.args(["quota", "set", "1Mi", "--timeout", "1m", "--endpoints", &service.endpoint]);
    limit.env("LOCKSTEP_ADMIN_TOKEN_FILE", service.dir.path().join(".lockstep/single/admin-token")).output().unwrap();
    let refused = String::from_utf8(service.run(&[b"put", b"z", b"v"], b"").stderr).unwrap();
    assert!(refused.contains("quota"), "{refused}");

    assert_eq!(service.text("del bench/ --prefix -o json"), "{\"count\":10100,\"deleted\":true}\n");
    assert_eq!(service.text("delete --prefix bench/"), "deleted 0 keys\n");
    assert_eq!(service.text("get --prefix bench"), "bench\tv\nbench0\tv\n");
    assert_eq!(service.text("delete --from x --to y"), "deleted 1 key\n");
    let shown = service.on_terminal("kv delete --all");
    assert!(shown.contains("deleting keys [") && shown.ends_with("deleted 3 keys\r\n"), "{shown:?}");
    assert_eq!(service.text("count -o json"), "{\"count\":0}\n");
}
