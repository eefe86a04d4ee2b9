//! Helpers for the repository checks in `tests/`, which cover what the compiler cannot: layering, licenses and docs.

pub mod document;

use std::path::{Path, PathBuf};

/// Returns the root of the repository.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().expect("the repository")
}

/// Returns the tracked and untracked files that have one of these suffixes. Ignored files are left out.
pub fn files(endings: &[&str]) -> Vec<PathBuf> {
    let root = root();
    let listed = std::process::Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard"])
        .current_dir(&root)
        .output()
        .expect("git runs");
    assert!(listed.status.success(), "git ls-files failed");
    let mut files: Vec<PathBuf> = String::from_utf8(listed.stdout)
        .expect("names are UTF-8")
        .lines()
        .filter(|name| endings.iter().any(|ending| name.ends_with(ending)))
        .map(|name| root.join(name))
        .filter(|path| path.is_file())
        .collect();
    files.sort();
    files
}

/// Returns the `cargo metadata` of the workspace's own packages.
pub fn packages() -> Vec<serde_json::Value> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let output = std::process::Command::new(cargo)
        .args(["metadata", "--no-deps", "--format-version", "1", "--offline"])
        .current_dir(root())
        .output()
        .expect("cargo runs");
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).expect("cargo metadata is JSON");
    metadata["packages"].as_array().expect("packages").clone()
}

/// Reads a text file, and panics with its path on failure.
pub fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("failed to read {}: {error}", path.display()))
}

/// Returns the code of a Rust file without its comment lines and its tests. That is nothing for a file of tests.
pub fn product_code(path: &Path) -> String {
    let mut in_crate = path.iter().rev().take_while(|part| *part != "src");
    if in_crate.any(|part| ["tests", "tests.rs", "fixtures.rs"].iter().any(|name| part == *name)) {
        return String::new();
    }
    let text = read(path);
    let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
    lines.filter(|line| !line.trim_start().starts_with("//")).flat_map(|line| [line, "\n"]).collect()
}
