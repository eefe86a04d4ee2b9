//! Brings a replica into a stage of its life.

use lockstep_client::AdminClient;
use lockstep_proof::{AdminPin, Signer};
use lockstep_types::{Change, NotReadyCode, ReplicaId, Slot};
use rustix::process::Signal;
use tonic::Code;

use crate::peers::copy_dir;
use crate::service::{Replica, Service, TOKEN, eventually, genesis, offer};
use crate::signing::{SigningClient, admin_key};
use crate::threads::restart_and_keep_loading;
use crate::{byzantine, members};

/// An address at which no replica listens.
const NO_PEERS: &str = "--peers=127.0.0.1:1";

#[derive(Clone, Copy, Debug)]
pub enum Stage {
    /// It has an empty directory, and no genesis.
    Empty,
    /// It was added as a standby, and reaches no member.
    Joining,
    Standby,
    /// It has restarted, and has not finished reading its log.
    Loading,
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
    /// Returns the index of a replica in this stage: `follower`, or a new one. The other voters keep serving. A
    /// Byzantine service needs its `admin`.
    pub async fn enter(
        self,
        service: &mut Service,
        admin: Option<&SigningClient>,
        leader: usize,
        follower: usize,
    ) -> usize {
        let slot = service.replicas[follower].up().await.slot.expect("a member");
        let change = async |service: &Service, change: Change| -> Slot {
            match admin {
                Some(admin) => byzantine::change(admin, &service.replicas[leader], change).await,
                None => members::change(service, change).await.1,
            }
        };
        let newcomer = async |service: &mut Service, option: Option<&str>| {
            let index = service.newcomer();
            let replica = &mut service.replicas[index];
            option.into_iter().chain(admin.map(|_| "--fault-model=byzantine")).for_each(|it| replica.option(it));
            replica.start();
            (index, replica.up().await.replica)
        };
        match self {
            Stage::Empty => return newcomer(service, None).await.0,
            Stage::Joining | Stage::Standby => {
                let is_alone = matches!(self, Stage::Joining);
                let (index, replica) = newcomer(service, is_alone.then_some(NO_PEERS)).await;
                let (slot, replica) = (change(service, Change::AddStandby { replica }).await, &service.replicas[index]);
                let client = AdminClient::connect(&replica.client_address(), Some(TOKEN)).expect("an address");
                client.join(service.genesis.as_ref().expect("a genesis"), slot).await.expect("the slot is assigned");
                replica.reports(Some(if is_alone { NotReadyCode::Joining } else { NotReadyCode::Standby })).await;
                return index;
            }
            Stage::Foreign => {
                let (index, id) = newcomer(service, Some(NO_PEERS)).await;
                let (replica, mut genesis) = (&service.replicas[index], genesis(2, vec![id]));
                if admin.is_some() {
                    // The other voters never start.
                    genesis.voters.extend([1, 2, 3].map(|number| ReplicaId::from_bytes([number; 16])));
                    genesis = AdminPin::seal(genesis, &admin_key().public_key());
                }
                offer(replica, &genesis, TOKEN).await.expect("a valid genesis");
                replica.reports(admin.map(|_| NotReadyCode::NoLeader)).await;
                return index;
            }
            Stage::Loading => drop(restart_and_keep_loading(&mut service.replicas[follower]).await),
            Stage::RestartedAlone => {
                move_peer_port(&mut service.replicas[follower], NO_PEERS);
                service.replicas[follower].reports(Some(NotReadyCode::NoLeader)).await;
            }
            Stage::CutOff => {
                let others = Vec::from_iter((0..service.replicas.len()).filter(|index| *index != follower));
                let peers = Vec::from_iter(others.iter().map(|index| other_peer_address(&service.replicas[*index])));
                others.iter().for_each(|index| service.replicas[*index].signal(Signal::STOP));
                for index in others {
                    move_peer_port(&mut service.replicas[index], &format!("--peers={}", peers.join(",")));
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
                until_removal_is_published(&service.replicas[follower], admin).await;
            }
            Stage::RemovedWhileAway => {
                service.replicas[follower].signal(Signal::STOP);
                let replica = &service.replicas[leader];
                let is_lost = async || replica.log().contains("peer stream lost").then_some(());
                eventually("the leader has given up its connection", is_lost).await;
                change(service, Change::Remove { slot }).await;
                service.replicas[follower].signal(Signal::CONT);
                until_removal_is_published(&service.replicas[follower], admin).await;
            }
            Stage::Retired => retire(&mut service.replicas[follower]).await,
        }
        follower
    }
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
async fn until_removal_is_published(replica: &Replica, admin: Option<&SigningClient>) {
    replica.reports(Some(NotReadyCode::Removed)).await;
    if admin.is_some() {
        let has_no_key = async || replica.log().contains("destroyed its key").then_some(());
        return eventually("the replica has destroyed its key", has_no_key).await;
    }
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
