//! Generates the messages and the clients from `etcd.descriptors`, which `tests/descriptors.rs` explains.

use std::error::Error;
use std::fs;

use prost::Message;
use tonic_prost_build::FileDescriptorSet;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=etcd.descriptors");
    let mut files = FileDescriptorSet::decode(&*fs::read("etcd.descriptors")?)?;
    // The other files define only annotations.
    files.file.retain(|file| file.name().starts_with("etcd/") && file.package() != "versionpb");
    // The replica routes calls itself, because gRPC and JSON share its handlers.
    let generator = tonic_prost_build::configure().emit_rerun_if_changed(false).build_server(false);
    Ok(generator.build_transport(false).bytes(".").compile_fds(files)?)
}
