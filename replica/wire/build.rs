//! Compiles the protocol buffers without `protoc`, and writes the descriptor set that server reflection serves.

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

use prost::Message;

const PROTO_DIR: &str = "proto";
const PROTOS: [&str; 6] = [
    "lockstep/v1/admin.proto",
    "lockstep/v1/backup.proto",
    "lockstep/v1/byzantine.proto",
    "lockstep/v1/client.proto",
    "lockstep/v1/machine.proto",
    "lockstep/v1/peer.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed={PROTO_DIR}");
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?);

    let files = protox::compile(PROTOS, [PROTO_DIR])?;
    let mut descriptors = files.clone();
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    fs::write(out.join("lockstep.v1.descriptors"), descriptors.encode_to_vec())?;

    let grpc = env::var_os("CARGO_FEATURE_GRPC").is_some();
    // The peer service uses a different codec, so a second pass generates it and reuses the messages of the first.
    let is_peer = |name: &str| name == "lockstep/v1/peer.proto";
    let mut others = files.clone();
    for file in &mut others.file {
        if !grpc || is_peer(file.name()) {
            file.service.clear();
        }
    }
    let mut peer = files;
    for file in &mut peer.file {
        if !is_peer(file.name()) {
            file.service.clear();
        }
    }

    let generator = || tonic_prost_build::configure().emit_rerun_if_changed(false);
    generator()
        .bytes(".")
        .btree_map(".lockstep.v1.SiteStatement")
        .message_attribute(".lockstep.v1.SiteStatement", "#[derive(Eq)]")
        .codec_path("crate::codec::SmallBuffers")
        .compile_fds(others)?;
    if !grpc {
        return Ok(());
    }
    let folder = out.join("peer");
    fs::create_dir_all(&folder)?;
    generator()
        .extern_path(".lockstep.v1", "crate::v1")
        .codec_path("crate::sealed::SealedCodec")
        .out_dir(folder)
        .compile_fds(peer)?;
    Ok(())
}
