//! The CLI under the name by which kubectl finds it, because `cargo install` cannot create a link.
//!
//! As a second binary of the package `lockstep`, it would make `cargo install --path client/cli` fail for everyone who
//! has the plugin of an earlier release. Cargo does not replace the binary of another package.

use std::process::ExitCode;

fn main() -> ExitCode {
    lockstep_cli::main(lockstep_cli::Program::Plugin)
}
