//! A message stays in the state until its answer has reached the machine once.

use lockstep_machine::Sandbox;
use lockstep_types::control::{Control, Cursor, Inquiry};
use lockstep_types::outbox::{Declaration, Destination, HttpResponse, LANES, Message, Stream};
use lockstep_types::{Caller, CallerRole, FailureCode};

use crate::quota::set_quota;
use crate::renumbering::restore;
use crate::script::{contents, deploy, events, failed, plain, replied, service_without_code};

pub fn declare(worker: &str) -> Control {
    let destinations = [("pay", false), ("mail", false), ("peer", true)].map(|(name, it)| Destination::new(name, it));
    Control::Declare(Declaration::new(destinations.into(), vec![worker.into()]))
}

pub fn application() -> Sandbox {
    let mut service = service_without_code();
    deploy(&mut service, "application").unwrap();
    service.control(&declare("worker")).unwrap();
    service
}

pub fn answer(message: &Message, script: &str) -> Control {
    Control::Answer(vec![message.answer(Ok(HttpResponse::new(200, vec![("c".into(), "d".into())], script.to_owned())))])
}

fn answer_first(service: &mut Sandbox, script: &str) -> bool {
    *service.control(&answer(&service.ready_messages()[0], script)).unwrap() == [1]
}

fn ready(service: &Sandbox) -> Vec<u64> {
    service.ready_messages().iter().map(|message| message.key.id).collect()
}

/// Restarts the service, and checks that the sums which a snapshot lacks come out the same.
pub fn restart(service: &mut Sandbox) {
    let sums = |service: &Sandbox| (service.executor().stats(), service.executor().view().outbox_status());
    let before = sums(service);
    service.restart().unwrap();
    assert_eq!(sums(service), before);
}

#[test]
fn messages_join_the_transaction() {
    let mut service = application();
    let outcomes = service.block(&["send pay;send pay", "send pay;fail", "send mail"].map(plain)).outcomes;
    assert_eq!(outcomes, [replied("2"), failed(FailureCode::Rejected), replied("3")]);
    let failure = service.call("put a 1;send pay;send other").unwrap_err();
    assert_eq!(failure.detail, "cannot send: unknown destination \"other\"");
    assert_eq!((ready(&service), contents(&service)), (vec![1, 2, 3], String::new()));
}

#[test]
fn stream_depends_on_the_first_salt() {
    let stream = |salts: &[u8]| {
        let mut service = application();
        for salt in salts {
            service.control(&Control::SetSalt([*salt; 16])).unwrap();
            restart(&mut service);
        }
        service.call("send peer").unwrap();
        service.ready_messages()[0].key.stream
    };
    assert_ne!(stream(&[1]), stream(&[2]));
    assert_eq!(stream(&[1]), stream(&[1, 2]));
}

#[test]
fn only_the_first_answer_with_the_right_key_counts() {
    let mut service = application();
    service.call("send pay").unwrap();
    let message = service.ready_messages().remove(0);
    let mut foreign = message.clone();
    foreign.key.stream = Stream::default();
    for (message, script) in [(&foreign, "emit foreign"), (&message, "emit first"), (&message, "emit second")] {
        assert_eq!(*service.control(&answer(message, script)).unwrap(), [1]);
        restart(&mut service);
    }
    assert_eq!((events(&service, 0).unwrap(), service.executor().stats().state_bytes), ("1:first".into(), 0));
}

#[test]
fn messages_with_one_key_go_one_after_the_other() {
    let mut service = application();
    service.call("send pay a;send pay a;send pay a;send pay b;send mail a").unwrap();
    assert_eq!(ready(&service), [1, 4, 5]);
    service.control(&Control::Cancel("pay".into(), 2)).unwrap();
    restart(&mut service);
    assert_eq!((ready(&service), events(&service, 0).unwrap()), (vec![1, 4, 5], "1:failure".into()));
    answer_first(&mut service, "send pay a");
    assert_eq!(ready(&service), [3, 4, 5]);
    service.control(&Control::Discard("pay".into(), 3)).unwrap();
    assert_eq!((ready(&service), events(&service, 1).unwrap()), (vec![4, 5, 6], String::new()));
}

#[test]
fn order_outlasts_a_change_of_the_type() {
    let mut service = application();
    service.call("send pay a;send peer a").unwrap();
    let swapped = vec![Destination::new("pay", true), Destination::new("peer", false)];
    service.control(&Control::Declare(Declaration::new(swapped, Vec::new()))).unwrap();
    service.call("send pay a;send peer a").unwrap();
    assert_eq!(ready(&service), [1, 2]);
}

#[test]
fn failed_handler_gets_the_same_answer_again() {
    let mut service = application();
    service.call("send pay a;send pay a").unwrap();
    let first = service.ready_messages().remove(0);
    answer_first(&mut service, "emit first;require fixed");
    service.control(&answer(&first, "emit second")).unwrap();
    restart(&mut service);
    assert_eq!(ready(&service), [2]);
    let failures: Vec<_> =
        service.advance(6_000).into_iter().flat_map(|it| it.failed_timers).map(|it| it.name).collect();
    assert_eq!(failures, ["answer pay/1"]);
    service.call("put fixed 1").unwrap();
    service.advance(60_000);
    restart(&mut service);
    assert_eq!((events(&service, 0).unwrap(), service.executor().machine_status().timers), ("1:first".into(), 0));
}

#[test]
fn backlog_fills_the_quota_and_can_still_drain() {
    let mut service = application();
    service.block(&[set_quota(2_100)]);
    service.call("send pay;send pay").unwrap();
    assert_eq!(service.call("send pay").unwrap_err().code, FailureCode::QuotaExceeded);
    assert!(!answer_first(&mut service, &format!("fail {}", "x".repeat(1_000))), "no space to keep the answer");
    assert!(answer_first(&mut service, "put paid 1"));
    assert_eq!((ready(&service), contents(&service)), (vec![2], "paid=1".into()));
}

#[test]
fn full_service_keeps_an_answer_on_which_the_handler_fails() {
    let mut service = application();
    service.call(["send pay"; 32].join(";")).unwrap();
    service.block(&[set_quota(service.executor().stats().state_bytes)]);
    assert!(answer_first(&mut service, &format!("fail {}", "x".repeat(1_000))));
}

#[test]
fn answers_leave_room_for_requests() {
    let mut service = application();
    service.call("send pay;send pay").unwrap();
    let answers =
        service.ready_messages().into_iter().map(|it| Caller::ADMIN.wrap(answer(&it, "work 300000000").encode()));
    let outcomes = service.encoded_block(&answers.chain([plain("count").encode()]).collect::<Vec<_>>()).outcomes;
    assert_eq!(outcomes, [replied("\x01"), replied("\0"), replied("1")]);
}

#[test]
fn other_work_in_a_block_does_not_starve_answers() {
    let mut service = application();
    service.call("send pay").unwrap();
    let answer = Caller::ADMIN.wrap(answer(&service.ready_messages()[0], "count").encode());
    let outcomes = service.encoded_block(&[plain("work 300000000").encode(), answer]).outcomes;
    assert_eq!(outcomes[1], replied("\x01"));
}

#[test]
fn only_workers_answer_and_only_admins_manage() {
    let mut service = application();
    service.call("send pay").unwrap();
    let (answer, worker) = (answer(&service.ready_messages()[0], "nothing"), Caller::new("worker", CallerRole::Write));
    let others = [Caller::ANONYMOUS, Caller::new("alice", CallerRole::Write), Caller::new("worker", CallerRole::Read)];
    for command in others.map(|it| it.wrap(answer.encode())).into_iter().chain([worker.wrap(declare("x").encode())]) {
        assert_eq!(service.encoded_block(&[command]).outcomes, [failed(FailureCode::NotAuthorized)]);
    }
    assert_eq!(service.encoded_block(&[worker.wrap(answer.encode())]).outcomes, [replied("\x01")]);
}

#[test]
fn long_backlog_hides_no_other_destination() {
    let mut service = application();
    service.call("send pay;send peer;".repeat(2_000) + "send mail").unwrap();
    let page = service.executor().view().fetch(&["pay", "mail"].map(|name| Cursor::new(name, 0, u32::MAX)));
    assert!(page.is_full && page.messages[1].0.destination == "mail");
    let lanes: Vec<_> = service.ready_messages().iter().filter_map(|message| message.key.lane).collect();
    assert!(
        (1..=LANES).contains(&lanes.len())
            && lanes.iter().all(|lane| lanes.iter().filter(|it| *it == lane).count() == 1)
    );
}

#[test]
fn restored_service_keeps_its_messages_until_it_is_resumed() {
    let mut original = application();
    original.call("send pay a;send pay a").unwrap();
    let mut restored = restore(&original, 0);
    restored.control(&declare("worker")).unwrap();
    restart(&mut restored);
    assert_eq!(restored.ready_messages(), []);
    restored.control(&Control::Pause(false)).unwrap();
    assert_eq!(restored.ready_messages(), original.ready_messages());
    assert_eq!(restored.call("send pay").unwrap(), "3");
    assert_eq!(restored.executor().view().inquire(&Inquiry::Description).unwrap(), "application");
}
