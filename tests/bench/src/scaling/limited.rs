//! Measures a state that is larger than the memory limit of its members.
//!
//! Each member runs in a cgroup of its own, which counts its page cache too, as a container's limit does.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::recovery::{self, CatchUp, Load, MEBIBYTE, RESTART_SECONDS_MAX};
use super::service::{Service, timed};
use crate::BenchError;
use crate::etcd::Contender;
use crate::report::{grouped, section};
use crate::rig::Rig;
use crate::samples::{CONCURRENCY_LEVELS, Target};

/// The size of each value. With smaller ones, etcd's index of the keys alone would exceed the limit.
pub(super) const VALUE_BYTES: usize = 1024;
const RESTART_GROWTH_MAX: f64 = 2.0;
const DELAY_SECONDS_MAX: f64 = 1.0;

/// A directory of cgroups, and a script that starts a program in one of them.
pub(super) struct Cgroups {
    directory: PathBuf,
    pub(super) program: PathBuf,
}

impl Cgroups {
    /// Fails without the right to create cgroups. The script names a cgroup after the member's data directory.
    pub(super) fn new(folder: &Path, program: &Path, mebibytes: u64) -> std::io::Result<Self> {
        let (own, name) = (fs::read_to_string("/proc/self/cgroup")?, format!("lockstep-bench-{}", std::process::id()));
        let (directory, limit) = match own.lines().find_map(|line| line.split_once(":memory:/")) {
            Some((_, own)) => (Path::new("/sys/fs/cgroup/memory").join(own).join(name), "memory.limit_in_bytes"),
            // In version 2, a cgroup that has processes cannot limit its children.
            None => (Path::new("/sys/fs/cgroup").join(name), "memory.max"),
        };
        fs::create_dir(&directory)?;
        let cgroups = Cgroups { directory, program: folder.join("limited") };
        if limit == "memory.max" {
            fs::write(cgroups.directory.join("cgroup.subtree_control"), "+memory")?;
        }
        let quoted = |path: &Path| format!("'{}'", path.display().to_string().replace('\'', r"'\''"));
        let script = format!(
            "#!/bin/sh -e\n\
             for option; do case $option in --data-dir=*) group={}/${{option##*/}} ;; esac; done\n\
             mkdir -p \"$group\"\n\
             echo {} >\"$group/{limit}\"\n\
             echo $$ >\"$group/cgroup.procs\"\n\
             exec {} \"$@\"\n",
            quoted(&cgroups.directory),
            mebibytes << 20,
            quoted(program)
        );
        fs::write(&cgroups.program, script)?;
        fs::set_permissions(&cgroups.program, fs::Permissions::from_mode(0o755))?;
        Ok(cgroups)
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        // The files in a cgroup cannot be removed, and need not be.
        fs::read_dir(&self.directory).into_iter().flatten().flatten().for_each(|it| _ = fs::remove_dir(it.path()));
        let _ = fs::remove_dir(&self.directory);
        let _ = fs::remove_file(&self.program);
    }
}

/// The figures of one system at one size.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limited {
    contender: Contender,
    bytes: u64,
    reads: f64,
    overwrites: f64,
    /// The memory of the largest member that the kernel cannot drop.
    anonymous: u64,
    recovery: Option<(Duration, CatchUp)>,
}

/// Reads and overwrites random keys. Then it restarts and replaces a replica of Lockstep.
pub(super) fn measure(
    rig: &Rig<'_>,
    contender: Contender,
    service: &mut Service,
    time: Duration,
) -> Result<Limited, BenchError> {
    let reads = rig.retry(|rig| service.read(rig, timed(time)))?.per_second;
    let overwrites = rig.retry(|rig| service.overwrite(rig, CONCURRENCY_LEVELS[0], timed(time)))?.sample.per_second;
    let (bytes, anonymous) = (service.shape.bytes(), service.system.memory()?.anonymous);
    let mut limited = Limited { contender, bytes, reads, overwrites, anonymous, recovery: None };
    eprintln!("{limited:?}");
    if contender == Contender::Lockstep {
        let load = Load::of(overwrites / 2.0, service.shape);
        let restart = recovery::restart(rig, service, load, Duration::ZERO, "under a memory limit")?.elapsed;
        limited.recovery = Some((restart, recovery::catch_up(rig, service, load, time / 5)?));
    }
    Ok(limited)
}

impl Limited {
    fn mebibytes(&self) -> String {
        grouped((self.bytes >> 20) as f64)
    }
}

/// Reports each goal whose figures were measured.
pub(super) fn goals(all: &[Limited], mut goal: impl FnMut(String, Target, f64)) {
    let mut first_restart = None;
    for own in all {
        let Some((restart, catch_up)) = own.recovery else { continue };
        let CatchUp { during, disk_stall, .. } = catch_up;
        let (with, restart) = (format!("with {} MiB under the limit", own.mebibytes()), restart.as_secs_f64());
        goal(format!("seconds of a restart {with}"), Target::AtMost(RESTART_SECONDS_MAX), restart);
        if let Some(first) = first_restart {
            goal(
                format!("restart {with}, against the first size"),
                Target::AtMost(RESTART_GROWTH_MAX),
                restart / first,
            );
        }
        goal(format!("MiB per second of a replacement {with}"), catch_up.goal(), catch_up.rate() / MEBIBYTE);
        let delay = during.max_millis / 1e3 - disk_stall.as_secs_f64();
        let name = format!("seconds of the slowest write in a replacement {with}, above the disk's longest stall");
        goal(name, Target::AtMost(DELAY_SECONDS_MAX), delay);
        first_restart = first_restart.or(Some(restart));
        if let Some(etcd) = all.iter().find(|it| it.contender == Contender::Etcd && it.bytes == own.bytes) {
            goal(format!("reads {with}, against etcd"), Target::AtLeast(1.0), own.reads / etcd.reads);
            goal(format!("overwrites {with}, against etcd"), Target::AtLeast(1.0), own.overwrites / etcd.overwrites);
        }
    }
}

pub(super) fn table(out: &mut String, all: &[Limited], mebibytes: u64) {
    let cells = |it: &Limited| {
        let recovery = it.recovery.map(|(restart, CatchUp { elapsed, during, .. })| {
            [restart.as_secs_f64(), elapsed.as_secs_f64(), during.max_millis / 1e3].map(|it| format!("{it:.1}"))
        });
        let numbers = [it.reads, it.overwrites, (it.anonymous >> 20) as f64].map(grouped);
        [&[it.mebibytes(), it.contender.name().to_owned()][..], &numbers, &recovery.unwrap_or_default()].concat()
    };
    let first = format!("MiB of keys and values, with {mebibytes} MiB of memory");
    let rates = ["system", "reads per second", "puts per second", "anonymous MiB"];
    let head = [&[&*first][..], &rates, &["restart, s", "replacement, s", "slowest write in it, s"]].concat();
    section(out, &head, all.iter().map(cells).collect());
}
