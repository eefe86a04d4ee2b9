//! Information about the machine on which a measurement runs.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Describes the machine in one line: processors, memory, kernel, and the file system of `folder`.
pub fn describe(folder: &Path) -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let cpus = read("/proc/cpuinfo");
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let count = cpus.lines().filter(|line| line.starts_with("processor")).count();
    let memory = read("/proc/meminfo");
    let memory =
        memory.lines().find_map(|line| line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse().ok());
    let file_system =
        first_output_line("findmnt", &["--noheadings", "--output=FSTYPE", "--target", &folder.display().to_string()]);
    format!(
        "{count} × {}, {:.0} GiB, Linux {}, {file_system}",
        model.map_or("unknown processor", |(_, name)| name.trim()),
        memory.unwrap_or(0.0_f64) / f64::from(1 << 20),
        read("/proc/sys/kernel/osrelease").trim(),
    )
}

/// Runs a program and returns the first line of its output, or "unknown" if there is none.
pub fn first_output_line(program: impl AsRef<std::ffi::OsStr>, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    text.lines().next().map_or_else(|| "unknown".to_owned(), |line| line.trim().to_owned())
}

/// Returns the CPU time of the calling thread, or `None` if the kernel does not report it.
pub fn core_time() -> Option<Duration> {
    let stat = fs::read_to_string("/proc/thread-self/stat").ok()?;
    // proc_pid_stat(5): utime and stime, in hundredths of a second.
    let ticks = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    ticks.map(|ticks| Some(Duration::from_millis(10) * ticks.parse::<u32>().ok()?)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_program_yields_unknown() {
        assert_eq!(first_output_line("no-such-program-here", &[]), "unknown");
        assert_eq!(first_output_line("echo", &["one"]), "one");
    }
}
