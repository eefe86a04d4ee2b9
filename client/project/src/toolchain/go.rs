//! Compiles a Go project to a WASI reactor, and packs it.

use std::path::Path;
use std::process::Command;

use super::{Requirement, read};
use crate::{Error, pack};

const GO: Requirement = Requirement { what: "Go", remedy: "install version 1.24 or later from https://go.dev/dl" };

pub fn compile(project: &Path, scratch: &Path) -> Result<Vec<u8>, Error> {
    let module = scratch.join("module.wasm");
    let mut command = Command::new("go");
    command.current_dir(project).envs([("GOOS", "wasip1"), ("GOARCH", "wasm"), ("CGO_ENABLED", "0")]);
    // Without paths and version control data, the same source gives the same SHA-256.
    command.args(["build", "-buildmode=c-shared", "-trimpath", "-buildvcs=false", "-ldflags=-s -w -buildid=", "-o"]);
    GO.run("go build", command.arg(&module))?;
    pack::pack_wasi(&read(&module)?)
}
