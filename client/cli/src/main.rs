//! Entry point of the `lockstep` binary.

use std::process::ExitCode;

use clap::Parser;
use lockstep_cli::Cli;

fn main() -> ExitCode {
    lockstep_cli::run("lockstep", Cli::parse().command)
}
