//! Adds the linker options that make the plugin smaller, where the linker and the C library support them.

use std::error::Error;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

const OPTIONS: [&str; 2] = [
    // Merges identical functions. GNU ld does not have this option.
    "-Wl,--icf=all",
    // Stores relocations as a bitmap. A linker accepts this even if glibc is older than 2.36 and cannot read them.
    "-Wl,-z,pack-relative-relocs",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    if cfg!(target_os = "linux") && env::var("TARGET")? == env::var("HOST")? && env::var("PROFILE")? == "release" {
        for option in OPTIONS {
            if is_supported(option)? {
                println!("cargo::rustc-link-arg-bins={option}");
            }
        }
    }
    Ok(())
}

/// Returns whether a small program links with `option` and this build's settings, and then runs.
fn is_supported(option: &str) -> Result<bool, Box<dyn Error>> {
    let program = PathBuf::from(env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?).join("probe");
    let source = program.with_extension("rs");
    fs::write(&source, "fn main() { println!() }")?;

    let mut rustc = Command::new(env::var("RUSTC")?);
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    rustc.args(env::var("CARGO_ENCODED_RUSTFLAGS")?.split_terminator('\x1f'));
    rustc.arg(format!("-Clink-arg={option}")).arg(source).arg("-o").arg(&program);
    let succeeds = |command: &mut Command| command.output().is_ok_and(|output| output.status.success());
    Ok(succeeds(&mut rustc) && succeeds(&mut Command::new(program)))
}
