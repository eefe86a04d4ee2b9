//! What each [`Fault`] does to a group.
//!
//! A sleep here is the length or the timing of a fault. Recovery is always awaited by a condition.

use std::time::{Duration, Instant};

use lockstep_bench::BenchError;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::clients::Clients;
use crate::group::Group;
use crate::plan::{Fault, Target};
use crate::service::Service;
use crate::tally::Tally;

/// An outage of at least this length continues until the other replicas have acknowledged a write. A shorter one may
/// end at any point of an election.
const LONG_OUTAGE: Duration = Duration::from_millis(800);

/// Injects a fault, ends it, and waits until a write that began afterwards is acknowledged.
pub(crate) async fn inject(
    fault: Fault,
    leader: usize,
    group: &mut Group,
    clients: &mut Clients,
    tally: &mut Tally,
) -> Result<(), BenchError> {
    let replicas = group.endpoints.replicas.len();
    // The failover times describe one kind of service and client, so that runs can be compared.
    let is_timed = group.endpoints.service == Service::KeyValue;
    let number = |target| match target {
        Target::Leader => leader,
        Target::Follower(which) => (leader + 1 + which) % replicas,
    };
    let starting_with = |target| (0..replicas).map(move |offset| (number(target) + offset) % replicas);
    let mut outage = async |lasts: Duration, hits_leader: bool| {
        let began = Instant::now();
        if lasts >= LONG_OUTAGE {
            let again = clients.written_after(began).await?;
            tally.silent.extend((hits_leader && is_timed).then(|| again - began));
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
                tally.killed.extend(is_timed.then(|| again - began));
            }
            group.restart(number(target)).await?;
        }
        Fault::KillTwice(target, after) => {
            group.crash(number(target)).await?;
            sleep(after).await;
            // A replica that failed to start would accept the signal too, so check first.
            group.check()?;
            group.crash(number(target)).await?;
        }
        Fault::KillAll => {
            (0..replicas).try_for_each(|replica| group.signal(replica, Signal::KILL))?;
            for replica in 0..replicas {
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
            let all: Vec<usize> = (0..replicas).collect();
            group.cut_power(&all, async { Ok(()) }).await?;
        }
        Fault::Unplug(target, lasts) => group.unplug(number(target), outage(lasts, target == Target::Leader)).await?,
        Fault::CorruptFile(target) => {
            group.signal(number(target), Signal::KILL)?;
            group.corrupt_files([number(target)]).await?;
            group.restart(number(target)).await?;
        }
        Fault::CorruptAll(target) => {
            (0..replicas).try_for_each(|replica| group.signal(replica, Signal::KILL))?;
            group.corrupt_files(starting_with(target)).await?;
            for replica in 0..replicas {
                group.restart(replica).await?;
            }
        }
        Fault::StaggeredStart(target, apart) => {
            (0..replicas).try_for_each(|replica| group.signal(replica, Signal::KILL))?;
            for replica in starting_with(target) {
                group.restart(replica).await?;
                sleep(apart).await;
            }
        }
        Fault::RollingRestart(target, apart) => {
            for replica in starting_with(target) {
                group.signal(replica, Signal::TERM)?;
                group.restart(replica).await?;
                sleep(apart).await;
            }
        }
        Fault::Replace(target, after) => replace(group, number(target), after).await?,
        Fault::Rejoin(target) => {
            let replica = number(target);
            group.admin.run(&["members", "remove", &group.identity(replica).await?.to_string()]).await?;
            group.wipe(replica).await?;
            group.admin.run(&["members", "add", &group.endpoints.replicas[replica].to_string(), "--voter"]).await?;
        }
        Fault::Upgrade { guest, target, after } => {
            let (admin, guest) = (group.admin.clone(), group.guests[guest].clone());
            crash_during(admin.deploy(&guest), group, number(target), after).await?;
        }
        Fault::KillGateway => group.restart_gateway()?,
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

/// Destroys a replica and makes a new one take its place. The next replica crashes `after` the start of the change.
async fn replace(group: &mut Group, replica: usize, after: Duration) -> Result<(), BenchError> {
    let (old, address) = (group.identity(replica).await?.to_string(), group.endpoints.replicas[replica].to_string());
    let (admin, service) = (group.admin.clone(), group.endpoints.service);
    group.wipe(replica).await?;
    let change = async {
        if service == Service::Byzantine {
            return admin.run(&["members", "replace", &old, "--with", &address]).await;
        }
        admin.run(&["members", "add", &address, "--voter"]).await?;
        admin.run(&["members", "remove", &old]).await
    };
    crash_during(change, group, (replica + 1) % service.replicas(), after).await
}

async fn crash_during(
    work: impl Future<Output = Result<(), BenchError>>,
    group: &mut Group,
    replica: usize,
    after: Duration,
) -> Result<(), BenchError> {
    let crash = async {
        sleep(after).await;
        group.crash(replica).await
    };
    tokio::try_join!(work, crash).map(drop)
}
