//! Tests of the advice at each stage of a replica's replacement.

use std::path::PathBuf;

use lockstep_client::{Membership, ReplicaStatus};
use lockstep_types::{Change, Configuration, Height, Slot};

use super::super::context::Context;
use super::super::finding::{Finding, Reason, Severity};
use super::super::local::{LocalService, ReplicaFiles};
use super::super::{Diagnosis, of_replicas};
use super::{context, first, genesis, id, replica, unreachable, with, with_standby};
use crate::view::Row;

const ADD: &str = "lockstep members add kv-2.kv-peers.apps.svc:7400 --voter --endpoints \
                   kv-0.kv-peers.apps.svc:7400,kv-1.kv-peers.apps.svc:7400";
const REMOVE: &str = "lockstep members remove r3 --endpoints kv-0.kv-peers.apps.svc:7400,kv-1.kv-peers.apps.svc:7400";

/// Returns a healthy replica that reports the given membership.
fn member_with(slot: u8, membership: &Configuration) -> Row {
    with(slot, |status| {
        status.genesis = Some(genesis());
        status.membership =
            Some(Membership { configuration: membership.clone(), height: Height::new(9), settled: true });
    })
}

/// Returns a new, empty replica at the address of r3.
fn blank() -> Row {
    let status = ReplicaStatus { version: "1.2.3".to_owned(), ..ReplicaStatus::unborn(id(7), 1) };
    Row { replica: Some(status.replica), response: Ok(status), ..replica(3) }
}

fn diagnose(has_operator: bool, membership: &Configuration, newcomer: Row) -> Diagnosis {
    of_replicas(
        &[member_with(1, membership), member_with(2, membership), unreachable(3), newcomer],
        &context(has_operator),
    )
}

/// Returns r4 at the address of r3. `membership` determines whether it votes.
fn fourth(membership: &Configuration) -> Row {
    let mut row = member_with(4, membership);
    row.address = replica(3).address;
    if let Ok(status) = &mut row.response {
        status.leader_head = Some(status.applied.plus(300));
        status.not_ready = Some("is a standby".to_owned());
    }
    row
}

fn with_fourth_voter() -> Configuration {
    with_standby().apply(&Change::Promote { slot: Slot::new(4) }).expect("a standby")
}

#[track_caller]
fn lost(diagnosis: &Diagnosis) -> Finding {
    let finding = first(diagnosis, Severity::Wrong, Reason::ReplicaSilent);
    assert_eq!(finding.about, "r3 (kv-2.kv-peers.apps.svc:7400)");
    finding
}

#[test]
fn empty_replacement_gets_add_and_remove_commands() {
    let diagnosis = diagnose(false, &genesis().configuration(), blank());
    let finding = lost(&diagnosis);
    assert!(finding.message.starts_with("voter r3 is lost: the replica at kv-2."), "{finding:?}");
    assert_eq!(finding.command, Some(format!("{ADD} &&\n{REMOVE}")));
    assert_eq!(diagnosis.findings.len(), 1, "the new replica has no finding of its own: {}", diagnosis.text());
    let lines = format!("\n         {ADD} &&\n         {REMOVE}\n");
    assert!(diagnosis.text().ends_with(&lines), "{}", diagnosis.text());
}

#[test]
fn standby_replacement_gets_the_remaining_steps() {
    let membership = with_standby();
    let finding = lost(&diagnose(false, &membership, fourth(&membership)));
    assert!(finding.message.ends_with("; its replacement r4 is still a standby, 300 blocks behind"), "{finding:?}");
    assert!(finding.next.starts_with("let r4 catch up, promote it, then remove r3"), "{finding:?}");
    assert_eq!(finding.command, Some(format!("{ADD} &&\n{REMOVE}")));
}

#[test]
fn promoted_replacement_gets_only_the_remove_command() {
    let membership = with_fourth_voter();
    let finding = lost(&diagnose(false, &membership, fourth(&membership)));
    assert_eq!(finding.next, "remove r3 to complete the replacement");
    let others = "kv-0.kv-peers.apps.svc:7400,kv-1.kv-peers.apps.svc:7400,kv-2.kv-peers.apps.svc:7400";
    assert_eq!(finding.command, Some(format!("lockstep members remove r3 --endpoints {others}")));
}

#[test]
fn operator_replacement_needs_no_command() {
    for (membership, newcomer) in [
        (genesis().configuration(), blank()),
        (with_standby(), fourth(&with_standby())),
        (with_fourth_voter(), fourth(&with_fourth_voter())),
    ] {
        let finding = first(&diagnose(true, &membership, newcomer), Severity::Wrong, Reason::ReplicaSilent);
        assert!(finding.next.starts_with("wait: ") && finding.next.ends_with("then removes r3"), "{finding:?}");
        assert_eq!((finding.about.as_str(), finding.command), ("kv-2", None));
    }
}

/// Returns the context of a service that `lockstep dev` runs on this machine.
fn local_context(failed: Option<&str>) -> Context {
    let (address, data) = (replica(3).address, PathBuf::from("/nowhere/r3"));
    let place = ReplicaFiles { address, data, failed: failed.map(str::to_owned) };
    let local_service = LocalService {
        token: Some(PathBuf::from("/nowhere/admin-token")),
        replicas: [(id(3), place)].into(),
        wanted_code: None,
    };
    Context { local_service, ..context(false) }
}

#[test]
fn failed_or_retired_replica_gets_its_directory_moved() {
    let token = "--admin-token-file /nowhere/admin-token";
    let commands = format!("mv /nowhere/r3 /nowhere/r3.old &&\n{ADD} {token} &&\n{REMOVE} {token}");
    let others = || [member_with(1, &genesis().configuration()), member_with(2, &genesis().configuration())];
    let [one, two] = others();
    let finding = lost(&of_replicas(&[one, two, unreachable(3)], &local_context(Some("log batch 6 is damaged"))));
    assert!(finding.message.ends_with("; last error in its log: log batch 6 is damaged"), "{finding:?}");
    assert_eq!(finding.command.as_ref(), Some(&commands));

    let [one, two] = others();
    let retired = with(3, |status| status.retired = Some("rolled back".to_owned()));
    let finding = first(&of_replicas(&[one, two, retired], &local_context(None)), Severity::Wrong, Reason::Retired);
    assert_eq!(finding.command, Some(commands));

    let [one, two] = others();
    let finding = lost(&of_replicas(&[one, two, unreachable(3)], &local_context(None)));
    assert_eq!(finding.command, None, "the replica may return with its data");
}
