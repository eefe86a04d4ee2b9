//! `lockstep chain`: shows, exports and verifies the certified blocks of a Byzantine service.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`audit`] | the rules that a chain must meet |
//! | [`fetch`] | gets the chain from the replicas |
//! | [`verify`] | `verify` and its replay |

mod audit;
mod fetch;
#[cfg(test)]
mod tests;
mod verify;

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use lockstep_backup::chain::{ChainWriter, Record};
use lockstep_client::proof::{Body, CertifiedBlock};
use lockstep_types::{Epoch, Genesis, Height};
use serde_json::json;

pub use audit::Audit;
pub use fetch::Source;

use crate::CliError;
use crate::connect::genesis;
use crate::connect::options::{ServiceOptions, TokenOptions};
use crate::files::new_file::NewFile;
use crate::output::completeness::{self, LossOptions, Printed};
use crate::output::{Output, OutputOptions, progress};
use crate::values::positive;

/// The number of blocks that `chain show` prints by default.
const SHOWN_BLOCKS: u64 = 20;

/// What to do if the replicas lack requested blocks.
const RANGE_ADVICE: &str = "pass --allow-incomplete to accept the blocks that the replicas have";

/// Arguments of `chain`.
#[derive(Debug, Args)]
pub struct ChainArgs {
    #[command(flatten)]
    output: OutputOptions,
    #[command(subcommand)]
    command: ChainCommand,
}

#[derive(Debug, Subcommand)]
enum ChainCommand {
    /// Verify blocks and print one line for each. By default, shows the last 20.
    #[command(after_help = "Examples:\n  lockstep chain show\n  lockstep chain show --from 1 --to 5 --output json")]
    Show(RangeArgs),
    /// Write the membership changes and the retained blocks, with their certificates, to a file.
    ///
    /// The file contains every request in these blocks, including the stored values.
    #[command(after_help = "Example:\n  lockstep chain export chain.bin")]
    Export {
        /// The file to create.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        range: RangeArgs,
    },
    /// Verify an export or the chain in a store offline: its certificates, its hash links and the clients' signatures.
    #[command(after_help = "\
Examples:
  lockstep chain verify chain.bin --genesis genesis.json --replay
  lockstep chain verify --store backups --genesis genesis.json")]
    Verify(verify::VerifyArgs),
}

/// The blocks to fetch, and where to fetch them.
#[derive(Debug, Args)]
struct RangeArgs {
    /// The first block. An export starts at the oldest retained block by default.
    #[arg(long, value_name = "HEIGHT", value_parser = positive)]
    from: Option<u64>,
    /// The last block. Defaults to the newest.
    #[arg(long, value_name = "HEIGHT", value_parser = positive)]
    to: Option<u64>,
    #[command(flatten)]
    loss: LossOptions,
    #[command(flatten)]
    service: ServiceOptions,
    #[command(flatten)]
    token: TokenOptions,
}

impl ChainArgs {
    fn range_mut(&mut self) -> Option<&mut RangeArgs> {
        match &mut self.command {
            ChainCommand::Show(range) | ChainCommand::Export { range, .. } => Some(range),
            ChainCommand::Verify(_) => None,
        }
    }

    pub(crate) fn service_mut(&mut self) -> Option<&mut ServiceOptions> {
        self.range_mut().map(|range| &mut range.service)
    }

    pub(crate) fn token_mut(&mut self) -> Option<&mut TokenOptions> {
        self.range_mut().map(|range| &mut range.token)
    }
}

impl RangeArgs {
    /// Finds the replicas. Also returns the genesis and the last height to fetch.
    async fn open(&self) -> Result<(Source, Genesis, Height), CliError> {
        let (rows, genesis) = genesis::survey(&self.service, "chain").await?;
        let source = Source::open(&self.service, &rows, &genesis, Some(&self.token.token()?)).await?;
        let to = self.to.map_or(source.head, Height::new).min(source.head);
        if let Some(from) = self.from
            && from > to.get()
        {
            return Err(CliError::Usage(format!("--from {from} is above the last block, {to}")));
        }
        Ok((source, genesis, to))
    }
}

/// Runs one `chain` command.
///
/// # Errors
/// Fails if the blocks cannot be fetched, or the file is invalid.
pub async fn run(ChainArgs { output: OutputOptions { output }, command }: ChainArgs) -> Result<(), CliError> {
    match command {
        ChainCommand::Show(range) => show(&range, output).await,
        ChainCommand::Export { file, range } => completeness::print(output, export(&file, &range).await),
        ChainCommand::Verify(args) => completeness::print(output, verify::run(&args)),
    }
}

async fn show(range: &RangeArgs, output: Output) -> Result<(), CliError> {
    let (mut source, _, to) = range.open().await?;
    let from = range.from.unwrap_or(to.get().saturating_sub(SHOWN_BLOCKS) + 1);
    if output == Output::Table {
        let header = ["HEIGHT", "HASH", "TIME", "EPOCH", "BUILDER", "REQUESTS", "BYTES", "CHANGE"];
        std::io::stdout().write_all(line(header.map(str::to_owned)).as_bytes())?;
    }
    let print = |block, body| Ok(std::io::stdout().write_all(render(output, &block, &body)?.as_bytes())?);
    source.blocks(Height::new(from), to, print).await?;

    let has_bounds = range.from.is_some() || range.to.is_some();
    if has_bounds
        && !range.loss.allow_incomplete
        && let Some(missing) = source.audit.missing(range.from, range.to)
    {
        return Err(CliError::Failed(format!("{missing}; {RANGE_ADVICE}")));
    }
    Ok(())
}

/// Formats a line of the table. The widths are fixed, because the blocks are printed as they arrive.
fn line([height, hash, time, epoch, builder, requests, bytes, change]: [String; 8]) -> String {
    let line = format!("{height:10}  {hash:8}  {time:24}  {epoch:5}  {builder:7}  {requests:8}  {bytes:7}  {change}");
    format!("{}\n", line.trim_end())
}

/// Formats a block as one line, or as one YAML document.
fn render(
    output: Output,
    CertifiedBlock { block, certificate }: &CertifiedBlock,
    body: &Body,
) -> Result<String, CliError> {
    let header = block.header();
    let change = header.change.map(|change| change.to_string());
    let signers = certificate.signatures.iter().map(|signature| signature.signer.replica_id().to_string());
    let value = json!({
        "height": header.height.get(),
        "hash": block.hash().to_hex(),
        "parent": header.parent.to_hex(),
        "timeMs": header.log_time.as_millis(),
        "epoch": header.epoch.get(),
        "builderSlot": header.view.leader.get(),
        "requests": body.requests(),
        "bytes": block.body().len(),
        "change": change,
        "signers": signers.collect::<Vec<_>>(),
    });
    Ok(match output.structured(&value)? {
        Some(document) if output == Output::Yaml => format!("---\n{document}"),
        Some(line) => line,
        None => line([
            header.height.to_string(),
            block.hash().to_string(),
            time(header.log_time.as_millis()),
            header.epoch.get().to_string(),
            header.view.leader.to_string(),
            body.requests().to_string(),
            block.body().len().to_string(),
            change.unwrap_or_default(),
        ]),
    })
}

fn time(millis: u64) -> String {
    let time = i64::try_from(millis).ok().and_then(|millis| jiff::Timestamp::from_millisecond(millis).ok());
    time.map_or_else(|| "-".to_owned(), |time| format!("{time:.3}"))
}

async fn export(path: &Path, range: &RangeArgs) -> Result<Printed, CliError> {
    let file = NewFile::reserve(path)?;
    let (mut source, genesis, to) = range.open().await?;

    let failed = |error| file.failed(&error);
    let mut writer = ChainWriter::new(BufWriter::new(file.as_file()), genesis.service).map_err(failed)?;
    for change in source.audit.history().changes_from(Epoch::FIRST) {
        writer.write(&Record::Change(Box::new(change.clone()))).map_err(failed)?;
    }
    let from = range.from.unwrap_or(1);
    let bar = progress::bar("blocks", to.get());
    let write = |certified: CertifiedBlock, _| {
        bar.set_position(certified.block.height().get());
        writer.write(&Record::Block(certified)).map_err(failed)
    };
    source.blocks(Height::new(from), to, write).await?;
    drop(bar);
    writer.finish().map_err(failed)?;

    let mut text = format!("wrote {} to {}", source.audit.text(), path.display());
    let has_first_block = source.audit.heights().is_some_and(|heights| heights.start().get() <= from);
    if !has_first_block {
        text += "\nthe replicas no longer retain the earlier blocks, because snapshots cover them";
    }
    let missing = source.audit.missing(range.from, range.to);
    let advice = format!("nothing was written; {RANGE_ADVICE}");
    let (text, mut value) = range.loss.judge((text, source.audit.value()), missing.as_deref(), &advice)?;
    file.keep()?;
    value["file"] = json!(path.display().to_string());
    Ok((text, value))
}
