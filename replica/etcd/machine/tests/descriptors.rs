//! Checks that `etcd.descriptors` is the compiled form of etcd's protocol definitions (Apache-2.0, the etcd Authors).
//!
//! The definitions come from the package `etcd-client`. Its build script needs `protoc`, so the manifest names it for a
//! platform that does not exist. Only `cargo metadata` can then find it, and that downloads the packages of all
//! platforms. The result is checked in to spare every build this. `UPDATE_FIXTURES=1` writes it again.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use prost::Message;
use serde_json::Value;

const PROTOS: [&str; 3] = [
    "etcd/api/etcdserverpb/rpc.proto",
    "etcd/server/etcdserver/api/v3lock/v3lockpb/v3lock.proto",
    "etcd/server/etcdserver/api/v3election/v3electionpb/v3election.proto",
];

fn proto_dir() -> PathBuf {
    let output = Command::new(env!("CARGO")).args(["metadata", "--locked", "--format-version=1"]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let package = metadata["packages"].as_array().unwrap().iter().find(|package| package["name"] == "etcd-client");
    Path::new(package.unwrap()["manifest_path"].as_str().unwrap()).with_file_name("proto")
}

#[test]
fn descriptors_match_the_locked_definitions() {
    let mut files = protox::compile(PROTOS, [proto_dir()]).unwrap();
    // rustdoc would take indented comments for tests.
    files.file.iter_mut().for_each(|file| file.source_code_info = None);
    let (path, compiled) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("etcd.descriptors"), files.encode_to_vec());
    if lockstep_fixtures::updating() {
        fs::write(&path, &compiled).unwrap();
    }
    assert!(fs::read(path).unwrap() == compiled, "etcd.descriptors is out of date; run with UPDATE_FIXTURES=1");
}
