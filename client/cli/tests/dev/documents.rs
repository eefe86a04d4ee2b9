//! Runs the commands in the tutorial and the README, and compares their output with what the documents show.
//!
//! Three programs are replaced by scripts: `cargo` runs the binary under test, `lockstep dev` uses free ports, and
//! `pkill` only matches this test's replicas.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use lockstep_tidy::document::{Block, blocks, stand_in};
use lockstep_tidy::{packages, read, root};
use regex::{Captures, Regex};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::*;

const HEADING: &str = "## On your machine";

/// A simulated reader, with a directory that resembles a clone of the repository.
struct Reader {
    dir: TempDir,
    programs: PathBuf,
    base: u16,
    /// The running `lockstep dev` process.
    dev: Option<Dev>,
}

impl Reader {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let base = ports();
        symlink(root().join("examples"), dir.path().join("examples")).unwrap();
        fs::write(dir.path().join("photo.jpg"), [0xff, 0xd8, 0xff]).unwrap();
        let programs = dir.path().join("programs");
        fs::create_dir(&programs).unwrap();
        let lockstep = env!("CARGO_BIN_EXE_lockstep");
        let dev = format!("if [[ $1 == dev ]]; then set -- \"$@\" --port-base {base}; fi\nexec {lockstep} \"$@\"");
        stand_in(&programs, "lockstep", &dev).unwrap();
        let run = program_that_cargo_runs("lockstep").expect("the package has a default-run binary");
        let cargo = format!(
            "case \"$*\" in\n'install --locked --path client/cli' | 'install --locked --path client/kubectl') ;;\n\
             'run --release -p lockstep -- '*) shift 5 && exec {run} \"$@\" ;;\n\
             *) echo \"cargo $*: not expected\" && exit 2 ;;\nesac"
        );
        stand_in(&programs, "cargo", &cargo).unwrap();
        stand_in(&programs, "pkill", "exec /usr/bin/pkill \"$@\" --parent \"$DEV\"").unwrap();
        Reader { dir, programs, base, dev: None }
    }

    /// Returns a Bash command for `script`, with the default ports replaced by this test's.
    fn bash(&self, script: &str) -> Command {
        let address = Regex::new(r"127\.0\.0\.1:74([0-9]{2})\b").unwrap();
        let here = |found: &Captures<'_>| format!("127.0.0.1:{}", self.base + found[1].parse::<u16>().unwrap());
        let path = format!("{}:{}", self.programs.display(), std::env::var("PATH").unwrap());
        let mut command = Command::new("bash");
        command.arg("-c").arg(&*address.replace_all(script, here)).env("PATH", path).current_dir(self.dir.path());
        // This stands in for the default endpoint, which is the first port of `lockstep dev`.
        command.env("LOCKSTEP_ENDPOINTS", format!("127.0.0.1:{}", self.base));
        command.env_remove("LOCKSTEP_ADMIN_TOKEN_FILE");
        command.env("DEV", self.dev.as_ref().map(Dev::id).unwrap_or_default().to_string());
        command
    }

    fn follow(&mut self, block: &Block) {
        if starts_service(&block.commands) {
            return self.start(block);
        }
        let result = self.bash(&block.script()).output().unwrap();
        let stdout = String::from_utf8(result.stdout).unwrap();
        let commands = &block.commands;
        assert!(result.status.success(), "{commands}failed with {}:\n{stdout}", result.status);
        let missing = block.missing(&stdout);
        assert!(missing.is_empty(), "{commands}did not print\n{}\nbut\n{stdout}", missing.join("\n"));
    }

    /// Starts a long-running command, as if in its own terminal.
    fn start(&mut self, block: &Block) {
        // `exec` makes signals reach `lockstep` itself.
        let mut dev = Dev::run(&mut self.bash(&format!("exec {}", block.commands)));
        while !block.missing(&dev.output.join("\n")).is_empty() || dev.output.is_empty() {
            dev.next_line();
        }
        self.dev = Some(dev);
    }

    /// Stops the service with Ctrl-C.
    fn stop(mut self) {
        let dev = self.dev.as_mut().expect("a service was started");
        dev.signal(Signal::INT);
        assert_eq!(dev.exit_code(), Some(0));
    }
}

/// Returns `true` if the commands run `lockstep dev` until it is interrupted.
fn starts_service(commands: &str) -> bool {
    Regex::new(r"(?m)^[^#]*(lockstep|--) dev(\s|$)").unwrap().is_match(commands) && !commands.contains("--demo")
}

/// Returns the binary that `cargo run` starts for a package with several binaries.
fn program_that_cargo_runs(package: &str) -> Option<String> {
    let package = packages().into_iter().find(|found| found["name"] == package)?;
    Some(package["default_run"].as_str()?.to_owned())
}

fn document(name: &str) -> Vec<Block> {
    blocks(&read(&root().join(Path::new(name))), HEADING)
}

#[test]
fn tutorial_commands_work_as_shown() {
    let blocks = document("docs/tutorial.md");
    assert!(blocks.len() > 10 && blocks.iter().filter(|block| !block.expected.is_empty()).count() > 10, "{blocks:?}");
    let mut reader = Reader::new();
    blocks.iter().for_each(|block| reader.follow(block));
    reader.stop();
}

#[test]
fn readme_commands_work_as_shown() {
    let blocks = document("README.md");
    let [install, demo, rest @ ..] = &blocks[..] else { panic!("expected the installation and the demo: {blocks:?}") };
    assert!(demo.commands.contains("--demo") && demo.expected.len() > 5 && !rest.is_empty(), "{blocks:?}");
    let mut reader = Reader::new();
    reader.follow(install);
    reader.follow(demo);
    let long_running = Block { commands: demo.commands.replace(" --demo", ""), expected: vec![], ..demo.clone() };
    reader.start(&long_running);
    reader.dev.as_mut().unwrap().wait_for("ready after");
    rest.iter().for_each(|block| reader.follow(block));
    reader.stop();
}
