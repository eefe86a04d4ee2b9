//! `lockstep chain verify`: checks exports offline, and re-executes them on request.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::thread;

use clap::Args;
use lockstep_machine::Executor;
use lockstep_types::block::decode_body;
use lockstep_types::{Block, Genesis, ServiceId};
use lockstep_wasm::STACK_BYTES;
use serde_json::json;

use super::audit::Audit;
use super::file::{ChainReader, Record};
use crate::genesis::GenesisFile;
use crate::output::Output;
use crate::{CliError, input, progress};

/// Arguments of `chain verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// The files that `chain export` wrote, or `-` for standard input. Each must start with the block after the last
    /// one of the file before it.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    #[command(flatten)]
    genesis: GenesisFile,
    /// Also execute the blocks from the genesis, and print the execution digest. The state is kept in memory.
    #[arg(long)]
    replay: bool,
}

/// Verifies the export and prints what it covers.
///
/// # Errors
/// Fails if the file is unreadable, truncated or altered, or cannot be replayed.
pub fn run(args: &VerifyArgs, output: Output) -> Result<(), CliError> {
    let genesis = args.genesis.read()?;
    let work = || {
        let mut progress = Progress::new(&genesis, args.replay).map_err(CliError::Failed)?;
        for file in &args.files {
            let read = progress.read(BufReader::new(open(file)?));
            read.map_err(|cause| CliError::Failed(format!("{}: {cause}", input::name(file))))?;
        }
        Ok::<_, CliError>(progress)
    };
    let spinner = progress::spinner("verifying");
    let verified = thread::scope(|scope| {
        let thread = thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work);
        let thread = thread.map_err(|error| CliError::Failed(format!("failed to start a thread: {error}")))?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    drop(spinner);
    let Progress { audit, executor, .. } = verified?;
    let (mut text, mut value) = (format!("verified {}", audit.text()), audit.value());
    if let Some(first) = audit.heights().map(|heights| *heights.start()).filter(|first| first.get() > 1) {
        text += &format!("\nthe export does not cover the blocks below {first}");
    }
    if let Some(executor) = executor {
        let digest = executor.digest().to_hex();
        text += &format!("\nexecution digest after block {}: {digest}", executor.applied());
        value["executionDigest"] = json!(digest);
    }
    output.print(text.as_bytes(), &value)
}

fn open(file: &Path) -> Result<Box<dyn Read>, CliError> {
    if input::is_standard_input(file) {
        return Ok(Box::new(io::stdin()));
    }
    let unreadable = |error| CliError::Usage(format!("failed to read {}: {error}", file.display()));
    Ok(Box::new(File::open(file).map_err(unreadable)?))
}

/// The result of the exports that have been read.
pub(super) struct Progress {
    service: ServiceId,
    pub audit: Audit,
    /// The state after the last block, in a replay.
    executor: Option<Executor>,
}

impl Progress {
    pub fn new(genesis: &Genesis, replay: bool) -> Result<Self, String> {
        let executor = replay.then(|| executor_for(genesis)).transpose()?;
        Ok(Progress { service: genesis.service, audit: Audit::new(genesis), executor })
    }

    /// Reads a whole export.
    pub fn read(&mut self, input: impl Read) -> Result<(), String> {
        let mut reader = ChainReader::new(input)?;
        if reader.service != self.service {
            return Err(format!("it belongs to service {}, but the genesis to {}", reader.service, self.service));
        }
        while let Some(record) = reader.next()? {
            match record {
                Record::Change(change) => self.audit.add_or_confirm_change(&change)?,
                Record::Block(certified) => {
                    self.audit.add_block(&certified)?;
                    self.executor.iter_mut().try_for_each(|executor| execute(executor, &certified.block))?;
                }
            }
        }
        Ok(())
    }
}

fn executor_for(genesis: &Genesis) -> Result<Executor, String> {
    Ok(Executor::with_machine(genesis, lockstep_backup::machine_of(genesis).map_err(|error| error.to_string())?))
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
