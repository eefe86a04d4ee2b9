//! `lockstep machine test`: runs a module on simulated replicas.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, thread};

use clap::Args;
use lockstep_tester::{Log, Options, Report, Requests, Seeds};
use lockstep_wasm::{LogKind, STACK_BYTES, WasmMachine};

use super::project;
use crate::CliError;
use crate::commands::outbox::declaration;
use crate::files::module;
use crate::output::{Output, progress};
use crate::values::positive;

/// Arguments of `machine test`.
#[derive(Debug, Args)]
pub struct TestArgs {
    /// The module. Defaults to that of the project in the current directory.
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// The file with the requests, one on each line.
    #[arg(long, value_name = "FILE", default_value = "requests.jsonl")]
    requests: PathBuf,
    /// Also show which replies change in an upgrade from this older module.
    #[arg(long, value_name = "FILE")]
    against: Option<PathBuf>,
    /// Run only this seed, to reproduce a difference.
    #[arg(long, value_name = "SEED", conflicts_with = "seeds")]
    seed: Option<u64>,
    /// The number of seeds to run. Defaults to 20, or fewer for a long file.
    #[arg(long, value_name = "COUNT", value_parser = positive)]
    seeds: Option<u64>,
}

/// Runs the test and prints the report.
///
/// # Errors
/// Fails if an input is invalid, or the test finds a fault.
pub fn run(args: &TestArgs, output: Output) -> Result<(), CliError> {
    // WebAssembly needs a large stack.
    let report = thread::scope(|scope| {
        let thread = thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, || test(args));
        let thread = thread.map_err(|error| CliError::Failed(format!("failed to start a thread: {error}")))?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    output.print(report.to_string().trim_end().as_bytes(), &report.to_json())?;
    if report.passed() { Ok(()) } else { Err(CliError::Reported) }
}

fn test(args: &TestArgs) -> Result<Report, CliError> {
    let path = match &args.file {
        Some(file) => file.clone(),
        None => project::module_file()?,
    };
    let requests = read_requests(&args.requests)?;
    let limits = project::limits()?;

    let mut options = Options::default();
    let machine = WasmMachine::new(logging_to(&options.log));
    let load = |path: &Path| {
        let code = module::read(path)?.code(limits);
        machine.load(&code).map_err(|error| CliError::Failed(format!("{}: {error}", path.display())))?;
        Ok::<_, CliError>(code)
    };

    let spinner = progress::spinner("compiling");
    options.seeds = args.seed.map(Seeds::One).or(args.seeds.map(Seeds::Count)).unwrap_or_default();
    options.declaration = declaration(&project::destinations()?, Vec::new());
    options.against = args.against.as_deref().map(load).transpose()?;
    let code = load(&path)?;

    spinner.set_prefix("testing");
    lockstep_tester::test(Arc::new(machine), &code, &requests, &options).map_err(CliError::failed)
}

/// Returns the options of a machine whose lines and stacks go to a tester's log.
pub fn logging_to(log: &Log) -> lockstep_wasm::Options {
    let log = log.clone();
    lockstep_wasm::Options::default().with_log(move |line| match line.kind {
        LogKind::Trap => log.trap(line.to_string(), line.stack),
        _ => log.message(line.to_string()),
    })
}

fn read_requests(path: &Path) -> Result<Requests, CliError> {
    let shown = path.display();
    let bytes = fs::read(path).map_err(|error| {
        CliError::Usage(format!("failed to read {shown}: {error}; name a file of requests with --requests"))
    })?;
    Requests::parse(&bytes).map_err(|error| CliError::Usage(format!("{shown}: {error}")))
}
