//! Compatibility tests for the client and admin messages, which every later release must decode. The
//! fixtures of peer messages are tested next to their decoder, in `lockstep-replica`.

use std::fmt::Debug;

use bytes::Bytes;
use lockstep_fixtures::Fixtures;
use lockstep_wire::v1::{self, refusal::Reason};
use prost::Message;

fn text(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn id(number: u8) -> Bytes {
    Bytes::from(vec![number; 16])
}

fn digest(number: u8) -> Bytes {
    Bytes::from(vec![number; 32])
}

fn check<M: Message + Default + PartialEq + Debug>(frozen: &Fixtures, name: &str, message: M) {
    frozen.check(name, &message, M::encode_to_vec, |bytes| M::decode(Bytes::from(bytes)).expect("a message"));
}

#[test]
fn v1_client_frames_decode() {
    use v1::request::Operation;
    let frozen = Fixtures::of("v1", "client");
    let session = Some(v1::SessionId { height: 300, index: 2 });
    let operations = [
        Operation::OpenSession(v1::OpenSession { nonce: id(3) }),
        Operation::CloseSession(v1::CloseSession { session }),
        Operation::Execute(v1::Execute { session, sequence: 5, acknowledged: 4, body: text("body") }),
        Operation::Resolve(v1::Resolve { session, sequence: 5 }),
        Operation::Plain(v1::Plain { body: text("body") }),
        Operation::Read(v1::Read { body: text("body") }),
    ];
    let request =
        |(id_, operation)| v1::Request { id: id_, service_id: id(9), timeout_ms: 5_000, operation: Some(operation) };
    let requests = (1..).zip(operations).map(request).collect();
    check(&frozen, "requests", v1::ClientFrame { requests });
    frozen.finish();
}

#[test]
fn v1_server_frames_decode() {
    use v1::response::Result;
    let frozen = Fixtures::of("v1", "server");
    let leader = || v1::LeaderHint { replica_id: id(1), address: "kv-0.kv-peers:7400".to_owned() };
    let results = [
        Result::SessionOpened(v1::SessionId { height: 300, index: 2 }),
        Result::SessionClosed(v1::Empty {}),
        Result::Reply(text("reply")),
        Result::Cancelled(v1::Empty {}),
        Result::GapExpected(3),
        Result::OverWindowLimit(64),
        Result::AlreadyAcknowledged(v1::Empty {}),
        Result::Evicted(v1::Empty {}),
        Result::Invalid("no such session was ever opened".to_owned()),
    ];
    let reasons = [
        Reason::Unspecified,
        Reason::NoLeader,
        Reason::LeaderLost,
        Reason::Overloaded,
        Reason::Deadline,
        Reason::NotStarted,
        Reason::WrongService,
        Reason::Stopping,
        Reason::Fenced,
    ];
    let refused = reasons.map(|reason| {
        Result::Refusal(v1::Refusal {
            reason: reason.into(),
            message: reason.as_str_name().to_lowercase(),
            never_proposed: true,
            leader: Some(leader()),
        })
    });
    let responses = (1..).zip(results.into_iter().chain(refused));
    let responses = responses.map(|(id, result)| v1::Response { id, result: Some(result) }).collect();
    check(&frozen, "responses", v1::ServerFrame { responses });
    let voters = vec![leader()];
    let standbys = vec![v1::LeaderHint { replica_id: id(4), address: String::new() }];
    check(
        &frozen,
        "locate-response",
        v1::LocateResponse { service_id: id(9), leader: Some(leader()), voters, standbys },
    );
    frozen.finish();
}

#[test]
fn v1_key_value_calls_decode() {
    use v1::transaction_operation::Operation;
    use v1::{compare, compare_and_set_request, operation_response};
    let frozen = Fixtures::of("v1", "key-value-call");
    let put = v1::PutRequest { key: text("key"), value: text("value") };
    let get = v1::GetRequest { key: text("key") };
    let delete = v1::DeleteRequest { key: text("key") };
    let got = v1::GetResponse { found: true, value: text("value"), version: 3 };
    check(&frozen, "put-request", put.clone());
    check(&frozen, "put-response", v1::PutResponse { version: 3 });
    check(&frozen, "get-request", get.clone());
    check(&frozen, "get-response", got.clone());
    check(&frozen, "delete-request", delete.clone());
    check(&frozen, "delete-response", v1::DeleteResponse { deleted: true });
    let compare_and_set =
        |expected| v1::CompareAndSetRequest { key: text("key"), value: text("value"), expected: Some(expected) };
    let expected = compare_and_set_request::Expected::ExpectedVersion(3);
    check(&frozen, "compare-and-set-version", compare_and_set(expected));
    let expected = compare_and_set_request::Expected::ExpectedValue(text("old"));
    check(&frozen, "compare-and-set-value", compare_and_set(expected));
    let expected = compare_and_set_request::Expected::ExpectedExists(v1::Empty {});
    check(&frozen, "compare-and-set-exists", compare_and_set(expected));
    let response = v1::CompareAndSetResponse { written: false, version: 3, value: text("found") };
    check(&frozen, "compare-and-set-response", response);
    let scan = v1::ScanRequest { start: text("pa"), end: text("pb"), prefix: text("p"), limit: 10, keys_only: true };
    check(&frozen, "scan-request", scan);
    let entries = vec![v1::Entry { key: text("key"), value: text("value"), version: 3 }];
    check(&frozen, "scan-response", v1::ScanResponse { entries, next: text("next") });
    let compare = |expected| v1::Compare { key: text("key"), expected: Some(expected) };
    let operation = |operation| v1::TransactionOperation { operation: Some(operation) };
    let transaction = v1::TransactionRequest {
        compares: vec![
            compare(compare::Expected::Version(3)),
            compare(compare::Expected::Value(text("old"))),
            compare(compare::Expected::Exists(true)),
        ],
        then: vec![operation(Operation::Put(put)), operation(Operation::Delete(delete))],
        otherwise: vec![operation(Operation::Get(get))],
    };
    check(&frozen, "transaction-request", transaction);
    let response = |response| v1::OperationResponse { response: Some(response) };
    let responses = vec![
        response(operation_response::Response::Put(v1::PutResponse { version: 3 })),
        response(operation_response::Response::Get(got)),
        response(operation_response::Response::Delete(v1::DeleteResponse { deleted: true })),
    ];
    check(&frozen, "transaction-response", v1::TransactionResponse { held: true, responses });
    frozen.finish();
}

#[test]
fn v1_admin_calls_decode() {
    use v1::change_members_request::Change;
    let frozen = Fixtures::of("v1", "admin");
    let membership = || v1::Membership { configuration: text("configuration"), height: 17, settled: true };
    let status = v1::StatusResponse {
        byzantine: None,
        tls: None,
        restore: None,
        warnings: Vec::new(),
        time_ms: None,
        replica_id: id(1),
        service_id: id(9),
        version: "0.1.0".to_owned(),
        boot: 2,
        role: v1::Role::Leader.into(),
        view_round: 4,
        view_leader_slot: 2,
        slot: 2,
        epoch: 3,
        leader_id: id(1),
        head: 17,
        committed: 16,
        applied: 15,
        leader_head: 18,
        leader_heard_ms: Some(0),
        ready: true,
        not_ready_reason: "no leader was heard".to_owned(),
        not_ready_code: v1::NotReadyCode::Unspecified.into(),
        machine: None,
        usage: None,
        connections: None,
        corruption: None,
        timer_failure: None,
        outbox: Default::default(),
        site: None,
        genesis: text("genesis"),
        members: vec![v1::Member { replica_id: id(1), slot: 2, acknowledged: 17, connected: true, standby: true }],
        digest: digest(5),
        state_machine: "KeyValue".to_owned(),
        uptime_ms: 61_000,
        snapshots: Some(v1::SnapshotsStatus {
            height: 12,
            agreed_height: 11,
            log_begins_above: 10,
            fetching: Some(v1::SnapshotFetch { height: 13, chunks: 3, of: 8 }),
            trouble: "no room".to_owned(),
            taken: 1,
            left_out: 2,
            installed: 3,
            install_failures: 4,
            chunks_served: 5,
        }),
        membership: Some(membership()),
        retired: "it forgot block 9".to_owned(),
        divergence: Some(v1::Divergence {
            doubt: v1::StateDoubt::DoubtFencedAgain.into(),
            block: 9,
            exact: true,
            key: Some(text("key")),
            witness_slot: Some(3),
            text: "block 9 differs".to_owned(),
        }),
    };
    check(&frozen, "status-response", status);
    check(&frozen, "genesis-request", v1::GenesisRequest { genesis: text("genesis") });
    check(&frozen, "genesis-response", v1::GenesisResponse { created: true });
    check(&frozen, "hand-over-request", v1::HandOverRequest { target: id(2) });
    check(&frozen, "hand-over-response", v1::HandOverResponse { leader_id: id(2) });
    check(&frozen, "join-request", v1::JoinRequest { genesis: text("genesis"), slot: 4 });
    check(&frozen, "join-response", v1::JoinResponse { created: true });
    let changes = [("add", Change::Add(id(4))), ("promote", Change::Promote(4)), ("remove", Change::Remove(1))];
    for (name, change) in changes {
        let request = v1::ChangeMembersRequest { change: Some(change), expected_epoch: 3 };
        check(&frozen, &format!("change-members-{name}"), request);
    }
    let response = v1::ChangeMembersResponse { membership: Some(membership()), slot: 4 };
    check(&frozen, "change-members-response", response);
    check(&frozen, "take-snapshot-response", v1::TakeSnapshotResponse { height: 17 });
    frozen.finish();
}

#[test]
fn v1_hello_decodes() {
    let frozen = Fixtures::of("v1", "hello");
    let view = |round| Some(v1::View { round, leader_slot: 2 });
    let hello = v1::PeerHello {
        protocol_version: 1,
        service_id: id(9),
        replica_id: id(1),
        boot: 2,
        client_address: "kv-0.kv-peers:7400".to_owned(),
        slot: 2,
        epoch: 3,
        peer_address: "kv-0.kv-peers:7401".to_owned(),
        start: 99,
        holds: Some(v1::Mark { view: view(4), height: 17, promised: view(5) }),
        ..Default::default()
    };
    check(&frozen, "first-frame", v1::PeerFrame { hello: Some(hello), messages: Vec::new() });
    frozen.finish();
}

/// The signed values inside these messages have fixtures of their own.
#[test]
fn v4_envelopes_decode() {
    use v1::submit_response::{Hint, Result as Answer};
    let frozen = Fixtures::of("v4", "envelope");
    let response = |answer| v1::SubmitResponse { id: 6, result: Some(answer), recalled: Vec::new() };
    let changes = || vec![text("first"), text("second")];
    check(&frozen, "submit", v1::SubmitRequest { id: 6, service_id: id(9), timeout_ms: 500, frame: text("frame") });
    check(&frozen, "receipt", response(Answer::Receipt(text("receipt"))));
    for (name, hint) in [
        ("hint-invalid", Hint::Invalid),
        ("hint-unauthorized", Hint::Unauthorized),
        ("hint-overloaded", Hint::Overloaded),
        ("hint-unavailable", Hint::Unavailable),
        ("hint-deadline", Hint::Deadline),
        ("hint-wrong-service", Hint::WrongService),
    ] {
        check(&frozen, name, response(Answer::Hint(hint.into())));
    }
    check(&frozen, "get-epochs", v1::GetEpochsRequest { epoch: 3 });
    check(&frozen, "epochs", v1::GetEpochsResponse { changes: changes() });
    check(&frozen, "get-blocks", v1::GetBlocksRequest { after: 11 });
    check(&frozen, "blocks", v1::GetBlocksResponse { blocks: vec![text("block")], base: 9, head: 17 });
    check(&frozen, "status", v1::ByzantineStatus { round: 2, evidence: vec![text("evidence")] });
    check(&frozen, "epoch-page", v1::EpochPage { service_id: id(9), epoch: 3, changes: changes() });
    let message = Some(v1::peer_message::Message::Byzantine(text("message")));
    check(&frozen, "peer-message", v1::PeerMessage { epoch: 3, message });
    frozen.finish();
}

#[test]
fn v7_announcement_decodes() {
    let result = Some(v1::submit_response::Result::Epoch(3));
    let frozen = Fixtures::of("v7", "envelope");
    check(&frozen, "announcement", v1::SubmitResponse { result, ..Default::default() });
    frozen.finish();
}
