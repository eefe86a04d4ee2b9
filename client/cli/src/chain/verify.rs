//! `lockstep chain verify`: checks an export offline, and re-executes it on request.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use clap::Args;
use lockstep_machine::{Code, Executor, Instance, StateMachine, Unavailable};
use lockstep_types::block::decode_body;
use lockstep_types::{Block, Genesis};
use lockstep_wasm::{Compiler, Options, STACK_BYTES, WasmMachine};
use serde_json::json;

use super::audit::Audit;
use super::file::{ChainReader, Record};
use crate::genesis::GenesisFile;
use crate::output::Output;
use crate::{CliError, input, progress};

/// Arguments of `chain verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// The file that `chain export` wrote, or `-` for standard input.
    #[arg(value_name = "FILE")]
    file: PathBuf,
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
    let (genesis, name) = (args.genesis.read()?, input::name(&args.file));
    let input: Box<dyn Read + Send> = match input::is_standard_input(&args.file) {
        true => Box::new(io::stdin()),
        false => Box::new(
            File::open(&args.file).map_err(|error| CliError::Usage(format!("failed to read {name}: {error}")))?,
        ),
    };
    let spinner = progress::spinner("verifying");
    let verified = thread::scope(|scope| {
        let work = || verify(BufReader::new(input), &genesis, args.replay);
        let thread = thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work);
        let thread = thread.map_err(|error| format!("failed to start a thread: {error}"))?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    drop(spinner);
    let (audit, executor) = verified.map_err(|cause| CliError::Failed(format!("{name}: {cause}")))?;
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

/// Reads the whole export. With `replay`, also returns the state after its last block.
pub(super) fn verify(input: impl Read, genesis: &Genesis, replay: bool) -> Result<(Audit, Option<Executor>), String> {
    let mut reader = ChainReader::new(input)?;
    if reader.service != genesis.service {
        return Err(format!("it belongs to service {}, but the genesis to {}", reader.service, genesis.service));
    }
    let (mut audit, mut executor) = (Audit::new(genesis), replay.then(|| executor_for(genesis)).transpose()?);
    while let Some(record) = reader.next()? {
        match record {
            Record::Change(change) => audit.add_change(&change)?,
            Record::Block(certified) => {
                audit.add_block(&certified)?;
                executor.iter_mut().try_for_each(|executor| execute(executor, &certified.block))?;
            }
        }
    }
    Ok((audit, executor))
}

fn executor_for(genesis: &Genesis) -> Result<Executor, String> {
    if genesis.machine != Genesis::WASM {
        return Executor::new(genesis).map_err(|error| error.to_string());
    }
    let machine = WasmMachine::new(Options::default().with_compiler(Compiler::ChildProcess).with_log(|_| {}));
    Ok(Executor::with_machine(genesis, Arc::new(WaitingMachine(machine))))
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

/// Waits for the compiler. A replica has other work to do meanwhile, but a replay does not.
#[derive(Debug)]
struct WaitingMachine(WasmMachine);

impl StateMachine for WaitingMachine {
    fn instantiate(&self, code: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        code.map_or(Ok(()), |code| self.0.load(code))?;
        self.0.instantiate(code)
    }

    fn runs_code(&self) -> bool {
        true
    }
}
