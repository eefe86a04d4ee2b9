//! The `--report` option, with which a Kubernetes Job leaves its result in its termination message.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value, json};

use crate::CliError;

/// The size limit of a report. Kubernetes truncates a termination message at 4,096 bytes.
const REPORT_BYTES_MAX: usize = 4000;
/// The size limit of a termination message. The kubelet divides 12 KiB evenly among all containers of a pod, including
/// init containers, so this leaves room for eleven others.
const MESSAGE_BYTES_MAX: usize = 1024;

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
        self.write_within(value, self.limit())
    }

    /// Like [`ReportOptions::write`], for a result that would be useless if it were shortened for sidecars.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_long(&self, value: &Value) -> Result<(), CliError> {
        self.write_within(value, REPORT_BYTES_MAX)
    }

    fn limit(&self) -> usize {
        let is_message = self.report.as_deref() == Some(Path::new("/dev/termination-log"));
        if is_message { MESSAGE_BYTES_MAX } else { REPORT_BYTES_MAX }
    }

    fn write_within(&self, value: &Value, limit: usize) -> Result<(), CliError> {
        let Some(file) = &self.report else { return Ok(()) };
        // The file is written in place, because Kubernetes mounts it.
        let written = std::fs::write(file, fit(value.clone(), limit));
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
fn fit(mut value: Value, limit: usize) -> String {
    loop {
        let text = value.to_string();
        if text.len() <= limit {
            return text;
        }
        let Some(object) = value.as_object_mut() else { return text };
        let largest = object.values_mut().max_by_key(|field| field.to_string().len());
        // Each round cuts a tenth off the largest field.
        match largest {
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
            let text = fit(value, REPORT_BYTES_MAX);
            assert!((REPORT_BYTES_MAX / 2..=REPORT_BYTES_MAX).contains(&text.len()), "{}", text.len());
            let report: Value = serde_json::from_str(&text).unwrap();
            assert_eq!((&report["count"], &report["truncated"]), (&json!(1000), &json!(true)));
        }
    }

    #[test]
    fn termination_message_fits_beside_eleven_containers_and_keeps_what_the_operator_reads() {
        let limit = ReportOptions { report: Some("/dev/termination-log".into()) }.limit();
        let (id, time) = ("a".repeat(32), "2027-01-15T08:00:00.000Z");
        let names: Vec<String> = (0..1000).map(|number| format!("{}-{number}", "n".repeat(70))).collect();
        let heights = vec![json!({"service": id, "fromHeight": u64::MAX, "toHeight": u64::MAX}); 100];
        let archives = json!([{
            "service": id, "archivedUntil": time, "newestBackupHeight": u64::MAX, "chainFromHeight": u64::MAX,
        }]);
        let listing = json!({
            "archives": archives, "backups": names, "ranges": heights, "gaps": heights, "chain": heights,
            "unreadable": names, "storeNearlyFull": true,
        });
        for (value, needed) in [(json!({"removed": names}), "/removed/0"), (listing, "/archives/0")] {
            let text = fit(value.clone(), limit);
            assert!(text.len() <= 12 * 1024 / 12, "{}", text.len());
            assert_eq!(serde_json::from_str::<Value>(&text).unwrap().pointer(needed), value.pointer(needed));
        }
    }
}
