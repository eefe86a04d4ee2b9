//! Compiles a Rust project to a core module, and packs it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::{Requirement, read};
use crate::source_map::rust::{Library, replace_debug_information};
use crate::{Error, pack};

const TARGET: &str = "wasm32-unknown-unknown";
/// The SDK's feature with which `put_json` decodes what it stores.
const EXACT: &str = "exact-json";
const RUST: Requirement = Requirement { what: "Rust", remedy: "install it from https://rustup.rs" };
const STANDARD_LIBRARY: Requirement =
    Requirement { what: "Rust's WebAssembly target", remedy: "run `rustup target add wasm32-unknown-unknown`" };

pub fn compile(project: &Path) -> Result<Vec<u8>, Error> {
    let mut rustc = Command::new(std::env::var_os("RUSTC").unwrap_or("rustc".into()));
    rustc.current_dir(project).args(["--print", "target-libdir", "--target", TARGET]);
    let library_directory = RUST.output("rustc", &mut rustc)?;
    if !Path::new(library_directory.trim_end()).is_dir() {
        return Err(STANDARD_LIBRARY.missing());
    }

    let mut cargo = Command::new("cargo");
    cargo.current_dir(project).args(["build", "--lib", "--release", "--target", TARGET]);
    // The source map comes from the debug information, whatever the project's profile says. Line tables alone would
    // lack the paths of functions.
    cargo.args(["--config", "profile.release.debug='limited'", "--config", "profile.release.strip=false"]);
    let messages = RUST.output("cargo build", cargo.arg("--message-format=json-render-diagnostics"))?;
    let messages = Vec::from_iter(messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()));
    if messages.iter().any(is_inexact_sdk) && may_store_inexactly(&project.join("src")) {
        eprintln!(
            "warning: `put_json` can change a value whose type has `untagged`, `tag` or `flatten`; to refuse such a \
             value, add \"{EXACT}\" to the features of lockstep-sdk in Cargo.toml"
        );
    }

    // Cargo reports the project's own library last.
    let Some((module, message)) = messages.iter().rev().find_map(|message| Some((module_path(message)?, message)))
    else {
        return Err(Error::invalid_machine(
            "Cargo built no WebAssembly module; set `crate-type = [\"cdylib\"]` under [lib]",
        ));
    };
    let [name, source] = ["name", "src_path"].map(|field| message["target"][field].as_str().unwrap_or_default());
    let library = Library { name, source: Path::new(source).strip_prefix(project).unwrap_or("src/lib.rs".as_ref()) };
    let with_source_map = replace_debug_information(&read(&module)?, &library)?;
    pack::pack(with_source_map)
}

/// Returns whether Cargo reports an SDK that offers [`EXACT`], but was built without it.
fn is_inexact_sdk(message: &Value) -> bool {
    let is_sdk = message["target"]["name"] == "lockstep";
    let lacks_feature = message["features"].as_array().is_some_and(|features| !features.contains(&EXACT.into()));
    if !is_sdk || !lacks_feature {
        return false;
    }
    let Some(manifest_path) = message["manifest_path"].as_str() else { return false };
    fs::read_to_string(manifest_path).is_ok_and(|manifest| manifest.contains(EXACT))
}

/// Returns whether the source calls `put_json`, and has a type that serde decodes through a buffer.
fn may_store_inexactly(directory: &Path) -> bool {
    let mut source = String::new();
    let mut paths = vec![directory.to_owned()];
    while let Some(path) = paths.pop() {
        if path.extension().is_some_and(|extension| extension == "rs") {
            source += &fs::read_to_string(&path).unwrap_or_default();
        } else if !path.is_symlink() {
            paths.extend(fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()));
        }
    }
    let attributes = source.split("#[serde(").skip(1).filter_map(|rest| rest.split(")]").next());
    let mut words = attributes.flat_map(|attribute| attribute.split([',', '='])).map(str::trim);
    source.contains(".put_json(") && words.any(|word| ["untagged", "tag", "flatten"].contains(&word))
}

fn module_path(message: &Value) -> Option<PathBuf> {
    let mut paths = message["filenames"].as_array()?.iter().filter_map(Value::as_str);
    paths.find(|path| path.ends_with(".wasm")).map(PathBuf::from)
}
