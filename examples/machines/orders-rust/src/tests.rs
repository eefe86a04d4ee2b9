//! Plays the customers and the payment provider.

use std::time::Duration;

use lockstep::testing::{Sent, Service};
use lockstep::{Caller, Role};

use super::Orders;

const STATUS: &str = r#"{"status":{"id":"1"}}"#;

/// Returns a service in which Ann has ordered two of ten teas, and the message that charges her.
fn with_order() -> (Service, Sent) {
    let mut shop = Service::with_destinations::<Orders>(&["payments"]);
    shop.call(r#"{"restock":{"item":"tea","quantity":10,"price":3}}"#).unwrap();
    shop.caller = Caller::new("ann", Role::Write);
    shop.call(r#"{"order":{"id":"1","item":"tea","quantity":2}}"#).unwrap();
    let charge = shop.messages().remove(0);
    (shop, charge)
}

#[test]
fn charge_pays_the_order() {
    let (mut shop, charge) = with_order();
    assert_eq!(charge.message.body, br#"{"order":"1","amount":6}"#);
    shop.answer(charge.id, 200, "").unwrap();
    assert!(shop.query(STATUS).unwrap().contains("paid"));
}

#[test]
fn order_that_never_reached_the_provider_expires_without_a_refund() {
    let (mut shop, _) = with_order();
    shop.advance(Duration::from_secs(60)).unwrap();
    assert!(shop.query(STATUS).unwrap().contains("expired"));
    assert_eq!(shop.query(r#"{"stock":{"item":"tea"}}"#).unwrap(), r#"{"available":10,"price":3}"#);
    assert_eq!(shop.messages(), []);
}

#[test]
fn refusal_after_a_lost_response_is_refunded() {
    for (status, outcome) in [(200, "refunded"), (404, "unresolved")] {
        let (mut shop, charge) = with_order();
        shop.lose_response(charge.id);
        shop.answer(charge.id, 403, "").unwrap();
        let refund = shop.messages().remove(0);
        assert_eq!(refund.message.path, "/refunds");
        shop.answer(refund.id, status, "").unwrap();
        assert!(shop.query(STATUS).unwrap().contains(outcome));
    }
}

#[test]
fn cancellation_comes_too_late_for_a_running_charge() {
    let (mut shop, charge) = with_order();
    shop.begin_attempt(charge.id);
    shop.call(r#"{"cancel":{"id":"1"}}"#).unwrap();
    shop.answer(charge.id, 200, "").unwrap();
    assert!(shop.query(STATUS).unwrap().contains("paid"));
}

#[test]
fn customer_cannot_see_anothers_order() {
    let (mut shop, _) = with_order();
    shop.caller = Caller::new("bob", Role::Write);
    assert_eq!(shop.query(STATUS).unwrap_err().detail, "order 1 does not exist");
}
