//! The functions that version 0.2.0 of the world adds.

use lockstep_types::control::{Control, Inquiry};
use lockstep_types::outbox::{Declaration, Destination, HttpRequest, HttpResponse};
use lockstep_types::{Caller, CallerRole, CodeLimits, FailureCode};

use crate::support::{Service, failed};

fn application() -> Service {
    let mut service = Service::running(&lockstep_guests::application());
    let declaration = Declaration::new(vec![Destination::new("pay", false)], Vec::new());
    service.sandbox.control(&Control::Declare(declaration)).unwrap();
    service
}

fn events(service: &Service) -> Vec<bytes::Bytes> {
    service.sandbox.executor().view().events_after(0).unwrap().map(|event| event.payload).collect()
}

#[test]
fn guest_sees_its_caller() {
    let (mut service, zoe) = (application(), Caller::new("Zoë", CallerRole::Admin));
    assert_eq!(service.sandbox.call_as(&zoe, "caller").unwrap(), "Zoë admin");
    assert_eq!(service.sandbox.query_as(&zoe, "caller").unwrap(), "Zoë admin");
    assert_eq!(service.call("caller").unwrap(), " anonymous");
}

#[test]
fn answers_wait_for_code_that_can_handle_them() {
    let mut service = application();
    assert_eq!(service.call("header A b pay /charges - 12 euros").unwrap(), "1");
    assert_eq!(service.call("send pay - - ").unwrap(), "2");
    let sent = service.sandbox.ready_messages();
    assert_eq!(sent[0].request, HttpRequest::new("POST", "/charges", vec![("A".into(), "b".into())], "12 euros"));

    service.deploy(&lockstep_guests::probe(1), CodeLimits::default()).unwrap();
    let paid = HttpResponse::new(201, vec![("c".into(), "d".into())], "paid");
    service
        .sandbox
        .control(&Control::Answer(vec![sent[0].answer(Ok(paid)), sent[1].answer(Err("down".into()))]))
        .unwrap();
    let description = |service: &Service| service.sandbox.executor().view().inquire(&Inquiry::Description).unwrap();
    assert!(events(&service).is_empty() && description(&service).is_empty());

    service.deploy(&lockstep_guests::application(), CodeLimits::default()).unwrap();
    service.sandbox.advance(100);
    assert_eq!(events(&service), ["1 201 paid", "2 0 down"]);
    assert!(description(&service).starts_with(b"{\"calls\""));
}

#[test]
fn bad_message_fails_its_call_with_the_cause() {
    let mut service = application();
    let large = "x".repeat(300 << 10);
    for (request, cause) in [
        ("send mail - - ", "unknown destination \"mail\""),
        ("send pay /../admin - ", "segment"),
        ("header A b\r\nHost:c pay - - ", "line break"),
        (&format!("header A {large} pay - - "), "16 KiB"),
        (&format!("send pay - - {large}"), "256 KiB"),
        ("backfill a/b c", "its name"),
    ] {
        let failure = service.call(request).unwrap_err();
        assert!(failure.code == FailureCode::Trapped && failure.to_string().contains(cause), "{failure}");
    }
    assert_eq!(service.sandbox.call(&b"send \xff - - "[..]), failed(FailureCode::Trapped));
    assert_eq!(service.query("send pay - - "), failed(FailureCode::ReadOnly));
    assert_eq!(service.sandbox.ready_messages(), []);
}

#[test]
fn backfill_gets_each_entry_and_then_its_end() {
    let mut service = application();
    ["put a1 x", "put a2 y", "put b z", "backfill v2 a"].into_iter().for_each(|it| drop(service.call(it).unwrap()));
    service.sandbox.advance(1);
    assert_eq!(
        (service.query("scan a 9").unwrap(), events(&service)),
        ("a1=x v2;a2=y v2;b=z;".into(), vec!["v2".into()])
    );
}
