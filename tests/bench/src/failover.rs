//! Measures the write outage after the leader crashes or goes silent.
//!
//! A client writes continuously to local replicas, and the leader is repeatedly killed with SIGKILL or frozen with
//! SIGSTOP. The version in each acknowledgement is checked, which detects lost and duplicated writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lockstep_client::Client;
use rustix::process::Signal;
use tokio::runtime::Runtime;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::BenchError;
use crate::generator::rank;
use crate::systems::System;

/// The number of concurrent writers. Each has its own key.
const WRITERS: u64 = 8;
/// The number of acknowledged writes to wait for before each fault, and after the last one.
const WRITES: usize = 200;
/// The longest outage before the run fails.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The goals: percentiles of the outage in a fault, and their limits.
const GOALS: [(Fault, usize, Duration); 3] = [
    (Fault::Kill, 50, Duration::from_millis(150)),
    (Fault::Kill, 99, Duration::from_millis(500)),
    (Fault::Freeze, 99, Duration::from_millis(700)),
];

/// What happens to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// Its process ends, which closes its connections. It is restarted after the outage.
    Kill,
    /// Its process stops, and its connections stay open. It is resumed after the outage.
    Freeze,
}

impl Fault {
    fn participle(self) -> &'static str {
        match self {
            Fault::Kill => "killed",
            Fault::Freeze => "frozen",
        }
    }

    fn signal(self) -> &'static str {
        match self {
            Fault::Kill => "SIGKILL",
            Fault::Freeze => "SIGSTOP",
        }
    }
}

/// The results of a failover run.
#[derive(Debug, Default)]
pub(crate) struct Failovers {
    /// The longest gap between acknowledgements after each fault, in ascending order.
    gaps: BTreeMap<Fault, Vec<Duration>>,
    acknowledged: u64,
    /// The number of writes with an unknown outcome.
    unknown: u64,
}

/// The writer tasks, which share one client.
struct Writers {
    acknowledged: UnboundedReceiver<Instant>,
    count: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    tasks: JoinSet<Result<u64, BenchError>>,
}

/// Starts a service, applies each of the `faults` to its leader that many times, and measures each outage.
pub(crate) fn measure(
    start: impl FnOnce(&Runtime) -> Result<System, BenchError>,
    faults: &[(Fault, u32)],
    interrupted: &AtomicBool,
) -> Result<Failovers, BenchError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(|error| BenchError::Failed(format!("failed to start threads: {error}")))?;
    let mut system = start(&runtime)?;
    let mut writers = Writers::start(&runtime, &system)?;
    let mut results = Failovers::default();
    for &(fault, count) in faults {
        for number in 1..=count {
            let leader = system.leader(interrupted)?;
            runtime.block_on(writers.written(WRITES))?;
            let at = Instant::now();
            match fault {
                Fault::Kill => system.kill(leader)?,
                Fault::Freeze => system.signal(leader, Signal::STOP)?,
            }
            // Responses from the old leader may still arrive, so the outage is the longest gap rather than the first.
            let gap = runtime.block_on(writers.longest_gap_after(at))?;
            match fault {
                Fault::Kill => system.restart(leader)?,
                Fault::Freeze => {
                    system.signal(leader, Signal::CONT)?;
                    system.until_deposed(leader, interrupted)?;
                }
            }
            results.gaps.entry(fault).or_default().push(gap);
            if number.is_multiple_of(50) || number == count {
                eprintln!("{number}/{count} leaders {}, last outage {} ms", fault.participle(), gap.as_millis());
            }
        }
    }
    runtime.block_on(writers.written(WRITES))?;
    results.acknowledged = writers.count.load(Ordering::Relaxed);
    results.unknown = runtime.block_on(writers.end())?;
    results.gaps.values_mut().for_each(|gaps| gaps.sort_unstable());
    Ok(results)
}

impl Writers {
    fn start(runtime: &Runtime, system: &System) -> Result<Self, BenchError> {
        let _inside = runtime.enter();
        let client = system.connect(runtime, lockstep_client::TIMEOUT)?;
        let (sender, acknowledged) = unbounded_channel();
        let (count, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let mut tasks = JoinSet::new();
        for number in 0..WRITERS {
            tasks.spawn(write(client.clone(), number, sender.clone(), Arc::clone(&count), Arc::clone(&stop)));
        }
        Ok(Writers { acknowledged, count, stop, tasks })
    }

    /// Waits for this many new acknowledgements.
    async fn written(&mut self, writes: usize) -> Result<(), BenchError> {
        while self.acknowledged.try_recv().is_ok() {}
        for _ in 0..writes {
            self.next().await?;
        }
        Ok(())
    }

    /// Returns the longest gap between acknowledgements after `from`. Stops once [`WRITES`] acknowledgements have
    /// followed that gap.
    async fn longest_gap_after(&mut self, from: Instant) -> Result<Duration, BenchError> {
        let (mut last, mut longest) = (from, Duration::ZERO);
        let mut after = 0;
        while after < WRITES {
            let at = self.next().await?;
            let gap = at.saturating_duration_since(last);
            last = last.max(at);
            after += 1;
            if gap > longest {
                (longest, after) = (gap, 0);
            }
        }
        Ok(longest)
    }

    async fn next(&mut self) -> Result<Instant, BenchError> {
        match timeout(TIMEOUT, self.acknowledged.recv()).await {
            Ok(Some(at)) => Ok(at),
            Ok(None) => Err(self.failure().await),
            Err(_) => Err(BenchError::Failed(format!("no write was acknowledged for {TIMEOUT:?}"))),
        }
    }

    async fn failure(&mut self) -> BenchError {
        match self.tasks.join_next().await {
            Some(Ok(Err(error))) => error,
            Some(Ok(Ok(_))) | Some(Err(_)) | None => BenchError::Failed("the writers ended".to_owned()),
        }
    }

    /// Stops the writers and returns the number of writes with an unknown outcome.
    async fn end(mut self) -> Result<u64, BenchError> {
        self.stop.store(true, Ordering::Relaxed);
        let mut unknown = 0;
        while let Some(ended) = self.tasks.join_next().await {
            unknown += ended.map_err(|error| BenchError::Failed(error.to_string()))??;
        }
        Ok(unknown)
    }
}

/// Writes one key repeatedly and checks each returned version. Returns the number of unknown outcomes.
async fn write(
    client: Client,
    number: u64,
    acknowledged: UnboundedSender<Instant>,
    count: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
) -> Result<u64, BenchError> {
    let (kv, key) = (client.kv(), format!("failover/{number}"));
    // The range of possible versions. Each unknown outcome widens it by one.
    let (mut least, mut most, mut unknown) = (0, 0, 0);
    while !stop.load(Ordering::Relaxed) {
        most += 1;
        match kv.put(key.clone(), "x").await {
            Ok(version) if (least + 1..=most).contains(&version) => {
                (least, most) = (version, version);
                count.fetch_add(1, Ordering::Relaxed);
                // The receiver is gone only when the run is over.
                let _ = acknowledged.send(Instant::now());
            }
            Ok(version) => {
                return Err(BenchError::Failed(format!(
                    "{key} has version {version} instead of {}..={most}: a write was lost or duplicated",
                    least + 1
                )));
            }
            Err(lockstep_client::ClientError::Unknown { .. }) => unknown += 1,
            Err(error) => return Err(BenchError::Failed(format!("{key} was not written: {error}"))),
        }
    }
    Ok(unknown)
}

impl Failovers {
    /// Returns this percentile of the gaps after a fault, which must have been measured.
    pub(crate) fn percentile(&self, fault: Fault, percent: usize) -> Duration {
        let gaps = &self.gaps[&fault];
        gaps[rank(gaps.len(), percent)]
    }

    /// Returns the Markdown report of the crash model.
    pub(crate) fn text(&self, conditions: &[String]) -> String {
        let mut text: String = conditions.iter().map(|condition| format!("- {condition}\n")).collect();
        text += &self.outages();
        text.push('\n');
        for (fault, percent, goal) in GOALS.into_iter().filter(|(fault, ..)| self.gaps.contains_key(fault)) {
            let met = if self.percentile(fault, percent) <= goal { "met" } else { "**missed**" };
            let (leader, goal) = (fault.participle(), goal.as_millis());
            text += &format!("- Goal for a {leader} leader: p{percent} at most {goal} ms: {met}.\n");
        }
        text
    }

    /// Returns a list item with the counts, and the table of the outages.
    pub(crate) fn outages(&self) -> String {
        let Failovers { gaps, acknowledged, unknown } = self;
        let count = |(fault, gaps): (&Fault, &Vec<_>)| {
            format!("{} leaders {} by {}", gaps.len(), fault.participle(), fault.signal())
        };
        let mut text = format!(
            "- {} while {WRITERS} writers had one write each in flight: {acknowledged} writes acknowledged, \
             {unknown} unknown, 0 lost, 0 duplicated.\n\n",
            gaps.iter().map(count).collect::<Vec<_>>().join(" and ")
        );
        text += "| write outage | p50 | p90 | p99 | max |\n|---|---|---|---|---|\n";
        for &fault in gaps.keys() {
            let cells = [50, 90, 99, 100].map(|percent| format!("{} ms", self.percentile(fault, percent).as_millis()));
            text += &format!("| leader {} | {} |\n", fault.participle(), cells.join(" | "));
        }
        text
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns the results of kills with these outages.
    pub(crate) fn of(millis: impl IntoIterator<Item = u64>) -> Failovers {
        let gaps = BTreeMap::from([(Fault::Kill, millis.into_iter().map(Duration::from_millis).collect())]);
        Failovers { gaps, acknowledged: 7, unknown: 1 }
    }

    #[test]
    fn percentile_is_an_observed_gap() {
        let results = of(1..=100);
        let at = |percent| results.percentile(Fault::Kill, percent).as_millis();
        assert_eq!((at(0), at(50), at(99), at(100)), (1, 50, 99, 100));
        assert_eq!(of([9]).percentile(Fault::Kill, 50), Duration::from_millis(9));
    }

    #[test]
    fn report_marks_goals_met_or_missed() {
        let mut results = of([100, 120, 600]);
        results.gaps.insert(Fault::Freeze, vec![Duration::from_millis(650)]);
        let text = results.text(&["here".to_owned()]);
        assert!(text.contains("- here\n- 3 leaders killed by SIGKILL and 1 leaders frozen by SIGSTOP"), "{text}");
        assert!(text.contains("| leader killed | 120 ms | 600 ms | 600 ms | 600 ms |"), "{text}");
        assert!(text.contains("| leader frozen | 650 ms | 650 ms | 650 ms | 650 ms |"), "{text}");
        assert!(text.contains("killed leader: p50 at most 150 ms: met."), "{text}");
        assert!(text.contains("killed leader: p99 at most 500 ms: **missed**."), "{text}");
        assert!(text.contains("frozen leader: p99 at most 700 ms: met."), "{text}");
    }
}
