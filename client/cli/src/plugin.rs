//! The parts of the command line on which `kubectl lockstep` builds.
//!
//! The plugin is a separate package, so that installing `lockstep` does not compile a Kubernetes client.

pub use crate::arguments::normalize;
pub use crate::credentials::Need;
pub use crate::machine::Operator;
pub use crate::options::duration;
pub use crate::output::has_colours;
pub use crate::progress::spinner;
pub use crate::recover::confirm;
pub use crate::replica_messages::{is_disk_full, last_log_error};
pub use crate::survey::Row;
pub use crate::table::{Cell, Tone, render};

/// The building blocks of a support bundle.
pub mod bundle {
    pub use crate::bundle::{
        Archive, Contents, LOG_BYTES_MAX, Log, READ_BYTES_MAX, Redactor, add_replicas, begin, print,
    };
}

/// The directories that hold certificates.
pub mod certificate {
    pub use crate::certificate::files::{check_replaceable, write_certificate};
    pub use crate::certificate::timestamp;
}

/// The building blocks of a recovery.
pub mod recover {
    pub use lockstep_backup::recover::{Inspection, VolumeReport, check_report, plan};

    pub use crate::text::one_line;

    /// Prints `text` and a newline to standard output.
    ///
    /// # Errors
    /// Fails if standard output is closed.
    pub fn print(text: &str) -> Result<(), crate::CliError> {
        crate::output::print_raw(format!("{text}\n").as_bytes())
    }
}

/// The building blocks of a diagnosis.
pub mod why {
    pub use crate::why::{
        Context, Diagnosis, Finding, Reason, Redundancy, Severity, Tools, fetch_statuses, print, replica_findings,
    };
}
