//! The functions that version 0.3.0 of the world adds.

use lockstep_guests::{application_with_deadlines, application_with_responses};
use lockstep_types::attempt::{Conclusion, Effect};
use lockstep_types::control::Control;
use lockstep_types::outbox::{Declaration, Destination, HttpResponse, Message};
use lockstep_types::{FailureCode, FeatureLevel};

use crate::support::{Service, failed};

/// Returns a service that records attempts, and two messages that it has sent.
fn with_messages(file: &[u8]) -> (Service, Vec<Message>) {
    let mut service = Service::running(file);
    let declaration = Declaration::new(vec![Destination::new("pay", false)], Vec::new());
    service.sandbox.raise_level(FeatureLevel::DEADLINES);
    service.sandbox.control(&Control::Declare(declaration)).unwrap();
    assert_eq!(["send pay - - a", "send pay - - b"].map(|request| service.call(request).unwrap()), ["1", "2"]);
    let sent = service.sandbox.ready_messages();
    (service, sent)
}

fn events(service: &Service) -> Vec<bytes::Bytes> {
    service.sandbox.executor().view().events_after(0).unwrap().map(|event| event.payload).collect()
}

/// Refuses both messages, the second one after an attempt that may have acted.
fn refused(file: &[u8]) -> Service {
    let (mut service, sent) = with_messages(file);
    service.sandbox.attempt(&sent[1], Effect::Possible, Conclusion::Retry("lost".into())).unwrap();
    for message in &sent {
        let response = HttpResponse::new(403, vec![("a".into(), "b".into())], "no");
        service.sandbox.attempt(message, Effect::None, Conclusion::Refusal(response)).unwrap();
    }
    service
}

const HIDING: &str = "2 0 status 403, but an earlier attempt may have acted";

#[test]
fn failure_comes_with_its_details_and_its_last_response() {
    let mut service = refused(&application_with_deadlines());
    assert_eq!(events(&service), ["1 no 1 0 403", "1 403 no", "1 no 2 1 403", HIDING]);
    assert_eq!(service.call("details").unwrap(), "ok 0 0 0");
}

#[test]
fn earlier_world_gets_a_failure_without_the_last_response() {
    assert_eq!(events(&refused(&application_with_responses())), ["1 no", "1 403 no", "0 ", HIDING]);
}

#[test]
fn deadline_and_cancellation_fail_a_message_in_a_later_call() {
    let (mut service, _) = with_messages(&application_with_deadlines());
    for request in ["deadline 1 50", "deadline 1 90", "stop 2", "stop 7"] {
        assert_eq!(service.query(request), failed(FailureCode::ReadOnly));
        assert_eq!(service.call(request).unwrap(), "ok");
    }
    assert!(events(&service).is_empty());
    service.sandbox.advance(49);
    assert_eq!(events(&service), ["0  0 0 0", "2 0 the machine cancelled the message"]);
    service.sandbox.advance(1);
    assert_eq!(events(&service)[2..], ["0  0 0 0", "1 0 the deadline of the message has passed"]);
}
