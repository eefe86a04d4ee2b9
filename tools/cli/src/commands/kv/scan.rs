//! `lockstep kv scan`: lists a range of keys in order. It holds one page in memory at a time, in every output format.

use std::io;

use clap::Args;
use lockstep_client::{Kv, SCAN_ENTRIES_MAX, Scan};
use rustix::fs::{FileType, fstat};

use super::Request;
use super::format::Format;
use super::listing::{Item, Listing};
use super::range::RangeArgs;
use crate::CliError;
use crate::output::progress::{self, ProgressBar};
use crate::values::positive;

/// Arguments of `kv scan`.
#[derive(Debug, Args)]
pub struct ScanArgs {
    #[command(flatten)]
    range: RangeArgs,
    /// Maximum number of keys. By default, all keys in the range are listed.
    #[arg(long, value_name = "COUNT", value_parser = positive)]
    limit: Option<u64>,
    /// Print keys without their values.
    #[arg(long)]
    keys_only: bool,
}

impl ScanArgs {
    pub(super) fn request(self, format: Format) -> Result<Request, CliError> {
        Ok(Request::Scan(Scan { keys_only: self.keys_only, ..self.range.scan(format)? }, self.limit))
    }
}

/// Prints the keys in the range. Each page is a separate linearizable read, so a multi-page scan is not atomic.
///
/// # Errors
/// Fails if a request fails or the output cannot be written. The output is then incomplete.
pub async fn run(kv: &Kv, mut range: Scan, limit: Option<u64>, format: Format) -> Result<(), CliError> {
    // A bar would garble output that reaches the terminal, which it may also do through a pipe.
    let is_file = fstat(io::stdout()).is_ok_and(|file| FileType::from_raw_mode(file.st_mode) == FileType::RegularFile);
    let listed = if is_file { progress::counter("listing keys") } else { ProgressBar::hidden() };
    let mut listing = Listing::new(io::stdout(), format, range.keys_only);
    let mut remaining = limit.unwrap_or(u64::MAX);
    let next = loop {
        range.limit = remaining.min(SCAN_ENTRIES_MAX.into()) as u32;
        let page = kv.scan(range.clone()).await?;
        remaining = remaining.saturating_sub(page.entries.len() as u64);
        listing.append(page.entries.iter().map(Item::from))?;
        listed.inc(page.entries.len() as u64);
        match page.next {
            Some(start) if remaining > 0 => range.start = start,
            next => break next,
        }
    };
    drop(listed);
    listing.finish(next.as_ref())
}
