//! Compiles a Rust project to a core module, and packs it.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::{Requirement, read};
use crate::source_map::rust::{Library, replace_debug_information};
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
    // The source map comes from the debug information, whatever the project's profile says. Line tables alone would
    // lack the paths of functions.
    cargo.args(["--config", "profile.release.debug='limited'", "--config", "profile.release.strip=false"]);
    let messages = RUST.output("cargo build", cargo.arg("--message-format=json-render-diagnostics"))?;
    // Cargo reports the project's own library last.
    let mut messages = messages.lines().rev().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let (module, message) = messages.find_map(|message| Some((module_path(&message)?, message))).ok_or_else(|| {
        Error::invalid_machine("Cargo built no WebAssembly module; set `crate-type = [\"cdylib\"]` under [lib]")
    })?;
    let [name, source] = ["name", "src_path"].map(|field| message["target"][field].as_str().unwrap_or_default());
    let library = Library { name, source: Path::new(source).strip_prefix(project).unwrap_or("src/lib.rs".as_ref()) };
    pack::pack(replace_debug_information(&read(&module)?, &library)?)
}

fn module_path(message: &Value) -> Option<PathBuf> {
    let mut paths = message["filenames"].as_array()?.iter().filter_map(Value::as_str);
    paths.find(|path| path.ends_with(".wasm")).map(PathBuf::from)
}
