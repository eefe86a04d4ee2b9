//! Requests, queries, timers and migrations of the probe.

use lockstep_guests as guests;
use lockstep_machine::Sandbox;
use lockstep_types::{CodeLimits, Command, Failure, FailureCode, Outcome};
use lockstep_wasm::LogKind;

use crate::support::{Service, failed, with_stack};

fn plain(request: &str) -> Command {
    Command::Plain { body: request.to_owned().into() }
}

#[test]
fn requests_change_the_store_and_queries_read_it() {
    let mut service = Service::probe();
    assert_eq!(service.call("increment").unwrap(), "1");
    assert_eq!(service.call("increment").unwrap(), "2");
    service.call("put a one two").unwrap();
    service.sandbox.restart().unwrap();
    assert_eq!(service.query("count").unwrap(), "2");
    assert_eq!(service.query("get a").unwrap(), "one two");
    service.call("delete a").unwrap();
    assert_eq!(service.query("get a"), Err(Failure::rejected("not found")));
    assert_eq!(service.call(&format!("delete {}", "k".repeat(5000))).unwrap(), "ok");
}

#[test]
fn scans_respect_their_bounds() {
    let mut service = Service::probe();
    for request in ["put a 1", "put b 2", "put c 3"] {
        service.call(request).unwrap();
    }
    for (request, expected) in [
        ("scan a 9", "a=1;b=2;c=3;"),
        ("scan b 1", "b=2;"),
        ("scan a 9 c", "a=1;b=2;"),
        ("scan a 0", ""),
        ("scan b 9 b", ""),
        ("scan c 9 a", ""),
    ] {
        assert_eq!(service.call(request).unwrap(), expected, "{request}");
        assert_eq!(service.query(request).unwrap(), expected, "{request}");
    }
    for request in ["fill x 530000", "fill y 530000", "fill z 1"] {
        service.call(request).unwrap();
    }
    assert_eq!(service.query("scan x 9").unwrap().matches(';').count(), 2);
}

#[test]
fn the_guest_gets_the_context() {
    let mut service = Service::probe();
    assert_eq!(service.call("sequence").unwrap(), "2");
    assert_eq!(service.call("version").unwrap(), "1");
    assert_eq!(service.call("time").unwrap(), Sandbox::START_MS.to_string());
    assert_ne!(service.call("seed").unwrap(), service.call("seed").unwrap());
}

#[test]
fn nans_are_canonical() {
    assert_eq!(Service::probe().call("nan").unwrap(), 0x7fc0_0000.to_string());
}

#[test]
fn each_failure_rolls_back_one_request_identically_on_two_machines() {
    with_stack(|| {
        let long_key = format!("put {} v", "k".repeat(5000));
        let cases = [
            ("reject no", Failure::rejected("no")),
            ("abort oh no", Failure { code: FailureCode::Trapped, detail: "oh no".into() }),
            ("trap", FailureCode::Trapped.into()),
            ("loop", FailureCode::OutOfSteps.into()),
            ("recurse", FailureCode::StackOverflow.into()),
            ("grow", FailureCode::OutOfMemory.into()),
            ("flood", FailureCode::WritesTooLarge.into()),
            ("fill k 30000000", FailureCode::ValueTooLarge.into()),
            (&long_key, FailureCode::KeyTooLarge.into()),
            ("reply 30000000", FailureCode::ReplyTooLarge.into()),
            ("emit tôpic x", FailureCode::InvalidEvent.into()),
        ];
        let block: Vec<_> = cases.iter().flat_map(|(request, _)| [plain(request), plain("increment")]).collect();
        let expected = cases.iter().zip(1..).flat_map(|((_, failure), count)| {
            [Outcome::Failed { failure: failure.clone() }, Outcome::Replied { reply: format!("{count}").into() }]
        });
        let [first, second] = [(); 2].map(|()| {
            let mut sandbox = Service::probe().sandbox;
            let applied = sandbox.block(&block);
            (applied.outcomes, applied.steps, sandbox.executor().digest())
        });
        assert_eq!(first.0, expected.collect::<Vec<_>>());
        assert_eq!(first, second);
    });
}

#[test]
fn a_query_cannot_write_and_has_the_same_limits() {
    let service = Service::probe();
    for request in ["increment", "put a b", "delete a", "emit a b", "timer a 1", "cancel a"] {
        assert_eq!(service.query(request), failed(FailureCode::ReadOnly), "{request}");
    }
    assert_eq!(service.query("loop"), failed(FailureCode::OutOfSteps));
    assert_eq!(service.query("grow"), failed(FailureCode::OutOfMemory));
    assert_eq!(service.query("count").unwrap(), "0");
}

#[test]
fn timers_fire_unless_they_are_cancelled() {
    let mut service = Service::probe();
    for request in ["timer a 100", "timer b 100", "cancel b", "emit topic payload"] {
        service.call(request).unwrap();
    }
    let status = |service: &Service| {
        let status = service.sandbox.executor().machine_status();
        (status.timers, status.last_event)
    };
    assert_eq!(status(&service), (1, 1));
    service.sandbox.advance(100);
    assert_eq!(status(&service), (0, 2));
    service.call("timer fail 1").unwrap();
    service.sandbox.advance(100);
    assert_eq!(status(&service), (1, 2));
}

#[test]
fn a_migration_is_atomic() {
    let (mut service, limits) = (Service::probe(), CodeLimits::default());
    assert_eq!(service.deploy(&guests::failing_migration(2), limits), Err(Failure::rejected("migration refused")));
    assert_eq!(service.call("variant").unwrap(), "1");
    assert_eq!(service.query("get migrated"), Err(Failure::rejected("not found")));
    service.deploy(&guests::migrating_probe(3), limits).unwrap();
    assert_eq!(service.call("variant").unwrap(), "3");
    assert_eq!(service.query("get migrated").unwrap(), "3");
}

#[test]
fn globals_last_until_the_end_of_the_block_or_a_trap() {
    let mut service = Service::running(&guests::global_counter());
    service.sandbox.block(&["increment", "increment"].map(plain));
    assert_eq!(service.query("count").unwrap(), "2");
    assert_eq!(service.call("increment").unwrap(), "1");
    service.sandbox.block(&["increment", "increment", "trap", "increment"].map(plain));
    assert_eq!(service.query("count").unwrap(), "1");
}

#[test]
fn log_lines_are_escaped_and_bounded() {
    let mut service = Service::probe();
    service.call("log café\n\x1b[2J\n").unwrap();
    service.call(&format!("log {}", "x".repeat(100_000))).unwrap();
    let expected = [r"café\n\u{1b}[2J".to_owned(), "x".repeat(4096) + "…"];
    assert_eq!(service.take_log(), expected.map(|text| (LogKind::Message, text)));
}
