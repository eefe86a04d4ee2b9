//! Child processes that end with this process, and their resource usage and metrics.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal};
use tokio::signal::unix::{SignalKind, signal};

use crate::BenchError;

/// The unit of CPU time in `/proc`.
const TICK: Duration = Duration::from_millis(10);
/// The timeout of a metrics scrape.
const SCRAPE: Duration = Duration::from_secs(5);

/// A child process. Dropping it kills and reaps the process.
pub struct Process {
    child: Child,
    name: String,
    log: PathBuf,
}

impl Process {
    /// Starts a program and appends its output to `log`. The kernel kills the child when the calling thread exits, so
    /// it never outlives this process.
    pub fn start(name: &str, program: &Path, options: &[String], log: &Path) -> Result<Self, BenchError> {
        let failed = |error: io::Error| BenchError::Failed(format!("failed to start {name}: {error}"));
        let file = File::options().create(true).append(true).open(log).map_err(failed)?;
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "--"])
            .arg(program)
            .args(options)
            // The programs read options from environment variables, so do not inherit any.
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            // The exception selects a planted bug (`make torture PLANTED=…`).
            .envs(std::env::vars_os().filter(|(name, _)| name == "LOCKSTEP_PLANTED"))
            .stdin(Stdio::null())
            .stdout(file.try_clone().map_err(failed)?)
            .stderr(file)
            // A separate process group keeps Ctrl-C from the child, so that this process can stop it in order.
            .process_group(0)
            .spawn()
            .map_err(failed)?;
        Ok(Process { child, name: name.to_owned(), log: log.to_owned() })
    }

    /// Fails if the process has exited. The error includes the last line of its output.
    pub fn check(&mut self) -> Result<(), BenchError> {
        match self.child.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => {
                let text = fs::read_to_string(&self.log).unwrap_or_default();
                let last_line = text.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or("no output");
                Err(BenchError::Failed(format!("{} ended ({status}): {last_line}", self.name)))
            }
            Err(error) => Err(BenchError::Failed(format!("failed to watch {}: {error}", self.name))),
        }
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Kills the process and waits for it to exit.
    pub fn kill(&mut self) -> Result<(), BenchError> {
        let ended = self.child.kill().and_then(|()| self.child.wait());
        ended.map(drop).map_err(|error| BenchError::Failed(format!("failed to kill {}: {error}", self.name)))
    }

    /// Sends a signal without waiting for its effect.
    ///
    /// # Errors
    /// The process has exited and been reaped.
    pub fn signal(&self, signal: Signal) -> Result<(), BenchError> {
        rustix::process::kill_process(Pid::from_child(&self.child), signal)
            .map_err(|error| BenchError::Failed(format!("failed to signal {}: {error}", self.name)))
    }

    /// Returns true if the process has exited.
    ///
    /// # Errors
    /// The wait system call fails.
    pub fn has_ended(&mut self) -> Result<bool, BenchError> {
        let ended = self.child.try_wait();
        ended
            .map(|status| status.is_some())
            .map_err(|error| BenchError::Failed(format!("failed to watch {}: {error}", self.name)))
    }

    /// Returns the CPU time of all the process's threads, with a resolution of 10 ms.
    pub fn cpu(&self) -> Result<Duration, BenchError> {
        self.file("stat").and_then(|stat| cpu_of(&stat).ok_or_else(|| self.malformed("stat")))
    }

    /// Returns the process's resident memory.
    pub fn memory(&self) -> Result<Memory, BenchError> {
        let status = self.file("status")?;
        let field = |name| kibibytes(&status, name).ok_or_else(|| self.malformed("status"));
        Ok(Memory { resident: field("VmRSS:")?, anonymous: field("RssAnon:")? })
    }

    fn file(&self, name: &str) -> Result<String, BenchError> {
        fs::read_to_string(format!("/proc/{}/{name}", self.child.id()))
            .map_err(|error| BenchError::Failed(format!("failed to read {name} of {}: {error}", self.name)))
    }

    fn malformed(&self, name: &str) -> BenchError {
        BenchError::Failed(format!("{name} of {} has an unexpected format", self.name))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // An error here is harmless: the process may already have exited.
        let _ = self.kill();
    }
}

/// Resident memory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// The whole resident set.
    pub resident: u64,
    /// The part that is not backed by files.
    pub anonymous: u64,
}

fn cpu_of(stat: &str) -> Option<Duration> {
    // The program name is in parentheses and may itself contain spaces and parentheses.
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<u32>().ok();
    Some(TICK * (ticks()? + ticks()?))
}

fn kibibytes(status: &str, field: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? * 1024)
}

/// A scraped page of Prometheus metrics.
pub struct Metrics(String);

impl Metrics {
    /// Fetches `/metrics` from `address`.
    pub fn scrape(address: SocketAddr) -> io::Result<Self> {
        let mut socket = TcpStream::connect_timeout(&address, SCRAPE)?;
        socket.set_read_timeout(Some(SCRAPE))?;
        // With HTTP/1.0, the body is not chunked and ends with the connection.
        socket.write_all(format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
        let mut page = String::new();
        socket.read_to_string(&mut page)?;
        if !page.lines().next().is_some_and(|status| status.contains(" 200")) {
            return Err(io::Error::other(format!("{address} has no metrics")));
        }
        Ok(Metrics(page))
    }

    /// Returns the value of a metric that has no labels.
    pub fn value(&self, name: &str) -> Option<f64> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.split(' ').next()?.parse().ok())
    }
}

/// Returns a loopback address derived from this process's id, so that concurrent runs can all use the default ports.
pub fn loopback(number: u8) -> Ipv4Addr {
    let [.., high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high % 254 + 1, low, number)
}

/// Returns a flag that is set on SIGINT, SIGTERM or SIGHUP. A separate thread listens, because the main thread is busy
/// starting processes and generating load.
///
/// # Errors
/// The signal handlers cannot be installed.
pub fn watch_signals() -> Result<Arc<AtomicBool>, BenchError> {
    let failed = |error: std::io::Error| BenchError::Failed(format!("failed to listen for signals: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    let mut signals = {
        let _inside = runtime.enter();
        let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
        kinds.into_iter().map(signal).collect::<Result<Vec<_>, _>>().map_err(failed)?
    };
    let interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&interrupted);
    std::thread::spawn(move || {
        let [a, b, c] = &mut signals[..] else { unreachable!("there are three signals") };
        runtime.block_on(async {
            tokio::select! { _ = a.recv() => {} _ = b.recv() => {} _ = c.recv() => {} }
        });
        flag.store(true, Ordering::Relaxed);
    });
    Ok(interrupted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_of_a_program_with_an_odd_name_is_read() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 1 2 3 4 150 50 9 9 20 0 1 0 100 0 0";
        assert_eq!(cpu_of(stat), Some(Duration::from_secs(2)));
        assert_eq!(cpu_of("7 (a) S 1"), None);
    }

    #[test]
    fn memory_of_a_status_file_is_read() {
        let status = "VmHWM:\t  900 kB\nVmRSS:\t     800 kB\nRssAnon:\t     300 kB\n";
        assert_eq!(kibibytes(status, "VmRSS:"), Some(800 * 1024));
        assert_eq!(kibibytes(status, "RssAnon:"), Some(300 * 1024));
        assert_eq!(kibibytes(status, "VmSwap:"), None);
    }

    #[test]
    fn metric_is_found_by_its_whole_name() {
        let page = Metrics("# TYPE a_count counter\na_count_b 1\na_count{x=\"y\"} 2\na_count 3\nb 4e2 17\n".to_owned());
        assert_eq!(page.value("a_count"), Some(3.0));
        assert_eq!(page.value("b"), Some(400.0));
        assert_eq!(page.value("a"), None);
    }

    #[test]
    fn process_ends_when_it_is_dropped() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = folder.path().join("log");
        let mut process =
            Process::start("sleep", Path::new("sleep"), &["1000".to_owned()], &log).expect("sleep starts");
        process.check().expect("the process is running");
        process.cpu().expect("/proc has its CPU time");
        assert!(process.memory().expect("/proc has its memory").resident > 0);
        let proc = PathBuf::from(format!("/proc/{}", process.child.id()));
        assert!(proc.exists());
        drop(process);
        assert!(!proc.exists());
    }

    #[test]
    fn exit_error_includes_the_last_output_line() {
        let folder = tempfile::tempdir().expect("a folder");
        let options = ["-c".to_owned(), "echo no such luck; exit 3".to_owned()];
        let mut process =
            Process::start("sh", Path::new("sh"), &options, &folder.path().join("log")).expect("sh starts");
        process.child.wait().expect("the process exits");
        let error = process.check().expect_err("the process has exited");
        assert_eq!(error.to_string(), "sh ended (exit status: 3): no such luck");
    }
}
