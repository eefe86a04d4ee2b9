//! Embeds a Python project in CPython with componentize-py.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Requirement, cached, read, write};
use crate::world::World;
use crate::{Error, Language, sdk};

const COMPONENTIZE_VERSION: &str = "0.25.1";
/// The time zones of a project that does not install its own.
const TZDATA_VERSION: &str = "2026.6";
const PYTHON: Requirement =
    Requirement { what: "Python", remedy: "install version 3.10 or later from https://www.python.org/downloads" };
const PIP: Requirement =
    Requirement { what: "pip", remedy: "run `python3 -m ensurepip`, or `apt install python3-pip` on Debian or Ubuntu" };

/// componentize-py shows what a program prints only if it fails, so the SDK's warnings return in a file.
const ENTRY: &str = r#"
from lockstep import _component
from lockstep._component import WitWorld

for warning in getattr(_component, "WARNINGS", []):
    with open(__file__ + ".warnings", "a", encoding="utf-8", errors="replace") as file:
        file.write(f"warning: {warning}\n")
"#;

pub fn compile(project: &Path, scratch: &Path) -> Result<Vec<u8>, Error> {
    let tools = package("componentize-py", COMPONENTIZE_VERSION, "")?;
    let sdk = project.join(sdk::locate(Language::Python, project));
    let world = World::of_sdk(&sdk.join("_component.py"), ["on_answer", "answer_details"]);
    let wit = write(scratch, "machine.wit", &world.wit_for_sdk(&sdk.join("_stack.py")))?;
    write(scratch, "lockstep_entry.py", ENTRY)?;
    let component = scratch.join("component.wasm");
    let mut command = Command::new("python3");
    command.current_dir(project).env("PYTHONPATH", &tools).arg(tools.join("bin/componentize-py"));
    if project.join(".venv").is_dir() {
        command.env("VIRTUAL_ENV", project.join(".venv"));
    }
    command.args(["--quiet", "--world", "machine", "--wit-path"]).arg(wit);
    command.args(["componentize", "--stub-wasi", "--python-path", ".", "--python-path"]).arg(scratch);
    // componentize-py does not follow a symbolic link that leaves its directory, as the SDK does in the examples.
    if sdk.is_symlink() {
        command.arg("--python-path").arg(sdk.canonicalize().map_err(Error::io("open", &sdk))?.join(".."));
    }
    if world != World::V0_1 {
        // The SDK puts this subdirectory at the end of the search path, after the project's packages.
        command.arg("--python-path").arg(package("tzdata", TZDATA_VERSION, "lockstep_defaults")?);
    }
    PYTHON.run("componentize-py", command.arg("--output").arg(&component).arg("lockstep_entry"))?;
    eprint!("{}", std::fs::read_to_string(scratch.join("lockstep_entry.py.warnings")).unwrap_or_default());
    read(&component)
}

/// Returns a directory in the cache that has a package from PyPI in `subdirectory`.
fn package(name: &str, version: &str, subdirectory: &str) -> Result<PathBuf, Error> {
    cached(&format!("{name}-{version}"), |cache| install(&format!("{name}=={version}"), &cache.join(subdirectory)))
}

fn install(requirement: &str, directory: &Path) -> Result<(), Error> {
    match PYTHON.output("pip", Command::new("python3").args(["-m", "pip", "--version"])) {
        Err(Error::Tool { .. }) => return Err(PIP.missing()),
        result => result?,
    };
    let mut pip = Command::new("python3");
    pip.env("PIP_ROOT_USER_ACTION", "ignore").args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]);
    pip.args(["--only-binary=:all:", requirement, "--target"]).arg(directory);
    PYTHON.run("pip install", &mut pip)
}
