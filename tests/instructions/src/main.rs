//! Counts the instructions per request on the hot paths and compares them with the baseline in `expected.toml`.
//!
//! ```text
//! lockstep-instructions                 runs every path under valgrind and compares
//! lockstep-instructions --update        runs every path and rewrites the baseline
//! lockstep-instructions path NAME       runs one path, for use with a profiler
//! ```
//!
//! Instruction counts do not depend on machine load, so they reveal changes of a few percent. Only code that runs
//! inside [`measured`] is counted. `tests/bench` measures real time, with disks and networks.

mod disk;
mod frames;
mod local;
mod paths;
mod table;
mod trio;
mod valgrind;

use std::process::ExitCode;

// The dependency only selects features, and Cargo would report it as unused.
#[cfg(test)]
use lockstep_features as _;
use paths::PATHS;
use table::Verdict;

/// Runs `work` with counting enabled. Valgrind finds this function by name, so it must not be inlined.
#[inline(never)]
fn measured(work: &mut dyn FnMut()) {
    work();
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let done = match arguments[..] {
        [] => compare(false),
        ["--update"] => compare(true),
        ["path", name] => paths::run(name),
        _ => Err("usage: lockstep-instructions [--update | path NAME]".to_owned()),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Counts all paths and compares them with the baseline, or updates the baseline.
fn compare(update: bool) -> Result<(), String> {
    let names: Vec<&str> = PATHS.iter().map(|path| path.name).collect();
    let found = valgrind::count_all(&names)?;
    if update {
        table::write(&found)?;
        found.iter().for_each(|(name, count)| println!("{name}: {count} instructions per request, accepted"));
        return Ok(());
    }
    let expected = table::read()?;
    let mut worse = 0;
    for (name, found) in &found {
        let verdict = Verdict::of(expected.get(*name).copied(), *found);
        println!("{name}: {verdict}");
        worse += usize::from(verdict.fails());
    }
    for name in expected.keys().filter(|name| !names.contains(&name.as_str())) {
        println!("{name}: unknown path; remove it from the baseline with: make instructions UPDATE=1");
        worse += 1;
    }
    println!("instructions: {} passed, {worse} failed", found.len().saturating_sub(worse));
    match worse {
        0 => Ok(()),
        _ => Err(format!(
            "if the change is intended, update and commit {}: make instructions UPDATE=1{}",
            table::FILE,
            valgrind::caveat()
        )),
    }
}
