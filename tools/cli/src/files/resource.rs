//! Reads the `ReplicatedService` in a resource file.

use std::path::Path;

use lockstep_api::resource::{Destination, Parsed, ReplicatedService, parse, parse_destinations, parse_file};

use crate::CliError;
use crate::files::input;

const DEFAULT_HINT: &str = "; omit the file to run the default service";

/// The service that runs when no file is given.
const DEFAULT_SERVICE: &str = include_str!("../../../../examples/kv.yaml");

/// Returns the service in `file` that has this name, or the only one.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn read_service(file: &Path, name: Option<&str>) -> Result<Parsed, CliError> {
    read(file, "", |yaml| parse_file(yaml, name))
}

/// Returns the only service in `file`, and prints the warnings about it.
pub fn read_required(file: &Path) -> Result<ReplicatedService, CliError> {
    Ok(print_warnings(file, read_service(file, None)?))
}

/// Returns the service to run, and prints the warnings about its file.
pub fn read_with_warnings(file: Option<&Path>, name: Option<&str>) -> Result<ReplicatedService, CliError> {
    let Some(file) = file else { return Ok(parse(DEFAULT_SERVICE).expect("the default service is valid")) };
    Ok(print_warnings(file, read(file, DEFAULT_HINT, |yaml| parse_file(yaml, name))?))
}

/// Returns the destinations in a file that holds a service, or only their list.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn read_destinations(file: &Path) -> Result<Vec<Destination>, CliError> {
    read(file, "", parse_destinations)
}

/// Reads and parses `file`. If it is unreadable, the error ends with `hint`.
fn read<T>(file: &Path, hint: &str, parser: impl FnOnce(&str) -> Result<T, Vec<String>>) -> Result<T, CliError> {
    let shown = input::name(file);
    let yaml = input::text(file).map_err(|error| CliError::Usage(format!("failed to read {shown}: {error}{hint}")))?;
    parser(&yaml).map_err(|errors| CliError::Usage(format!("{shown}: {}", errors.join("; "))))
}

fn print_warnings(file: &Path, Parsed { service, warnings, .. }: Parsed) -> ReplicatedService {
    for warning in warnings {
        eprintln!("lockstep: warning: {}: {warning}", input::name(file));
    }
    service
}
