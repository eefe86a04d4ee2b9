//! Bundles a TypeScript project with esbuild, and embeds it in QuickJS with componentize-qjs.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::{Requirement, cached, read, write};
use crate::Error;

const ACORN_VERSION: &str = "8.15.0";
const COMPONENTIZE_VERSION: &str = "0.5.0";
const ESBUILD_VERSION: &str = "0.28.2";
const NODE: Requirement =
    Requirement { what: "Node.js with npm", remedy: "install version 20 or later from https://nodejs.org" };

pub fn compile(project: &Path, scratch: &Path) -> Result<Vec<u8>, Error> {
    let name = format!("componentize-qjs-{COMPONENTIZE_VERSION}-esbuild-{ESBUILD_VERSION}-acorn-{ACORN_VERSION}");
    let tools = cached(&name, |directory| {
        let mut npm = npm_install(directory);
        npm.args(["--ignore-scripts", "--include=optional", "--prefix"]).arg(directory);
        npm.args([format!("componentize-qjs@{COMPONENTIZE_VERSION}"), format!("esbuild@{ESBUILD_VERSION}")]);
        npm.arg(format!("acorn@{ACORN_VERSION}"));
        NODE.run("npm install", &mut npm)
    })?;
    if has_dependencies(project) && !project.join("node_modules").exists() {
        NODE.run("npm install", &mut npm_install(project))?;
    }
    let script = write(scratch, "build.mjs", include_str!("typescript.mjs"))?;
    let wit = write(scratch, "machine.wit", lockstep_wasm::WIT)?;
    let component = scratch.join("component.wasm");
    NODE.run(
        "the TypeScript build",
        Command::new("node").current_dir(project).args([&script, &tools, &wit, &component]),
    )?;
    read(&component)
}

fn npm_install(directory: &Path) -> Command {
    let mut npm = Command::new("npm");
    npm.current_dir(directory).args(["install", "--no-audit", "--no-fund", "--loglevel=error"]);
    npm
}

/// Returns whether the machine itself needs packages. A new project needs them only for its tests.
fn has_dependencies(project: &Path) -> bool {
    let text = std::fs::read_to_string(project.join("package.json")).unwrap_or_default();
    let manifest: Value = serde_json::from_str(text.trim_start_matches('\u{feff}')).unwrap_or_default();
    manifest["dependencies"].as_object().is_some_and(|dependencies| !dependencies.is_empty())
}
