//! Runs external programs with a timeout.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

use crate::failure::Failure;
use crate::{Result, fail};

/// The timeout for one program. The slowest calls wait for replicas to compile code.
const LIMIT: Duration = Duration::from_secs(240);

/// The output of a finished program.
#[derive(Debug)]
pub struct Output {
    /// Whether the exit status was zero.
    pub ok: bool,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

/// Runs a program and returns its output, whatever the exit status.
pub async fn run(program: &str, arguments: &[&str], input: Option<&str>) -> Result<Output> {
    let line = || format!("{} {}", program.rsplit('/').next().unwrap_or(program), arguments.join(" "));
    let mut command = Command::new(program);
    command.args(arguments).kill_on_drop(true).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() });
    let work = async {
        let mut child = command.spawn()?;
        if let (Some(mut stdin), Some(input)) = (child.stdin.take(), input) {
            stdin.write_all(input.as_bytes()).await?;
        }
        child.wait_with_output().await
    };
    let output = match timeout(LIMIT, work).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => fail!("cannot run {}: {error}", line()),
        Err(_) => fail!("{} did not end within {LIMIT:?}", line()),
    };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(Output { ok: output.status.success(), out: text(&output.stdout), err: text(&output.stderr) })
}

/// Runs a program that must succeed and returns its standard output.
pub async fn succeed(program: &str, arguments: &[&str], input: Option<&str>) -> Result<String> {
    let output = run(program, arguments, input).await?;
    if output.ok {
        return Ok(output.out);
    }
    let program = program.rsplit('/').next().unwrap_or(program);
    Err(Failure(format!("{program} {} failed: {}", arguments.join(" "), output.err.trim())))
}
