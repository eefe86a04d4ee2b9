//! A filled service of some size, and random overwrites over whole snapshot cycles.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::api::Api;
use crate::etcd::Contender;
use crate::generator::{self, Span, Steering};
use crate::rig::{Fresh, Rig};
use crate::rounds::io;
use crate::samples::{CONCURRENCY_LEVELS, Concurrency, Sample};
use crate::systems::System;
use crate::workload::{Source, Values};
use crate::{BenchError, machine};

/// The size of a key.
pub(crate) const KEY_BYTES: usize = 16;
/// The bytes that the quota counts for each key beside its name and value.
pub(crate) const KEY_OVERHEAD: u64 = 192;
pub(crate) const SNAPSHOTS_TAKEN: &str = "lockstep_snapshots_taken_total";
const WARM_UP: Duration = Duration::from_secs(1);
/// The time between two reads of the snapshot counter.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest snapshot cycle.
const CYCLE_TIMEOUT: Duration = Duration::from_secs(1200);

/// The size of a service.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
    pub(crate) replicas: u8,
    /// The memory limit of each replica, if it has one.
    pub(crate) memory: Option<u64>,
}

impl Shape {
    pub(crate) fn values(self) -> Values {
        Values::sized(KEY_BYTES, self.value_bytes)
    }

    /// Returns the total size of the keys and values.
    pub(crate) fn bytes(self) -> u64 {
        self.keys * (KEY_BYTES + self.value_bytes) as u64
    }

    /// Says why the service does not fit the free memory or the disk of `folder`, if it does not.
    pub(crate) fn misfit(self, folder: &Path) -> Result<Option<String>, BenchError> {
        Ok(self.misfit_in(machine::available_memory().map_err(io)?, machine::available_space(folder).map_err(io)?))
    }

    fn misfit_in(self, memory: u64, space: u64) -> Option<String> {
        // The disk holds three snapshots, the log of up to three cycles and spare segments. A run under a memory limit
        // overwrites too little for that, and that of a single replica hardly anything.
        let copies = match self.memory {
            None => 6.0,
            Some(_) if self.replicas > 1 => 4.0,
            Some(_) => 2.5,
        };
        let each_on_disk = (copies * self.bytes() as f64) as u64 + (512 << 20);
        let each_in_memory = self.memory.unwrap_or((self.bytes() + self.keys * KEY_OVERHEAD) * 5 / 4);
        [("memory", each_in_memory, memory), ("disk space", each_on_disk, space)].into_iter().find_map(
            |(what, each, free)| {
                let [needed, free] = [each * u64::from(self.replicas), free].map(|it| it as f64 / f64::from(1 << 30));
                (needed > free).then(|| format!("it needs about {needed:.1} GiB of {what}, and {free:.1} GiB are free"))
            },
        )
    }
}

/// A running service in which every key was written.
pub(crate) struct Service {
    pub(crate) system: Fresh,
    pub(crate) shape: Shape,
    /// The growth of the largest member's resident memory through the fill, for each key.
    pub(crate) memory_per_key: f64,
    api: Api,
    values: Values,
}

/// A measurement of random overwrites.
#[derive(Clone, Copy, Debug)]
pub(super) struct Overwrites {
    pub(super) sample: Sample,
    pub(super) elapsed: Duration,
    /// The number of snapshot cycles, if the measurement spans whole ones.
    pub(super) cycles: Option<u32>,
    /// The bytes that the device received for each member and each byte of a value.
    pub(super) amplification: f64,
    /// The leader's `write_bytes` for each byte of a value.
    pub(super) dirtied: f64,
}

impl Service {
    /// Starts a service with this server program, writes every key once and verifies a sample.
    pub(crate) fn filled(
        rig: &Rig<'_>,
        contender: Contender,
        program: &Path,
        shape: Shape,
    ) -> Result<Self, BenchError> {
        eprintln!("{}: filling {shape:?}", contender.name());
        let mut system = rig.start(|folder| match contender {
            Contender::Lockstep => System::lockstep_of(shape.replicas, program, folder, &rig.runtime, rig.interrupted),
            Contender::Etcd => System::etcd_of(shape.replicas, program, folder, rig.interrupted),
        })?;
        let api = if contender == Contender::Etcd { Api::EtcdPut } else { Api::StreamPut };
        let (empty, values) = (system.memory()?.resident, shape.values());
        rig.fill(&mut system, api, &values, shape.keys)?;
        rig.await_idle(&mut system)?;
        let memory_per_key = system.memory()?.resident.saturating_sub(empty) as f64 / shape.keys as f64;
        rig.read_back(&mut system, api, &values, shape.keys, true)?;
        Ok(Service { system, shape, memory_per_key, api, values })
    }

    /// Verifies a sample of the keys.
    pub(super) fn read_back(&mut self, rig: &Rig<'_>) -> Result<(), BenchError> {
        rig.read_back(&mut self.system, self.api, &self.values, self.shape.keys, false)
    }

    /// Reads random keys with 1,024 requests in flight.
    pub(super) fn read(&mut self, rig: &Rig<'_>, span: Span<'_>) -> Result<Sample, BenchError> {
        let api = if self.api.is_etcd() { Api::EtcdRange } else { Api::StreamRead };
        rig.sample(&mut self.system, None, |leader, at_edge| {
            let (load, source) = (leader.load(api, CONCURRENCY_LEVELS[0]), Source::random(rig.seed(), self.shape.keys));
            generator::run(&load, span, &self.values, source, rig.interrupted, at_edge)
        })
    }

    /// Overwrites random keys for a fixed time.
    pub(super) fn overwrite(
        &mut self,
        rig: &Rig<'_>,
        level: Concurrency,
        span: Span<'_>,
    ) -> Result<Overwrites, BenchError> {
        let leader = rig.leader(&mut self.system)?.address;
        let (id, mut written, mut totals) = (self.system.process(leader).id(), Vec::new(), (0, Duration::ZERO));
        let sample = rig.sample(&mut self.system, None, |leader, at_edge| {
            let (load, source) = (leader.load(self.api, level), Source::random(rig.seed(), self.shape.keys));
            let measured = generator::run(&load, span, &self.values, source, rig.interrupted, &mut |edge| {
                written.push([rig.disk.written().map_err(io)?, machine::dirtied_by(id).map_err(io)?]);
                at_edge(edge)
            })?;
            totals = (measured.completed, measured.elapsed);
            Ok(measured)
        })?;
        self.read_back(rig)?;
        let value_bytes = totals.0 as f64 * self.shape.value_bytes as f64;
        let [device, dirtied] = [0, 1].map(|index| (written[1][index] - written[0][index]) as f64 / value_bytes);
        let amplification = device / f64::from(self.shape.replicas);
        Ok(Overwrites { sample, elapsed: totals.1, cycles: None, amplification, dirtied })
    }

    /// Overwrites random keys with 1,024 requests in flight, for at least `time`. For Lockstep, the measurement starts
    /// and ends when the leader completes a snapshot.
    pub(super) fn overwrite_cycles(&mut self, rig: &Rig<'_>, time: Duration) -> Result<Overwrites, BenchError> {
        let level = CONCURRENCY_LEVELS[0];
        if self.api.is_etcd() {
            return self.overwrite(rig, level, timed(time));
        }
        let leader = rig.leader(&mut self.system)?.address;
        let (taken, steering) = (self.system.metric(leader, SNAPSHOTS_TAKEN), Steering::default());
        std::thread::scope(|scope| {
            let observer = scope.spawn(|| {
                let cycles = steer(&steering, taken, time);
                steering.end();
                cycles
            });
            let overwrites = self.overwrite(rig, level, Span::Steered(&steering));
            steering.end();
            let cycles = observer.join().expect("the observer does not panic");
            let no_cycle = || BenchError::Failed(format!("the leader took no snapshot for {CYCLE_TIMEOUT:?}"));
            overwrites
                .and_then(|overwrites| Ok(Overwrites { cycles: Some(cycles.ok_or_else(no_cycle)?), ..overwrites }))
        })
    }
}

/// Returns a span of this length after the usual warm-up.
pub(super) fn timed(measured: Duration) -> Span<'static> {
    Span::Timed { warm_up: WARM_UP.min(measured), measured }
}

/// Begins the measurement at the second snapshot from now, and waits for the first one that is at least `time` later.
/// Returns the number of cycles in between, or `None` if the load ended or a snapshot did not come.
///
/// The log grows to its full length in the skipped cycle. It reuses its segments only after that.
fn steer(steering: &Steering, taken: impl Fn() -> Option<f64>, time: Duration) -> Option<u32> {
    let next_after = |count: f64| {
        let began = Instant::now();
        while !steering.has_ended() && began.elapsed() < CYCLE_TIMEOUT {
            match taken() {
                Some(taken) if taken > count => return Some(taken),
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
        None
    };
    let first = next_after(next_after(next_after(-1.0)?)?)?;
    steering.begin();
    let (began, mut last) = (Instant::now(), next_after(first)?);
    while began.elapsed() < time {
        last = next_after(last)?;
    }
    Some((last - first) as u32)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn measurement_runs_from_one_snapshot_to_a_later_one() {
        let (steering, polls) = (Steering::default(), Cell::new(0));
        let taken = || {
            let poll = polls.replace(polls.get() + 1);
            assert_eq!(steering.has_begun(), poll > 3, "poll {poll}");
            Some([3.0, 4.0, 4.0, 5.0, 5.0, 7.0][poll])
        };
        assert_eq!(steer(&steering, taken, Duration::ZERO), Some(2));
        steering.end();
        assert_eq!(steer(&steering, || Some(1.0), Duration::ZERO), None);
    }

    #[test]
    fn misfit_names_the_scarce_resource() {
        let shape = Shape { keys: 10_000_000, value_bytes: 256, replicas: 3, memory: None };
        assert_eq!(shape.misfit_in(20 << 30, 60 << 30), None);
        assert!(shape.misfit_in(8 << 30, 60 << 30).is_some_and(|why| why.contains("memory, and 8.0 GiB are free")));
        assert!(shape.misfit_in(20 << 30, 30 << 30).is_some_and(|why| why.contains("disk space")));
    }
}
