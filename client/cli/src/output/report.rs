//! The `--report` option, with which a Kubernetes Job leaves its result in its termination message.

use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};

use crate::CliError;

/// The size limit of a report. Kubernetes truncates a termination message at 4,096 bytes.
const REPORT_BYTES_MAX: usize = 4000;

/// The option of the commands that Jobs run.
#[derive(Clone, Debug, Default, Args)]
pub struct ReportOptions {
    /// Also write the JSON result, or {"error": "…"}, to this file. Lists and texts are shortened to fit into 4 KiB.
    #[arg(long, global = true, value_name = "FILE")]
    report: Option<PathBuf>,
}

impl ReportOptions {
    /// Writes a result, if a file was given.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, value: &Value) -> Result<(), CliError> {
        let Some(file) = &self.report else { return Ok(()) };
        // The file is written in place, because Kubernetes mounts it.
        let written = std::fs::write(file, fit(value.clone()));
        written.map_err(|error| CliError::Failed(format!("failed to write the report to {}: {error}", file.display())))
    }

    /// Writes an error, if a file was given. A failure to do so would only hide that error.
    pub fn write_error(&self, error: &CliError) {
        let _ = match error {
            CliError::Incomplete { result, .. } => self.write(result),
            error => self.write(&json!({"error": error.to_string()})),
        };
    }
}

/// Serializes an object, and shortens its largest list or text until it fits. It then has `truncated: true`.
fn fit(mut value: Value) -> String {
    loop {
        let text = value.to_string();
        let fields = value.as_object_mut().filter(|_| text.len() > REPORT_BYTES_MAX).map(|object| object.values_mut());
        match fields.and_then(|fields| fields.max_by_key(|field| field.to_string().len())) {
            Some(Value::Array(items)) if !items.is_empty() => items.truncate(items.len() * 9 / 10),
            Some(Value::String(words)) if !words.is_empty() => {
                words.truncate(words.floor_char_boundary(words.len() * 9 / 10))
            }
            _ => return text,
        }
        value["truncated"] = json!(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_report_is_shortened_to_valid_json() {
        let names: Vec<String> = (0..1000).map(|number| format!("backup-{number}")).collect();
        for value in [json!({"removed": names, "count": 1000}), json!({"error": "é\"".repeat(5000), "count": 1000})] {
            let text = fit(value);
            assert!((REPORT_BYTES_MAX / 2..=REPORT_BYTES_MAX).contains(&text.len()), "{}", text.len());
            let report: Value = serde_json::from_str(&text).unwrap();
            assert_eq!((&report["count"], &report["truncated"]), (&json!(1000), &json!(true)));
        }
    }
}
