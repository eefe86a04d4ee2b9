//! From feature level 6 on, an answer says whether its message may have acted, and answers keep the order of sending.
//!
//! The machine emits `unsent-ID-after-ATTEMPTS` for a certain failure, and `uncertain-…` for any other.

use lockstep_machine::Sandbox;
use lockstep_types::attempt::{AttemptId, Conclusion, Effect, Event, Reply};
use lockstep_types::control::Control;
use lockstep_types::inspect::Repair;
use lockstep_types::outbox::{HttpResponse, Message};
use lockstep_types::{Caller, FailureCode, FeatureLevel, Invalid, Outcome};

use crate::outbox::{answer, declare, restart};
use crate::quota::set_quota;
use crate::renumbering::{restore, restore_into};
use crate::script::{deploy, events, service_without_code};

/// The milliseconds within which an attempt is over.
const WITHIN: u32 = 30_000;

pub fn application() -> Sandbox {
    let mut service = service_without_code();
    deploy(&mut service, "application").unwrap();
    service.raise_level(FeatureLevel::DEADLINES);
    service.control(&declare("worker")).unwrap();
    service
}

pub fn response(status: u16, script: &str) -> HttpResponse {
    HttpResponse::new(status, Vec::new(), script.to_owned())
}

fn message(service: &Sandbox, id: u64) -> Message {
    ["pay", "peer", "mail"].iter().find_map(|destination| service.message(destination, id)).unwrap().0
}

/// Each attempt has a worker of its own.
fn attempt(number: u32) -> AttemptId {
    AttemptId { number, nonce: number.into() }
}

fn granted(count: u32, uncertain_for_ms: Option<u64>) -> Reply {
    Reply::Granted { count, uncertain_for_ms, is_key_changed: false }
}

pub fn begin(service: &mut Sandbox, id: u64, number: u32) -> Reply {
    service.report(&message(service, id), attempt(number), Event::begin(WITHIN))
}

pub fn end(service: &mut Sandbox, id: u64, number: u32, effect: Effect, conclusion: Conclusion) -> Reply {
    let reply = service.report(&message(service, id), attempt(number), Event::End(effect, conclusion));
    restart(service);
    reply
}

pub fn fail(service: &mut Sandbox, id: u64, number: u32, effect: Effect) {
    begin(service, id, number);
    end(service, id, number, effect, Conclusion::Retry("down".into()));
}

fn refuse(service: &mut Sandbox, id: u64, number: u32) {
    begin(service, id, number);
    end(service, id, number, Effect::None, Conclusion::Refusal(response(403, &format!("emit refused-{id}"))));
}

pub fn succeed(service: &mut Sandbox, id: u64, script: &str) {
    service.attempt(&message(service, id), Effect::Possible, Conclusion::Result(response(200, script))).unwrap();
    restart(service);
}

/// Lets time pass, and returns the topics of all events.
fn after(service: &mut Sandbox, milliseconds: u64) -> String {
    service.advance(milliseconds);
    restart(service);
    let events = events(service, service.executor().machine_status().compacted_event).unwrap();
    events.split(' ').filter_map(|event| Some(event.split_once(':')?.1)).collect::<Vec<_>>().join(" ")
}

fn ready(service: &Sandbox) -> Vec<u64> {
    service.ready_messages().iter().map(|message| message.key.id).collect()
}

fn assert_empty(service: &Sandbox) {
    assert_eq!(service.executor().view().outbox_status().backlogs, []);
    assert_eq!(service.executor().machine_status().timers, 0);
}

#[test]
fn refusal_is_a_failure_after_an_attempt_that_may_have_acted() {
    let mut service = application();
    service.call("send pay;send pay;send pay;fetch pay").unwrap();
    fail(&mut service, 1, 1, Effect::None);
    fail(&mut service, 2, 1, Effect::Possible);
    // These workers are killed.
    begin(&mut service, 3, 1);
    begin(&mut service, 4, 1);
    (1..=4).for_each(|id| refuse(&mut service, id, 2));
    assert_eq!(after(&mut service, 29_000), "refused-1 uncertain-2-after-2 refused-4");
    assert_eq!(after(&mut service, 1_000), "refused-1 uncertain-2-after-2 refused-4 uncertain-3-after-2");
    assert_empty(&service);
}

#[test]
fn grant_tells_what_earlier_workers_have_done() {
    let mut service = application();
    service.call("send pay").unwrap();
    fail(&mut service, 1, 1, Effect::None);
    service.advance(5_000);
    assert_eq!(begin(&mut service, 1, 1), Reply::Pending { number: 1, is_busy: false });
    assert_eq!([(); 2].map(|()| begin(&mut service, 1, 2)), [granted(2, None); 2]);
    assert_eq!(begin(&mut service, 1, 1), Reply::Pending { number: 2, is_busy: true });
    service.advance(7_000);
    assert_eq!(begin(&mut service, 1, 3), granted(3, Some(7_000)));
    end(&mut service, 1, 3, Effect::Skipped, Conclusion::Retry("late".into()));
    let history = service.executor().view().history("pay", 1);
    assert_eq!((history.attempts, history.is_uncertain, history.last_error.unwrap().1), (2, true, "down".into()));

    service.control(&Control::Repair([0; 16], Repair::RetryMessages("pay".into(), vec![1]))).unwrap();
    assert_eq!(begin(&mut service, 1, 4), granted(1, Some(7_000)));
}

#[test]
fn grant_tells_whether_the_key_differs_from_that_of_an_uncertain_attempt() {
    let mut service = application();
    service.call("send pay").unwrap();
    let message = message(&service, 1);
    let steps = [(1, Effect::None), (2, Effect::Possible), (3, Effect::Skipped), (2, Effect::None)];
    let changes = (1..).zip(steps).map(|(number, (key_form, effect))| {
        let reply = service.report(&message, attempt(number), Event::Begin { within_ms: WITHIN, key_form });
        end(&mut service, 1, number, effect, Conclusion::Retry("down".into()));
        matches!(reply, Reply::Granted { is_key_changed: true, .. })
    });
    assert_eq!(Vec::from_iter(changes), [false, false, true, false]);
}

#[test]
fn failure_waits_while_the_destination_may_still_be_working() {
    let mut service = application();
    service.call("send pay;send pay;send pay;send pay").unwrap();
    (1..=3).for_each(|id| fail(&mut service, id, 1, Effect::Ongoing(5_000)));
    service.call("stop 1").unwrap();
    refuse(&mut service, 2, 2);
    succeed(&mut service, 3, "emit paid");
    begin(&mut service, 4, 1);
    end(&mut service, 4, 1, Effect::Ongoing(5_000), Conclusion::GiveUp("lost".into(), None));
    assert_eq!(after(&mut service, 4_999), "paid");
    assert_eq!(after(&mut service, 1), "paid uncertain-1-after-1 uncertain-2-after-2 uncertain-4-after-1");
}

#[test]
fn overtaken_attempt_can_bring_only_a_result() {
    let mut service = application();
    service.call("send pay").unwrap();
    (1..=2).for_each(|number| _ = begin(&mut service, 1, number));
    let refusal = Conclusion::Refusal(response(403, "emit refused"));
    assert_eq!(end(&mut service, 1, 1, Effect::None, refusal), Reply::Pending { number: 2, is_busy: true });
    assert_eq!(end(&mut service, 1, 1, Effect::Possible, Conclusion::Result(response(200, "emit paid"))), Reply::Done);
    assert_eq!(after(&mut service, 0), "paid");
}

#[test]
fn no_attempt_begins_in_a_pause() {
    let mut service = application();
    service.call("send pay").unwrap();
    service.control(&Control::Pause(true)).unwrap();
    assert_eq!(begin(&mut service, 1, 1), Reply::Pending { number: 0, is_busy: true });
}

#[test]
fn deadline_ends_a_delivery_and_says_whether_it_may_have_acted() {
    let mut service = application();
    service.call("send pay;send pay;send pay;deadline 1 9000;deadline 2 9000;deadline 2 99000;deadline 7 1").unwrap();
    service.call("deadline 3 1;fail").unwrap_err();
    fail(&mut service, 1, 1, Effect::None);
    fail(&mut service, 2, 1, Effect::Possible);
    assert_eq!(after(&mut service, 8_999), "");
    assert_eq!(after(&mut service, 1), "unsent-1-after-1 uncertain-2-after-1");
    assert_eq!(ready(&service), [3]);
}

#[test]
fn deadline_passes_in_an_outage_too() {
    let mut service = application();
    service.call("send pay;deadline 1 9000").unwrap();
    let later = lockstep_types::LogTime::from_millis(Sandbox::START_MS + 9_000);
    service.tick_to(later, service.executor().context().clock);
    assert_eq!(begin(&mut service, 1, 1), Reply::Done);
    assert_eq!(after(&mut service, 1), "unsent-1-after-0");
}

#[test]
fn cancelled_message_waits_for_its_running_attempt() {
    let mut service = application();
    service.call("send pay;send pay;send pay;send pay;send pay").unwrap();
    (2..=5).for_each(|id| _ = begin(&mut service, id, 1));
    service.call("stop 1;stop 2;stop 3;stop 4").unwrap();
    assert_eq!(*service.control(&Control::Cancel("pay".into(), 5)).unwrap(), [1]);
    assert_eq!(begin(&mut service, 4, 2), Reply::Done);
    assert_eq!(after(&mut service, 1_000), "unsent-1-after-0");
    end(&mut service, 2, 1, Effect::Possible, Conclusion::Result(response(200, "emit paid")));
    assert_eq!(end(&mut service, 3, 1, Effect::None, Conclusion::Retry("down".into())), Reply::Done);
    assert_eq!(after(&mut service, 28_999), "unsent-1-after-0 paid unsent-3-after-1");
    assert!(after(&mut service, 1).ends_with("unsent-3-after-1 uncertain-4-after-1 uncertain-5-after-1"));
    assert_empty(&service);
}

#[test]
fn next_message_waits_for_the_handler_of_the_previous_one() {
    let mut service = application();
    service.call("send pay a;send pay a;send pay a;send pay b").unwrap();
    succeed(&mut service, 1, "require fixed;emit first;stop 2");
    assert_eq!(ready(&service), [4]);
    service.call("put fixed 1").unwrap();
    assert_eq!(after(&mut service, 6_000), "first unsent-2-after-0");
    assert_eq!(ready(&service), [3, 4]);
}

#[test]
fn failure_of_a_later_message_does_not_overtake() {
    let mut service = application();
    service.call("send pay a;send pay a;send pay a;send pay a;deadline 3 1;put broken 1").unwrap();
    service.control(&Control::Cancel("pay".into(), 2)).unwrap();
    assert_eq!(after(&mut service, 1_000), "");
    assert_eq!(service.executor().view().outbox_status().backlogs[0].unhandled, 0);
    succeed(&mut service, 1, "emit first");
    assert_eq!((after(&mut service, 1_000), ready(&service)), ("first".into(), vec![]));
    service.call("delete broken").unwrap();
    assert_eq!(after(&mut service, 6_000), "first unsent-2-after-0 unsent-3-after-0");
    assert_eq!(ready(&service), [4]);
}

#[test]
fn lane_moves_on_while_its_answers_wait() {
    let mut service = application();
    service.call("send peer a;send peer a;send peer a").unwrap();
    succeed(&mut service, 1, "require fixed");
    succeed(&mut service, 2, "emit second");
    succeed(&mut service, 3, "emit third");
    assert_eq!(after(&mut service, 1_000), "");
    service.control(&Control::Discard("peer".into(), 1)).unwrap();
    assert_eq!(after(&mut service, 2), "second third");
    assert_empty(&service);
}

#[test]
fn message_that_another_worker_may_have_sent_is_uncertain() {
    // Message 1 is from before the level, and message 3 exists while a worker of an earlier release delivers.
    let mut service = crate::outbox::application();
    service.call("send pay").unwrap();
    service.raise_level(FeatureLevel::DEADLINES);
    service.advance(4_000);
    assert_eq!(begin(&mut service, 1, 1), granted(1, Some(4_000)));
    service.call("send pay;send pay;send pay").unwrap();
    (1..=2).for_each(|id| refuse(&mut service, id, 1));
    service.control(&answer(&message(&service, 4), "nothing")).unwrap();
    refuse(&mut service, 3, 1);
    service.call("send pay").unwrap();
    refuse(&mut service, 5, 1);
    assert_eq!(after(&mut service, 0), "uncertain-1-after-1 refused-2 uncertain-3-after-1 refused-5");
}

#[test]
fn upgraded_service_assumes_an_earlier_worker_until_one_makes_a_report() {
    let mut service = crate::outbox::application();
    service.raise_level(FeatureLevel::DEADLINES);
    restart(&mut service);
    service.call("send pay;deadline 1 1000").unwrap();
    let gone = message(&service, 1);
    assert_eq!(after(&mut service, 1_000), "uncertain-1-after-0");
    assert_eq!(service.report(&gone, attempt(1), Event::begin(0)), Reply::Done);
    service.call("send pay;deadline 2 1000").unwrap();
    assert_eq!(after(&mut service, 1_000), "uncertain-1-after-0 unsent-2-after-0");
}

#[test]
fn message_of_a_restored_service_is_uncertain_until_delivery_resumes() {
    let mut restored = restore(&application(), 0);
    restored.control(&declare("worker")).unwrap();
    restored.call("send pay").unwrap();
    begin(&mut restored, 1, 1);
    restored.call("send pay;deadline 2 1000").unwrap();
    restored.control(&Control::Pause(false)).unwrap();
    restored.call("send pay;deadline 3 1000").unwrap();
    assert_eq!(after(&mut restored, 1_000), "uncertain-2-after-0 unsent-3-after-0");
}

#[test]
fn restored_message_is_uncertain_and_keeps_its_deadline_and_its_turn() {
    let mut original = application();
    original.call("send pay a;send pay a;deadline 2 1000").unwrap();
    let mut restored = restore(&original, 0);
    restored.control(&declare("worker")).unwrap();
    restored.control(&Control::Pause(false)).unwrap();
    assert_eq!(after(&mut restored, 2_000), "");
    refuse(&mut restored, 1, 1);
    restored.call("send pay").unwrap();
    assert_eq!(after(&mut restored, 1), "uncertain-1-after-1 uncertain-2-after-0");
    refuse(&mut restored, 3, 1);
    assert!(after(&mut restored, 0).ends_with("refused-3"));
}

#[test]
fn restored_message_is_uncertain_although_a_worker_ran_before_the_restore() {
    let (mut original, mut empty) = (application(), crate::import::target());
    original.call("send pay;deadline 1 1000").unwrap();
    empty.raise_level(FeatureLevel::DEADLINES);
    empty.control(&declare("worker")).unwrap();
    assert_eq!(empty.report(&message(&original, 1), attempt(0), Event::begin(0)), Reply::Done);
    assert_eq!(after(&mut restore_into(empty, &original, 0), 2_000), "uncertain-1-after-0");
}

#[test]
fn destinations_that_are_down_leave_space_for_others() {
    let mut service = application();
    service.block(&[set_quota(100_000)]);
    let mut fill = |destination: &str| {
        let failure = std::iter::repeat_with(|| service.call(format!("send {destination}"))).find_map(Result::err);
        assert_eq!(failure.as_ref().unwrap().code, FailureCode::QuotaExceeded);
        assert!(failure.unwrap().to_string().contains(&format!("destination {destination} has reached its share")));
        service.executor().stats().state_bytes / 10_000
    };
    assert_eq!([fill("pay"), fill("mail")], [4, 7]);
    service.call("fill key 10000;send peer").unwrap();
}

#[test]
fn level_5_rejects_what_its_release_does_not_know() {
    let mut service = crate::outbox::application();
    let outcomes = service.encoded_block(&[Caller::ADMIN.wrap(Control::Report(Vec::new()).encode())]).outcomes;
    assert_eq!(outcomes, [Outcome::Invalid { reason: Invalid::Malformed }]);
    assert!(service.call("send pay;stop 1").unwrap_err().to_string().contains("feature level 6"));
}
