//! Measures one replica whose state is twenty times its memory limit: a snapshot after a small change, and a restart.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::recovery;
use super::service::{Service, Shape, timed};
use crate::report::{grouped, section};
use crate::rig::Rig;
use crate::rounds::io;
use crate::samples::{CONCURRENCY_LEVELS, Target};
use crate::{BenchError, machine};

pub(super) const MEMORY_MIB: u64 = 1024;
/// One key in this many changes before the measured snapshot.
const CHANGED_DIVISOR: u64 = 1000;
const SNAPSHOT_PERCENT_MAX: f64 = 2.0;

#[derive(Clone, Copy, Debug)]
pub(super) struct Large {
    bytes: u64,
    /// The bytes that the replica has read and written during a snapshot after the change.
    snapshot_bytes: u64,
    snapshot_time: Duration,
    /// The time from a kill just after a load until the replica is ready.
    restart: Duration,
    /// The memory that the kernel cannot drop, after that restart.
    anonymous: u64,
}

pub(super) fn measure(rig: &Rig<'_>, service: &mut Service, time: Duration) -> Result<Large, BenchError> {
    let replica = rig.leader(&mut service.system)?.address;
    let shape = service.shape;
    // A snapshot skips only the chunks that two earlier ones share.
    for _ in 0..2 {
        timed_snapshot(rig, service, replica)?;
    }

    // The generator picks among the first keys of a shape, which are adjacent.
    service.shape = Shape { keys: shape.keys.div_ceil(CHANGED_DIVISOR), ..shape };
    service.overwrite(rig, CONCURRENCY_LEVELS[0], timed(time / 5))?;
    service.shape = shape;
    rig.await_idle(&mut service.system)?;
    let (snapshot_time, snapshot_bytes) = timed_snapshot(rig, service, replica)?;

    service.overwrite(rig, CONCURRENCY_LEVELS[0], timed(time))?;
    let restart = recovery::kill_and_restart(rig, &mut service.system, replica)?;
    service.read_back(rig)?;
    let anonymous = service.system.memory()?.anonymous;
    let large = Large { bytes: shape.bytes(), snapshot_bytes, snapshot_time, restart, anonymous };
    eprintln!("{large:?}");
    Ok(large)
}

/// Takes a snapshot. Returns its time, and the bytes that the replica has read and written meanwhile.
fn timed_snapshot(rig: &Rig<'_>, service: &mut Service, replica: SocketAddr) -> Result<(Duration, u64), BenchError> {
    let process = service.system.process(replica).id();
    let bytes_before = machine::transferred_by(process).map_err(io)?;
    let began = Instant::now();
    service.system.snapshot(&rig.runtime, &mut |system| system.check(rig.interrupted))?;
    let cost = (began.elapsed(), machine::transferred_by(process).map_err(io)? - bytes_before);
    eprintln!("snapshot: {cost:?}");
    Ok(cost)
}

impl Large {
    fn mebibytes(&self) -> String {
        grouped((self.bytes >> 20) as f64)
    }

    pub(super) fn goals(&self, mut goal: impl FnMut(String, Target, f64)) {
        let size = self.mebibytes();
        let percent = 100.0 * self.snapshot_bytes as f64 / self.bytes as f64;
        let what = format!("percent of {size} MiB that a snapshot reads and writes after a change of 0.1 %");
        goal(what, Target::AtMost(SNAPSHOT_PERCENT_MAX), percent);
        let what = format!("seconds of a restart of one replica with {size} MiB");
        goal(what, Target::AtMost(recovery::RESTART_SECONDS_MAX), self.restart.as_secs_f64());
    }

    pub(super) fn table(&self, out: &mut String) {
        let size = format!("MiB on one replica with {} MiB of memory", grouped(MEMORY_MIB as f64));
        let head = [&size, "snapshot after a change of 0.1 %, MiB", "its seconds", "restart, s", "anonymous MiB"];
        let row = vec![
            self.mebibytes(),
            grouped((self.snapshot_bytes >> 20) as f64),
            format!("{:.1}", self.snapshot_time.as_secs_f64()),
            format!("{:.1}", self.restart.as_secs_f64()),
            grouped((self.anonymous >> 20) as f64),
        ];
        section(out, &head, vec![row]);
    }
}
