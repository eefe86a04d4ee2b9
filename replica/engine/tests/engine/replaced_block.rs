//! Tests that a request is promptly proposed again after another leader has replaced its block.

use crate::group::{Group, slot};
use lockstep_engine::{Answer, Event, Operation, Token};
use lockstep_types::Command;
use lockstep_types::kv::KvRequest;

#[test]
fn command_above_replaced_block_is_reproposed_when_idle() {
    let mut group = Group::start(3);
    group.write(3);
    group.until_equal();
    let first = group.leader().unwrap();
    let others: Vec<u32> = (1..=3).filter(|number| *number != first).collect();
    group.partitions.extend(others.iter().map(|other| (slot(first), slot(*other))));
    let put = |key: &'static str| {
        let body = KvRequest::Put { key: key.into(), value: "x".into() }.encode();
        Operation::Command(Command::Plain { body }.encode())
    };
    let (now, expiring) = (group.now, Token(1_000_000));
    group.deliver(first, Event::Request { token: expiring, operation: put("a"), deadline: now.plus(1_000_000) });
    group.turn();
    let waits = group.send(first, put("b"));
    group.until("the first request expires", |group| group.answers.contains_key(&expiring));
    group.until("another replica leads", |group| group.leader().is_some_and(|leader| leader != first));
    group.partitions.clear();
    let healed = group.now;
    group.until("the second request is answered", |group| group.answers.contains_key(&waits));
    assert!(matches!(group.answers[&waits], Answer::Outcome(_)), "{:?}", group.answers[&waits]);
    assert!(group.now.since(healed) < 3_000_000, "it took {} µs", group.now.since(healed));
}
