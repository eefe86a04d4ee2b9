//! Runs a [`Pull`] in a child process with limited memory and time.
//!
//! A pull parses and compresses whatever a registry of the user's choice sends. In the operator's own process, one
//! faulty registry could therefore stall the operator for all services. The child also returns its memory on exit.
//!
//! The child reads the pull as JSON from standard input, so that credentials stay out of its command line. It writes
//! either the packed code, or a [`Problem`] as JSON, to standard output.

use std::io::{self, Write};
use std::process::{ExitCode, Output, Stdio};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, setrlimit};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::oci::Pull;
use super::problem::{Cause, Problem, quote};

/// The argument that makes the operator's program act as the child.
pub const ARGUMENT: &str = "--internal-pull";

/// The memory that the child may allocate. The packed code takes about a quarter of it.
const MEMORY_BYTES: u64 = 64 << 20;
const TIMEOUT: Duration = Duration::from_secs(120);
/// The exit code of a child that has written a problem.
const FAILED: u8 = 3;

/// Runs `pull` in a child process. Dropping the future kills the child.
pub async fn run(pull: &Pull) -> Result<Vec<u8>, Problem> {
    let output = match tokio::time::timeout(TIMEOUT, spawn(pull)).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => return Err(Cause::SourceUnreadable.because(format!("cannot start a pull: {error}"))),
        Err(_) => return Err(pull.unreachable(format!("the download took more than {} s", TIMEOUT.as_secs()))),
    };
    if output.status.success() {
        return Ok(output.stdout);
    }
    if let Ok(problem) = serde_json::from_slice(&output.stdout) {
        return Err(problem);
    }
    let error = quote(String::from_utf8_lossy(&output.stderr));
    tracing::warn!(reference = pull.reference, status = %output.status, error, "pull process failed");
    Err(pull.invalid("the pull was aborted, probably for lack of memory; see the operator's log"))
}

async fn spawn(pull: &Pull) -> io::Result<Output> {
    let mut child = Command::new(std::env::current_exe()?)
        .arg(ARGUMENT)
        // The allocator would otherwise reserve 1 GiB before the child sets its limit.
        .env("MIMALLOC_ARENA_RESERVE", "0")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(&serde_json::to_vec(pull)?).await?;
    }
    child.wait_with_output().await
}

/// The main function of the child.
pub async fn serve() -> io::Result<ExitCode> {
    let limit = |bytes| Rlimit { current: Some(bytes), maximum: Some(bytes) };
    setrlimit(Resource::Data, limit(MEMORY_BYTES))?;
    // A failed allocation aborts the process, and a core file would contain the credentials.
    setrlimit(Resource::Core, limit(0))?;
    let pull: Pull = serde_json::from_reader(io::stdin().lock())?;
    let (output, code) = match pull.run().await {
        Ok(packed) => (packed, ExitCode::SUCCESS),
        Err(problem) => (serde_json::to_vec(&problem)?, ExitCode::from(FAILED)),
    };
    let mut stdout = io::stdout().lock();
    stdout.write_all(&output)?;
    stdout.flush()?;
    Ok(code)
}
