//! An admin reads the state in pages, and repairs it at most once.

use bytes::Bytes;
use lockstep_machine::{REPLY_BYTES_MAX, Retention, Sandbox, Store};
use lockstep_types::codec::Reader;
use lockstep_types::control::{BATCH_MAX, Control};
use lockstep_types::inspect::{Entry, Guard, Inspection, Listing, Range, Repair, Selection, Timer};
use lockstep_types::{Caller, CallerRole, Failure, FailureCode};

use crate::outbox::{answer, application, restart};
use crate::quota::set_quota;
use crate::script::{Scripted, contents, deploy, failed, keyed, plain};

fn repair(service: &mut Sandbox, repair: Repair) -> Result<Bytes, Failure> {
    let nonce = u128::from(service.executor().applied().get()).to_be_bytes();
    service.control(&Control::Repair(nonce, repair))
}

fn write(key: &'static str, expected: Option<&str>, value: Option<&'static str>) -> Repair {
    Repair::Write(key.into(), Guard::expecting(expected.map(str::as_bytes)), value.map(Bytes::from))
}

fn entries(service: &Sandbox, range: Range, value_bytes: u32) -> Listing<Entry> {
    let reply = service.executor().reader().unwrap().inspect(&Inspection::Entries(range, value_bytes)).unwrap();
    assert!(reply.len() <= REPLY_BYTES_MAX);
    Reader::decode(reply, |reader| Listing::read(reader, Entry::read)).unwrap()
}

fn timers(service: &Sandbox, selection: Selection) -> Vec<Timer> {
    let reply = service.executor().reader().unwrap().inspect(&Inspection::Timers(Range::new("", 99), selection));
    Reader::decode(reply.unwrap(), |reader| Listing::read(reader, Timer::read)).unwrap().items
}

fn names(timers: &[Timer]) -> Vec<Bytes> {
    timers.iter().map(|timer| timer.name.clone()).collect()
}

#[test]
fn guard_decides_whether_a_write_takes_effect() {
    let mut service = application();
    service.call("put a 1;put empty").unwrap();
    for refused in [
        write("a", Some("2"), None),
        write("a", None, Some("3")),
        write("b", Some(""), Some("3")),
        write("empty", None, None),
    ] {
        assert_eq!(repair(&mut service, refused).unwrap_err().code, FailureCode::Rejected);
    }
    assert_eq!(contents(&service), "a=1 empty=");
    for held in [write("a", Some("1"), Some("2")), write("b", None, Some("3")), write("empty", Some(""), None)] {
        assert_eq!(repair(&mut service, held).unwrap(), "1");
    }
    assert_eq!(repair(&mut service, Repair::Write("c".into(), Guard::Always, None)).unwrap(), "0");
    assert_eq!(contents(&service), "a=2 b=3");
}

#[test]
fn repeated_repair_gets_its_first_result_and_undoes_nothing() {
    // One client's key fills the table.
    let retention = Retention { key_bytes: 1, ..Retention::default() };
    let mut service = Sandbox::new(std::sync::Arc::new(Scripted { runs_code: true, retention }));
    deploy(&mut service, "application").unwrap();
    assert_eq!(service.block(&[keyed("a", "put a 1"), keyed("b", "nothing")]).outcomes[1], failed(FailureCode::Busy));

    let control = Control::Repair([1; 16], write("a", Some("1"), Some("2")));
    assert_eq!(service.control(&control).unwrap(), "1");
    service.call("put a 1").unwrap();
    restart(&mut service);
    assert_eq!(service.control(&control).unwrap(), "1");
    assert_eq!(contents(&service), "a=1");
}

#[test]
fn repair_needs_an_admin_and_obeys_the_limits() {
    let mut service = application();
    service.call("fill a 1000").unwrap();
    for caller in [Caller::ANONYMOUS, Caller::new("worker", CallerRole::Write)] {
        let command = caller.wrap(Control::Repair([1; 16], write("b", None, Some("1"))).encode());
        assert_eq!(service.encoded_block(&[command]).outcomes, [failed(FailureCode::NotAuthorized)]);
    }
    let long = Repair::Write(vec![0; Store::KEY_BYTES_MAX + 1].into(), Guard::Always, Some("1".into()));
    assert_eq!(repair(&mut service, long).unwrap_err().code, FailureCode::KeyTooLarge);
    service.block(&[set_quota(100)]);
    assert_eq!(repair(&mut service, write("b", None, Some("1"))).unwrap_err().code, FailureCode::QuotaExceeded);
    assert_eq!(repair(&mut service, Repair::Write("a".into(), Guard::Always, None)).unwrap(), "1");
    assert_eq!(contents(&service), "");
}

#[test]
fn pages_cover_every_key_and_fit_into_a_reply() {
    let mut service = application();
    service.block(&Vec::from_iter((0..1500).map(|number| plain(&format!("put k{number:04} x")))));
    service.call(format!("fill k0700 300000;fill k0701 {};put j 1;put l 1", Store::VALUE_BYTES_MAX)).unwrap();
    let (mut range, mut sizes) = (Range::new("k", u32::MAX), Vec::new());
    loop {
        let page = entries(&service, range.clone(), u32::MAX);
        assert!(page.items.iter().all(|entry| entry.value.len() == entry.size as usize));
        sizes.push(page.items.len());
        match page.items.last().filter(|_| page.has_more) {
            Some(last) => range = range.after(&last.key),
            None => break,
        }
    }
    assert_eq!(sizes, [701, 1, 798]);
    let previews = entries(&service, Range::new("k", u32::MAX), 3);
    assert_eq!((previews.items.len(), previews.has_more), (BATCH_MAX, true));
    assert_eq!(previews.items[700], Entry::new("k0700".into(), vec![0; 3].into(), 300_000));
}

#[test]
fn only_a_failing_timer_fires_early() {
    let mut service = application();
    service.call("after 1 require fixed&count;after 60000 count").unwrap();
    service.advance(1000);
    let expected = [Timer::new("count".into(), 59_000, 0), Timer::new("require fixed+count".into(), 4001, 1)];
    assert_eq!(timers(&service, Selection::All), expected);
    assert_eq!(timers(&service, Selection::Failing), expected[1..]);

    service.call("put fixed").unwrap();
    assert_eq!(repair(&mut service, Repair::RetryTimers([names(&expected), names(&expected)].concat())).unwrap(), "1");
    service.advance(1);
    assert_eq!(contents(&service), r"count=\x01 fixed=");
    assert_eq!(repair(&mut service, Repair::CancelTimers(names(&expected), Selection::Failing)).unwrap(), "0");
    assert_eq!(repair(&mut service, Repair::CancelTimers(names(&expected), Selection::All)).unwrap(), "1");
    restart(&mut service);
    assert_eq!(service.executor().next_timer(), None);
}

#[test]
fn retry_keeps_the_order_of_messages_and_the_timer_of_an_answer() {
    let mut service = application();
    service.call("send pay;send pay a;send pay a").unwrap();
    service.control(&answer(&service.ready_messages()[0], "require fixed")).unwrap();
    let jobs = timers(&service, Selection::Failing);
    assert_eq!(jobs[0].job(), Some("answer pay/1"));
    assert_eq!(repair(&mut service, Repair::CancelTimers(names(&jobs), Selection::All)).unwrap(), "0");

    service.call("put fixed").unwrap();
    let (ready, before) = (service.ready_messages(), service.message("pay", 2).unwrap().1);
    assert_eq!(repair(&mut service, Repair::RetryMessages("pay".into(), vec![1, 2, 3, 4])).unwrap(), "2");
    restart(&mut service);
    service.advance(1);
    assert_eq!((service.message("pay", 1), service.ready_messages()), (None, ready));
    assert_ne!(service.message("pay", 2).unwrap().1, before);
}

#[test]
fn block_names_the_commands_that_a_key_has_answered() {
    let mut service = application();
    let open = lockstep_types::Command::OpenSession { nonce: [1; 16] };
    let applied =
        service.block(&[keyed("a", "fail"), open, keyed("b", "count"), keyed("a", "fail"), keyed("b", "other")]);
    assert_eq!(applied.recalled, [3]);
}
