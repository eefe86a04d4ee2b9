//! Tests of the not-ready code in status responses, including those of older and newer releases.

use lockstep_types::{NotReadyCode, ReplicaId};
use lockstep_wire::{ReplicaStatus, StatusReport, Warning, WarningKind, v1};
use prost::Message;

fn not_ready() -> ReplicaStatus {
    ReplicaStatus::unborn(ReplicaId::from_bytes([6; 16]), 1)
}

fn receive(response: v1::StatusResponse) -> StatusReport {
    v1::StatusResponse::decode(&response.encode_to_vec()[..]).unwrap().try_into().unwrap()
}

#[test]
fn every_code_round_trips() {
    let codes: Vec<_> = (0..).map_while(|number| v1::NotReadyCode::try_from(number).ok()).collect();
    assert_eq!(codes.last(), Some(&v1::NotReadyCode::ExecutionStalled));
    for code in codes {
        let report = StatusReport::new(not_ready(), Some(code.into()));
        let response = v1::StatusResponse::from(report.clone());
        assert_eq!(response.not_ready_code(), code);
        assert_eq!(receive(response), report);
    }
}

#[test]
fn ready_replica_has_no_code() {
    let ready = ReplicaStatus { not_ready: None, ..not_ready() };
    let response = v1::StatusResponse::from(StatusReport::new(ready.clone(), Some(NotReadyCode::Lagging)));
    assert_eq!(response.not_ready_code(), v1::NotReadyCode::Unspecified);

    let contradictory = v1::StatusResponse { not_ready_code: v1::NotReadyCode::Lagging.into(), ..response };
    assert_eq!(receive(contradictory), StatusReport::new(ready, None));
}

#[test]
fn status_from_a_release_without_codes_is_unknown() {
    // Field 1 (`replica_id`) and field 17 (`not_ready_reason`), encoded without this release's schema.
    let bytes = [&[0x0a, 16][..], &[6; 16], &[0x8a, 0x01, 18], b"has no genesis yet"].concat();
    let report = StatusReport::try_from(v1::StatusResponse::decode(&bytes[..]).unwrap()).unwrap();
    assert_eq!(report.status.not_ready.as_deref(), Some("has no genesis yet"));
    assert_eq!(report.not_ready_code, Some(NotReadyCode::Unknown));
}

#[test]
fn code_from_a_newer_release_is_unknown() {
    let response = v1::StatusResponse { not_ready_code: 1_000, ..not_ready().into() };
    assert_eq!(receive(response), StatusReport::new(not_ready(), Some(NotReadyCode::Unknown)));
}

#[test]
fn warnings_of_unknown_or_repeated_kinds_are_dropped() {
    let mut report = StatusReport::new(not_ready(), None);
    let warning = |kind: &WarningKind| Warning::new(*kind, true, kind.summary().to_owned());
    report.warnings = WarningKind::ALL.iter().map(warning).collect();
    let mut response = v1::StatusResponse::from(report.clone());
    response.warnings.extend(["disk", "later"].map(|kind| v1::Warning { kind: kind.to_owned(), ..Default::default() }));
    assert_eq!(StatusReport::try_from(response).expect("a status").warnings, report.warnings);
}
