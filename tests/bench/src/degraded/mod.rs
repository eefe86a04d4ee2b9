//! Measures how long a replica that is slow but alive delays the others, and the failover after slow followers.
//!
//! Each case gets a new service with the Etcd machine, whose replicas reach each other through [`relays`]. A client
//! writes through a healthy replica. The result is the time from the fault until the end of its last slow write.
//!
//! The cases with a slow disk need root and `strace`, and are left out otherwise.

mod faults;
mod load;
mod relays;

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use lockstep_types::Genesis;
use tokio::runtime::Runtime;

use crate::BenchError;
use crate::rounds::io;
use crate::systems::System;
use load::{Request, Writer};
use relays::Relays;

/// The time for which the latency is measured before a fault.
const BASELINE: Duration = Duration::from_secs(3);
/// The time for which it is measured beyond the goal.
const OBSERVATION: Duration = Duration::from_secs(10);
/// A write is slow if it takes this much longer than three times the median before the fault.
const MARGIN: Duration = Duration::from_millis(100);
/// The delay of a slow link, in one direction.
const LINK_DELAY: Duration = Duration::from_millis(400);
/// The time that a slow disk takes for a sync.
const SYNC_DELAY: Duration = Duration::from_millis(400);
/// The time for which the followers are slow, and the goal for the failover after it.
const SLOW_FOLLOWERS: Duration = Duration::from_secs(30);
const FAILOVER_GOAL: Duration = Duration::from_secs(2);
const SLOW_FOLLOWERS_CASE: &str = "the leader is killed after 30 s with followers at a third of its speed";
/// The niceness that gives a thread a third of the time of one with the default.
const NICE_FOR_A_THIRD: u8 = 5;

/// What is wrong with the degraded replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    ShortFreezes,
    SlowExecution,
    SlowLink,
    OneWayLinks,
    SlowDisk,
    HungDisk,
}

impl Fault {
    fn description(self) -> &'static str {
        match self {
            Fault::ShortFreezes => "is stopped for 0.45 s of every 0.5 s",
            Fault::SlowExecution => "executes on a busy core at the lowest priority",
            Fault::SlowLink => "sends with a delay of 0.4 s",
            Fault::OneWayLinks => "receives, but nothing that it sends arrives",
            Fault::SlowDisk => "takes 0.4 s for each sync",
            Fault::HungDisk => "finishes no sync",
        }
    }

    fn goal(self) -> Duration {
        Duration::from_secs(if self == Fault::SlowLink { 15 } else { 5 })
    }
}

/// One result.
struct Row {
    case: String,
    /// `None` if latency did not return to normal.
    time: Option<Duration>,
    goal: Duration,
}

/// What all cases need.
struct Rig<'a> {
    program: &'a Path,
    folder: &'a Path,
    runtime: Runtime,
    interrupted: &'a AtomicBool,
}

/// Runs the cases whose descriptions start with `only`, and returns the Markdown table of their results.
pub(crate) fn measure(
    program: &Path,
    folder: &Path,
    only: &str,
    interrupted: &AtomicBool,
) -> Result<String, BenchError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().map_err(io)?;
    let rig = Rig { program, folder, runtime, interrupted };
    let mut rows = Vec::new();
    if SLOW_FOLLOWERS_CASE.starts_with(only) {
        rows.push(rig.fail_over_after_slow_followers()?);
    }
    let mut faults = vec![Fault::ShortFreezes, Fault::SlowExecution, Fault::SlowLink, Fault::OneWayLinks];
    if faults::can_delay_syncs() {
        faults.extend([Fault::SlowDisk, Fault::HungDisk]);
    } else {
        eprintln!("no case slows a disk down, because that needs root and strace");
    }
    for fault in faults {
        for (victim, hits_leader) in [("the leader", true), ("a follower", false)] {
            let case = format!("{victim} {}", fault.description());
            if case.starts_with(only) {
                rows.push(rig.degrade(case, fault, hits_leader)?);
            }
        }
    }
    Ok(table(&rows))
}

impl Rig<'_> {
    /// Runs `case` with a new service.
    fn with_service<T>(
        &self,
        case: impl FnOnce(&mut System, &Relays) -> Result<T, BenchError>,
    ) -> Result<T, BenchError> {
        let folder = tempfile::tempdir_in(self.folder).map_err(io)?;
        let relays = Relays::start(&self.runtime, &System::peer_addresses()).map_err(io)?;
        let peers = relays.peers();
        let mut system =
            System::with_peers(self.program, Genesis::ETCD, peers, folder.path(), &self.runtime, self.interrupted)?;
        case(&mut system, &relays)
    }

    fn degrade(&self, case: String, fault: Fault, hits_leader: bool) -> Result<Row, BenchError> {
        eprintln!("{case}");
        let time = self.with_service(|system, relays| {
            let leader = system.leader(self.interrupted)?;
            let followers: Vec<_> = system.clients().filter(|client| *client != leader).collect();
            let degraded = if hits_leader { leader } else { followers[1] };
            let request = if fault == Fault::SlowExecution { Request::Slow } else { Request::Quick };
            let mut writer = self.runtime.block_on(Writer::connect(followers[0], request))?;
            let normal = 3 * load::median(&self.runtime.block_on(writer.write_for(BASELINE))) + MARGIN;

            let process = system.process(degraded);
            let duration = fault.goal() + OBSERVATION;
            let mut observe = || self.runtime.block_on(writer.write_for(duration));
            let writes = match fault {
                Fault::ShortFreezes => faults::with_short_freezes(process, observe)?,
                Fault::SlowExecution => {
                    let _busy_loop = faults::starve_execution(process, self.folder)?;
                    observe()
                }
                Fault::SlowLink | Fault::OneWayLinks => {
                    let index = system.clients().position(|client| client == degraded).expect("it is a member");
                    let delay = if fault == Fault::SlowLink { LINK_DELAY } else { 2 * duration };
                    relays.delay(index, delay);
                    observe()
                }
                Fault::SlowDisk | Fault::HungDisk => {
                    let delay = if fault == Fault::SlowDisk { SYNC_DELAY } else { 2 * duration };
                    faults::with_delayed_syncs(process, delay, self.folder, observe)?
                }
            };
            system.check(self.interrupted)?;
            eprintln!("  slow writes: {}", load::describe_slow(&writes, normal));
            // Writes that are still slow near the end have not returned to normal.
            Ok(Some(load::end_of_last_slow(&writes, normal)).filter(|time| *time < duration - OBSERVATION / 4))
        })?;
        Ok(Row { case, time, goal: fault.goal() })
    }

    fn fail_over_after_slow_followers(&self) -> Result<Row, BenchError> {
        let case = SLOW_FOLLOWERS_CASE.to_owned();
        eprintln!("{case}");
        let time = self.with_service(|system, _| {
            let leader = system.leader(self.interrupted)?;
            let follower = system.clients().find(|client| *client != leader).expect("there are three members");
            let mut first = self.runtime.block_on(Writer::connect(leader, Request::Slow))?;
            let mut second = first.clone();
            let mut prober = self.runtime.block_on(Writer::connect(follower, Request::Quick))?;
            for client in system.clients() {
                let niceness = if client == leader { 0 } else { NICE_FOR_A_THIRD };
                faults::confine_execution(system.process(client), niceness)?;
            }
            let load = async { tokio::join!(first.write_for(SLOW_FOLLOWERS), second.write_for(SLOW_FOLLOWERS)) };
            self.runtime.block_on(load);
            let killed_at = Instant::now();
            system.kill(leader)?;
            let has_resumed = self.runtime.block_on(prober.write_once_within(4 * SLOW_FOLLOWERS));
            Ok(has_resumed.then(|| killed_at.elapsed()))
        })?;
        Ok(Row { case, time, goal: FAILOVER_GOAL })
    }
}

fn table(rows: &[Row]) -> String {
    let mut text = "| case | until writes are normal again | goal |\n|---|---|---|\n".to_owned();
    for Row { case, time, goal } in rows {
        let result = time.map_or("never".to_owned(), |time| format!("{:.1} s", time.as_secs_f64()));
        let verdict = if time.is_some_and(|time| time <= *goal) { "met" } else { "**missed**" };
        text += &format!("| {case} | {result} | {} s: {verdict} |\n", goal.as_secs());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_marks_goals_met_or_missed() {
        let row = |millis: Option<u64>| Row {
            case: "c".into(),
            time: millis.map(Duration::from_millis),
            goal: FAILOVER_GOAL,
        };
        let text = table(&[row(Some(2_000)), row(Some(2_100)), row(None)]);
        let expected = "| c | 2.0 s | 2 s: met |\n| c | 2.1 s | 2 s: **missed** |\n| c | never | 2 s: **missed** |\n";
        assert!(text.ends_with(expected), "{text}");
    }
}
