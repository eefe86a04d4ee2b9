//! Ranges of keys: the options that select one, and `lockstep kv count`.

use std::ffi::OsString;

use clap::Args;
use lockstep_client::{ClientError, Entry, Kv, Scan};
use serde_json::json;

use super::format::Format;
use crate::CliError;
use crate::output::progress;

/// The options that select a range of keys.
#[derive(Debug, Default, Args)]
pub struct RangeArgs {
    /// Select only the keys with this prefix.
    #[arg(long, value_name = "PREFIX", allow_negative_numbers = true)]
    pub prefix: Option<OsString>,
    /// Start key (inclusive).
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    pub from: Option<OsString>,
    /// End key (exclusive).
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    pub to: Option<OsString>,
}

impl RangeArgs {
    /// Returns a scan of the range.
    pub fn scan(&self, format: Format) -> Result<Scan, CliError> {
        let decode = |option: &Option<OsString>| format.decode(option.as_deref().unwrap_or_default());
        let start = decode(&self.from)?;
        let end = decode(&self.to)?;
        let prefix = decode(&self.prefix)?;
        Ok(Scan { start, end, ..Scan::all() }.within(prefix))
    }
}

/// Reads the keys of a range, one page at a time.
pub struct KeyPages<'a> {
    kv: &'a Kv,
    rest: Option<Scan>,
}

impl<'a> KeyPages<'a> {
    pub fn new(kv: &'a Kv, range: Scan) -> Self {
        KeyPages { kv, rest: Some(Scan { keys_only: true, ..range }) }
    }

    /// Returns the next page, or `None` after the last.
    pub async fn next(&mut self) -> Result<Option<Vec<Entry>>, ClientError> {
        let Some(range) = self.rest.take() else { return Ok(None) };
        let page = self.kv.scan(range.clone()).await?;
        self.rest = page.next.map(|start| Scan { start, ..range });
        Ok(Some(page.entries))
    }
}

/// Counts the keys in a range. Each page is a separate read, so the count is exact only if the range does not change.
pub async fn count(kv: &Kv, range: Scan) -> Result<u64, ClientError> {
    let mut pages = KeyPages::new(kv, range);
    let counted = progress::counter("counting keys");
    while let Some(entries) = pages.next().await? {
        counted.inc(entries.len() as u64);
    }
    Ok(counted.position())
}

/// Prints the number of keys in a range.
pub async fn print_count(kv: &Kv, range: Scan, format: Format) -> Result<(), CliError> {
    let count = count(kv, range).await?;
    format.output.print(count.to_string().as_bytes(), &json!({"count": count}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_combine_into_one_range() {
        let args = RangeArgs { prefix: Some("user/".into()), from: Some("user/b".into()), to: None };
        let range = Scan { start: "user/b".into(), end: "user0".into(), ..Scan::all() };
        assert_eq!(args.scan(Format::default()).expect("a range"), range);
    }
}
