//! Tests of the failover and the retries of `ServiceAdmin`, against a fake service over real gRPC.

use std::sync::Arc;
use std::time::Duration;

use lockstep_client::{AdminErrorKind, ClientError, ClientOptions, Code, ServiceAdmin, ServiceAdminError};
use lockstep_types::{Change, Epoch, Slot};

use crate::fake::{Replica, Service, TOKEN, genesis, replica_id};

/// Long enough that a test which waits for it has failed.
const LONG_TIMEOUT: Duration = Duration::from_secs(600);

fn start(count: u8) -> (Arc<Service>, Vec<Replica>) {
    let service = Service::new(genesis());
    let replicas = (0..count).map(|index| Replica::start(&service, index)).collect();
    (service, replicas)
}

fn admin(replicas: &[Replica], timeout: Duration) -> ServiceAdmin {
    let options = ClientOptions::new(replicas.iter().map(|replica| replica.address.to_string()));
    ServiceAdmin::connect(options.with_timeout(timeout), Some(TOKEN)).unwrap()
}

fn refuse(replica: &Replica, code: Code, times: usize) {
    *replica.faults.admin_refusals.lock().unwrap() = vec![code; times];
}

fn refusals_left(replica: &Replica) -> usize {
    replica.faults.admin_refusals.lock().unwrap().len()
}

/// Makes each call that any replica accepts, and returns the kinds of their errors.
async fn each_call(admin: &ServiceAdmin, before_each: impl Fn()) -> [Option<AdminErrorKind>; 2] {
    before_each();
    let quota = admin.set_quota(None).await.err();
    before_each();
    let snapshot = admin.take_snapshot().await.err();
    [quota, snapshot].map(|error| error.map(|error| error.kind()))
}

#[tokio::test]
async fn temporary_refusal_is_repeated() {
    let (_, replicas) = start(1);
    let admin = admin(&replicas, LONG_TIMEOUT);
    for code in [Code::Unavailable, Code::ResourceExhausted, Code::DeadlineExceeded] {
        assert_eq!(each_call(&admin, || refuse(&replicas[0], code, 2)).await, [None; 2], "{code}");
        assert_eq!(refusals_left(&replicas[0]), 0);
    }
}

#[tokio::test]
async fn final_refusal_goes_to_no_other_replica() {
    let (_, replicas) = start(2);
    let admin = admin(&replicas, LONG_TIMEOUT);
    for (code, kind) in [
        (Code::Unauthenticated, AdminErrorKind::Denied),
        (Code::PermissionDenied, AdminErrorKind::Denied),
        (Code::InvalidArgument, AdminErrorKind::Refused),
        (Code::FailedPrecondition, AdminErrorKind::Refused),
        (Code::Aborted, AdminErrorKind::Refused),
    ] {
        assert_eq!(each_call(&admin, || refuse(&replicas[0], code, 1)).await, [Some(kind); 2], "{code}");
    }
}

#[tokio::test]
async fn old_replica_is_passed_over_but_not_asked_again() {
    let (_, replicas) = start(2);
    refuse(&replicas[0], Code::Unimplemented, 1);
    assert_eq!(admin(&replicas, LONG_TIMEOUT).set_quota(None).await, Ok(()));

    replicas.iter().for_each(|replica| refuse(replica, Code::Unimplemented, 1));
    let error = admin(&replicas, LONG_TIMEOUT).set_quota(None).await.unwrap_err();
    assert_eq!(error.kind(), AdminErrorKind::Unsupported);
}

#[tokio::test]
async fn next_call_starts_at_the_replica_that_took_the_last() {
    let (_, replicas) = start(2);
    let admin = admin(&replicas, LONG_TIMEOUT);
    refuse(&replicas[0], Code::Unavailable, 2);
    assert_eq!(each_call(&admin, || {}).await, [None; 2]);
    assert_eq!(refusals_left(&replicas[0]), 1);
}

#[tokio::test]
async fn timeout_names_each_replica_once() {
    let (_, mut replicas) = start(2);
    replicas[0].kill();
    refuse(&replicas[1], Code::Unavailable, 1_000);
    let error = admin(&replicas, Duration::from_secs(2)).take_snapshot().await.unwrap_err();
    assert!(matches!(&error, ServiceAdminError::NoReplica { errors, .. } if errors.len() == 2), "{error}");
    assert_eq!(error.kind(), AdminErrorKind::Unavailable);
    assert!(error.to_string().ends_with(&format!("{} (injected refusal)", replicas[1].address)), "{error}");
}

#[tokio::test]
async fn without_retries_each_replica_is_asked_once() {
    let (_, replicas) = start(2);
    replicas.iter().for_each(|replica| refuse(replica, Code::Unavailable, 2));
    let error = admin(&replicas, LONG_TIMEOUT).without_retries().set_quota(None).await.unwrap_err();
    assert_eq!(error.kind(), AdminErrorKind::Unavailable);
    assert_eq!(replicas.iter().map(refusals_left).collect::<Vec<_>>(), [1, 1]);
}

#[tokio::test]
async fn membership_change_is_refused_only_by_the_leader() {
    let (service, replicas) = start(2);
    *service.leader.lock().unwrap() = replicas[0].address.to_string();
    let change = Change::AddStandby { replica: replica_id(7) };

    // The client knows only the follower, which names the leader.
    refuse(&replicas[1], Code::FailedPrecondition, 1_000);
    let through_follower = admin(&replicas[1..], LONG_TIMEOUT);
    let (membership, slot) = through_follower.change_members(change, Epoch::FIRST).await.unwrap();
    assert_eq!(membership.configuration.slot_of(replica_id(7)), Some(slot));

    let impossible = Change::Promote { slot: Slot::new(9) };
    let error = through_follower.change_members(impossible, Epoch::FIRST).await.unwrap_err();
    assert_eq!(error.kind(), AdminErrorKind::Refused);

    let confined = admin(&replicas[1..], LONG_TIMEOUT).without_retries();
    for _ in 0..2 {
        let error = confined.change_members(change, Epoch::FIRST).await.unwrap_err();
        assert_eq!(error.kind(), AdminErrorKind::Unavailable, "the token goes to no other address");
    }
}

#[tokio::test]
async fn statuses_are_those_of_the_replicas_that_respond() {
    let (_, mut replicas) = start(3);
    replicas[1].kill();
    let reports = admin(&replicas, LONG_TIMEOUT).status_reports().await.unwrap();
    let responding: Vec<_> = reports.iter().map(|report| report.status.replica).collect();
    assert_eq!(responding, [replica_id(0), replica_id(2)]);

    let error = admin(&replicas[1..2], Duration::from_millis(300)).status_reports().await.unwrap_err();
    assert_eq!(error.kind(), AdminErrorKind::Unavailable);
}

#[tokio::test]
async fn bad_endpoints_fail_at_once() {
    let options = |endpoints: &[&str]| ClientOptions::new(endpoints.iter().copied()).with_timeout(LONG_TIMEOUT);
    assert_eq!(ServiceAdmin::connect(options(&[]), None).unwrap_err(), ClientError::NoEndpoint);

    let admin = ServiceAdmin::connect(options(&["no-port"]), Some(TOKEN)).unwrap();
    assert_eq!(admin.set_quota(None).await.unwrap_err().kind(), AdminErrorKind::Other);
    assert!(!format!("{admin:?}").contains(TOKEN));
}
