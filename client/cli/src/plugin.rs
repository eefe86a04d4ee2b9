//! The parts of the command line on which `kubectl lockstep` builds.
//!
//! The plugin is a separate package, so that installing `lockstep` does not compile a Kubernetes client.

pub use crate::commands::machine::Operator;
pub use crate::commands::recover::confirm;
pub use crate::connect::credentials::Need;
pub use crate::output::has_colours;
pub use crate::output::progress::spinner;
pub use crate::output::table::{Cell, Tone, render};
pub use crate::program::arguments::normalize;
pub use crate::program::help::{GROUPS, grouped};
pub use crate::values::duration;
pub use crate::view::Row;
pub use crate::view::replica_messages::{is_disk_full, last_log_error};

/// The building blocks of a support bundle.
pub mod bundle {
    pub use crate::commands::bundle::{
        Archive, Contents, LOG_BYTES_MAX, Log, READ_BYTES_MAX, Redactor, add_replicas, begin, print,
    };
}

/// The directories that hold certificates.
pub mod certificate {
    pub use crate::commands::certificate::timestamp;
    pub use crate::files::certificates::{check_replaceable, write_certificate};
}

/// The web console.
pub mod console {
    pub use crate::commands::console::{ConsoleArgs, Sight, Site, serve};
    pub use crate::connect::options::AdminOptions;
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
    pub use crate::commands::why::{
        Context, Diagnosis, Finding, Reason, Redundancy, Severity, fetch_statuses, print, replica_findings,
    };
    pub use crate::output::tools::Tools;
}
