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
    let shown = input::name(file);
    let yaml =
        input::text(file).map_err(|error| CliError::Usage(format!("failed to read {shown}: {error}{DEFAULT_HINT}")))?;
    parse_file(&yaml, name).map_err(|errors| CliError::Usage(format!("{shown}: {}", errors.join("; "))))
}

/// Like [`read_with_warnings`], for a command that has no default service.
pub fn read_required(file: &Path) -> Result<ReplicatedService, CliError> {
    read_with_warnings(Some(file), None).map_err(|error| match error {
        CliError::Usage(message) => CliError::Usage(message.trim_end_matches(DEFAULT_HINT).to_owned()),
        other => other,
    })
}

/// Returns the service to run, and prints the warnings about its file.
pub fn read_with_warnings(file: Option<&Path>, name: Option<&str>) -> Result<ReplicatedService, CliError> {
    let Some(file) = file else { return Ok(parse(DEFAULT_SERVICE).expect("the default service is valid")) };
    let Parsed { service, warnings, .. } = read_service(file, name)?;
    for warning in warnings {
        eprintln!("lockstep: warning: {}: {warning}", input::name(file));
    }
    Ok(service)
}

/// Returns the destinations in a file that holds a service, or only their list.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn read_destinations(file: &Path) -> Result<Vec<Destination>, CliError> {
    let shown = input::name(file);
    let yaml = input::text(file).map_err(|error| CliError::Usage(format!("failed to read {shown}: {error}")))?;
    parse_destinations(&yaml).map_err(|errors| CliError::Usage(format!("{shown}: {}", errors.join("; "))))
}
