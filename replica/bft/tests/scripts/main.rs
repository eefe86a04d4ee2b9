//! Runs the golden scripts in `testscripts/`. Each script demonstrates the rules that its opening comment states.
//!
//! A script drives one of four voters, and plays the other three with their keys, so they can say anything. The output
//! is what the replica sends, refuses and decides. Commands in parentheses run silently. `make scripts` records new
//! output.

mod commands;
mod host;

use std::path::Path;

#[test]
fn golden_scripts_match() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("testscripts");
    // `make mutants` runs one script at a time.
    let scripts = match std::env::var("LOCKSTEP_SCRIPT") {
        Ok(only) => vec![folder.join(only)],
        Err(_) => folder.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect(),
    };
    for script in scripts.iter().filter(|path| path.extension().is_none()) {
        println!("{}", script.display());
        goldenscript::run(&mut commands::Script::default(), script).unwrap();
    }
}
