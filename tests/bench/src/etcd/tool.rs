//! Runs etcd's own `benchmark` tool and reads its summary.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::BenchError;
use crate::generator::{Edge, Measured};
use crate::process::Process;
use crate::rig::{AtEdge, Leader, Rig};
use crate::rounds::io;
use crate::samples::CONCURRENCY_LEVELS;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The tool retries a server that is gone, so its run needs a limit.
const POLLS_MAX: u32 = 30_000;

/// Sends `total` requests of a workload, which is a subcommand with its arguments.
pub(super) fn run(
    rig: &Rig<'_>,
    program: &Path,
    leader: Leader,
    workload: &str,
    total: u64,
    at_edge: AtEdge<'_>,
) -> Result<Measured, BenchError> {
    let (address, level) = (leader.address, CONCURRENCY_LEVELS[0]);
    let (connections, clients) = (level.connections, level.requests());
    let options =
        format!("{workload} --endpoints={address} --conns={connections} --clients={clients} --total={total} --precise");
    let options: Vec<String> = options.split(' ').map(str::to_owned).collect();
    let log = tempfile::NamedTempFile::new_in(rig.folder).map_err(io)?;
    at_edge(Edge::Begin)?;
    let (mut process, mut cpu) = (Process::start("benchmark", program, &options, log.path())?, Duration::ZERO);
    for _ in 0..POLLS_MAX {
        rig.check_interrupt()?;
        std::thread::sleep(POLL_INTERVAL);
        // The CPU time is readable until the process is reaped.
        cpu = process.cpu()?;
        if process.has_ended()? {
            break;
        }
    }
    at_edge(Edge::End)?;
    let output = fs::read_to_string(log.path()).map_err(io)?;
    let last_line = output.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("no output");
    summary(&output, total, cpu).ok_or_else(|| BenchError::Failed(format!("etcd's benchmark failed: {last_line}")))
}

/// Reads the output of a run in which no request failed.
fn summary(output: &str, completed: u64, cpu: Duration) -> Option<Measured> {
    let seconds = |label: &str| {
        let rest = output.lines().find_map(|line| line.trim().strip_prefix(label))?;
        Duration::try_from_secs_f64(rest.split_whitespace().next()?.parse().ok()?).ok()
    };
    let (elapsed, p50, p99) = (seconds("Total:")?, seconds("50% in")?, seconds("99% in")?);
    (!output.contains("Error distribution")).then_some(Measured { completed, elapsed, cpu, p50, p99 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_is_read_unless_a_request_failed() {
        let output = "\nSummary:\n  Total:\t2.5 secs.\n\n  50% in 0.25 secs.\n  99% in 5e-01 secs.\n  99.9% in 1 secs.";
        let measured = summary(output, 10, Duration::ZERO).expect("the summary is complete");
        assert_eq!([measured.elapsed, measured.p50, measured.p99].map(|time| time.as_millis()), [2500, 250, 500]);
        assert!(summary(&format!("{output}\nError distribution:\n  [3]\tfull"), 10, Duration::ZERO).is_none());
        assert!(summary("dial error", 10, Duration::ZERO).is_none());
    }
}
