//! Runs the Kubernetes part of docs/guides/tutorial.md verbatim and compares the output with the output shown there.

use std::env;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use lockstep_tidy::document::{Block, blocks, stand_in};

use crate::process;
use crate::scope::Scope;
use crate::{Result, ensure};

const DOCUMENT: &str = "docs/guides/tutorial.md";
const HEADING: &str = "## On Kubernetes";
/// The namespace that the tutorial's output shows.
const NAMESPACE: &str = "default";

pub async fn run(scope: &Scope) -> Result {
    let folder = env::temp_dir().join(format!("lockstep-{}-{}", scope.namespace, std::process::id()));
    fs::create_dir_all(&folder)?;
    let outcome = follow(scope, &folder).await;
    let removed = fs::remove_dir_all(&folder);
    outcome?;
    Ok(removed?)
}

async fn follow(scope: &Scope, folder: &Path) -> Result {
    let repository = &scope.cluster.repository;
    let blocks = blocks(&fs::read_to_string(repository.join(DOCUMENT))?, HEADING);
    ensure!(blocks.len() > 8, "{DOCUMENT} has only {} blocks below {HEADING}", blocks.len());
    let path = prepare(scope, folder).await?;
    let mut directory = folder.to_owned();
    for block in blocks {
        directory = one(scope, folder, &directory, &path, block).await?;
    }
    Ok(())
}

/// Sets up what a reader has: a directory like a checkout with the project from the tutorial's first part, a kubeconfig
/// for this test's namespace, and the tools. Returns the PATH that contains the tools.
async fn prepare(scope: &Scope, folder: &Path) -> Result<String> {
    let programs = folder.join("programs");
    fs::create_dir_all(&programs)?;
    for name in ["charts", "examples"] {
        symlink(scope.cluster.repository.canonicalize()?.join(name), folder.join(name))?;
    }
    let here = format!("--chdir={}", folder.display());
    process::succeed("env", &[&here, "lockstep", "machine", "new", "bank", "--language", "go"], None).await?;
    let original = env::var("KUBECONFIG")?;
    fs::copy(&original, kubeconfig(folder))?;
    stand_in(&programs, "kubectl", &format!("exec '{}' \"$@\"", scope.cluster.kubectl_path()))?;
    // The operator is already installed for the other tests, so helm must keep its values.
    let helm = format!("KUBECONFIG='{original}' exec '{}' \"$@\" --reuse-values", scope.cluster.helm_path());
    stand_in(&programs, "helm", &helm)?;
    let namespace = format!("--namespace={}", scope.namespace);
    let file = format!("--kubeconfig={}", kubeconfig(folder).display());
    scope.cluster.kubectl(&["config", "set-context", "--current", &namespace, &file]).await?;
    // tests/e2e/run has already put lockstep and kubectl-lockstep on the PATH.
    Ok(format!("{}:{}", programs.display(), env::var("PATH").unwrap_or_default()))
}

fn kubeconfig(folder: &Path) -> PathBuf {
    folder.join("kubeconfig")
}

/// Runs a block in `directory`, and returns the directory in which it leaves the reader's shell.
async fn one(scope: &Scope, folder: &Path, directory: &Path, path: &str, mut block: Block) -> Result<PathBuf> {
    for line in &mut block.expected {
        *line = line.replace(NAMESPACE, &scope.namespace);
    }
    let environment = [
        format!("--chdir={}", directory.display()),
        format!("PATH={path}"),
        format!("KUBECONFIG={}", kubeconfig(folder).display()),
    ];
    let environment = environment.iter().map(String::as_str);
    let record = folder.join("directory");
    let script = format!("{}pwd >'{}'", block.script(), record.display());
    let arguments: Vec<&str> = environment.chain(["bash", "-c", &script]).collect();
    let output = process::run("env", &arguments, None).await?;
    let commands = &block.commands;
    ensure!(output.ok, "the tutorial's\n{commands}fails:\n{}", output.out);
    let missing = block.missing(&output.out);
    ensure!(
        missing.is_empty(),
        "the tutorial's\n{commands}does not print\n{}\nbut\n{}",
        missing.join("\n"),
        output.out
    );
    Ok(fs::read_to_string(record)?.trim_end().into())
}
