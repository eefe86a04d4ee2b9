//! Compiles etcd's protocol definitions without `protoc`.
//!
//! The definitions come from the package `etcd-client`. Its own build script needs `protoc`, so the manifest names it
//! for a platform that does not exist, and this script asks Cargo where its files are.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use prost::Message;

const PACKAGE: &str = "etcd-client";
const PROTOS: [&str; 3] = [
    "etcd/api/etcdserverpb/rpc.proto",
    "etcd/server/etcdserver/api/v3lock/v3lockpb/v3lock.proto",
    "etcd/server/etcdserver/api/v3election/v3electionpb/v3election.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed=Cargo.toml");
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?);

    let mut files = protox::compile(PROTOS, [proto_dir()?])?;
    for file in &mut files.file {
        // rustdoc would take indented comments for tests.
        file.source_code_info = None;
    }
    fs::write(out.join("etcd.descriptors"), files.encode_to_vec())?;

    // The other files define only annotations.
    files.file.retain(|file| file.name().starts_with("etcd/") && file.package() != "versionpb");
    // The replica routes calls itself, because gRPC and JSON share its handlers.
    let generator = tonic_prost_build::configure().emit_rerun_if_changed(false).build_server(false);
    Ok(generator.build_transport(false).bytes(".").compile_fds(files)?)
}

fn proto_dir() -> Result<PathBuf, Box<dyn Error>> {
    let cargo = env::var_os("CARGO").ok_or("cargo sets CARGO")?;
    let output = Command::new(cargo).args(["metadata", "--format-version", "1"]).output()?;
    if !output.status.success() {
        return Err(format!("cargo metadata failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let package = metadata["packages"].as_array().into_iter().flatten().find(|package| package["name"] == PACKAGE);
    let manifest = package.and_then(|package| package["manifest_path"].as_str());
    Ok(Path::new(manifest.ok_or(format!("cargo metadata does not list {PACKAGE}"))?).with_file_name("proto"))
}
