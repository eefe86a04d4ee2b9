//! The `--output` option and the code that prints results.
//!
//! Every result has a text form and a structured form. The structured form's field names are camelCase and stable.

pub mod completeness;
pub mod progress;
mod question;
pub mod report;
pub mod restored_code;
pub mod table;
pub mod tools;

use std::io::{IsTerminal, Write};

use anstream::{AutoStream, ColorChoice};
use clap::{Args, ValueEnum};
use serde::Serialize;

pub use self::question::confirm;
use crate::CliError;

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Human-readable text.
    #[default]
    #[value(alias = "text")]
    Table,
    /// One JSON value on one line.
    Json,
    /// YAML with the same fields as JSON.
    Yaml,
}

/// The output option of every command that prints a result.
#[derive(Clone, Copy, Debug, Args)]
pub struct OutputOptions {
    /// Output format. Field names in json and yaml are stable across releases.
    #[arg(short, long, global = true, value_enum, default_value_t, value_name = "FORMAT")]
    pub output: Output,
}

impl Output {
    /// Prints `text` or `value`, depending on the format, followed by a newline.
    ///
    /// # Errors
    /// Fails if standard output cannot be written.
    pub fn print(self, text: &[u8], value: &impl Serialize) -> Result<(), CliError> {
        let mut out = std::io::stdout().lock();
        match self.structured(value)? {
            Some(structured) => out.write_all(structured.as_bytes())?,
            None => {
                out.write_all(text)?;
                out.write_all(b"\n")?;
            }
        }
        Ok(out.flush()?)
    }

    /// Returns `raw`, which is the value of `--raw`.
    ///
    /// # Errors
    /// Fails if `--raw` is combined with a structured format.
    pub(crate) fn check_raw(self, raw: bool) -> Result<bool, CliError> {
        if raw && self != Output::Table {
            return Err(CliError::Usage("--raw cannot be combined with --output json or yaml".to_owned()));
        }
        Ok(raw)
    }

    /// Serializes `value` with a trailing newline. Returns `None` for the text format.
    ///
    /// # Errors
    /// Fails if the value cannot be serialized.
    pub fn structured(self, value: &impl Serialize) -> Result<Option<String>, CliError> {
        match self {
            Output::Table => Ok(None),
            Output::Json => Ok(Some(serde_json::to_string(value).map_err(CliError::failed)? + "\n")),
            Output::Yaml => {
                let yaml = serde_saphyr::to_string(value).map_err(CliError::failed)?;
                Ok(Some(if yaml.ends_with('\n') { yaml } else { yaml + "\n" }))
            }
        }
    }
}

/// Prints exactly these bytes.
///
/// # Errors
/// Fails if standard output cannot be written.
pub fn print_raw(bytes: &[u8]) -> Result<(), CliError> {
    let mut out = std::io::stdout().lock();
    out.write_all(bytes)?;
    Ok(out.flush()?)
}

/// Returns `true` if standard output is a colour terminal and neither `NO_COLOR` nor `CLICOLOR=0` is set.
pub fn has_colours() -> bool {
    let out = std::io::stdout();
    out.is_terminal() && AutoStream::choice(&out) != ColorChoice::Never
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;
    use serde_json::json;

    use super::*;

    #[test]
    fn json_and_yaml_hold_the_same_value() {
        let value =
            json!({"height": 7, "replicas": [{"slot": 1, "address": "127.0.0.1:7400"}], "trouble": null, "no": "no"});
        assert_eq!(Output::Table.structured(&value).expect("nothing"), None);
        let json = Output::Json.structured(&value).expect("JSON").expect("text");
        assert!(json.ends_with("}\n") && json.lines().count() == 1, "{json}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&json).expect("JSON"), value);
        let yaml = Output::Yaml.structured(&value).expect("YAML").expect("text");
        assert!(yaml.contains("height: 7\n"), "{yaml}");
        assert_eq!(serde_saphyr::from_str::<serde_json::Value>(&yaml).expect("YAML"), value);
    }

    #[test]
    fn text_is_an_alias_of_table() {
        assert_eq!(Output::from_str("text", false), Ok(Output::Table));
    }
}
