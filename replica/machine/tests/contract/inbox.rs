//! A message from another service has its effect once, however late a copy arrives.

use lockstep_machine::Sandbox;
use lockstep_types::control::Control;
use lockstep_types::outbox::{DeliveryKey, Stream};
use lockstep_types::{Caller, CallerRole, FailureCode, Outcome};

use crate::outbox::{application, restart};
use crate::quota::set_quota;
use crate::renumbering::restore;
use crate::script::{LEVEL_5, contents, failed, keyed, replied, service};

pub fn deliver(service: &mut Sandbox, caller: &str, id: u64, script: &str) -> Outcome {
    let command = keyed(&DeliveryKey::new(Stream::default(), id, Some(3)).to_string(), script);
    service.encoded_block(&[Caller::new(caller, CallerRole::Write).wrap(command.encode())]).outcomes.remove(0)
}

pub fn assign(caller: &str) -> Control {
    Control::AssignSender(Stream::default(), Caller::new(caller, CallerRole::Write).digest())
}

#[test]
fn result_outlasts_an_outage_and_a_restore() {
    let mut service = application();
    assert_eq!(deliver(&mut service, "shop", 5, "count"), replied("1"));
    service.advance(30 * 86_400_000);
    assert_eq!(deliver(&mut restore(&service, 0), "shop", 5, "count"), replied("1"));
}

#[test]
fn lane_keeps_one_result_and_refuses_earlier_messages() {
    let mut service = application();
    deliver(&mut service, "shop", 1, "count");
    let size = service.executor().stats().state_bytes;
    assert_eq!(deliver(&mut service, "shop", 9, "count"), replied("2"));
    restart(&mut service);
    assert_eq!(deliver(&mut service, "shop", 1, "count"), failed(FailureCode::KeyReused));
    assert_eq!(service.executor().stats().state_bytes, size);
    service.control(&Control::ForgetSender(Stream::default())).unwrap();
    restart(&mut service);
    assert_eq!(service.executor().stats().state_bytes, service.executor().store().bytes());
}

#[test]
fn another_caller_can_neither_repeat_a_message_nor_block_its_lane() {
    let mut service = application();
    assert_eq!(deliver(&mut service, "shop", 1, "count"), replied("1"));
    for id in [1, u64::MAX] {
        let outcome = deliver(&mut service, "other", id, "count");
        assert!(matches!(outcome, Outcome::Failed { failure } if failure.code == FailureCode::NotAuthorized));
    }
    assert_eq!(deliver(&mut service, "shop", 2, "count"), replied("2"));
}

#[test]
fn admin_takes_a_sender_from_a_caller_that_came_first() {
    let mut service = application();
    deliver(&mut service, "other", u64::MAX, "fail");
    // The second assignment must keep the result.
    for _ in 0..2 {
        service.control(&assign("shop")).unwrap();
        restart(&mut service);
        deliver(&mut service, "other", u64::MAX, "count");
        assert_eq!(deliver(&mut service, "shop", 1, "count"), replied("1"));
    }
}

#[test]
fn message_waits_until_its_result_fits_the_quota() {
    let mut service = application();
    service.block(&[set_quota(2_000)]);
    assert_eq!(deliver(&mut service, "shop", 1, "put a 1;reply 2000"), failed(FailureCode::QuotaExceeded));
    assert_eq!(contents(&service), "");
    service.block(&[set_quota(3_000)]);
    assert_eq!(deliver(&mut service, "shop", 1, "put a 1;reply 2000"), replied(&"x".repeat(2_000)));
}

#[test]
fn one_caller_cannot_fill_the_state_with_senders() {
    let mut service = application();
    let mut is_taken = |caller: &str, stream: u8| {
        let command = keyed(&DeliveryKey::new(Stream::from_bytes([stream; _]), 1, Some(0)).to_string(), "count");
        let block = [Caller::new(caller, CallerRole::Write).wrap(command.encode())];
        matches!(service.encoded_block(&block).outcomes[0], Outcome::Replied { .. })
    };
    assert_eq!((0..100).filter(|stream| is_taken("flood", *stream)).count(), 64);
    assert!(is_taken("flood", 0) && is_taken("shop", 99));
}

#[test]
fn built_in_machine_can_forget_a_sender() {
    let mut service = service();
    service.block(&[LEVEL_5]);
    deliver(&mut service, "shop", 1, "reply 2000");
    assert!(service.executor().stats().state_bytes > 2000);
    assert_eq!(*service.control(&Control::ForgetSender(Stream::default())).unwrap(), [1]);
    assert_eq!(service.executor().stats().state_bytes, 0);
}
