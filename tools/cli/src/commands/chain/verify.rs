//! `lockstep chain verify`: checks exports or the chain in a store offline, and re-executes them on request.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::thread;

use clap::Args;
use lockstep_backup::Catalog;
use lockstep_backup::chain::{ChainReader, Record, StoredChain};
use lockstep_machine::Executor;
use lockstep_types::block::decode_body;
use lockstep_types::{Block, Genesis, Height, ServiceId};
use lockstep_wasm::STACK_BYTES;
use serde_json::json;
use tokio::runtime::Handle;

use super::audit::Audit;
use crate::CliError;
use crate::commands::backup;
use crate::files::input;
use crate::files::trust::GenesisFile;
use crate::output::completeness::{Printed, incomplete, with_completeness};
use crate::output::progress;
use crate::values::positive;

/// Arguments of `chain verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// The files that `chain export` wrote, or `-` for standard input. Each must start with the block after the last
    /// one of the file before it.
    #[arg(value_name = "FILE", required_unless_present = "store")]
    files: Vec<PathBuf>,
    /// Verify the chain that `backup archive --chain` keeps in this store: s3://BUCKET/PREFIX or a directory.
    #[arg(long, value_name = "URL", conflicts_with = "files")]
    store: Option<String>,
    /// The first block, which must be present. Defaults to 1 for a store, and to the first block of the files.
    #[arg(long, value_name = "HEIGHT", value_parser = positive)]
    from: Option<u64>,
    /// The last block, which must be present. Defaults to the last archived or exported block.
    #[arg(long, value_name = "HEIGHT", value_parser = positive)]
    to: Option<u64>,
    #[command(flatten)]
    genesis: GenesisFile,
    /// Also execute the blocks from the genesis, and print the execution digest.
    #[arg(long)]
    replay: bool,
}

/// Verifies the blocks and returns what they cover.
///
/// # Errors
/// Fails if a file is unreadable, truncated or altered, blocks are missing, or they cannot be replayed.
pub fn run(args: &VerifyArgs) -> Result<Printed, CliError> {
    let default_from = if args.store.is_some() { 1 } else { 0 };
    let wanted = Height::new(args.from.unwrap_or(default_from))..=Height::new(args.to.unwrap_or(u64::MAX));
    if wanted.is_empty() {
        return Err(CliError::Usage("--from is above --to".to_owned()));
    }
    let genesis = args.genesis.read()?;
    let runtime = Handle::current();

    let work = || {
        let mut verification = Verification::new(&genesis, args.replay).map_err(CliError::Failed)?;
        verification.wanted = wanted;
        verification.audit.known = args.genesis.epochs(&genesis)?.history().clone();
        if let Some(url) = &args.store {
            let missing = runtime.block_on(read_store(url, args.to, &mut verification))?;
            return Ok((missing, verification));
        }
        for file in &args.files {
            let read = verification.read(BufReader::new(open(file)?));
            read.map_err(|cause| CliError::Failed(format!("{}: {cause}", input::name(file))))?;
        }
        Ok::<_, CliError>((verification.audit.missing(args.from, args.to), verification))
    };
    let spinner = progress::spinner("verifying");
    // A replay may execute WebAssembly, which needs a large stack.
    let verified = thread::scope(|scope| {
        let thread = thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work);
        let thread = thread.map_err(|error| CliError::Failed(format!("failed to start a thread: {error}")))?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    drop(spinner);

    let (missing, Verification { audit, executor, .. }) = verified?;
    if let Some(missing) = missing {
        return Err(incomplete(audit.value(), &missing, "--from and --to select a part of the chain"));
    }
    let mut text = format!("verified {}", audit.text());
    let mut value = audit.value();
    if let Some(heights) = audit.heights()
        && heights.start().get() > 1
    {
        text += &format!("\nthis does not cover the blocks below {}", heights.start());
    }
    if let Some(executor) = executor {
        let digest = executor.digest().to_hex();
        text += &format!("\nexecution digest after block {}: {digest}", executor.applied());
        value["executionDigest"] = json!(digest);
    }
    Ok((text, with_completeness(value, None)))
}

/// Verifies the stored chain up to its first gap, and says which blocks are missing.
async fn read_store(url: &str, to: Option<u64>, verification: &mut Verification) -> Result<Option<String>, CliError> {
    let store = backup::open_store(url)?;
    let service = verification.service;
    let from = *verification.wanted.start();
    // An archiver writes the chain before the archive, so the chain is listed last.
    let archived = Catalog::read(&store, service).await?.archived_height();
    let chain = StoredChain::list(&store, service).await?;
    let ranges = chain.ranges();
    let Some(range) = ranges.iter().find(|range| from <= *range.end()) else {
        return Ok(Some(format!("{url} has no certified chain of service {service} from block {from}")));
    };

    let visit = |part: &[u8]| {
        verification.read(part)?;
        // The next part may repeat blocks.
        let next = verification.audit.heights().map_or(from, |heights| heights.end().next());
        verification.wanted = next..=*verification.wanted.end();
        Ok(())
    };
    let last = to.map_or(*range.end(), Height::new).min(*range.end());
    chain.read(from..=last, visit).await?;

    // Without --to, the chain should reach the newest block in the store. Only the first gap is reported, because the
    // store has the blocks after it.
    let stored_end = archived.max(ranges.last().map(|last| *last.end()));
    let wanted_end = to.or(stored_end.map(Height::get));
    let gap_end = ranges.iter().find(|next| next.start() > range.end()).map(|next| next.start().prev().get());
    let end = [wanted_end, gap_end].into_iter().flatten().min();
    Ok(verification.audit.missing(Some(from.get()), end))
}

fn open(file: &Path) -> Result<Box<dyn Read>, CliError> {
    if input::is_standard_input(file) {
        return Ok(Box::new(io::stdin()));
    }
    let unreadable = |error| CliError::Usage(format!("failed to read {}: {error}", file.display()));
    Ok(Box::new(File::open(file).map_err(unreadable)?))
}

/// The result of the exports that have been read.
pub(super) struct Verification {
    service: ServiceId,
    pub audit: Audit,
    /// Blocks outside these heights are skipped.
    wanted: RangeInclusive<Height>,
    /// The state after the last block, in a replay.
    executor: Option<Executor>,
}

impl Verification {
    pub fn new(genesis: &Genesis, replay: bool) -> Result<Self, String> {
        let executor = if replay { Some(executor_for(genesis)?) } else { None };
        Ok(Verification {
            service: genesis.service,
            audit: Audit::new(genesis),
            wanted: Height::ZERO..=Height::new(u64::MAX),
            executor,
        })
    }

    /// Reads a whole export.
    pub fn read(&mut self, input: impl Read) -> Result<(), String> {
        let mut reader = ChainReader::new(input)?;
        if reader.service != self.service {
            return Err(format!("it belongs to service {}, but the genesis to {}", reader.service, self.service));
        }
        while let Some(record) = reader.read()? {
            match record {
                Record::Change(change) => self.audit.add_or_confirm_change(&change)?,
                Record::Block(certified) if !self.wanted.contains(&certified.block.height()) => {}
                Record::Block(certified) => {
                    self.audit.add_block(&certified)?;
                    if let Some(executor) = &mut self.executor {
                        execute(executor, &certified.block)?;
                    }
                }
            }
        }
        Ok(())
    }
}

fn executor_for(genesis: &Genesis) -> Result<Executor, String> {
    let machine = lockstep_backup::machine_of(genesis).map_err(|error| error.to_string())?;
    Ok(Executor::with_machine(genesis, machine).with_scratch(&lockstep_backup::scratch()))
}

fn execute(executor: &mut Executor, block: &Block) -> Result<(), String> {
    let height = block.height();
    if height != executor.applied().next() {
        return Err(format!(
            "the export starts at block {height}, not at the genesis, so it cannot be replayed; verify it without \
             --replay"
        ));
    }
    let failed = |cause: String| format!("failed to execute block {height}: {cause}");
    let entries = decode_body(&**block.body()).map_err(|error| failed(error.to_string()))?;
    executor.try_apply(block.header(), block.hash(), &entries).map(drop).map_err(|error| failed(error.to_string()))
}
