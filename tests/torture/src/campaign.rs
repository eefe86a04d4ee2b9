//! One group's way through the faults: rounds of load, in each some faults, one after the other, and a verdict at its end.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use lockstep_bench::BenchError;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::clients::{Clients, Past};
use crate::count::{Count, count};
use crate::group::{Group, REPLICAS};
use crate::history::{self, Operation, Outcome};
use crate::linearizable::{self, Flaw};
use crate::plan::{Fault, Plan, Whom};
use crate::tally::Tally;

/// Faults of a round: its history ends with it.
const FAULTS: u32 = 20;
/// An outage of one replica that is to last so long does not end before the others serve. Shorter ones end at any point of an election.
const LASTING: Duration = Duration::from_millis(800);

/// One group and its orders.
pub(crate) struct Campaign {
    pub(crate) replica: PathBuf,
    pub(crate) folder: PathBuf,
    pub(crate) group: u8,
    pub(crate) seed: u64,
    pub(crate) own_namespaces: bool,
}

impl Campaign {
    /// Goes on until `is_over`, asked after each fault. What was found so far is in `tally`, whatever happens.
    pub(crate) async fn run(&self, is_over: impl Fn() -> bool, tally: &mut Tally) -> Result<(), BenchError> {
        let mut group = Group::start(&self.replica, &self.folder, self.group, self.own_namespaces).await?;
        let ended = self.harm(&mut group, is_over, tally).await.and_then(|()| group.check_for_panics());
        if ended.is_err()
            && let Err(unsaved) = group.save()
        {
            eprintln!("the disks of group {} are not kept: {unsaved}", self.group);
        }
        ended
    }

    async fn harm(&self, group: &mut Group, is_over: impl Fn() -> bool, tally: &mut Tally) -> Result<(), BenchError> {
        let mut plan = Plan::new(self.seed, self.group, self.own_namespaces);
        let mut said = File::create(self.folder.join("faults.log")).map_err(unwritable)?;
        let (began, mut past) = (Instant::now(), Past::default());
        for round in 1.. {
            let mut clients = Clients::start(group.clients(), round)?;
            let mut caused = Vec::new();
            let done = async {
                for fault in plan.by_ref().take(FAULTS as usize) {
                    let (leader, after) = (group.settled().await?, began.elapsed().as_secs_f64());
                    writeln!(said, "{after:>9.3} s  round {round}  r{} leads  {fault}", leader + 1)
                        .map_err(unwritable)?;
                    clients.written_after(Instant::now()).await?;
                    group.check()?;
                    inflict(fault, leader, group, &mut clients, tally).await?;
                    caused.push(fault);
                    if is_over() {
                        break;
                    }
                }
                group.settled().await
            };
            if let Err(error) = done.await {
                // What was seen until then counts as well, unless a part of it is missing.
                let (history, whole) = clients.stop().await;
                if let Err(also) = whole {
                    return Err(BenchError::Failed(format!("{error}\n{also}")));
                }
                return Err(match self.judge(&history, &BTreeMap::new(), round, tally) {
                    Ok(()) => error,
                    Err(worse) => BenchError::Failed(format!("{worse}\n{error}")),
                });
            }
            let (history, last) = clients.end(&mut past).await?;
            caused.into_iter().for_each(|fault| tally.caused(fault));
            self.judge(&history, &last, round, tally)?;
            if is_over() {
                break;
            }
        }
        match past.changed(group.clients()).await? {
            0 => Ok(()),
            changed => {
                tally.lost += changed;
                Err(BenchError::Failed(format!("{changed} keys are not as they were at the end of their round")))
            }
        }
    }

    /// Judges what the clients of a round saw.
    fn judge(
        &self,
        history: &[Operation],
        last: &BTreeMap<u32, u64>,
        round: u32,
        tally: &mut Tally,
    ) -> Result<(), BenchError> {
        let file = self.folder.join(format!("history-{round}.jsonl"));
        history::write(&file, history).map_err(unwritable)?;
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

fn unwritable(error: std::io::Error) -> BenchError {
    BenchError::Failed(format!("failed to write down what happens: {error}"))
}

/// Does it, ends it, and waits until a write is acknowledged that began after that.
async fn inflict(
    fault: Fault,
    leader: usize,
    group: &mut Group,
    clients: &mut Clients,
    tally: &mut Tally,
) -> Result<(), BenchError> {
    let number = |whom| match whom {
        Whom::Leader => leader,
        Whom::Follower(which) => (leader + 1 + which) % REPLICAS,
    };
    let mut outage = async |lasts: Duration, silences_leader: bool| {
        let began = Instant::now();
        if lasts >= LASTING {
            let again = clients.written_after(began).await?;
            tally.silent.extend(silences_leader.then(|| again - began));
        }
        sleep(lasts.saturating_sub(began.elapsed())).await;
        Ok(())
    };
    match fault {
        Fault::Kill(whom) => {
            let began = Instant::now();
            group.signal(number(whom), Signal::KILL)?;
            if whom == Whom::Leader {
                let again = clients.written_after(began).await?;
                tally.killed.push(again - began);
            }
            group.start_again(number(whom)).await?;
        }
        Fault::KillTwice(whom, after) => {
            group.signal(number(whom), Signal::KILL)?;
            group.start_again(number(whom)).await?;
            sleep(after).await;
            // One that refused to start would take the signal all the same.
            group.check()?;
            group.signal(number(whom), Signal::KILL)?;
            group.start_again(number(whom)).await?;
        }
        Fault::KillAll => {
            (0..REPLICAS).try_for_each(|replica| group.signal(replica, Signal::KILL))?;
            for replica in 0..REPLICAS {
                group.start_again(replica).await?;
            }
        }
        Fault::Pause(whom, lasts) => {
            group.signal(number(whom), Signal::STOP)?;
            outage(lasts, whom == Whom::Leader).await?;
            group.signal(number(whom), Signal::CONT)?;
        }
        Fault::Isolate(whom, lasts) => {
            cut(group, |from, to| [from, to].contains(&number(whom)), outage(lasts, whom == Whom::Leader)).await?
        }
        Fault::Deafen(whom, lasts) => {
            cut(group, |_, to| to == number(whom), outage(lasts, whom == Whom::Leader)).await?
        }
        Fault::Mute(whom, lasts) => {
            cut(group, |from, _| from == number(whom), outage(lasts, whom == Whom::Leader)).await?
        }
        Fault::Part(which, lasts) => {
            let parted = [leader, number(Whom::Follower(which))];
            cut(group, |from, to| parted.contains(&from) && parted.contains(&to), outage(lasts, false)).await?;
        }
        Fault::Delay { by, lasts } => {
            group.network.change(|_| true, |weather| weather.delay = by);
            sleep(lasts).await;
            group.network.heal();
        }
        Fault::Reset => group.network.change(|_| true, |weather| weather.resets += 1),
        Fault::Garble(how) => {
            group.network.change(|_| true, |weather| (weather.garble, weather.garbled) = (how, weather.garbled + 1))
        }
        Fault::FillDisk(whom, lasts) => group.fill_disk(number(whom), sleep(lasts)).await?,
        Fault::BreakDisk(whom) => group.break_disk(number(whom)).await?,
        Fault::CutPower(whom) => {
            let began = Instant::now();
            let others = async { clients.written_after(began).await.map(drop) };
            group.cut_power(&[number(whom)], others).await?;
        }
        Fault::CutAllPower => {
            let all: [usize; REPLICAS] = std::array::from_fn(|replica| replica);
            group.cut_power(&all, async { Ok(()) }).await?;
        }
        Fault::Unplug(whom, lasts) => group.unplug(number(whom), outage(lasts, whom == Whom::Leader)).await?,
        Fault::Rot(whom) => {
            group.signal(number(whom), Signal::KILL)?;
            group.damage_a_file(number(whom)).await?;
            group.start_again(number(whom)).await?;
        }
    }
    clients.written_after(Instant::now()).await?;
    Ok(())
}

/// Cuts these directions for as long as `meanwhile` takes.
async fn cut<T>(group: &Group, which: impl Fn(usize, usize) -> bool, meanwhile: impl Future<Output = T>) -> T {
    group.network.change(|(from, to)| which(from, to), |weather| weather.cut = true);
    let seen = meanwhile.await;
    group.network.heal();
    seen
}
