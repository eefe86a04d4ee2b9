//! `lockstep bundle`: collects diagnostic data in one archive, with secrets redacted.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`local`] | collects the data of a service that `lockstep dev` runs |
//! | [`archive`] | writes the .tar.gz file and records what is missing |
//! | [`log`] | reads the tail of a log |
//! | [`redact`] | removes secrets from text and objects |
//! | [`value`] | finds where a secret value ends |
//!
//! A bundle never includes the contents of Secrets, stored values, environment variable values or replica data files.

mod archive;
mod local;
mod log;
mod redact;
mod value;

use std::path::PathBuf;

use clap::Args;
use jiff::Timestamp;

pub use archive::{Archive, Contents};
pub use local::run;
#[cfg(test)]
pub use log::LOG_BYTES_MAX;
pub use log::{Log, READ_BYTES_MAX};
pub use redact::Redactor;

use crate::CliError;
use crate::commands::why::Diagnosis;
use crate::connect::options::ServiceOptions;
use crate::output::{Output, OutputOptions};
use crate::view::{self, Row};

/// Arguments of `bundle`.
#[derive(Debug, Args)]
pub struct BundleArgs {
    /// Data directory of the `lockstep dev` service. Defaults to the only one in .lockstep/.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Path of the archive. Defaults to lockstep-bundle-SERVICE-TIME.tar.gz in the current directory.
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// The options that locate the service.
    #[command(flatten)]
    pub service: ServiceOptions,
    /// The output format.
    #[command(flatten)]
    pub output: OutputOptions,
}

/// Creates the archive and adds `versions.txt`.
///
/// # Errors
/// Fails if the archive cannot be written.
pub fn begin(file: Option<PathBuf>, service: &str, redactor: Redactor) -> Result<Archive, CliError> {
    let now = Timestamp::now();
    let file = file.unwrap_or_else(|| {
        PathBuf::from(format!("lockstep-bundle-{service}-{}.tar.gz", now.strftime("%Y%m%dT%H%M%SZ")))
    });
    let seconds = u64::try_from(now.as_second()).unwrap_or_default();
    let mut archive = Archive::create(&file, redactor, seconds)?;
    let version = env!("CARGO_PKG_VERSION");
    archive.add("versions.txt", &format!("collected at {now} by lockstep {version}\n{}\n", std::env::consts::OS))?;
    Ok(archive)
}

/// Adds the diagnosis, the status table and each replica's status.
///
/// # Errors
/// Fails if the archive cannot be written.
pub fn add_replicas(archive: &mut Archive, rows: &[Row], diagnosis: &Diagnosis) -> Result<(), CliError> {
    archive.add("why.txt", &diagnosis.text())?;
    archive.add("status.txt", &crate::commands::status::table::table(rows, false))?;
    let newest = view::membership(rows);
    for row in rows {
        // On Kubernetes, the first label of the address is the name of the pod.
        let name = match row.address.split(['.', ':']).next() {
            Some(pod) if row.address.contains(".svc:") => pod.to_owned(),
            _ => row.name().replace(':', "_"),
        };
        let file = format!("replicas/{name}.status.json");
        match &row.response {
            Ok(_) => {
                let value = crate::commands::status::value::value(row, newest);
                archive.add(&file, &serde_json::to_string_pretty(&value).map_err(CliError::failed)?)?;
            }
            Err(why) => archive.note_missing(&file, &format!("the replica is unreachable: {why}")),
        }
    }
    Ok(())
}

/// Prints the summary of a finished archive.
///
/// # Errors
/// Fails if standard output cannot be written.
pub fn print(output: Output, contents: &Contents) -> Result<(), CliError> {
    output.print(contents.text().trim_end().as_bytes(), contents)
}
