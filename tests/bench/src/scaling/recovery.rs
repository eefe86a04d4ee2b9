//! How a replica gets a large state back: from its own disk after a restart, and from its peers when it is empty.

use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::service::{Service, Shape};
use crate::BenchError;
use crate::rig::Rig;
use crate::rounds::io;
use crate::samples::{CONCURRENCY_LEVELS, Target};
use crate::systems::System;
use crate::workload::Random;
use crate::writers::{self, Period, Writers};

/// The usual load during a catch-up.
pub(super) const STEADY_LOAD: Load = Load { rate: 2000, writers: 64 };
pub(super) const RESTART_SECONDS_MAX: f64 = 3.0;
/// The goal for the rate of a catch-up, unless half of the disk's rate is less.
const CATCH_UP_MEBIBYTES_MIN: f64 = 60.0;
pub(super) const MEBIBYTE: f64 = (1 << 20) as f64;
/// The number of periods that measure the load before a catch-up.
const BASELINE_PERIODS: usize = 5;
/// The size of each synced write that measures the disk, and the largest number of them.
const DISK_WRITE_BYTES: usize = 4 << 20;
const DISK_WRITES_MAX: u64 = 256;
/// The pause between two writes that look for a stall of the disk.
const PROBE_PAUSE: Duration = Duration::from_millis(20);

/// The puts per second of a load, and the most that can be in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    pub(super) rate: u32,
    pub(super) writers: u64,
}

impl Load {
    /// Returns a load with as many writers as the highest rate was measured with. With fewer, late writes would queue
    /// in the generator.
    pub(super) fn of(rate: f64, shape: Shape) -> Self {
        Load { rate: rate as u32 + 1, writers: (CONCURRENCY_LEVELS[0].requests() as u64).min(shape.keys) }
    }
}

/// The cost of one restart.
#[derive(Clone, Copy, Debug)]
pub(super) struct Restart {
    pub(super) when: &'static str,
    pub(super) cpu: Duration,
    pub(super) elapsed: Duration,
}

/// The catch-up of an empty replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct CatchUp {
    /// The size of the keys and values.
    pub(super) bytes: u64,
    pub(super) elapsed: Duration,
    /// The disk's rate of synced sequential writes, in bytes per second.
    pub(super) disk_rate: f64,
    pub(super) before: Period,
    pub(super) during: Period,
    /// The slowest of the small synced writes that another file received meanwhile.
    pub(super) disk_stall: Duration,
}

impl CatchUp {
    /// Returns the bytes per second.
    pub(super) fn rate(&self) -> f64 {
        self.bytes as f64 / self.elapsed.as_secs_f64()
    }

    /// Returns the MiB per second that are the goal on this disk.
    pub(super) fn goal(&self) -> Target {
        Target::AtLeast(CATCH_UP_MEBIBYTES_MIN.min((self.disk_rate / MEBIBYTE / 2.0).round()))
    }
}

/// Kills a follower, and measures it from its start until it is ready. A load runs meanwhile, and for `lead` before.
pub(super) fn restart(
    rig: &Rig<'_>,
    service: &mut Service,
    load: Load,
    lead: Duration,
    when: &'static str,
) -> Result<Restart, BenchError> {
    let follower = follower(rig, &mut service.system)?;
    let mut writers = start_writers(service, load)?;
    let began = Instant::now();
    let mut tick = |system: &mut System| system.check(rig.interrupted);
    service.system.until("the load", &mut tick, |_| Ok((began.elapsed() >= lead).then_some(())))?;
    let elapsed = kill_and_restart(rig, &mut service.system, follower)?;
    let restart = Restart { when, elapsed, cpu: service.system.process(follower).cpu()? };
    writers.stop()?;
    eprintln!("{restart:?}");
    Ok(restart)
}

/// Returns the time from the start of the new process until it is ready.
pub(super) fn kill_and_restart(
    rig: &Rig<'_>,
    system: &mut System,
    replica: SocketAddr,
) -> Result<Duration, BenchError> {
    system.kill(replica)?;
    let began = Instant::now();
    system.restart(replica)?;
    system.await_ready(replica, &rig.runtime, &mut |system| system.check(rig.interrupted))?;
    Ok(began.elapsed())
}

fn start_writers(service: &Service, Load { rate, writers }: Load) -> Result<Writers, BenchError> {
    let shape = service.shape;
    let plan = writers::Plan { values: shape.values(), keys: shape.keys, is_fresh: false, writers, rate: Some(rate) };
    Writers::start(&service.system, plan)
}

/// Replaces a follower with an empty replica under a load, which first runs alone for several periods of length
/// `baseline`.
pub(super) fn catch_up(
    rig: &Rig<'_>,
    service: &mut Service,
    load: Load,
    baseline: Duration,
) -> Result<CatchUp, BenchError> {
    let runtime = &rig.runtime;
    // A replica skips a snapshot point while it writes an earlier snapshot.
    rig.await_idle(&mut service.system)?;
    // After two snapshots the log is compacted and short, so the new replica fetches the state and replays little.
    for _ in 0..2 {
        service.system.snapshot(runtime, &mut |system| system.check(rig.interrupted))?;
    }
    rig.await_idle(&mut service.system)?;
    let follower = follower(rig, &mut service.system)?;
    let mut writers = start_writers(service, load)?;
    let shape = service.shape;
    let system = &mut *service.system;
    let mut tick = |system: &mut System| system.check(rig.interrupted);
    let mut observe = |time: Duration| {
        let began = Instant::now();
        system.until("the load", &mut tick, |_| Ok((began.elapsed() >= time).then_some(()))).map(|()| writers.take())
    };
    // The first writes open the connections, and the disk can stall for seconds after the snapshots. A slow baseline
    // would flatter the catch-up, so the best period counts.
    let periods = (0..BASELINE_PERIODS).map(|_| observe(baseline)).collect::<Result<Vec<_>, _>>()?;
    let before = best_period(periods).ok_or_else(|| BenchError::Failed("no write before the catch-up".to_owned()))?;
    let replacement = system.wipe(follower, runtime, &mut tick)?;
    writers.take();
    let began = Instant::now();
    let (caught_up, disk_stall) =
        watch_disk(rig.folder, || system.catch_up(&replacement, runtime, &mut tick).map(|()| began.elapsed()));
    let (elapsed, disk_stall) = (caught_up?, disk_stall.map_err(io)?);
    // Writes that are stalled at the end belong to the catch-up.
    writers.stop()?;
    let during = writers.take();
    system.promote(replacement, runtime, &mut tick)?;
    // The disk is measured last, because writing and deleting the file delays the replicas' syncs.
    rig.await_idle(system)?;
    let disk_rate = synced_write_rate(rig.folder, shape.bytes()).map_err(io)?;
    let catch_up = CatchUp { bytes: shape.bytes(), elapsed, disk_rate, before, during, disk_stall };
    eprintln!("{catch_up:?}");
    Ok(catch_up)
}

/// Runs `work` while a thread overwrites and syncs one block of a file again and again. Also returns its longest wait.
fn watch_disk<T>(folder: &Path, work: impl FnOnce() -> T) -> (T, std::io::Result<Duration>) {
    let (running, ended) = mpsc::channel::<()>();
    let probe = move || {
        let (file, mut longest) = (tempfile::tempfile_in(folder)?, Duration::ZERO);
        while ended.recv_timeout(PROBE_PAUSE) == Err(RecvTimeoutError::Timeout) {
            let began = Instant::now();
            file.write_all_at(&[1; 4096], 0).and_then(|()| file.sync_data())?;
            longest = longest.max(began.elapsed());
        }
        Ok(longest)
    };
    std::thread::scope(|scope| {
        let (probe, result) = (scope.spawn(probe), work());
        drop(running);
        (result, probe.join().expect("the probe does not panic"))
    })
}

/// Returns the period with the lowest p99 among those that had writes.
fn best_period(periods: Vec<Period>) -> Option<Period> {
    periods.into_iter().filter(|period| period.writes > 0).min_by(|a, b| a.p99_millis.total_cmp(&b.p99_millis))
}

fn follower(rig: &Rig<'_>, system: &mut System) -> Result<SocketAddr, BenchError> {
    let leader = rig.leader(system)?.address;
    Ok(system.clients().find(|client| *client != leader).expect("the service has three replicas"))
}

/// Appends about `bytes` to a new file, with a sync after each write. Returns the bytes per second.
fn synced_write_rate(folder: &Path, bytes: u64) -> std::io::Result<f64> {
    let mut random = Random::new(1);
    let block: Vec<u8> = (0..DISK_WRITE_BYTES / 8).flat_map(|_| random.next().to_le_bytes()).collect();
    let writes = bytes.div_ceil(DISK_WRITE_BYTES as u64).min(DISK_WRITES_MAX);
    let (mut file, began) = (tempfile::tempfile_in(folder)?, Instant::now());
    for _ in 0..writes {
        file.write_all(&block)?;
        file.sync_data()?;
    }
    Ok(writes as f64 * DISK_WRITE_BYTES as f64 / began.elapsed().as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_periods_are_not_the_baseline() {
        let period = |writes, p99_millis| Period { writes, p99_millis, max_millis: p99_millis };
        let best = best_period(vec![period(900, 663.0), period(0, 0.0), period(1000, 9.0), period(1000, 11.0)]);
        assert_eq!(best.map(|best| best.p99_millis), Some(9.0));
        assert!(best_period(vec![period(0, 0.0)]).is_none());
    }
}
