//! Compiles a Rust project to a core module, and packs it.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::{Requirement, read};
use crate::{Error, pack};

const TARGET: &str = "wasm32-unknown-unknown";
const RUST: Requirement = Requirement { what: "Rust", remedy: "install it from https://rustup.rs" };
const STANDARD_LIBRARY: Requirement =
    Requirement { what: "Rust's WebAssembly target", remedy: "run `rustup target add wasm32-unknown-unknown`" };

pub fn compile(project: &Path) -> Result<Vec<u8>, Error> {
    let mut rustc = Command::new(std::env::var_os("RUSTC").unwrap_or("rustc".into()));
    rustc.current_dir(project).args(["--print", "target-libdir", "--target", TARGET]);
    if !Path::new(RUST.output("rustc", &mut rustc)?.trim_end()).is_dir() {
        return Err(STANDARD_LIBRARY.missing());
    }
    let mut cargo = Command::new("cargo");
    cargo.current_dir(project).args(["build", "--lib", "--release", "--target", TARGET]);
    let messages = RUST.output("cargo build", cargo.arg("--message-format=json-render-diagnostics"))?;
    // Cargo reports the project's own library last.
    let module = messages.lines().rev().find_map(module_path).ok_or_else(|| {
        Error::invalid_machine("Cargo built no WebAssembly module; set `crate-type = [\"cdylib\"]` under [lib]")
    })?;
    pack::pack(read(&module)?)
}

fn module_path(message: &str) -> Option<PathBuf> {
    let message: Value = serde_json::from_str(message).ok()?;
    let mut paths = message["filenames"].as_array()?.iter().filter_map(Value::as_str);
    paths.find(|path| path.ends_with(".wasm")).map(PathBuf::from)
}
