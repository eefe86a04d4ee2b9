//! The log line of a failed call: its handler, its cause and its stack.

use std::sync::Arc;

use lockstep_machine::Sandbox;
use lockstep_types::{CodeLimits, Command, FailureCode};
use lockstep_wasm::{GoLayout, LogKind, Module, Options, SourceFrame, SourceMap, SourceRow, WasmMachine};

use crate::support::{Service, failed, guest, with_stack};

fn take_trap(service: &Service) -> String {
    let log = service.take_log();
    let [(LogKind::Trap, text)] = &log[..] else { panic!("expected one trap in {log:?}") };
    text.clone()
}

fn take_stack(service: &Service) -> String {
    take_trap(service).rsplit_once(" [").unwrap().1.strip_suffix(']').unwrap().into()
}

#[test]
fn a_trap_is_logged_with_its_cause_and_the_names_of_functions() {
    let mut service = Service::probe();
    for (request, expected) in [
        ("trap", "`unreachable` instruction executed [serve"),
        ("abort oh no", "panicked or trapped: oh no [serve"),
        ("spin 99999999", "limit of steps for one call [spin < serve"),
    ] {
        service.call(request).unwrap_err();
        let line = take_trap(&service);
        assert!(line.contains(expected) && !line.contains('#'), "{line}");
    }
    service.call("reject no").unwrap_err();
    assert_eq!(service.take_log(), []);
}

#[test]
fn the_names_of_a_shared_library_are_left_out() {
    for (section, stack) in [("other", "interpret"), ("dylink.0", "")] {
        let items = format!(r#"(@custom "{section}" (before first) "") (func $interpret unreachable)"#);
        let mut service = Service::running(&guest(&items, "(call $interpret)"));
        service.call("").unwrap_err();
        assert_eq!(take_stack(&service), stack);
    }
}

#[test]
fn the_handler_has_the_escaped_route() {
    let mut service = Service::running(&guest("", "unreachable"));
    let long = format!("\"{}\"", "x".repeat(200));
    for (request, handler) in [
        (r#"{"pay":{}}"#, "call pay".to_owned()),
        ("pay", "call".into()),
        ("\"a\nb\"", r"call a\nb".into()),
        (&long, format!("call {}…", "x".repeat(128))),
    ] {
        service.call(request).unwrap_err();
        assert_eq!(take_trap(&service).split_once(": ").unwrap().0, handler);
    }
    let service = Service::probe();
    assert_eq!(service.query("put a b"), failed(FailureCode::ReadOnly));
    assert!(take_trap(&service).starts_with("query: "));
}

#[test]
fn steps_that_add_up_only_at_the_end_have_no_stack() {
    let body = "(local $n i32) (loop (call $log (i32.const 0) (i32.const 0))
        (br_if 0 (i32.ne (local.tee $n (i32.add (local.get $n) (i32.const 1))) (i32.const 31))))";
    let mut service = Service::empty();
    service.deploy(&guest("", body), CodeLimits { steps: 1000, ..CodeLimits::default() }).unwrap();
    assert_eq!(service.call(""), failed(FailureCode::OutOfSteps));
    assert!(service.take_log().pop().unwrap().1.ends_with(", by the time that the handler returned []"));
}

/// Returns a guest with this content in its section for the source map. The request's length selects its failure.
fn mapped(section: &[u8]) -> Vec<u8> {
    let escaped: String = section.iter().map(|byte| format!("\\{byte:02x}")).collect();
    // Each line's comment has its offset in the body.
    let items = format!(
        r#"(@custom "lockstep:source-map" "{escaped}")
        (func (param i32)
            (if (i32.eqz (local.get 0)) (then unreachable))                         ;; 1
            (if (i32.eq (local.get 0) (i32.const 1)) (then (loop (br 0))))          ;; 8
            (drop (memory.grow (i32.const 9999))))                                  ;; 21
        "#
    );
    guest(&items, "(call 3 (local.get 5))")
}

fn encode(map: &SourceMap) -> Vec<u8> {
    let mut section = Vec::new();
    map.append_to(&mut section);
    let name = b"lockstep:source-map";
    section.split_off(section.windows(name.len()).position(|window| window == name).unwrap() + name.len())
}

fn source_map() -> SourceMap {
    let frames = [("outer (a:1)", 0), ("trap (a:2)", 1), ("spin (a:3)", 1), ("grow\n(a:4)", 0), ("apply (b:5)", 0)];
    // The default exports lie between the first function and `apply`.
    let rows = [(0, 1, 2), (0, 8, 3), (0, 21, 4), (5, 0, 5)];
    SourceMap {
        imported_functions: 3,
        frames: frames.map(|(text, caller)| SourceFrame { text: text.into(), caller }).into(),
        rows: rows.map(|(function, position, frame)| SourceRow { function, position, frame }).into(),
        go: None,
    }
}

/// Returns the outcomes and the steps of a block.
fn run(sandbox: &mut Sandbox, requests: &[&str]) -> String {
    let commands: Vec<_> = requests.iter().map(|request| Command::Plain { body: request.to_string().into() }).collect();
    let block = sandbox.block(&commands);
    format!("{:?} {}", block.outcomes, block.steps)
}

#[test]
fn a_source_map_follows_the_metered_code() {
    let mut service = Service::running(&mapped(&encode(&source_map())));
    for (request, code, stack) in [
        ("", FailureCode::Trapped, "trap (a:2) < outer (a:1) < apply (b:5)"),
        ("x", FailureCode::OutOfSteps, "spin (a:3) < outer (a:1) < apply (b:5)"),
        ("xx", FailureCode::OutOfMemory, r"grow\n(a:4) < apply (b:5)"),
    ] {
        assert_eq!(service.call(request), failed(code));
        assert_eq!(take_stack(&service), stack);
    }
}

#[test]
fn a_malformed_source_map_gives_no_stack_and_changes_no_result() {
    let requests = ["", "x", "xx"];
    let (map, valid) = (source_map(), encode(&source_map()));
    let expected = run(&mut Service::running(&mapped(&valid)).sandbox, &requests);
    let go = |frames| Some(GoLayout { frames, main_goroutine: u32::MAX });
    let far = SourceRow { function: u32::MAX, position: u32::MAX, frame: u32::MAX };
    let maps = [
        SourceMap { frames: Vec::new(), ..map.clone() },
        SourceMap { imported_functions: u32::MAX, ..map.clone() },
        SourceMap { rows: vec![SourceRow { function: 0, ..far }, far], ..map.clone() },
        SourceMap { go: go(vec![(0, u32::MAX); 9]), ..map.clone() },
        SourceMap { frames: vec![map.frames[0].clone(); 400_000], ..map },
    ];
    let truncated = (0..valid.len()).step_by(7).map(|length| valid[..length].to_vec());
    for section in maps.iter().map(encode).chain(truncated).chain([b"\0\xff\xff\xff\xff\x0f".to_vec()]) {
        let mut service = Service::running(&mapped(&section));
        assert_eq!(run(&mut service.sandbox, &requests), expected);
        let log = service.take_log();
        assert!(log.len() == 3 && log.iter().all(|(_, line)| line.ends_with(" []")), "{log:?}");
    }
}

#[test]
fn a_frame_that_is_its_own_caller_gives_a_bounded_stack() {
    let mut map = source_map();
    map.frames[1].caller = 2;
    let mut service = Service::running(&mapped(&encode(&map)));
    service.call("").unwrap_err();
    assert_eq!(take_stack(&service), "trap (a:2) < … (recursion) < apply (b:5)");
}

/// Returns the code that returns the list with this address and length.
fn list(address: &str, length: i32) -> String {
    format!("(i32.store (i32.const 8) {address}) (i32.store (i32.const 12) (i32.const {length})) (i32.const 8)")
}

const FAILURES: [&str; 6] = ["trap", "abort no", "loop", "recurse", "grow", "flood"];

#[test]
fn the_export_runs_after_every_failure_and_gets_more_memory() {
    with_stack(|| {
        let body = format!(
            "(local $at i32) (drop (memory.grow (i32.const 1)))
            (local.set $at (i32.shl (memory.grow (i32.const 1)) (i32.const 16)))
            (i64.store (local.get $at) (i64.const {})) {}",
            i64::from_le_bytes(*b"one\n\x1btwo"),
            list("(local.get $at)", 8)
        );
        let mut service = Service::running(&lockstep_guests::application_with_stack(&body));
        for request in FAILURES {
            service.call(request).unwrap_err();
            assert_eq!(take_stack(&service), r"one < \u{1b}two", "{request}");
        }
    });
}

#[test]
fn a_hostile_export_gives_no_stack_and_changes_no_result() {
    with_stack(|| {
        let valid = list("(i32.const 160)", 4);
        let zeros = |count| "(i32.const 0)".repeat(count);
        for body in [
            "unreachable".to_owned(),
            "(loop (br 0)) (i32.const 0)".into(),
            "(call $recurse) (i32.const 0)".into(),
            "(loop (i32.store (i32.shl (memory.grow (i32.const 1)) (i32.const 16)) (i32.const 1)) (br 0)) unreachable"
                .into(),
            "(i32.const -1)".into(),
            list("(i32.const -1)", -1),
            format!("(call $put {}) {valid}", zeros(4)),
            format!("(call $log (i32.const 160) (i32.const 4)) {valid}"),
            format!("(call $get {}) {valid}", zeros(3)),
            format!("(call $abort {}) {valid}", zeros(2)),
        ] {
            let file = lockstep_guests::application_with_stack(&body);
            let (module, limits) = (Module::from_file(&file).unwrap(), CodeLimits::default());
            let machine = WasmMachine::new(Options::default().without_log());
            machine.load(&module.code(limits)).unwrap();
            let (mut silent, mut service) = (Sandbox::new(Arc::new(machine)), Service::running(&file));
            silent.deploy(module.id(), &module.packed(), limits).unwrap();

            let requests = FAILURES.map(|failure| [failure, "increment"]).concat();
            assert_eq!(run(&mut service.sandbox, &requests), run(&mut silent, &requests), "{body}");
            assert_eq!(service.sandbox.executor().digest(), silent.executor().digest());
            let log = service.take_log();
            assert!(log.len() == FAILURES.len() && log.iter().all(|(_, line)| line.ends_with(" []")), "{body} {log:?}");
        }
    });
}

#[test]
fn the_text_of_the_export_is_bounded() {
    let fill = "(local $at i32) (local.set $at (i32.shl (memory.grow (i32.const 32)) (i32.const 16)))
        (memory.fill (local.get $at) (i32.const 120) (i32.const 2000000))";
    let body = format!("{fill} {}", list("(local.get $at)", 2_000_000));
    let mut service = Service::running(&lockstep_guests::application_with_stack(&body));
    service.call("trap").unwrap_err();
    assert_eq!(take_stack(&service), "x".repeat(256) + "…");
}
