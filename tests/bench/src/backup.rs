//! Measures what a backup costs a service under load, and how much a second backup uploads.

use std::ops::Range;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, future, stream};
use lockstep_client::{ClientError, Kv};
use tokio::runtime::Runtime;

use crate::BenchError;
use crate::systems::System;

/// The size of a stored value.
const VALUE_BYTES: usize = 1024;
/// The puts in flight while the state is filled.
const FILLERS: usize = 64;
/// The puts in flight while latency is measured, and the size of their values.
const WRITERS: usize = 16;
const WRITE_BYTES: usize = 100;
/// The time between two samples of the replicas' memory.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout of a put, which allows for a slow snapshot.
const PUT_TIMEOUT: Duration = Duration::from_secs(60);

/// The settings of a run.
pub(crate) struct Plan<'a> {
    pub(crate) replica: &'a Path,
    /// The `lockstep` program.
    pub(crate) cli: &'a Path,
    /// The store. The default is a directory beside those of the replicas.
    pub(crate) store: Option<&'a str>,
    pub(crate) mebibytes: u64,
    /// The time for which the load runs without a backup.
    pub(crate) baseline: Duration,
}

/// The load and the replicas over some time.
struct Period {
    p99: Duration,
    /// The peak of each replica's resident memory.
    memory: Vec<u64>,
    length: Duration,
}

/// Runs the benchmark and returns its report, which starts with `conditions`.
pub(crate) fn measure(
    plan: &Plan<'_>,
    conditions: &[String],
    folder: &Path,
    interrupted: &AtomicBool,
) -> Result<String, BenchError> {
    let runtime = Runtime::new().map_err(failed)?;
    let mut system = System::lockstep(plan.replica, folder, &runtime, interrupted)?;
    let (kv, keys) = (system.connect(&runtime, PUT_TIMEOUT)?.kv(), (plan.mebibytes << 20) / VALUE_BYTES as u64);
    let mut command = create_command(plan, &system, folder);
    eprintln!("writing {keys} keys");
    runtime.block_on(fill(&kv, 0..keys, interrupted))?;

    eprintln!("measuring without a backup");
    let began = Instant::now();
    let idle = runtime.block_on(observe(&kv, &mut system, interrupted, || began.elapsed() >= plan.baseline))?;
    eprintln!("measuring during a backup");
    let mut child = command.spawn().map_err(failed)?;
    let busy = runtime.block_on(observe(&kv, &mut system, interrupted, || !matches!(child.try_wait(), Ok(None))));
    // This has an effect only if the measurement was cut short.
    let _ = child.kill();
    let (output, busy) = (child.wait_with_output().map_err(failed)?, busy?);
    let first = uploaded_bytes(&output)?;

    runtime.block_on(fill(&kv, keys / 2..keys / 2 + keys / 100, interrupted))?;
    let second = uploaded_bytes(&command.output().map_err(failed)?)?;
    Ok(report(plan, conditions, [&idle, &busy], [first, second]))
}

fn create_command(plan: &Plan<'_>, system: &System, folder: &Path) -> Command {
    let endpoints: Vec<String> = system.clients().map(|address| address.to_string()).collect();
    let store = plan.store.map_or_else(|| folder.join("store").display().to_string(), str::to_owned);
    let mut command = Command::new(plan.cli);
    command.args(["backup", "create", "--output=json", "--store", &store, "--endpoints", &endpoints.join(",")]);
    for name in ["LOCKSTEP_ADMIN_TOKEN_FILE", "LOCKSTEP_CREDENTIALS", "LOCKSTEP_TLS"] {
        command.env_remove(name);
    }
    command.env("LOCKSTEP_ADMIN_TOKEN", system.token.as_deref().unwrap_or_default());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn uploaded_bytes(output: &std::process::Output) -> Result<u64, BenchError> {
    let result: Option<serde_json::Value> = serde_json::from_slice(&output.stdout).ok();
    let bytes = result.and_then(|result| result["uploadedBytes"].as_u64());
    bytes.ok_or_else(|| failed(format!("the backup failed: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// Writes random values to these keys.
async fn fill(kv: &Kv, keys: Range<u64>, interrupted: &AtomicBool) -> Result<(), BenchError> {
    let put = |key: u64| async move {
        if interrupted.load(Ordering::Relaxed) {
            return Err(BenchError::Interrupted);
        }
        let value = rand::random::<[u8; VALUE_BYTES]>().to_vec();
        kv.put(format!("data/{key:010}"), value).await.map(drop).map_err(failed)
    };
    stream::iter(keys).map(Ok).try_for_each_concurrent(FILLERS, put).await
}

/// Writes in a closed loop and samples the replicas' memory, until `is_over`.
async fn observe(
    kv: &Kv,
    system: &mut System,
    interrupted: &AtomicBool,
    mut is_over: impl FnMut() -> bool,
) -> Result<Period, BenchError> {
    let (began, stop) = (Instant::now(), &AtomicBool::new(false));
    let write = |writer: usize| async move {
        let mut latencies = Vec::new();
        while latencies.is_empty() || !stop.load(Ordering::Relaxed) {
            let sent = Instant::now();
            kv.put(format!("load/{writer}"), vec![0; WRITE_BYTES]).await?;
            latencies.push(sent.elapsed());
        }
        Ok::<_, ClientError>(latencies)
    };
    let load = async { future::try_join_all((0..WRITERS).map(write)).await.map_err(failed) };
    let sample = async {
        let mut peaks = system.resident_bytes()?;
        while !is_over() {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            system.check(interrupted)?;
            peaks = peaks.into_iter().zip(system.resident_bytes()?).map(|(peak, now)| peak.max(now)).collect();
        }
        stop.store(true, Ordering::Relaxed);
        Ok(peaks)
    };
    let (latencies, memory) = future::try_join(load, sample).await?;
    let mut latencies = latencies.concat();
    latencies.sort_unstable();
    Ok(Period { p99: latencies[latencies.len() * 99 / 100], memory, length: began.elapsed() })
}

fn report(plan: &Plan<'_>, conditions: &[String], [idle, busy]: [&Period; 2], [first, second]: [u64; 2]) -> String {
    let mebibytes = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let millis = |period: &Period| period.p99.as_secs_f64() * 1000.0;
    let growth = busy.memory.iter().zip(&idle.memory).map(|(busy, idle)| busy.saturating_sub(*idle)).max();
    let (ratio, growth) = (millis(busy) / millis(idle), mebibytes(growth.unwrap_or(0)));
    let share = 100.0 * second as f64 / first as f64;
    let store = if plan.store.is_some() { "given with --store" } else { "a directory on the replicas' disk" };
    let mut text: String = conditions.iter().map(|condition| format!("- {condition}\n")).collect();
    text += &format!(
        "- The state has {} MiB in values of {VALUE_BYTES} bytes, and the store is {store}.\n\
         - The load is {WRITERS} puts of {WRITE_BYTES} bytes in flight. It ran for {:.0} s without a backup, and for \
         the {:.1} s that the first backup took.\n\n\
         | Measurement | Result | Goal | Met |\n|---|---|---|---|\n",
        plan.mebibytes,
        idle.length.as_secs_f64(),
        busy.length.as_secs_f64()
    );
    let latency = format!("{:.2} ms, against {:.2} ms without: {ratio:.2} times", millis(busy), millis(idle));
    let upload = format!("{:.1} MiB of {:.1} MiB: {share:.1} %", mebibytes(second), mebibytes(first));
    for (what, result, goal, is_met) in [
        ("p99 of writes during a backup", latency, "at most 1.5 times", ratio <= 1.5),
        ("Largest growth of a replica's peak memory", format!("{growth:.0} MiB"), "at most 128 MiB", growth <= 128.0),
        ("Upload after 1 % of the keys in one range changed", upload, "at most 5 %", share <= 5.0),
    ] {
        text += &format!("| {what} | {result} | {goal} | {} |\n", if is_met { "yes" } else { "**no**" });
    }
    text
}

fn failed(error: impl ToString) -> BenchError {
    BenchError::Failed(error.to_string())
}
