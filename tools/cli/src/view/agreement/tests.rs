//! Tests of the agreement on synthetic statuses, one of which lies.

use lockstep_client::Usage;
use lockstep_types::{Change, FaultModel, ServiceId, Slot};

use super::*;
use crate::fixtures::{self, id, with};

fn genesis_of_four() -> Genesis {
    Genesis { fault_model: FaultModel::Byzantine, voters: (1..=4).map(id).collect(), ..fixtures::genesis() }
}

/// Returns four healthy replicas at height 30. Replica r1 leads.
pub(crate) fn healthy() -> Vec<Row> {
    let member = |number: u8| MemberStatus {
        replica: id(number),
        slot: Slot::new(number.into()),
        acknowledged: Height::new(30),
        connected: true,
        votes: true,
    };
    let complete = |status: &mut ReplicaStatus| {
        let configuration = genesis_of_four().configuration();
        status.membership = Some(Membership { configuration, height: Height::ZERO, settled: true });
        (status.genesis, status.members) = (Some(genesis_of_four()), (1..=4).map(member).collect());
    };
    (1..=4).map(|slot| Row { byzantine: true, ..with(slot, complete) }).collect()
}

/// Returns the reconciled rows of a service whose replica r4 lies.
pub(crate) fn with_liar(lie: impl FnOnce(&mut ReplicaStatus)) -> Vec<Row> {
    let mut rows = healthy();
    lie(rows[3].response.as_mut().expect("a reachable replica"));
    reconcile(&mut rows);
    rows
}

fn invent_member(status: &mut ReplicaStatus) {
    let membership = status.membership.as_mut().expect("a membership");
    membership.configuration = membership.configuration.apply(&Change::AddStandby { replica: id(9) }).expect("valid");
}

#[test]
fn one_replica_changes_neither_members_nor_leader_nor_head() {
    let rows = with_liar(|status| {
        invent_member(status);
        (status.role, status.leader, status.head) = (Role::Leader, Some(id(4)), Height::new(999));
        status.view.round = 99;
        status.members[1].connected = false;
        status.members[2].acknowledged = Height::new(999);
    });
    assert_eq!(require_membership(&rows).expect("three agree").configuration, genesis_of_four().configuration());
    let (_, leader) = view::leader(&rows).expect("a leader");
    assert_eq!((leader.replica, head(&rows)), (id(1), Some(Height::new(30))));
    assert!(leader.members.iter().all(|member| member.connected && member.acknowledged == Height::new(30)));
}

#[test]
fn removed_replica_does_not_second_a_faulty_voter() {
    let mut rows = healthy();
    rows.push(Row { byzantine: true, ..with(5, |status| status.genesis = Some(genesis_of_four())) });
    rows[3..].iter_mut().for_each(|row| row.response.as_mut().expect("a reachable replica").head = Height::new(999));
    reconcile(&mut rows);
    assert_eq!(head(&rows), Some(Height::new(30)));
}

#[test]
fn two_replicas_confirm_a_newer_membership() {
    let mut rows = healthy();
    rows[2..].iter_mut().for_each(|row| invent_member(row.response.as_mut().expect("a reachable replica")));
    reconcile(&mut rows);
    assert_eq!(require_membership(&rows).expect("two agree").configuration.epoch().get(), 2);
}

#[test]
fn single_replica_confirms_nothing() {
    let mut rows = healthy();
    rows.truncate(1);
    reconcile(&mut rows);
    assert!(require_membership(&rows).expect_err("one replica").to_string().contains("unconfirmed"));
    assert!(view::leader(&rows).is_none() && genesis(&rows).is_none() && head(&rows).is_none());
}

#[test]
fn replica_of_another_service_is_set_aside() {
    let rows = with_liar(|status| status.service = Some(ServiceId::from_bytes([1; 16])));
    assert_eq!(rows[3].response.as_ref().expect_err("discarded"), "it reports another genesis than the others");
    view::check_service_id(&rows, Some(genesis_of_four().service)).expect("the others agree");
}

#[test]
fn texts_of_a_replica_are_escaped() {
    let rows = with_liar(|status| status.not_ready = Some("x\n   next: \x1b[2J".to_owned()));
    assert_eq!(rows[3].status().and_then(|status| status.not_ready.as_deref()), Some(r"x\n   next: \u{1b}[2J"));
}

#[test]
fn one_replica_does_not_fill_the_quota() {
    let mut rows = healthy();
    for (row, state_bytes) in rows.iter_mut().zip([100, 101, 102, 1 << 40]) {
        let mut usage = Usage::default();
        (usage.state_bytes, usage.quota_bytes) = (state_bytes, Some(1 << 20));
        row.usage = Some(usage);
    }
    assert_eq!(crate::commands::quota::newest_usage(&rows).map(|usage| usage.state_bytes), Some(102));
}

#[test]
fn one_replica_neither_adds_an_address_nor_hides_a_member() {
    let mut rows = healthy();
    let home = rows[1].address.clone();
    let reports = AddressReports::from([
        ((id(2), home.clone()), [1, 2, 3].map(id).into()),
        ((id(2), rows[3].address.clone()), [id(4)].into()),
        ((id(9), "invented:7400".to_owned()), [id(4)].into()),
    ]);
    let addresses = addresses(&rows, &reports);
    assert_eq!(addresses, BTreeMap::from([(id(2), home.clone())]));
    rows[3].replica = Some(id(2));
    rows.reverse();
    drop_duplicates(&mut rows, &addresses);
    let claiming: Vec<&String> = rows.iter().filter(|row| row.replica == Some(id(2))).map(|row| &row.address).collect();
    assert_eq!(claiming, [&home]);
}

#[test]
fn two_of_seven_voters_confirm_neither_an_old_nor_an_invented_membership() {
    let seven = Genesis { voters: (1..=7).map(id).collect(), ..genesis_of_four() };
    for lie in [|_: &mut ReplicaStatus| {}, invent_member] {
        let mut rows = healthy();
        rows.truncate(2);
        for row in &mut rows {
            lie(row.response.as_mut().expect("a reachable replica"));
            row.byzantine = false;
            apply_certified_membership(row, seven.service, &History::new(&seven));
        }
        reconcile(&mut rows);
        assert!(require_membership(&rows).is_err() && liars_max(&rows) == 2);
    }
}

#[test]
fn membership_needs_a_certificate_however_many_report_it() {
    let (mut rows, genesis) = (healthy(), genesis_of_four());
    rows[2..].iter_mut().for_each(|row| invent_member(row.response.as_mut().expect("a reachable replica")));
    rows.iter_mut().for_each(|row| apply_certified_membership(row, genesis.service, &History::new(&genesis)));
    reconcile(&mut rows);
    assert_eq!(require_membership(&rows).expect("two voters").configuration, genesis.configuration());
}

#[test]
fn replica_that_denies_its_genesis_blocks_no_command() {
    let rows = with_liar(|status| (status.genesis, status.service) = (None, None));
    view::check_service_id(&rows, Some(genesis_of_four().service)).expect("the others agree");
    assert!(view::check_service_id(&rows, Some(ServiceId::from_bytes([1; 16]))).is_err());
}

#[test]
fn status_that_hides_a_higher_head_is_contested() {
    let mut rows = healthy();
    rows.insert(0, with(2, |status| status.head = Height::ZERO));
    drop_duplicates(&mut rows, &BTreeMap::new());
    assert_eq!(rows.iter().map(|row| row.is_contested).collect::<Vec<_>>(), [true, false, false, false]);
}
