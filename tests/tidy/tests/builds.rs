//! Checks what Cargo would compile for the common commands, without compiling it.

use std::collections::BTreeSet;
use std::process::Command;

use lockstep_tidy::{packages, root};

const LINUX: &str = "--target=x86_64-unknown-linux-gnu";
const INSTALL: &str = "--edges=normal,build";

/// A crate in a build.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Unit {
    name: String,
    version: String,
    /// Whether a macro or a build script uses it. Those have features of their own.
    at_build_time: bool,
    features: String,
}

/// Returns the crates that `cargo tree` lists for these arguments.
fn units(arguments: &[&str]) -> BTreeSet<Unit> {
    let mut tree = Command::new(env!("CARGO"));
    tree.args(["tree", "--locked", "--color=never", "--charset=ascii", "--format={p};{f};"]).args(arguments);
    let output = tree.current_dir(root()).output().expect("cargo runs this");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    // For each ancestor of a line: whether its next children are used at build time.
    let (mut ancestors, mut units) = (Vec::new(), BTreeSet::new());
    for line in String::from_utf8_lossy(&output.stdout).lines().filter(|line| !line.is_empty()) {
        let entry = line.trim_start_matches(['|', '`', '-', ' ']);
        ancestors.truncate((line.len() - entry.len()) / 4);
        let at_build_time = ancestors.last() == Some(&true) || entry.contains("(proc-macro)");
        ancestors.push(at_build_time || entry == "[build-dependencies]");
        if let Some(features) = entry.split(';').nth(1).map(str::to_owned) {
            let mut words = entry.split([' ', ';']).map(str::to_owned);
            let (name, version) = words.next().zip(words.next()).expect("a name and a version");
            units.insert(Unit { name, version, at_build_time, features });
        }
    }
    units
}

fn names(arguments: &[&str]) -> BTreeSet<String> {
    units(arguments).into_iter().map(|unit| unit.name).collect()
}

/// Only a manifest can break this, and a failure costs only build time, so `make test` does not wait for it.
#[test]
#[ignore = "resolves the dependencies once for each package; run: tests/run features"]
fn each_package_reuses_the_build_of_the_workspace() {
    let (workspace, mut missing) = (units(&["--workspace", LINUX]), Vec::new());
    assert!(workspace.len() > 200 && workspace.iter().any(|unit| unit.name == "protox" && unit.at_build_time));
    for package in packages() {
        let package = package["name"].as_str().expect("a name");
        for own in units(&["--package", package, LINUX]).difference(&workspace) {
            let key = (&own.name, &own.version, own.at_build_time);
            let wanted = workspace.iter().find(|it| (&it.name, &it.version, it.at_build_time) == key);
            missing.push(format!("{package} has the features [{}], and needs {wanted:?}", own.features));
        }
    }
    assert!(missing.is_empty(), "add these to tests/features, or as dev-dependencies:\n{}", missing.join("\n"));
}

#[test]
fn programs_for_the_scripts_reuse_the_build_of_the_tests() {
    let (tests, programs) = (units(&["--workspace", LINUX]), units(&["--workspace", INSTALL, LINUX]));
    let different = Vec::from_iter(programs.difference(&tests));
    assert!(different.is_empty(), "give these the features of the tests in tests/features: {different:?}");
}

#[test]
fn installing_the_plugin_reuses_the_build_of_the_cli() {
    let [cli, plugin] = ["lockstep", "lockstep-kubectl"].map(|name| units(&["--package", name, INSTALL, LINUX]));
    assert_eq!(plugin.difference(&cli).map(|unit| &unit.name).collect::<Vec<_>>(), ["lockstep-kubectl"]);
}

#[test]
fn programs_compile_only_the_large_dependencies_that_they_use() {
    let large = |selection: &[&str]| {
        let names = names(&[selection, &[INSTALL, LINUX]].concat());
        Vec::from_iter(["kube-client", "wasmtime"].into_iter().filter(|name| names.contains(*name)))
    };
    assert_eq!(large(&["--package=lockstep"]), ["kube-client", "wasmtime"]);
    assert_eq!(large(&["--package=lockstep", "--no-default-features"]), [""; 0], "the demo");
    assert_eq!(large(&["--package=lockstep-operator"]), ["kube-client"]);
    assert_eq!(large(&["--package=lockstep-replica"]), ["wasmtime"]);
}

/// `tests/packaging/macos` compiles for macOS, which takes minutes. This test finds the most common mistake at once.
#[test]
fn cli_needs_no_linux_crate_on_macos() {
    let is_for_linux =
        |name: &String| ["linux", "procfs", "cgroup", "inotify", "uring"].iter().any(|word| name.contains(word));
    let on = |target| names(&["--package=lockstep", "--edges=normal", target]).into_iter().filter(is_for_linux);
    assert!(on(LINUX).next().is_some());
    assert_eq!(on("--target=aarch64-apple-darwin").collect::<Vec<_>>(), [""; 0]);
}
