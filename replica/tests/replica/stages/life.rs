//! Brings a replica into a stage of its life.

use lockstep_client::AdminClient;
use lockstep_types::{Change, NotReadyCode};
use rustix::process::Signal;
use tonic::Code;

use crate::members::{add, change};
use crate::peers::copy_dir;
use crate::service::{Replica, Service, TOKEN, eventually, genesis, offer};

/// An address at which no replica listens.
const NO_PEERS: &str = "--peers=127.0.0.1:1";

#[derive(Clone, Copy, Debug)]
pub enum Stage {
    /// It has an empty directory, and no genesis.
    Empty,
    /// It was added as a standby, and reaches no member.
    Joining,
    Standby,
    /// It has restarted, and reaches no member.
    RestartedAlone,
    /// It has lost contact with the others while it ran.
    CutOff,
    /// Its state has diverged for good.
    Fenced,
    /// It waits for load balancers to notice its shutdown.
    ShuttingDown,
    Removed,
    /// It was frozen while the others removed it.
    RemovedWhileAway,
    /// Its data was rolled back.
    Retired,
    /// It belongs to another service.
    Foreign,
}

impl Stage {
    /// Returns the index of a replica in this stage: `follower`, or a new one. The other two voters keep serving.
    pub async fn enter(self, service: &mut Service, leader: usize, follower: usize) -> usize {
        let slot = service.replicas[follower].up().await.slot.expect("a member");
        match self {
            Stage::Empty => return newcomer(service, &[]).await,
            Stage::Joining => {
                let index = newcomer(service, &[NO_PEERS]).await;
                let replica = &service.replicas[index];
                let (_, slot) = change(service, Change::AddStandby { replica: replica.up().await.replica }).await;
                let admin = AdminClient::connect(&replica.client_address(), Some(TOKEN)).expect("an address");
                admin.join(service.genesis.as_ref().expect("a genesis"), slot).await.expect("the slot is assigned");
                return index;
            }
            Stage::Standby => {
                let index = newcomer(service, &[]).await;
                add(service, index).await;
                return index;
            }
            Stage::Foreign => {
                let index = newcomer(service, &[NO_PEERS]).await;
                let replica = &service.replicas[index];
                offer(replica, &genesis(2, vec![replica.up().await.replica]), TOKEN).await.expect("a valid genesis");
                replica.reports(None).await;
                return index;
            }
            Stage::RestartedAlone => {
                move_peer_port(&mut service.replicas[follower], NO_PEERS);
                service.replicas[follower].reports(Some(NotReadyCode::NoLeader)).await;
            }
            Stage::CutOff => {
                let others = [leader, 3 - leader - follower];
                let [one, two] = others.map(|index| other_peer_address(&service.replicas[index]));
                others.iter().for_each(|index| service.replicas[*index].signal(Signal::STOP));
                for index in others {
                    move_peer_port(&mut service.replicas[index], &format!("--peers={one},{two}"));
                }
                service.replicas[leader].reports(None).await;
                service.replicas[follower].reports(Some(NotReadyCode::NoLeader)).await;
            }
            Stage::Fenced => {
                service.replicas[leader].put(&format!("fault/always/{slot}"), "").await.expect("a quorum is up");
                let doubt = async || Some(service.replicas[follower].status().await?.divergence?.doubt);
                let is_fenced = async || (doubt().await? == lockstep_wire::StateDoubt::FencedAgain).then_some(());
                eventually("the replica stays fenced", is_fenced).await;
            }
            Stage::ShuttingDown => {
                restart(&mut service.replicas[follower], "--shutdown-delay-ms=20000");
                service.replicas[follower].reports(None).await;
                service.replicas[follower].signal(Signal::TERM);
                service.replicas[follower].reports(Some(NotReadyCode::Stopping)).await;
            }
            Stage::Removed => {
                change(service, Change::Remove { slot }).await;
                until_removal_is_published(&service.replicas[follower]).await;
            }
            Stage::RemovedWhileAway => {
                service.replicas[follower].signal(Signal::STOP);
                let replica = &service.replicas[leader];
                let is_lost = async || replica.log().contains("peer stream lost").then_some(());
                eventually("the leader has given up its connection", is_lost).await;
                change(service, Change::Remove { slot }).await;
                service.replicas[follower].signal(Signal::CONT);
                until_removal_is_published(&service.replicas[follower]).await;
            }
            Stage::Retired => retire(&mut service.replicas[follower]).await,
        }
        follower
    }
}

async fn newcomer(service: &mut Service, options: &[&str]) -> usize {
    let index = service.newcomer();
    options.iter().for_each(|option| service.replicas[index].option(option));
    service.replicas[index].start();
    service.replicas[index].up().await;
    index
}

fn restart(replica: &mut Replica, option: &str) {
    replica.kill();
    replica.option(option);
    replica.start();
}

fn other_peer_address(replica: &Replica) -> String {
    format!("{}:7403", replica.ip)
}

/// Restarts a replica where only those find it that it connects to.
fn move_peer_port(replica: &mut Replica, peers: &str) {
    replica.option(&format!("--peer-listen={}", other_peer_address(replica)));
    restart(replica, peers);
}

/// The status is fresh, but the front ends learn of a change up to a tenth of a second later.
async fn until_removal_is_published(replica: &Replica) {
    replica.reports(Some(NotReadyCode::Removed)).await;
    let is_refused = |status: tonic::Status| status.code() == Code::Unavailable && status.message().contains("removed");
    eventually("the replica names its removal", async || replica.get("key").await.is_err_and(is_refused).then_some(()))
        .await;
}

/// Starts the replica on a copy of its directory that is two boots old.
async fn retire(replica: &mut Replica) {
    let copy = replica.data.with_extension("copy");
    replica.kill();
    copy_dir(&replica.data, &copy);
    for _ in 0..2 {
        replica.start();
        replica.reports(None).await;
        replica.kill();
    }
    replica.lose_disk();
    std::fs::rename(&copy, &replica.data).expect("rename the directory");
    replica.start();
    replica.exited().await;
    replica.start();
    replica.reports(Some(NotReadyCode::Retired)).await;
}
