//! Runs the hot paths under valgrind and parses its instruction counts.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::thread;

use crate::paths::{self, REQUESTS};

/// glibc picks its memory copy routines by CPU features and cache sizes. These settings fix the choice on all CPUs.
const TUNABLES: &str = "\
    glibc.cpu.hwcaps=-AVX512F,-AVX512VL,-AVX512BW,-ERMS,-FSRM,-AVX2,-AVX2_Usable,-AVX_Fast_Unaligned_Load:\
    glibc.cpu.x86_non_temporal_threshold=0x1000000:glibc.cpu.x86_rep_movsb_threshold=0x1000000:\
    glibc.cpu.x86_rep_stosb_threshold=0x1000000";

/// Counts the instructions per request of these paths, running one path per CPU at a time.
///
/// # Errors
/// Valgrind is missing, or a path failed.
pub fn count_all(names: &[&'static str]) -> Result<Vec<(&'static str, u64)>, String> {
    let waiting = Mutex::new(names.to_vec());
    let counts = Mutex::new(BTreeMap::new());
    let work = || {
        loop {
            let Some(name) = waiting.lock().expect("the lock is not poisoned").pop() else { return };
            let count = count(name);
            counts.lock().expect("the lock is not poisoned").insert(name, count);
        }
    };
    let workers = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| (0..workers).for_each(|_| drop(scope.spawn(work))));
    let mut counts = counts.into_inner().expect("the lock is not poisoned");
    names.iter().map(|name| Ok((*name, counts.remove(name).expect("each was counted")?))).collect()
}

fn count(name: &str) -> Result<u64, String> {
    let program = std::env::current_exe().map_err(|error| format!("failed to find this program: {error}"))?;
    let (folder, file) = program.parent().zip(program.file_name()).ok_or("this program has no parent directory")?;
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null", "--collect-atstart=no", "--vgdb=no"])
        .arg("--toggle-collect=lockstep_instructions::measured")
        // Fix the program name and the environment, because their lengths shift later allocations.
        .current_dir(folder)
        .arg(Path::new(".").join(file))
        .args(["path", name])
        .env_clear()
        .env("PATH", "/usr/local/bin:/usr/bin:/bin")
        .env("GLIBC_TUNABLES", TUNABLES)
        .output()
        .map_err(|error| format!("valgrind: {error}; install it: apt-get install valgrind"))?;
    let text = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Err(format!("path {name} failed under valgrind, {}:\n{text}", output.status));
    }
    let collected = collected(&text).filter(|count| *count > 0);
    let collected = collected.ok_or_else(|| format!("valgrind counted nothing in path {name}:\n{text}"))?;
    Ok(collected / (paths::iterations(name)? * REQUESTS))
}

/// Parses callgrind's `Collected : 123` line.
fn collected(text: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.split_once("Collected :"))?;
    line.1.trim().parse().ok()
}

/// Returns a note if this CPU may explain a difference from the baseline.
pub fn caveat() -> &'static str {
    let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    match cpu.contains(" avx2") {
        true => "",
        false => "; note that the baseline assumes AVX2, which this CPU lacks, so BLAKE3 takes more instructions",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_is_parsed_from_callgrind_output() {
        assert_eq!(collected("==7== Events    : Ir\n==7== Collected : 1234\n==7=="), Some(1234));
        assert_eq!(collected("==7== Events    : Ir\n==7== Collected :\n"), None);
    }
}
