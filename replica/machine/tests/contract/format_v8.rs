//! Checks feature level 6 against its frozen fixtures.

use bytes::Bytes;
use lockstep_fixtures::Fixtures;
use lockstep_machine::{Executor, Sandbox};
use lockstep_types::Caller;
use lockstep_types::attempt::{AttemptId, Conclusion, Effect, Event, Report};
use lockstep_types::block::{decode_body, encode_body};
use lockstep_types::control::{Control, Cursor, Inquiry};
use lockstep_types::inspect::{Inspection, Range, Repair};
use lockstep_types::source::Source;

use crate::attempts::{application, begin, end, fail, response, succeed};
use crate::format_v2::{check_damage, chunks, restore};
use crate::format_v7::check_list;
use crate::script::{keyed, replied};
use crate::{indexes, schedules, shares, visitors};

/// Returns a service with a message in each state.
fn deliveries() -> Sandbox {
    let mut service = application();
    service.call("send pay a;send pay a;send pay;send pay;send pay;deadline 3 9000;stop 2").unwrap();
    succeed(&mut service, 1, "fail");
    fail(&mut service, 3, 1, Effect::Possible);
    (1..=2).for_each(|number| _ = begin(&mut service, 4, number));
    end(&mut service, 4, 2, Effect::None, Conclusion::Refusal(response(403, "body")));
    begin(&mut service, 5, 1);
    service.advance(1);
    service
}

pub fn check_state(frozen: &Fixtures, state: &Executor) {
    check_snapshot(frozen, state, |chunks| restore(chunks).unwrap());
}

fn check_snapshot(frozen: &Fixtures, state: &Executor, restore: impl Fn(Vec<Bytes>) -> Executor) {
    crate::spill::check_on_disk(state);
    let summary = |executor: &Executor| (executor.machine_status(), executor.digest());
    frozen.check(
        "snapshot",
        &summary(state),
        |_| encode_body(&chunks(state)).to_vec(),
        |bytes| summary(&restore(decode_body(Bytes::from(bytes)).unwrap())),
    );
}

#[test]
fn v8_deliveries_yield_the_frozen_state() {
    let (frozen, service) = (Fixtures::of("v8", "deliveries"), deliveries());
    check_state(&frozen, service.executor());

    let (message, attempt) = (service.message("pay", 5).unwrap().0, AttemptId { number: 1, nonce: 1 });
    let events = [
        Event::Begin { within_ms: 30_000, key_form: 7 },
        Event::End(Effect::Ongoing(5_000), Conclusion::Retry("cause".into())),
        Event::End(Effect::Skipped, Conclusion::Retry("cause".into())),
        Event::End(Effect::None, Conclusion::Refusal(response(403, "nothing"))),
        Event::End(Effect::Possible, Conclusion::Result(response(200, "nothing"))),
        Event::End(Effect::Possible, Conclusion::GiveUp("reason".into(), Some(response(500, "body")))),
    ];
    let report = |event| Control::Report(vec![Report { destination: "pay".into(), key: message.key, attempt, event }]);
    let reports = events.map(report).to_vec();
    let inquiries = vec![Inquiry::History("pay".into(), (1..=6).collect()), Inquiry::List(Cursor::new("pay", 0, 9))];
    let mut replies: Vec<Bytes> = reports.iter().map(|report| service.clone().control(report).unwrap()).collect();
    replies.extend(inquiries.iter().map(|inquiry| service.executor().view().inquire(inquiry).unwrap()));
    check_list(&frozen, "reports", reports, Control::encode, |bytes| Control::decode(&bytes).unwrap());
    check_list(&frozen, "inquiries", inquiries, Inquiry::encode, |bytes| Inquiry::decode(&bytes).unwrap());
    check_list(&frozen, "replies", replies, Bytes::clone, |bytes| bytes);
    frozen.finish();
}

/// Returns a service whose session and idempotency key have sources.
fn sources() -> Sandbox {
    let mut service = application();
    shares::open(&mut service, (1, 2));
    shares::from(&mut service, (3, 4), keyed("key", "count"));
    service
}

#[test]
fn v8_sources_yield_the_frozen_state() {
    let frozen = Fixtures::of("v8", "sources");
    check_state(&frozen, sources().executor());
    let command = Source { client: 1, connection: 2 }.wrap(&keyed("key", "count").encode());
    check_list(&frozen, "commands", vec![command], Bytes::clone, |bytes| bytes);
    frozen.finish();
}

#[test]
fn v8_indexes_yield_the_frozen_state() {
    let frozen = Fixtures::of("v8", "indexes");
    check_state(&frozen, indexes::seats().executor());
    frozen.finish();
}

#[test]
fn v8_schedules_yield_the_frozen_state() {
    let (frozen, mut service) = (Fixtures::of("v8", "schedules"), schedules::scheduled());
    service.advance(86_400_000);
    check_state(&frozen, service.executor());
    let cancel = Control::Repair([1; 16], Repair::CancelSchedules(vec!["count".into()]));
    check_list(&frozen, "repairs", vec![cancel], Control::encode, |bytes| Control::decode(&bytes).unwrap());
    frozen.finish();
}

#[test]
fn v8_inspections_yield_the_frozen_replies() {
    let (frozen, mut service) = (Fixtures::of("v8", "inspections"), indexes::seats());
    service.call("schedule Asia/Tokyo|@daily|count").unwrap();
    let search =
        |index: &str| Inspection::Search { index: index.into(), search: r#"{"limit":2}"#.into(), value_bytes: 9 };
    let inspections = [Inspection::Indexes, search("price"), Inspection::Schedules(Range::new("c", 9))];
    let replies = inspections.iter().map(|it| service.executor().reader().unwrap().inspect(it).unwrap()).collect();
    let inquiries = inspections.map(Inquiry::Inspect).to_vec();
    check_list(&frozen, "inquiries", inquiries, Inquiry::encode, |bytes| Inquiry::decode(&bytes).unwrap());
    check_list(&frozen, "replies", replies, Bytes::clone, |bytes| bytes);
    frozen.finish();
}

#[test]
fn v8_visitors_yield_the_frozen_state() {
    let (frozen, mut service) = (Fixtures::of("v8", "visitors"), visitors::service());
    let (ada, count) = (visitors::user("ada", r#"{"team":"a"}"#), keyed("key", r#"{"a":"count"}"#).encode());
    let mut commands = vec![ada.wrap(count.clone()), Caller::GUEST.wrap(count.clone())];
    assert_eq!(service.encoded_block(&commands).outcomes, ["1", "2"].map(replied));
    check_state(&frozen, service.executor());
    commands.extend([ada.vouch(7, count.clone()), Caller::GUEST.vouch(7, count)]);
    check_list(&frozen, "commands", commands, Bytes::clone, |bytes| bytes);
    frozen.finish();
}

#[test]
fn v8_gateways_yield_the_frozen_state() {
    let frozen = Fixtures::of("v8", "gateways");
    check_snapshot(&frozen, &visitors::with_trusted_gateway(), visitors::restore_byzantine);
    let controls = [true, false].map(|trusted| Control::TrustGateway([1; 32], trusted)).to_vec();
    check_list(&frozen, "controls", controls, Control::encode, |bytes| Control::decode(&bytes).unwrap());
    let inquiries = vec![Inquiry::Gateways, Inquiry::Sequence];
    check_list(&frozen, "inquiries", inquiries, Inquiry::encode, |bytes| Inquiry::decode(&bytes).unwrap());
    frozen.finish();
}

#[test]
fn v8_council_yields_the_frozen_state() {
    let (frozen, (executor, controls)) = (Fixtures::of("v8", "council"), crate::council::with_resolutions());
    check_snapshot(&frozen, &executor, visitors::restore_byzantine);
    check_list(&frozen, "controls", controls, Control::encode, |bytes| Control::decode(&bytes).unwrap());
    let inquiries = vec![Inquiry::Council(2)];
    check_list(&frozen, "inquiries", inquiries, Inquiry::encode, |bytes| Inquiry::decode(&bytes).unwrap());
    frozen.finish();
}

#[test]
fn v8_retention_yields_the_frozen_state() {
    let frozen = Fixtures::of("v8", "retention");
    check_state(&frozen, crate::retention::with_marks().executor());
    let controls = vec![Control::SetRetention(lockstep_types::retention::RetentionPeriods::new(120, 0))];
    check_list(&frozen, "controls", controls, Control::encode, |bytes| Control::decode(&bytes).unwrap());
    frozen.finish();
}

#[test]
fn damaged_snapshots_are_rejected_or_canonical() {
    check_damage(&schedules::scheduled());
    check_damage(&indexes::seats());
    check_damage(&crate::retention::with_marks());
    check_damage(&sources());
    check_damage(&deliveries());
}
