//! Tests of adding, replacing and removing members while a client writes. No write may be lost.

use lockstep_client::{AdminClient, AdminError, Client, ClientOptions, Code};
use lockstep_types::{Change, Epoch, Genesis, NotReadyCode, ReplicaId, Slot};
use lockstep_wire::{Membership, ReplicaStatus, Role};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::service::{Replica, Service, TIMEOUT, TOKEN, eventually};

/// The snapshot interval in log bytes. It equals a few of the values that these tests write.
const SNAPSHOT_BYTES: u64 = 64 << 10;

fn admin(replica: &Replica) -> AdminClient {
    AdminClient::connect(&replica.client_address(), Some(TOKEN)).expect("an address")
}

/// Returns the code and the message of a refusal.
fn refused<T: std::fmt::Debug>(answer: Result<T, AdminError>) -> (Code, String) {
    match answer {
        Err(AdminError::Refused { code, message, .. }) => (code, message),
        other => panic!("not refused: {other:?}"),
    }
}

/// Waits for a ready leader and returns its index.
async fn leader(service: &Service) -> usize {
    eventually("one replica leads", || async {
        for (index, replica) in service.replicas.iter().enumerate() {
            let status = replica.status().await;
            if status.is_some_and(|status| status.role == Role::Leader && status.is_ready()) {
                return Some(index);
            }
        }
        None
    })
    .await
}

/// Makes a membership change, retrying with the current leader until it succeeds.
pub async fn change(service: &Service, change: Change) -> (Membership, Slot) {
    eventually(&format!("{change}"), || async {
        let leader = leader(service).await;
        let epoch = service.replicas[leader].status().await?.membership?.configuration.epoch();
        admin(&service.replicas[leader]).change_members(change, epoch).await.ok()
    })
    .await
}

/// Returns the current leader's refusal of an invalid change.
async fn refused_by_leader(service: &Service, change: Change, epoch: Epoch) -> (Code, String) {
    eventually(&format!("{change} is refused"), || async {
        let lead = admin(&service.replicas[leader(service).await]);
        let answer = refused(lead.change_members(change, epoch).await);
        (!answer.1.contains("is not the leader")).then_some(answer)
    })
    .await
}

/// Adds a running replica without a genesis as a standby, and waits until it has caught up. Returns its slot.
pub async fn add(service: &Service, index: usize) -> Slot {
    let genesis = service.genesis.as_ref().expect("the service is bootstrapped");
    let newcomer = &service.replicas[index];
    let replica = newcomer.up().await.replica;
    let (_, slot) = change(service, Change::AddStandby { replica }).await;
    let leader = leader(service).await;
    let head = service.replicas[leader].up().await.head;
    admin(newcomer).join(genesis, slot).await.expect("the slot is assigned to this replica");
    eventually("the standby has caught up", || async { (newcomer.status().await?.applied >= head).then_some(()) })
        .await;
    slot
}

fn slot_of(genesis: &Genesis, status: &ReplicaStatus) -> Slot {
    genesis.configuration().slot_of(status.replica).expect("a voter of the genesis")
}

/// A client that writes continuously until it is stopped.
struct Writer {
    stop: watch::Sender<bool>,
    written: watch::Receiver<u64>,
    task: JoinHandle<u64>,
}

impl Writer {
    fn start(service: &Service) -> Self {
        let endpoints = service.replicas.iter().map(Replica::client_address);
        let options = ClientOptions::new(endpoints).with_timeout(TIMEOUT);
        let client = Client::connect(options).expect("addresses");
        let (stop, stopped) = watch::channel(false);
        let (count, written) = watch::channel(0);
        let task = tokio::spawn(async move {
            let mut number = 0;
            while !*stopped.borrow() {
                let (key, value) = (format!("written-{number}"), number.to_string());
                client.kv().put(key, value).await.expect("membership changes do not fail writes");
                number += 1;
                count.send_replace(number);
            }
            number
        });
        Writer { stop, written, task }
    }

    /// Waits for several more writes to succeed.
    async fn makes_progress(&mut self) {
        let now = *self.written.borrow();
        self.written.wait_for(|written| *written > now + 5).await.expect("the writer is running");
    }

    /// Stops the writer and reads back everything that it wrote.
    async fn verify(mut self, service: &Service, through: usize) {
        self.makes_progress().await;
        self.stop.send_replace(true);
        let written = self.task.await.expect("all writes succeeded");
        for number in 0..written {
            let found = service.replicas[through].get(&format!("written-{number}")).await.expect("a quorum is up");
            assert_eq!(found, Some(number.to_string()), "of {written}");
        }
    }
}

#[tokio::test]
async fn replica_with_empty_disk_replaces_lost_member() {
    let mut service = Service::bootstrapped(3).await;
    let genesis = service.genesis.clone().expect("the service is bootstrapped");
    let leader_index = service.leader().await;
    let lost = (leader_index + 1) % 3;
    let mut writer = Writer::start(&service);
    writer.makes_progress().await;
    let before = service.replicas[lost].up().await;
    let old_slot = slot_of(&genesis, &before);
    service.replicas[lost].kill();
    let kept = service.replicas[lost].lose_disk();
    service.replicas[lost].start();
    let blank = service.replicas[lost].up().await;
    assert_ne!(blank.replica, before.replica);
    assert_eq!(blank.not_ready.as_deref(), Some("has no genesis yet"));

    // The replica claims a slot that was never assigned to it.
    assert_eq!(admin(&service.replicas[lost]).join(&genesis, Slot::new(4)).await, Ok(true));
    eventually("both sides log the refusal", || async {
        let reason =
            format!("replica {} is not a member of service {}; add it as a standby", blank.replica, genesis.service);
        let logged = [lost, leader_index].iter().all(|index| service.replicas[*index].log().contains(&reason));
        logged.then_some(())
    })
    .await;
    writer.makes_progress().await;

    let slot = add(&service, lost).await;
    assert_eq!(slot, Slot::new(4));
    let standby = service.replicas[lost].reports(Some(NotReadyCode::Standby)).await;
    assert_eq!(standby.not_ready.as_deref(), Some("is a standby: it replicates the log but does not vote"));
    let (membership, _) = change(&service, Change::Promote { slot }).await;
    assert_eq!((membership.configuration.voters().len(), membership.settled), (4, true));
    let (membership, removed) = change(&service, Change::Remove { slot: old_slot }).await;
    assert_eq!((membership.configuration.voters().len(), removed), (3, old_slot));
    eventually("the new replica is ready", || async {
        service.replicas[lost].status().await?.is_ready().then_some(())
    })
    .await;
    // Repeating the change has no effect.
    assert_eq!(change(&service, Change::Remove { slot: old_slot }).await.0, membership);

    // With an original voter down, a quorum needs the new member.
    service.replicas[(leader_index + 2) % 3].kill();
    writer.makes_progress().await;
    service.replicas[(leader_index + 2) % 3].start();

    // The old disk reappears at another address.
    let resurrected = service.newcomer();
    service.replicas[resurrected].option(&format!("--data-dir={}", kept.display()));
    service.replicas[resurrected].start();
    assert_eq!(service.replicas[resurrected].up().await.replica, before.replica);
    let refusal = format!("replica {} ({old_slot}) was removed from service {}", before.replica, genesis.service);
    eventually("both sides log the refusal", || async {
        let logged = [resurrected, leader_index].iter().all(|index| service.replicas[*index].log().contains(&refusal));
        logged.then_some(())
    })
    .await;
    let leader_index = leader(&service).await;
    let again = Change::AddStandby { replica: before.replica };
    let again = admin(&service.replicas[leader_index]).change_members(again, membership.configuration.epoch()).await;
    let (code, message) = refused(again);
    assert_eq!(code, Code::FailedPrecondition);
    assert!(message.contains("cannot rejoin; give it an empty data directory"), "{message}");
    writer.verify(&service, lost).await;
}

#[tokio::test]
async fn new_member_catches_up_from_a_snapshot() {
    let mut service = Service::bootstrapped_with(3, |genesis| genesis.snapshot_bytes = SNAPSHOT_BYTES).await;
    let leader_index = service.leader().await;
    let value = "v".repeat(20_000);
    let mut number = 0;
    // Compact every replica's log, because the new member may fetch from any of them.
    for index in 0..3 {
        while service.replicas[index].up().await.snapshots.log_begins_above.get() == 0 {
            service.replicas[leader_index].put(&format!("key-{number}"), &value).await.expect("a quorum is up");
            number += 1;
            assert!(number < 2_000, "the log was never compacted");
        }
    }
    let writer = Writer::start(&service);
    let newcomer = service.newcomer();
    service.replicas[newcomer].start();
    let slot = add(&service, newcomer).await;
    assert!(service.replicas[newcomer].up().await.snapshots.installed > 0);
    // A standby does not vote, but it forwards requests.
    service.replicas[newcomer].put("through a standby", "kept").await.expect("a quorum is up");
    let found = service.replicas[newcomer].get("through a standby").await.expect("a quorum is up");
    assert_eq!(found.as_deref(), Some("kept"));
    let (membership, _) = change(&service, Change::Promote { slot }).await;
    assert_eq!(membership.configuration.voters().len(), 4);
    eventually("the new member is ready", || async {
        service.replicas[newcomer].status().await?.is_ready().then_some(())
    })
    .await;
    let key = format!("key-{}", number - 1);
    assert_eq!(service.replicas[newcomer].get(&key).await.expect("a quorum is up"), Some(value));

    // After a restart, the slot comes from the identity and the membership from the snapshot or the log.
    service.replicas[newcomer].kill();
    service.replicas[newcomer].start();
    let status = eventually("the replica is ready again", || async {
        service.replicas[newcomer].status().await.filter(|s| s.is_ready())
    });
    assert_eq!(status.await.slot, Some(slot));
    writer.verify(&service, newcomer).await;
}

#[tokio::test]
async fn new_member_finds_a_leader_that_is_not_among_its_peers() {
    let mut service = Service::stopped(3);
    for replica in &mut service.replicas {
        replica.option(&format!("--advertise-peer={}", replica.peer_address()));
        replica.start();
    }
    service.bootstrap().await;
    let leader_index = service.leader().await;
    let followers = [1, 2].map(|step| service.replicas[(leader_index + step) % 3].peer_address());
    let newcomer = service.newcomer();
    service.replicas[newcomer].option(&format!("--peers={}", followers.join(",")));
    service.replicas[newcomer].start();
    let slot = add(&service, newcomer).await;
    change(&service, Change::Promote { slot }).await;

    // A restarted leader has forgotten the new member's address, and a quorum now needs that member.
    service.replicas[leader_index].kill();
    service.replicas[leader_index].start();
    service.leader().await;
    service.replicas[(leader_index + 1) % 3].kill();
    service.leader().await;
}

#[tokio::test]
async fn removed_leader_steps_down_and_cannot_rejoin() {
    let mut service = Service::bootstrapped(3).await;
    let genesis = service.genesis.clone().expect("the service is bootstrapped");
    let leader_index = service.leader().await;
    let mut writer = Writer::start(&service);
    writer.makes_progress().await;
    let slot = slot_of(&genesis, &service.replicas[leader_index].up().await);
    let (membership, removed) = change(&service, Change::Remove { slot }).await;
    assert_eq!((membership.configuration.voters().len(), removed), (2, slot));
    assert_ne!(leader(&service).await, leader_index);
    let status = eventually("the old leader reports its removal", || async {
        service.replicas[leader_index]
            .status()
            .await
            .filter(|status| status.not_ready.as_deref() == Some("was permanently removed from the service"))
    })
    .await;
    assert_ne!(status.role, Role::Leader);
    writer.makes_progress().await;

    service.replicas[leader_index].kill();
    service.replicas[leader_index].start();
    eventually("the old leader is refused", || async {
        let refusal = format!("({slot}) was removed from service {} and cannot rejoin", genesis.service);
        service.replicas[leader_index].log().contains(&refusal).then_some(())
    })
    .await;
    writer.verify(&service, (leader_index + 1) % 3).await;
}

#[tokio::test]
async fn member_catches_up_after_missing_two_changes() {
    let mut service = Service::bootstrapped(3).await;
    let leader_index = service.leader().await;
    let away = (leader_index + 1) % 3;
    let mut writer = Writer::start(&service);
    writer.makes_progress().await;
    service.replicas[away].kill();
    let newcomer = service.newcomer();
    service.replicas[newcomer].start();
    let slot = add(&service, newcomer).await;
    let (membership, _) = change(&service, Change::Promote { slot }).await;
    service.replicas[away].start();
    let status = eventually("the member is ready", || async {
        service.replicas[away].status().await.filter(ReplicaStatus::is_ready)
    })
    .await;
    assert_eq!(status.membership.map(|now| now.configuration), Some(membership.configuration));
    // A quorum is now three of four voters, so the returning member and the new one must be connected.
    service.replicas[leader_index].kill();
    writer.makes_progress().await;
    service.replicas[leader_index].start();
    writer.verify(&service, away).await;
}

#[tokio::test]
async fn invalid_changes_are_refused_with_a_reason() {
    let mut service = Service::bootstrapped(3).await;
    let leader_index = service.leader().await;
    let genesis = service.genesis.clone().expect("the service is bootstrapped");
    let other = (leader_index + 1) % 3;
    let slot = |index: usize| Slot::new(u32::try_from(index).expect("a small index") + 1);
    let remove = Change::Remove { slot: slot(other) };

    for token in [None, Some("a guess")] {
        let client = AdminClient::connect(&service.replicas[leader_index].client_address(), token).expect("an address");
        assert_eq!(refused(client.change_members(remove, Epoch::FIRST).await).0, Code::Unauthenticated);
        assert_eq!(refused(client.join(&genesis, slot(leader_index)).await).0, Code::Unauthenticated);
    }
    let (code, message) = refused(admin(&service.replicas[other]).change_members(remove, Epoch::FIRST).await);
    let hint = format!(
        "{} is not the leader; ask {} at {}",
        slot(other),
        slot(leader_index),
        service.replicas[leader_index].client_address()
    );
    assert_eq!((code, message), (Code::FailedPrecondition, hint));

    let lead = admin(&service.replicas[leader_index]);
    let (code, message) = refused(lead.join(&Genesis { sessions_max: 7, ..genesis.clone() }, slot(leader_index)).await);
    assert_eq!(code, Code::FailedPrecondition);
    assert!(message.starts_with("this replica has another genesis for service"), "{message}");
    let (code, message) = refused(lead.join(&genesis, Slot::new(9)).await);
    assert_eq!(code, Code::FailedPrecondition);
    assert!(
        message.ends_with(&format!("is {} of its service; it refuses to become r9", slot(leader_index))),
        "{message}"
    );
    assert_eq!(lead.join(&genesis, slot(leader_index)).await, Ok(false), "the replica already has this slot");

    let unknown = refused_by_leader(&service, Change::Remove { slot: Slot::new(9) }, Epoch::FIRST).await;
    assert_eq!(unknown, (Code::FailedPrecondition, "r9 was never given to a replica".to_owned()));
    let (now, standby) = change(&service, Change::AddStandby { replica: ReplicaId::from_bytes([7; 16]) }).await;
    let now = now.configuration.epoch();
    let (code, message) = refused_by_leader(&service, Change::Promote { slot: standby }, now).await;
    assert_eq!(code, Code::FailedPrecondition);
    assert!(message.starts_with("r4 is not caught up: r4 must be running and replicating"), "{message}");

    service.replicas[other].kill();
    let third = slot((leader_index + 2) % 3);
    let without = eventually("the leader sees the killed voter as disconnected", || async {
        let status = service.replicas[leader(&service).await].status().await?;
        let missed = status.members.iter().any(|member| member.slot == slot(other) && !member.connected);
        missed.then_some(())
    });
    without.await;
    let (code, message) = refused_by_leader(&service, Change::Remove { slot: third }, now).await;
    assert_eq!(code, Code::FailedPrecondition);
    assert_eq!(
        message,
        format!(
            "without {third} only 1 caught-up voter would be left, and 2 are needed; restore the other voters, or add \
             and promote a new replica first; see `lockstep members list`"
        )
    );
    assert_eq!(change(&service, Change::Remove { slot: standby }).await.1, standby);
}

#[tokio::test]
async fn concurrent_identical_changes_apply_once() {
    let mut service = Service::bootstrapped(3).await;
    let leader_index = service.leader().await;
    let lead = admin(&service.replicas[leader_index]);
    let add = Change::AddStandby { replica: ReplicaId::from_bytes([7; 16]) };
    let asked = futures::future::join_all((0..4).map(|_| lead.change_members(add, Epoch::FIRST))).await;
    for made in asked {
        let (membership, slot) = made.expect("an identical change succeeds");
        assert_eq!((slot, membership.configuration.epoch().get(), membership.settled), (Slot::new(4), 2, true));
    }
}

#[tokio::test]
async fn stale_epoch_is_refused_unless_change_is_in_effect() {
    let mut service = Service::bootstrapped(3).await;
    let leader_index = service.leader().await;
    let lead = admin(&service.replicas[leader_index]);
    let add = Change::AddStandby { replica: ReplicaId::from_bytes([7; 16]) };
    let (membership, standby) = lead.change_members(add, Epoch::FIRST).await.expect("the epoch is current");
    // This request was prepared before the first change and arrives after it.
    let late = Change::Remove { slot: Slot::new(u32::try_from((leader_index + 1) % 3).expect("a small index") + 1) };
    let (code, message) = refused(lead.change_members(late, Epoch::FIRST).await);
    let expected = "the change expects membership epoch e1, but the current epoch is e2; see `lockstep members list`, \
                    then retry if the change is still needed";
    assert_eq!((code, message.as_str()), (Code::FailedPrecondition, expected));
    assert_eq!(lead.change_members(add, Epoch::FIRST).await, Ok((membership.clone(), standby)));
    let status = service.replicas[leader_index].status().await.and_then(|status| status.membership);
    assert_eq!(status.map(|now| now.configuration), Some(membership.configuration));
}

#[tokio::test]
async fn last_voter_is_not_removed() {
    let service = Service::bootstrapped(1).await;
    let (code, message) =
        refused(admin(&service.replicas[0]).change_members(Change::Remove { slot: Slot::new(1) }, Epoch::FIRST).await);
    let expected = "r1 is the last voter; add and promote another replica first".to_owned();
    assert_eq!((code, message), (Code::FailedPrecondition, expected));
}

#[tokio::test]
async fn transfer_to_a_standby_is_refused() {
    let service = Service::bootstrapped(1).await;
    let replica = ReplicaId::from_bytes([7; 16]);
    let (_, slot) = change(&service, Change::AddStandby { replica }).await;
    let (code, message) = refused(admin(&service.replicas[0]).hand_over(Some(replica)).await);
    assert_eq!(code, Code::FailedPrecondition);
    assert!(message.starts_with(&format!("{slot} is a standby and cannot lead; promote it first")), "{message}");
}
