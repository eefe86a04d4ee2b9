//! Checks feature level 5 against its frozen fixtures.

use bytes::Bytes;
use lockstep_fixtures::Fixtures;
use lockstep_machine::{Executor, Export, Sandbox};
use lockstep_proof::{Body, Request};
use lockstep_types::block::{decode_body, encode_body};
use lockstep_types::control::{Control, Cursor, Inquiry};
use lockstep_types::inspect::{Guard, Inspection, Range, Repair, Selection};
use lockstep_types::outbox::Stream;
use lockstep_types::{Caller, CallerRole, Command, Digest, Outcome};

use crate::format_v2::{check_command, chunks, restore};
use crate::import::source;
use crate::script::keyed;
use crate::{callers, inbox, outbox, renumbering, replays, timers};

#[test]
fn v7_commands_decode() {
    let frozen = Fixtures::of("v7", "command");
    check_command(&frozen, "begin", &Command::Import(Export::renumbered(source().executor()).begin()));
    frozen.check(
        "body-with-tick",
        &(Some(1_500), Body { frames: vec![replays::frame(9, &[Request::MachineStatus])], snapshot: true }),
        |(tick, body)| body.to_bytes_with_tick(*tick).into(),
        |bytes| (Body::tick_of(&bytes), Body::from_bytes(&bytes.into()).unwrap()),
    );
    frozen.finish();
}

#[test]
fn v7_execution_yields_the_frozen_states() {
    let (frozen, mut restored) = (Fixtures::of("v7", "snapshot"), renumbering::restore(&source(), 0));
    restored.call("emit topic payload").unwrap();
    let summary = |executor: &Executor| (executor.machine_status(), executor.digest());
    let mut retrying = timers::with_failed_timers(timers::deployed(), 3);
    retrying.advance(5_050);
    let mut salted = outbox::application();
    salted.control(&Control::SetSalt([7; 16])).unwrap();
    salted.call("send peer").unwrap();
    let states = [("renumbered", restored), ("retries", retrying), ("application", application()), ("salted", salted)];
    for (name, state) in states {
        frozen.check(
            name,
            &summary(state.executor()),
            |_| encode_body(&chunks(state.executor())).to_vec(),
            |bytes| summary(&restore(decode_body(Bytes::from(bytes)).unwrap()).unwrap()),
        );
    }
    let mut flooded = replays::Service::new(Some(1_500));
    flooded.flood_with_reads();
    let decode = |bytes: Vec<u8>| Digest::from_bytes(bytes.try_into().unwrap());
    frozen.check("flooded-digest", &flooded.executor.digest(), |digest| digest.as_bytes().to_vec(), decode);
    frozen.finish();
}

/// Returns a service with an entry in each table of an application.
fn application() -> Sandbox {
    let mut service = outbox::application();
    service.call("send pay;send pay a;send pay a;send peer;put a nothing;put b fail;backfill v2").unwrap();
    service.control(&outbox::answer(&service.ready_messages()[0], "fail")).unwrap();
    service.advance(1);
    service.call("send other").unwrap_err();
    service.encoded_block(&[Caller::new("alice", CallerRole::Write).wrap(keyed("key", "caller").encode())]);
    inbox::deliver(&mut service, "shop", 7, "count");
    callers::open(&mut service, "alice");
    service
}

#[test]
fn v7_control_requests_decode_and_get_the_frozen_replies() {
    let (frozen, service, pay) = (Fixtures::of("v7", "control"), application(), Cursor::new("pay", 0, 9));
    let message = service.ready_messages().remove(0);
    let changes = vec![
        outbox::answer(&message, "body"),
        Control::Answer(vec![message.answer(Err("reason".into()))]),
        outbox::declare("worker"),
        Control::Pause(true),
        Control::Cancel("pay".into(), 1),
        Control::Discard("pay".into(), 2),
        Control::ForgetSender(Stream::default()),
        Control::CancelBackfill("v2".into()),
        inbox::assign("shop"),
    ];
    let inquiries = vec![Inquiry::Description, Inquiry::Status, Inquiry::Fetch(vec![pay.clone()]), Inquiry::List(pay)];
    let replies = inquiries.iter().map(|inquiry| service.executor().view().inquire(inquiry).unwrap()).collect();
    check_list(&frozen, "changes", changes, Control::encode, |bytes| Control::decode(&bytes).unwrap());
    let salt = vec![Control::SetSalt([7; 16])];
    check_list(&frozen, "salt", salt, Control::encode, |bytes| Control::decode(&bytes).unwrap());
    let names = || vec![Bytes::from("a"), Bytes::from("b")];
    let repairs = [
        Repair::Write("key".into(), Guard::Always, None),
        Repair::Write("key".into(), Guard::Absent, Some("new".into())),
        Repair::Write("key".into(), Guard::expecting(Some(b"old")), Some("new".into())),
        Repair::CancelTimers(names(), Selection::Failing),
        Repair::RetryTimers(names()),
        Repair::RetryMessages("pay".into(), vec![1, 2]),
    ];
    let repairs: Vec<_> = (0..).zip(repairs).map(|(nonce, repair)| Control::Repair([nonce; 16], repair)).collect();
    let mut repaired = application();
    let results =
        repairs.iter().map(|repair| Outcome::from(repaired.control(repair)).encode().into()).collect::<Vec<Bytes>>();
    let digest = Bytes::copy_from_slice(repaired.executor().digest().as_bytes());
    check_list(&frozen, "repairs", repairs, Control::encode, |bytes| Control::decode(&bytes).unwrap());
    check_list(&frozen, "repair-results", [results, vec![digest]].concat(), Bytes::clone, |bytes| bytes);
    let inspections =
        [Inspection::Entries(Range::new("", 9).after(b"a"), 2), Inspection::Timers(Range::new("", 1), Selection::All)];
    let listings = inspections.iter().map(|it| service.executor().reader().unwrap().inspect(it).unwrap()).collect();
    let inspections = inspections.map(Inquiry::Inspect).into();
    check_list(&frozen, "inspections", inspections, Inquiry::encode, |bytes| Inquiry::decode(&bytes).unwrap());
    check_list(&frozen, "listings", listings, Bytes::clone, |bytes| bytes);
    check_list(&frozen, "inquiries", inquiries, Inquiry::encode, |bytes| Inquiry::decode(&bytes).unwrap());
    check_list(&frozen, "replies", replies, Bytes::clone, |bytes| bytes);
    frozen.finish();
}

pub fn check_list<T: std::fmt::Debug + PartialEq>(
    frozen: &Fixtures,
    name: &str,
    items: Vec<T>,
    encode: fn(&T) -> Bytes,
    decode: fn(Bytes) -> T,
) {
    frozen.check(
        name,
        &items,
        |items| encode_body(&items.iter().map(encode).collect::<Vec<_>>()).to_vec(),
        |bytes| decode_body(Bytes::from(bytes)).unwrap().into_iter().map(decode).collect(),
    );
}
