//! Runs a large service under load for a long time, through snapshots, a leader kill and the replacement of a replica.

use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use lockstep_types::View;

use crate::BenchError;
use crate::chart::{Chart, Panel};
use crate::etcd::Contender;
use crate::report::{grouped, line, section};
use crate::rig::Rig;
use crate::rounds::io;
use crate::scaling::{KEY_BYTES, KEY_OVERHEAD, SNAPSHOTS_TAKEN, Service, Shape, VALUE_BYTES_MAX};
use crate::systems::System;
use crate::workload::VALUE_BYTES;
use crate::writers::{self, Period, Writers};

const WRITERS: u64 = 256;
/// The shares of the run after which the leader is killed, that replica is replaced, and the final period starts.
const KILL_AT: f64 = 0.4;
const REPLACE_AT: f64 = 0.5;
const FINAL_FROM: f64 = 0.6;
/// The peak memory of the final period may exceed that before the kill by this share, plus this many MiB.
const GROWTH_MAX: f64 = 0.1;
const SLACK_MEBIBYTES: f64 = 32.0;
/// The time between two checks of the replicas' views and memory.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The pause between two probes of the disk.
const PROBE_PAUSE: Duration = Duration::from_millis(50);
/// The number of points on a chart's line.
const POINTS: u32 = 120;

/// The options of the soak run.
#[derive(Args)]
#[command(args_override_self = true)]
pub(crate) struct Options {
    /// The size of the state in MiB, as the quota counts it
    #[arg(long, value_name = "COUNT", default_value_t = 4096, value_parser = value_parser!(u64).range(8..=131_072))]
    mebibytes: u64,

    /// The size of a value
    #[arg(long, value_name = "BYTES", default_value_t = VALUE_BYTES as u16)]
    #[arg(value_parser = value_parser!(u16).range(8..=VALUE_BYTES_MAX))]
    value_bytes: u16,

    /// The duration of the load, without the fill
    #[arg(long, value_name = "SECONDS", default_value_t = 1800, value_parser = value_parser!(u64).range(5..=604_800))]
    seconds: u64,

    /// Puts per second [default: as many as 256 writers get]
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u32).range(WRITERS as i64..))]
    rate: Option<u32>,
}

/// One period of the load.
#[derive(Clone, Debug, Default)]
struct Point {
    /// The time from the start of the load to the end of the period, and the length of the period.
    end: Duration,
    length: Duration,
    writes: Period,
    /// The peak resident memory of each replica in MiB.
    memory: [f64; 3],
}

/// The load, and what has been observed of the service.
struct Monitor<'a> {
    rig: &'a Rig<'a>,
    writers: Writers,
    began: Instant,
    duration: Duration,
    checked: Instant,
    /// The view that no replica may exceed. `None` during the intended election.
    view: Option<View>,
    points: Vec<Point>,
    current: Point,
}

/// The record of a run that had no unintended election and lost no write.
#[derive(Debug, Default)]
pub(crate) struct Results {
    shape: String,
    duration: Duration,
    points: Vec<Point>,
    /// The position of the replica that was killed and later replaced.
    victim: usize,
    /// The snapshots that a replica wrote before the kill, and from the start of the final period.
    snapshots: [u64; 2],
    restart: Duration,
    replacement: Duration,
    /// The longest sync of another program on the same disk.
    disk_stall: Duration,
}

/// Runs the soak. It ends at once at an unintended election or a lost write.
pub(crate) fn run(options: &Options, replica: &Path, rig: &Rig<'_>) -> Result<Results, BenchError> {
    let value_bytes = usize::from(options.value_bytes);
    let keys = (options.mebibytes << 20) / ((KEY_BYTES + value_bytes) as u64 + KEY_OVERHEAD);
    let shape = Shape { keys, value_bytes, replicas: 3, memory: None };
    if let Some(why) = shape.misfit(rig.folder)? {
        return Err(BenchError::Failed(format!("the state does not fit: {why}; choose a smaller one")));
    }
    let mut system = Service::filled(rig, Contender::Lockstep, replica, shape)?.system;
    let plan = writers::Plan { values: shape.values(), keys, is_fresh: true, writers: WRITERS, rate: options.rate };
    let (writers, began) = (Writers::start(&system, plan)?, Instant::now());
    let (duration, points, current) = (Duration::from_secs(options.seconds), Vec::new(), Point::default());
    let monitor = Monitor { rig, writers, began, duration, checked: began, view: None, points, current };
    let (file, (running, stopped)) = (tempfile::tempfile_in(rig.folder).map_err(io)?, mpsc::channel());
    let probe = std::thread::spawn(move || longest_sync(&file, &stopped));
    let results = monitor.soak(&mut system).inspect_err(|_| eprint!("{}", system.logs()))?;
    drop(running);
    let disk_stall = probe.join().expect("the probe does not panic").map_err(io)?;
    let shape =
        format!("{} MiB in {} keys with values of {value_bytes} bytes", options.mebibytes, grouped(keys as f64));
    Ok(Results { shape, disk_stall, ..results })
}

/// Overwrites and syncs one block at intervals until the channel closes, and returns the longest time that this took.
fn longest_sync(file: &std::fs::File, stopped: &Receiver<()>) -> std::io::Result<Duration> {
    let mut longest = Duration::ZERO;
    while stopped.recv_timeout(PROBE_PAUSE) == Err(RecvTimeoutError::Timeout) {
        let began = Instant::now();
        file.write_all_at(&[1; 4096], 0)?;
        file.sync_data()?;
        longest = longest.max(began.elapsed());
    }
    Ok(longest)
}

impl Monitor<'_> {
    fn soak(mut self, system: &mut System) -> Result<Results, BenchError> {
        let runtime = &self.rig.runtime;
        let victim = self.accept_leader(system)?;
        let survivor = system.clients().find(|client| *client != victim).expect("the service has three replicas");
        let taken = system.metric(survivor, SNAPSHOTS_TAKEN);
        let interrupted = self.rig.interrupted;
        let mut check = |system: &mut System| system.check(interrupted);
        // A single scrape can time out while the machine stalls.
        let mut taken = |system: &mut System| system.until("metrics", &mut check, |_| Ok(taken().map(|it| it as u64)));
        let at_start = taken(system)?;
        self.run_until(system, KILL_AT)?;
        let before = taken(system)? - at_start;

        eprintln!("killing the leader");
        self.view = None;
        system.kill(victim)?;
        self.accept_leader(system)?;
        let began = Instant::now();
        system.restart(victim)?;
        system.await_ready(victim, runtime, &mut |system| self.tick(system))?;
        let restart = began.elapsed();
        self.run_until(system, REPLACE_AT)?;

        eprintln!("replacing that replica with an empty one");
        let began = Instant::now();
        let new = system.wipe(victim, runtime, &mut |system| self.tick(system))?;
        system.catch_up(&new, runtime, &mut |system| self.tick(system))?;
        system.promote(new, runtime, &mut |system| self.tick(system))?;
        let replacement = began.elapsed();
        self.run_until(system, FINAL_FROM)?;
        let at_final = taken(system)?;
        self.run_until(system, 1.0)?;

        self.writers.stop()?;
        self.check(system)?;
        self.close_period();
        let snapshots = [before, taken(system)? - at_final];
        eprintln!("reading all keys");
        system.leader(self.rig.interrupted)?;
        self.writers.verify(system, self.rig.interrupted)?;
        let victim = system.clients().position(|client| client == victim).expect("the address is reused");
        let (duration, points) = (self.duration, self.points);
        Ok(Results { duration, points, victim, snapshots, restart, replacement, ..Results::default() })
    }

    /// Waits for a leader, and forbids any later election.
    fn accept_leader(&mut self, system: &mut System) -> Result<SocketAddr, BenchError> {
        let mut tick = |_: &mut System| self.rig.check_interrupt();
        let (address, status) = system.until("a leader", &mut tick, |system| Ok(system.leading(&self.rig.runtime)))?;
        self.view = Some(status.view);
        Ok(address)
    }

    fn run_until(&mut self, system: &mut System, share: f64) -> Result<(), BenchError> {
        let end = self.began + self.duration.mul_f64(share);
        while Instant::now() < end {
            std::thread::sleep(CHECK_INTERVAL / 5);
            self.tick(system)?;
        }
        Ok(())
    }

    fn tick(&mut self, system: &mut System) -> Result<(), BenchError> {
        system.check(self.rig.interrupted)?;
        self.writers.check()?;
        if self.checked.elapsed() >= CHECK_INTERVAL {
            self.check(system)?;
            if self.began.elapsed() - self.current.end >= self.duration / POINTS {
                self.close_period();
            }
        }
        Ok(())
    }

    /// Samples the memory, and fails if a replica has entered a later view.
    fn check(&mut self, system: &System) -> Result<(), BenchError> {
        self.checked = Instant::now();
        for (peak, bytes) in self.current.memory.iter_mut().zip(system.resident_bytes()?) {
            *peak = peak.max((bytes >> 20) as f64);
        }
        let views = system.clients().filter_map(|client| Some(system.status(client, &self.rig.runtime).ok()?.view));
        match views.max().zip(self.view) {
            Some((view, expected)) if view > expected => Err(BenchError::Failed(format!(
                "an unintended election after {} s: the view went from {expected} to {view}",
                self.began.elapsed().as_secs()
            ))),
            _ => Ok(()),
        }
    }

    /// Records the current period. Until then, its `end` is that of the previous one.
    fn close_period(&mut self) {
        let end = self.began.elapsed();
        let Point { end: start, memory, .. } = std::mem::replace(&mut self.current, Point { end, ..Point::default() });
        let point = Point { end, length: end - start, writes: self.writers.take(), memory };
        let Period { p99_millis, max_millis, .. } = point.writes;
        let (seconds, rate) = (end.as_secs(), point.rate());
        eprintln!("{seconds} s: {rate:.0}/s, p99 {p99_millis:.1} ms, max {max_millis:.0} ms, MiB {memory:?}");
        self.points.push(point);
    }
}

impl Point {
    fn rate(&self) -> f64 {
        self.writes.writes as f64 / self.length.as_secs_f64()
    }
}

impl Results {
    /// Returns the peak MiB before the kill, and the final peak of the replicas that have run from the start.
    fn peaks(&self) -> [f64; 2] {
        let early = self.points.iter().filter(|point| point.end <= self.duration.mul_f64(KILL_AT));
        let late = self.points.iter().filter(|point| point.end > self.duration.mul_f64(FINAL_FROM));
        let survivors = late.flat_map(|point| (0..).zip(point.memory)).filter(|(index, _)| *index != self.victim);
        [early.flat_map(|point| point.memory).fold(0.0, f64::max), survivors.map(|(_, it)| it).fold(0.0, f64::max)]
    }

    /// Says why the run has failed, if it has.
    pub(crate) fn failure(&self) -> Option<String> {
        let [early, late] = self.peaks();
        if self.snapshots.contains(&0) {
            return Some("memory cannot be judged without a snapshot in both periods; run for longer".to_owned());
        }
        let is_growing = late > early * (1.0 + GROWTH_MAX) + SLACK_MEBIBYTES;
        is_growing.then(|| format!("the peak memory of a replica grew from {early} to {late} MiB"))
    }

    /// Returns the report as Markdown. If there is a directory for `charts`, it draws one there and links it.
    pub(crate) fn text(&self, conditions: &[String], charts: Option<&Path>) -> Result<String, BenchError> {
        let mut out = String::new();
        conditions.iter().for_each(|condition| line(&mut out, &format!("- {condition}")));
        let seconds = self.points.last().map_or(0.0, |point| point.end.as_secs_f64());
        line(&mut out, &format!("- {}, under load for {:.1} minutes.", self.shape, seconds / 60.0));
        let passed = "Passed: no unintended election, no lost write and flat memory".to_owned();
        line(&mut out, &format!("- {}.", self.failure().map_or(passed, |why| format!("**Failed**: {why}"))));
        let writes = self.points.iter().map(|point| point.writes.writes).sum::<u64>() as f64;
        let longest = self.points.iter().map(|point| point.writes.max_millis).fold(0.0, f64::max);
        let pair = |[early, late]: [f64; 2]| format!("{}; {}", grouped(early), grouped(late));
        let rows = [
            ("acknowledged writes; per second", pair([writes, writes / seconds])),
            ("slowest write; the disk's longest stall, ms", pair([longest, self.disk_stall.as_secs_f64() * 1e3])),
            ("snapshots of a replica before the kill; in the final period", pair(self.snapshots.map(|it| it as f64))),
            ("peak MiB of a replica before the kill; in the final period", pair(self.peaks())),
            ("restart of the killed leader until it is ready, s", format!("{:.1}", self.restart.as_secs_f64())),
            ("replacement by an empty replica, s", format!("{:.1}", self.replacement.as_secs_f64())),
        ];
        section(&mut out, &["figure", "measured"], rows.map(|(what, figure)| vec![what.to_owned(), figure]).into());
        if let Some(directory) = charts {
            line(&mut out, &format!("\n{}", self.chart().write(directory)?));
        }
        Ok(out)
    }

    fn chart(&self) -> Chart {
        let series = |name: &str, figure: &dyn Fn(&Point) -> f64| {
            (name.to_owned(), self.points.iter().map(|point| (point.end.as_secs_f64() / 60.0, figure(point))).collect())
        };
        let memory = (0..3).map(|index| {
            let name = if index == self.victim { "replaced".to_owned() } else { format!("replica {}", index + 1) };
            series(&name, &|point| point.memory[index])
        });
        let panels = vec![
            Panel { title: "resident memory, MiB", series: memory.collect() },
            Panel { title: "puts per second", series: vec![series("", &Point::rate)] },
        ];
        Chart { name: "soak", across: "minutes", is_logarithmic: false, panels }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_of_a_surviving_replica_fails_the_run() {
        let failure = |late: [f64; 3], snapshots| {
            let point = |(end, memory)| Point { end: Duration::from_secs(end), memory, ..Point::default() };
            let points = [(30, [1000.0, 900.0, 900.0]), (50, [5000.0; 3]), (90, late)].map(point).into();
            Results { duration: Duration::from_secs(100), points, snapshots, ..Results::default() }.failure()
        };
        assert_eq!(failure([2000.0, 1130.0, 900.0], [1, 1]), None);
        assert!(failure([900.0, 900.0, 1140.0], [1, 1]).is_some_and(|why| why.contains("from 1000 to 1140 MiB")));
        assert!(failure([900.0; 3], [0, 1]).is_some_and(|why| why.contains("cannot be judged")));
    }
}
