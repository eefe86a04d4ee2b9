//! The fault loop of one group. A run consists of rounds. Each round applies load, injects faults one at a time, and
//! ends with a check of its history.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use lockstep_bench::BenchError;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::clients::{Clients, FinishedRounds};
use crate::count::{Count, count};
use crate::group::{Group, REPLICAS};
use crate::history::{self, Operation, Outcome};
use crate::linearizable::{self, Flaw};
use crate::plan::{Fault, Plan, Target};
use crate::tally::Tally;

/// The number of faults in a round.
const FAULTS: u32 = 20;
/// An outage of at least this length continues until the other replicas have acknowledged a write. A shorter one may
/// end at any point of an election.
const LONG_OUTAGE: Duration = Duration::from_millis(800);

/// The settings for one group's run.
pub(crate) struct Campaign {
    pub(crate) replica: PathBuf,
    pub(crate) folder: PathBuf,
    pub(crate) group: u8,
    pub(crate) seed: u64,
    pub(crate) own_namespaces: bool,
}

impl Campaign {
    /// Injects faults until `is_over` returns true, which is checked after each fault. `tally` holds the results so
    /// far, even if the run fails.
    pub(crate) async fn run(&self, is_over: impl Fn() -> bool, tally: &mut Tally) -> Result<(), BenchError> {
        let mut group = Group::start(&self.replica, &self.folder, self.group, self.own_namespaces).await?;
        let result = self.inject_faults(&mut group, is_over, tally).await.and_then(|()| group.check_for_panics());
        if result.is_err()
            && let Err(error) = group.save()
        {
            eprintln!("failed to save the disks of group {}: {error}", self.group);
        }
        result
    }

    async fn inject_faults(
        &self,
        group: &mut Group,
        is_over: impl Fn() -> bool,
        tally: &mut Tally,
    ) -> Result<(), BenchError> {
        let mut plan = Plan::new(self.seed, self.group, self.own_namespaces);
        let mut fault_log = File::create(self.folder.join("faults.log")).map_err(write_error)?;
        let (began, mut finished) = (Instant::now(), FinishedRounds::default());
        for round in 1.. {
            let mut clients = Clients::start(group.clients(), round)?;
            let mut injected = Vec::new();
            let done = async {
                for fault in plan.by_ref().take(FAULTS as usize) {
                    let (leader, after) = (group.wait_until_ready().await?, began.elapsed().as_secs_f64());
                    writeln!(fault_log, "{after:>9.3} s  round {round}  r{} leads  {fault}", leader + 1)
                        .map_err(write_error)?;
                    clients.written_after(Instant::now()).await?;
                    group.check()?;
                    inject(fault, leader, group, &mut clients, tally).await?;
                    injected.push(fault);
                    if is_over() {
                        break;
                    }
                }
                group.wait_until_ready().await
            };
            if let Err(error) = done.await {
                // Check the partial history too, unless a client's part of it is missing.
                let (history, complete) = clients.stop().await;
                if let Err(client_error) = complete {
                    return Err(BenchError::Failed(format!("{error}\n{client_error}")));
                }
                return Err(match self.check_round(&history, &BTreeMap::new(), round, tally) {
                    Ok(()) => error,
                    Err(violation) => BenchError::Failed(format!("{violation}\n{error}")),
                });
            }
            let (history, last) = clients.end(&mut finished).await?;
            injected.into_iter().for_each(|fault| tally.injected(fault));
            self.check_round(&history, &last, round, tally)?;
            if is_over() {
                break;
            }
        }
        match finished.changed(group.clients()).await? {
            0 => Ok(()),
            changed => {
                tally.lost += changed;
                Err(BenchError::Failed(format!("{changed} keys have changed since the end of their round")))
            }
        }
    }

    /// Saves and checks the history of a round. `last` holds the final version of each key.
    fn check_round(
        &self,
        history: &[Operation],
        last: &BTreeMap<u32, u64>,
        round: u32,
        tally: &mut Tally,
    ) -> Result<(), BenchError> {
        let file = self.folder.join(format!("history-{round}.jsonl"));
        history::write(&file, history).map_err(write_error)?;
        let Count { lost, duplicated } = count(history, last);
        let flaws = linearizable::check(history);
        tally.operations += history.iter().filter(|operation| operation.outcome != Outcome::Rejected).count() as u64;
        tally.unknown += history.iter().filter(|operation| operation.outcome == Outcome::Unknown).count() as u64;
        tally.lost += lost;
        tally.duplicated += duplicated;
        tally.histories += 1;
        let undecided = flaws.iter().filter(|flaw| matches!(flaw, Flaw::Undecided(_))).count() as u64;
        tally.undecided += undecided;
        let illegal: Vec<String> = flaws
            .iter()
            .filter_map(|flaw| match flaw {
                Flaw::Illegal(operation) => Some(format!("{operation:?}")),
                Flaw::Undecided(_) => None,
            })
            .collect();
        if illegal.is_empty() && lost + duplicated + undecided == 0 {
            return Ok(());
        }
        tally.illegal += u64::from(!illegal.is_empty());
        Err(BenchError::Failed(format!(
            "{lost} writes lost, {duplicated} duplicated; {undecided} keys undecided; not linearizable: [{}]; see {}",
            illegal.join(", "),
            file.display()
        )))
    }
}

fn write_error(error: std::io::Error) -> BenchError {
    BenchError::Failed(format!("failed to write a log or history file: {error}"))
}

/// Injects a fault, ends it, and waits until a write that began afterwards is acknowledged.
async fn inject(
    fault: Fault,
    leader: usize,
    group: &mut Group,
    clients: &mut Clients,
    tally: &mut Tally,
) -> Result<(), BenchError> {
    let number = |target| match target {
        Target::Leader => leader,
        Target::Follower(which) => (leader + 1 + which) % REPLICAS,
    };
    let mut outage = async |lasts: Duration, hits_leader: bool| {
        let began = Instant::now();
        if lasts >= LONG_OUTAGE {
            let again = clients.written_after(began).await?;
            tally.silent.extend(hits_leader.then(|| again - began));
        }
        sleep(lasts.saturating_sub(began.elapsed())).await;
        Ok(())
    };
    match fault {
        Fault::Kill(target) => {
            let began = Instant::now();
            group.signal(number(target), Signal::KILL)?;
            if target == Target::Leader {
                let again = clients.written_after(began).await?;
                tally.killed.push(again - began);
            }
            group.restart(number(target)).await?;
        }
        Fault::KillTwice(target, after) => {
            group.signal(number(target), Signal::KILL)?;
            group.restart(number(target)).await?;
            sleep(after).await;
            // A replica that failed to start would accept the signal too, so check first.
            group.check()?;
            group.signal(number(target), Signal::KILL)?;
            group.restart(number(target)).await?;
        }
        Fault::KillAll => {
            (0..REPLICAS).try_for_each(|replica| group.signal(replica, Signal::KILL))?;
            for replica in 0..REPLICAS {
                group.restart(replica).await?;
            }
        }
        Fault::Pause(target, lasts) => {
            group.signal(number(target), Signal::STOP)?;
            outage(lasts, target == Target::Leader).await?;
            group.signal(number(target), Signal::CONT)?;
        }
        Fault::Isolate(target, lasts) => {
            cut(group, |from, to| [from, to].contains(&number(target)), outage(lasts, target == Target::Leader)).await?
        }
        Fault::BlockInbound(target, lasts) => {
            cut(group, |_, to| to == number(target), outage(lasts, target == Target::Leader)).await?
        }
        Fault::BlockOutbound(target, lasts) => {
            cut(group, |from, _| from == number(target), outage(lasts, target == Target::Leader)).await?
        }
        Fault::CutLink(which, lasts) => {
            let ends = [leader, number(Target::Follower(which))];
            cut(group, |from, to| ends.contains(&from) && ends.contains(&to), outage(lasts, false)).await?;
        }
        Fault::Delay { by, lasts } => {
            group.network.change(|_| true, |faults| faults.delay = by);
            sleep(lasts).await;
            group.network.heal();
        }
        Fault::Reset => group.network.change(|_| true, |faults| faults.resets += 1),
        Fault::Garble(how) => {
            group.network.change(|_| true, |faults| (faults.garble, faults.garbled) = (how, faults.garbled + 1))
        }
        Fault::FillDisk(target, lasts) => group.fill_disk(number(target), sleep(lasts)).await?,
        Fault::BreakDisk(target) => group.break_disk(number(target)).await?,
        Fault::CutPower(target) => {
            let began = Instant::now();
            let others = async { clients.written_after(began).await.map(drop) };
            group.cut_power(&[number(target)], others).await?;
        }
        Fault::CutAllPower => {
            let all: [usize; REPLICAS] = std::array::from_fn(|replica| replica);
            group.cut_power(&all, async { Ok(()) }).await?;
        }
        Fault::Unplug(target, lasts) => group.unplug(number(target), outage(lasts, target == Target::Leader)).await?,
        Fault::CorruptFile(target) => {
            group.signal(number(target), Signal::KILL)?;
            group.corrupt_a_file(number(target)).await?;
            group.restart(number(target)).await?;
        }
    }
    clients.written_after(Instant::now()).await?;
    Ok(())
}

/// Blocks the selected directions until `meanwhile` completes.
async fn cut<T>(group: &Group, which: impl Fn(usize, usize) -> bool, meanwhile: impl Future<Output = T>) -> T {
    group.network.change(|(from, to)| which(from, to), |faults| faults.cut = true);
    let seen = meanwhile.await;
    group.network.heal();
    seen
}
