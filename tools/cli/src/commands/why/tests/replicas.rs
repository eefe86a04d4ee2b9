//! Tests of the findings from replica statuses.

use lockstep_client::{Divergence, Membership, NotReadyCode, Role, SnapshotFetch, StateDoubt, Warning, WarningKind};
use lockstep_types::{Change, Configuration, Height, ServiceId, Slot};
use serde_json::json;

use super::super::finding::{Reason, Severity};
use super::super::local::{LocalService, ReplicaFiles};
use super::super::{Context, of_replicas};
use super::{context, first, genesis, id, local, replica, unreachable, with, with_standby};
use crate::view::Row;

#[test]
fn healthy_replicas_have_no_findings() {
    let diagnosis = local(&[replica(1), replica(2), replica(3)]);
    assert_eq!((diagnosis.findings.len(), diagnosis.fine), (0, true));
    assert_eq!(diagnosis.text(), "kv has no known problems\n");
}

#[test]
fn unreachable_voter_is_not_replaced_while_another_recovers_its_log() {
    let mut recovering = replica(2);
    recovering.not_ready_code = Some(NotReadyCode::RecoveringLog);
    recovering.response.as_mut().expect("a status").not_ready = Some("its log was damaged".to_owned());
    let diagnosis = local(&[replica(1), recovering, unreachable(3)]);
    assert_eq!(first(&diagnosis, Severity::Wrong, Reason::ReplicaSilent).next, "restart it with its data");
}

#[test]
fn one_unreachable_voter_is_reported_with_advice() {
    let diagnosis = local(&[replica(1), replica(2), unreachable(3)]);
    let finding = first(&diagnosis, Severity::Wrong, Reason::ReplicaSilent);
    assert_eq!(finding.message, "voter r3 is unreachable: connection refused");
    assert_eq!(finding.command, None, "removing a voter must not be the first step");
    let expected = "\
kv is available, but has 1 problem

1. r3 (kv-2.kv-peers.apps.svc:7400): voter r3 is unreachable: connection refused
   next: restart it with its data; only if the data is lost, start it with an empty directory, add it with `lockstep \
members add kv-2.kv-peers.apps.svc:7400 --voter`, then remove the old member with `lockstep members remove r3`
";
    assert_eq!(diagnosis.text(), expected);
}

#[test]
fn quorum_loss_is_reported_first() {
    let diagnosis = local(&[with(1, |status| status.role = Role::Candidate), unreachable(2), unreachable(3)]);
    let finding = first(&diagnosis, Severity::Down, Reason::QuorumLost);
    assert_eq!(finding.message, "1 of 3 voters reachable, but a quorum is 2; reads and writes are blocked");
    assert_eq!(diagnosis.findings.len(), 3);
    assert!(!diagnosis.text().contains("members remove"), "replacement needs a quorum");
    assert!(diagnosis.text().starts_with("kv is unavailable\n\n1. kv: 1 of 3 voters"));
}

#[test]
fn missing_leader_is_reported_once() {
    let row = |slot| {
        with(slot, |status| {
            status.role = Role::Candidate;
            status.leader = None;
            status.not_ready = Some("has no leader".to_owned());
        })
    };
    let diagnosis = local(&[row(1), row(2), row(3)]);
    first(&diagnosis, Severity::Down, Reason::NoLeader);
    assert_eq!(diagnosis.findings.len(), 1, "{}", diagnosis.text());
}

#[test]
fn damaged_logs_that_block_an_election_are_named() {
    let candidate = |slot, why: &str| {
        with(slot, |status| {
            status.role = Role::Candidate;
            status.leader = None;
            status.not_ready = Some(why.to_owned());
        })
    };
    let intact = |slot| candidate(slot, "has no leader");
    let damaged =
        |slot| candidate(slot, "its log was damaged; it does not vote until it has recovered the missing blocks");
    let finding = |rows: &[Row]| first(&local(rows), Severity::Down, Reason::NoLeader);
    let one = finding(&[intact(1), damaged(2), unreachable(3)]);
    assert!(one.message.contains("the log of r2") && one.next.contains("start the unreachable voters"), "{one:?}");
    let two = finding(&[intact(1), damaged(2), damaged(3)]);
    assert!(two.message.contains("the logs of r2") && two.next.contains("runbooks.md"), "{two:?}");
    let transient = finding(&[intact(1), intact(2), damaged(3)]);
    assert!(transient.next.starts_with("an election normally takes"), "{transient:?}");
}

#[test]
fn removed_local_replica_gets_replacement_commands() {
    let removed = |row: Row| {
        let configuration = genesis().configuration().apply(&Change::Remove { slot: Slot::new(3) }).expect("a voter");
        let membership = Membership { configuration, height: Height::ZERO, settled: true };
        let status = row.response.expect("a reachable replica");
        Row { response: Ok(lockstep_client::ReplicaStatus { membership: Some(membership), ..status }), ..row }
    };
    let rows = [removed(replica(1)), removed(replica(2)), removed(replica(3))];
    let diagnose = |context: &Context| first(&of_replicas(&rows, context), Severity::Wrong, Reason::Removed);
    let remote = context(false);
    assert_eq!(diagnose(&remote).command, None);
    let place = ReplicaFiles { address: "127.0.0.1:7420".to_owned(), data: "/nowhere/r3".into(), failed: None };
    let local_service = LocalService {
        token: Some("/nowhere/admin-token".into()),
        replicas: [(id(3), place)].into(),
        wanted_code: None,
    };
    let command = diagnose(&Context { local_service, ..remote }).command.expect("commands");
    assert!(command.starts_with("mv /nowhere/r3 /nowhere/r3.old &&\nlockstep members add "), "{command}");
}

#[test]
fn unreachable_service_lists_what_was_tried() {
    let finding = first(&local(&[unreachable(1)]), Severity::Down, Reason::NoAnswer);
    assert!(finding.message.contains("(connection refused)") && finding.next.contains("--endpoints"), "{finding:?}");
    first(&local(&[]), Severity::Down, Reason::NoAnswer);
}

#[test]
fn replicas_without_genesis_are_reported() {
    let empty = |slot| {
        with(slot, |status| {
            *status = lockstep_client::ReplicaStatus::unborn(id(slot), 1);
        })
    };
    first(&local(&[empty(1), empty(2)]), Severity::Down, Reason::NoGenesis);
    let finding =
        first(&local(&[replica(1), replica(2), replica(3), empty(7)]), Severity::Wrong, Reason::ReplicaUnborn);
    assert_eq!(finding.command.as_deref(), Some("lockstep members list"));
}

#[test]
fn loading_replicas_count_as_bootstrapped() {
    let loading = |slot| {
        with(slot, |status| {
            let genesis = Some(genesis());
            *status = lockstep_client::ReplicaStatus { genesis, ..lockstep_client::ReplicaStatus::unborn(id(slot), 2) };
        })
    };
    let finding = first(&local(&[loading(1), loading(2), loading(3)]), Severity::Down, Reason::NoLeader);
    assert_eq!(finding.message, "no replica is serving yet: 3 of 3 reachable replicas are loading their logs");
}

#[test]
fn lost_fault_tolerance_is_reported_without_operator() {
    let only = |has_operator| {
        let row = with(1, |status| {
            let removed = |members: Configuration, slot| {
                members.apply(&Change::Remove { slot: Slot::new(slot) }).expect("a valid change")
            };
            let configuration = [2, 3].into_iter().fold(genesis().configuration(), removed);
            status.genesis = Some(genesis());
            status.membership = Some(Membership { configuration, height: Height::ZERO, settled: true });
        });
        of_replicas(&[row], &context(has_operator))
    };
    let finding = first(&only(false), Severity::Wrong, Reason::FewVoters);
    assert_eq!(
        finding.message,
        "only 1 of the original 3 voters remains, so the number of tolerated failures is 0 instead of 1"
    );
    assert!(only(true).findings.iter().all(|finding| finding.reason != Reason::FewVoters));
}

fn divergence(doubt: StateDoubt) -> Option<Divergence> {
    let text = "is fenced: its state differs from that of a quorum at block 57, key \"a\"".to_owned();
    Some(Divergence { doubt, block: Height::new(57), exact: true, key: None, witness: None, text })
}

#[test]
fn divergence_is_classified_by_its_state() {
    for (state, severity, reason) in [
        (StateDoubt::Fenced, Severity::Wrong, Reason::StateFenced),
        (StateDoubt::FencedAgain, Severity::Wrong, Reason::NotDeterministic),
        (StateDoubt::Open, Severity::Down, Reason::StateInDoubt),
        (StateDoubt::OpenAgain, Severity::Down, Reason::StateInDoubt),
    ] {
        let row = with(2, |status| {
            status.divergence = divergence(state);
            status.not_ready = Some("is fenced".to_owned());
        });
        let diagnosis = local(&[replica(1), row, replica(3)]);
        assert!(first(&diagnosis, severity, reason).message.contains("block 57"));
        assert_eq!(diagnosis.findings.len(), 1, "{}", diagnosis.text());
    }
    let over = with(2, |status| status.divergence = divergence(StateDoubt::Over));
    assert!(local(&[replica(1), over, replica(3)]).findings.is_empty());
}

#[test]
fn full_disk_is_told_apart_from_other_storage_errors() {
    let diagnose = |error: &str| {
        let error = error.to_owned();
        local(&[replica(1), with(2, |status| status.snapshots.trouble = Some(error)), replica(3)])
    };
    first(&diagnose("no peer serves snapshot 24"), Severity::Wrong, Reason::SnapshotTrouble);
    let full = "failed to write chunk-7: No space left on device (os error 28)";
    assert!(first(&diagnose(full), Severity::Wrong, Reason::DiskFull).next.contains("free up space"));
    let nearly = "chunk-7 is not written: 9437184 bytes are free on the disk, of which 16777216 are kept for the log";
    first(&diagnose(nearly), Severity::Wrong, Reason::DiskFull);
}

#[test]
fn member_without_contact_to_a_working_leader_is_a_problem() {
    let known = |status: &mut lockstep_client::ReplicaStatus| {
        status.membership = Some(Membership { configuration: with_standby(), height: Height::new(9), settled: true });
    };
    for (slot, code, member) in [(4, NotReadyCode::Joining, "standby"), (3, NotReadyCode::NoLeader, "replica")] {
        let mut rows = [with(1, known), replica(2), replica(3), with(4, known)];
        let cut_off = with(slot, |status| {
            (status.leader, status.leader_head, status.not_ready) = (None, None, Some("is not ready".to_owned()));
        });
        rows[usize::from(slot) - 1] = Row { not_ready_code: Some(code), ..cut_off };
        let diagnosis = local(&rows);
        let finding = first(&diagnosis, Severity::Wrong, Reason::ReplicaNotReady);
        assert!(
            finding.message.starts_with(&format!("the {member} is not connected to the leader, r1")),
            "{finding:?}"
        );
    }
}

#[test]
fn degraded_replica_gets_one_finding_with_its_cause() {
    for (kind, code, advice) in [
        (WarningKind::OneWayLink, NotReadyCode::NoLeader, "the leader's peer port"),
        (WarningKind::SlowExecution, NotReadyCode::Lagging, "CPU"),
        (WarningKind::SlowLink, NotReadyCode::Lagging, "the network of its node"),
    ] {
        let unready = with(3, |status| status.not_ready = Some("is degraded".to_owned()));
        let warnings = vec![Warning::new(kind, true, "is degraded".to_owned())];
        let diagnosis = local(&[replica(1), replica(2), Row { not_ready_code: Some(code), warnings, ..unready }]);
        let finding = first(&diagnosis, Severity::Wrong, Reason::ReplicaDegraded);
        assert!(finding.next.contains(advice), "{finding:?}");
        assert!(diagnosis.findings.iter().all(|finding| finding.reason != Reason::ReplicaNotReady), "{diagnosis:?}");
    }
}

#[test]
fn catching_up_is_only_a_note() {
    let known = |status: &mut lockstep_client::ReplicaStatus| {
        status.membership = Some(Membership { configuration: with_standby(), height: Height::new(9), settled: true });
    };
    let standby = with(4, |status| {
        known(status);
        status.leader_head = Some(status.applied.plus(300));
        status.not_ready = Some("is a standby".to_owned());
    });
    let diagnosis = local(&[with(1, known), replica(2), replica(3), standby]);
    let finding = first(&diagnosis, Severity::Note, Reason::CatchingUp);
    assert!(finding.message.contains("300 blocks behind") && finding.next.contains("members promote"), "{finding:?}");
    assert!(diagnosis.text().starts_with("kv has no known problems\n\nnote: r4"), "{}", diagnosis.text());

    let fetching = Some(SnapshotFetch { height: Height::new(25), chunks: 3, of: 12 });
    let row = with(3, |status| {
        status.snapshots.fetching = fetching;
        status.not_ready = Some("lags 900 blocks behind the leader".to_owned());
    });
    let diagnosis = local(&[replica(1), replica(2), row]);
    assert!(first(&diagnosis, Severity::Note, Reason::CatchingUp).message.contains("3 of 12 chunks"));
}

#[test]
fn lag_is_classified_by_its_size() {
    let behind = |blocks: u64, why: Option<&str>| {
        let why = why.map(str::to_owned);
        local(&[
            replica(1),
            replica(2),
            with(3, |status| {
                status.leader_head = Some(status.applied.plus(blocks));
                status.not_ready = why;
            }),
        ])
    };
    assert!(behind(5, None).findings.is_empty());
    first(&behind(5000, None), Severity::Wrong, Reason::ReplicaBehind);
    let late = behind(200, Some("lags 200 blocks behind the leader"));
    assert_eq!(
        first(&late, Severity::Wrong, Reason::ReplicaNotReady).message,
        "not ready: lags 200 blocks behind the leader"
    );
}

#[test]
fn retired_or_removed_replica_is_reported() {
    let retired = with(3, |status| status.retired = Some("rolled back from block 9 to block 5".to_owned()));
    let finding = first(&local(&[replica(1), replica(2), retired]), Severity::Wrong, Reason::Retired);
    assert!(finding.next.contains("empty directory"), "{finding:?}");
    let configuration = genesis().configuration().apply(&Change::Remove { slot: Slot::new(3) }).expect("a change");
    let now = Membership { configuration, height: Height::new(9), settled: true };
    let leader = with(1, |status| status.membership = Some(now));
    first(&local(&[leader, replica(2), replica(3)]), Severity::Wrong, Reason::Removed);
}

#[test]
fn mixed_services_and_releases_are_reported() {
    let other = with(3, |status| status.service = Some(ServiceId::from_bytes([8; 16])));
    first(&local(&[replica(1), replica(2), other]), Severity::Wrong, Reason::OtherService);
    let newer = with(3, |status| status.version = "1.3.0".to_owned());
    let finding = first(&local(&[replica(1), replica(2), newer]), Severity::Note, Reason::ReleasesDiffer);
    assert!(finding.message.ends_with("1.2.3, 1.3.0"), "{finding:?}");
}

#[test]
fn json_field_names_are_stable() {
    let value = serde_json::to_value(local(&[replica(1), replica(2), unreachable(3)])).expect("JSON");
    assert_eq!((&value["service"], &value["fine"]), (&json!("kv"), &json!(false)));
    let finding = &value["findings"][0];
    assert_eq!((&finding["severity"], &finding["reason"]), (&json!("wrong"), &json!("ReplicaSilent")));
    for field in ["about", "says", "next"] {
        assert!(finding[field].is_string(), "{field}: {finding}");
    }
    assert!(finding.get("command").is_none(), "{finding}");
}
