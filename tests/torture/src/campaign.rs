//! The fault loop of one group. A run consists of rounds. Each round applies load, injects faults one at a time, and
//! ends with a check of its history.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::time::Instant;

use lockstep_bench::BenchError;

use crate::changes::Changes;
use crate::clients::{Clients, FinishedRounds};
use crate::count::{Count, count};
use crate::group::{Group, Programs};
use crate::history::{self, Operation, Outcome};
use crate::inject::inject;
use crate::linearizable::{self, Flaw};
use crate::observers::Observers;
use crate::plan::Plan;
use crate::service::Service;
use crate::tally::Tally;

/// The number of faults in a round.
const FAULTS: u32 = 20;

/// The settings for one group's run.
pub(crate) struct Campaign {
    pub(crate) programs: Programs,
    pub(crate) service: Service,
    pub(crate) folder: PathBuf,
    pub(crate) group: u8,
    pub(crate) seed: u64,
    pub(crate) own_namespaces: bool,
}

impl Campaign {
    /// Injects faults until `is_over` returns true, which is checked after each fault. `tally` holds the results so
    /// far, even if the run fails.
    pub(crate) async fn run(&self, is_over: impl Fn() -> bool, tally: &mut Tally) -> Result<(), BenchError> {
        let mut group =
            Group::start(&self.programs, self.service, &self.folder, self.group, self.own_namespaces).await?;
        let result = match Observers::new(&group.endpoints) {
            None => self.inject_faults(&mut group, None, is_over, tally).await,
            Some(observers) => {
                let result = tokio::select! {
                    result = self.inject_faults(&mut group, Some(&observers.changes), is_over, tally) => result,
                    Err(violation) = observers.run() => Err(violation),
                };
                tally.checked("watched events", observers.changes.count());
                tally.checked("local reads and statuses", observers.local_reads.get());
                result
            }
        };
        let result = result.and_then(|()| group.check_logs()).and_then(|()| tally.check());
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
        changes: Option<&Changes>,
        is_over: impl Fn() -> bool,
        tally: &mut Tally,
    ) -> Result<(), BenchError> {
        let mut plan = Plan::new(self.seed, self.group, self.service, self.own_namespaces);
        let mut fault_log = File::create(self.folder.join("faults.log")).map_err(write_error)?;
        let (began, mut finished) = (Instant::now(), FinishedRounds::default());
        for round in 1.. {
            let mut clients = Clients::start(&group.endpoints, round)?;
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
                // Without the events, it has too many unknown outcomes for the checkers.
                if changes.is_some() {
                    return Err(error);
                }
                return Err(match self.check_round(&history, &BTreeMap::new(), round, tally) {
                    Ok(()) => error,
                    Err(violation) => BenchError::Failed(format!("{violation}\n{error}")),
                });
            }
            let (mut history, last) = clients.end(&mut finished, tally).await?;
            let reconciled = match changes {
                Some(changes) => clients.reconcile(&mut history, &last, changes).await,
                None => Ok(()),
            };
            injected.into_iter().for_each(|fault| tally.injected(fault));
            reconciled.and(self.check_round(&history, &last, round, tally))?;
            if is_over() {
                break;
            }
        }
        match finished.changed(&group.endpoints).await? {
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
