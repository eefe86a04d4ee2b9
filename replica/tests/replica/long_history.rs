//! A Byzantine service whose membership history needs several pages. `tests/run` leaves this test to its long suite.

use lockstep_client::{Client, ClientOptions, Credentials, SignedAdmin};
use lockstep_types::{Change, Epoch, ReplicaId, Slot};

use crate::byzantine::join;
use crate::service::{Replica, Service, TIMEOUT, eventually};
use crate::signing::{self, SigningClient, admin_key};

/// The standbys that are added and removed. They make more changes than a page for a client or for a peer holds.
const STANDBYS: u8 = 130;

fn connect(service: &Service, replicas: &[Replica]) -> Client {
    let options = ClientOptions::new(replicas.iter().map(Replica::client_address)).with_timeout(TIMEOUT);
    let credentials = Credentials::new(SigningClient::of(service).genesis, admin_key());
    Client::connect_signed(options, credentials).expect("valid options")
}

/// Makes the change that ends `epoch`, and returns the slot that it concerns.
async fn change(admin: &SignedAdmin, epoch: &mut Epoch, change: Change) -> Slot {
    let (membership, slot) = admin.change_members(change, *epoch).await.expect("a valid change");
    *epoch = membership.configuration.epoch();
    slot
}

async fn until_ready_in(replica: &Replica, epoch: Epoch) {
    eventually(&format!("{} is ready in epoch {epoch}", replica.ip), || async {
        let status = replica.status().await.filter(|status| status.is_ready())?;
        (status.membership?.configuration.epoch() == epoch).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow: tests/run byzantine-cli"]
async fn long_byzantine_replica_returns_after_all_members_that_it_knows_are_gone() {
    let mut service = signing::bootstrapped(|_| {}).await;
    let client = connect(&service, &service.replicas);
    let (admin, mut epoch) = (client.signed_admin().expect("a signing client"), Epoch::FIRST);
    client.kv().put("key", "before").await.expect("a quorum");
    service.replicas[3].kill();
    for number in 1..=STANDBYS {
        let slot =
            change(&admin, &mut epoch, Change::AddStandby { replica: ReplicaId::from_bytes([number; 16]) }).await;
        change(&admin, &mut epoch, Change::Remove { slot }).await;
    }
    admin.take_snapshot().await.expect("a quorum");

    // Each newcomer starts from the genesis, so no page but the last shows that it is a member.
    for old in 0..3 {
        let index = service.newcomer();
        signing::start(&mut service.replicas[index]);
        let newcomer = &service.replicas[index];
        let slot = change(&admin, &mut epoch, Change::AddStandby { replica: newcomer.up().await.replica }).await;
        join(&SigningClient::of(&service), newcomer, slot).await;
        change(&admin, &mut epoch, Change::Promote { slot }).await;
        until_ready_in(newcomer, epoch).await;
        change(&admin, &mut epoch, Change::Remove { slot: Slot::new(old as u32 + 1) }).await;
        until_ready_in(newcomer, epoch).await;
        service.replicas[old].kill();
    }
    admin.take_snapshot().await.expect("a quorum");

    // It has no address and no key of a current member. They dial it as strangers, and prove their membership.
    service.replicas[3].start();
    until_ready_in(&service.replicas[3], epoch).await;
    service.replicas[4].kill();
    let late = connect(&service, &service.replicas[3..4]);
    assert_eq!(late.kv().put("key", "after").await.expect("the quorum includes the replica that returned"), 2);
    let membership = late.signed_admin().expect("a signing client").membership().await.expect("a quorum");
    assert_eq!(membership.configuration.epoch().get(), 1 + 2 * u64::from(STANDBYS) + 9);
}
