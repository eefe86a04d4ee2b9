//! Runs scenarios on a state machine. `tests/machines/run` calls this program.
//!
//! ```text
//! check-machine COMPONENT.wasm SCENARIO…    on the real host, with a new service for each scenario
//! check-machine TRANSCRIPT SCENARIO         on the output of a driver, which uses an SDK's test host
//! ```

mod component;
mod description;
mod scenario;

use std::error::Error;
use std::process::ExitCode;
use std::{env, fs, thread};

use component::Component;
// The dependency only selects features, and Cargo would report it as unused.
#[cfg(test)]
use lockstep_features as _;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

fn main() -> ExitCode {
    let checks = thread::Builder::new().stack_size(lockstep_wasm::STACK_BYTES).spawn(check).expect("a thread starts");
    match checks.join().expect("the checks do not panic") {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn check() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let Some((subject, scenarios @ [_, ..])) = arguments.split_first() else {
        return Err("usage: check-machine COMPONENT.wasm|TRANSCRIPT SCENARIO…".into());
    };
    let component = subject.ends_with(".wasm").then(|| Component::load(&read(subject)?)).transpose()?;
    let mut differences = Vec::new();
    for path in scenarios {
        let expected = scenario::parse(&String::from_utf8(read(path)?)?);
        let mut actual = match &component {
            Some(component) => {
                if let Some(request) = expected.first().and_then(|step| step.command.strip_prefix("call ")) {
                    component.repeat(request)?;
                }
                component.run(&expected)?
            }
            None => scenario::parse(&String::from_utf8(read(subject)?)?),
        };
        actual.iter_mut().try_for_each(description::reduce)?;
        differences.extend(scenario::compare(&expected, &actual).iter().map(|text| format!("{path}: {text}")));
    }
    if differences.is_empty() { Ok(()) } else { Err(differences.join("\n").into()) }
}

fn read(path: &str) -> Result<Vec<u8>> {
    Ok(fs::read(path).map_err(|error| format!("cannot read {path}: {error}"))?)
}
