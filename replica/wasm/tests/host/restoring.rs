//! Nothing passes from one block to the next, although they may share an instance.

use lockstep_types::{CodeLimits, Command, FailureCode};

use crate::support::{Service, assemble, component_body, failed, guest, wrap};

/// A guest traps unless `is_new` holds, and then changes that state with `change`.
fn changing(items: &str, is_new: &str, change: &str) -> Vec<u8> {
    guest(items, &format!("(if (i32.eqz {is_new}) (then unreachable)) {change}"))
}

/// Checks that each block finds a new instance at the same price, and that a second call in a block does not.
#[track_caller]
fn assert_restored(items: &str, is_new: &str, change: &str) {
    let mut service = Service::running(&changing(items, is_new, change));
    let call = Command::Plain { body: "x".into() };
    let mut steps = Vec::new();
    for round in 0..40 {
        if round % 2 == 0 {
            service.machine.prepare_instances();
        }
        if round == 20 {
            let applied = service.sandbox.block(&[call.clone(), call.clone()]);
            assert!(format!("{:?}", applied.outcomes[1]).contains("Trapped"), "{change} changes nothing");
            service.take_log();
        }
        steps.push(service.sandbox.block(std::slice::from_ref(&call)).steps);
        assert_eq!(service.take_log(), [], "{change} in round {round}");
    }
    let mut unused = Service::running(&changing(items, is_new, change));
    assert_eq!(steps, [unused.sandbox.block(&[call]).steps; 40]);
}

const DATA: &str = r#"(data (i32.const 5000) "\07") (data (i32.const 4999) "\01\02")"#;
const TABLE: &str = "(table 2 funcref) (func $f) (elem (i32.const 0) $f) (elem $passive func $f)";

#[test]
fn memory_is_restored() {
    let byte = |address: u32, value: u8| format!("(i32.eq (i32.load8_u (i32.const {address})) (i32.const {value}))");
    let store = |address: u32| format!("(i32.store8 (i32.const {address}) (i32.const 9))");
    assert_restored(DATA, &byte(5000, 2), &store(5000));
    assert_restored(DATA, &byte(65535, 0), &store(65535));
    assert_restored("", &byte(30000, 0), &store(30000));
}

#[test]
#[cfg(target_os = "linux")]
fn instance_is_created_only_if_none_can_be_restored() {
    let mut service = Service::probe();
    let mut created_by = |request| {
        let before = service.machine.instances_created();
        _ = service.call(request);
        service.machine.prepare_instances();
        service.machine.instances_created() - before
    };
    let requests = ["increment", "reject no", "trap", "increment", "reply 500000", "increment"];
    assert_eq!(requests.map(&mut created_by), [0, 0, 1, 0, 1, 0]);
}

#[test]
#[cfg(target_os = "linux")]
fn idle_machine_keeps_one_instance() {
    use lockstep_machine::{Context, StateMachine, Store};
    use lockstep_types::{Digest, FeatureLevel, Height, LogTime};

    let service = Service::probe();
    let code = lockstep_wasm::Module::from_file(&lockstep_guests::probe(1)).unwrap().code(CodeLimits::default());
    let (height, log_time, level) = (Height::default(), LogTime::default(), FeatureLevel::LATEST);
    let context = Context { height, sequence: 1, log_time, clock: 0, version: 1, level, block_seed: Digest::of(&[]) };
    let created_by_three_at_once = || {
        let before = service.machine.instances_created();
        let mut instances = [(); 3].map(|()| service.machine.instantiate(Some(&code)).unwrap());
        for instance in &mut instances {
            instance.query(&context, b"count", &Store::default()).unwrap();
        }
        service.machine.instances_created() - before
    };
    created_by_three_at_once();
    assert_eq!(created_by_three_at_once(), 0);
    service.machine.release_instances();
    assert_eq!(created_by_three_at_once(), 2);
}

#[test]
fn grown_memory_shrinks_and_is_zero_when_it_grows_again() {
    assert_restored(DATA, "(i32.eq (memory.size) (i32.const 1))", "(drop (memory.grow (i32.const 1)))");
    // The larger size is more than a restored memory keeps.
    for pages in [2, 200] {
        let last = (pages + 1) * 65536 - 4;
        let grow = format!("(drop (memory.grow (i32.const {pages})))");
        let is_zero = format!("(i32.eqz (block (result i32) {grow} (i32.load (i32.const {last}))))");
        let fill = format!("(memory.fill (i32.const 65536) (i32.const 1) (i32.const {}))", pages * 65536);
        assert_restored(DATA, &is_zero, &fill);
    }
}

#[test]
fn memory_that_has_shrunk_is_out_of_bounds() {
    let body =
        "(if (local.get 5) (then (drop (memory.grow (i32.const 1))))) (i32.store (i32.const 70000) (i32.const 1))";
    let mut service = Service::running(&guest("", body));
    for _ in 0..2 {
        assert_eq!(service.call("grow"), Ok(String::new()));
        assert_eq!(service.call(""), failed(FailureCode::Trapped));
    }
}

#[test]
fn globals_are_restored() {
    for ty in ["i32", "i64", "f32", "f64"] {
        let global = format!("(global i32 (i32.const 0)) (global $g (mut {ty}) ({ty}.const 3))");
        let is_new = format!("({ty}.eq (global.get $g) ({ty}.const 3))");
        assert_restored(&global, &is_new, &format!("(global.set $g ({ty}.const 4))"));
    }
    let global = "(func $f) (global $g (mut funcref) (ref.func $f))";
    assert_restored(global, "(i32.eqz (ref.is_null (global.get $g)))", "(global.set $g (ref.null func))");
}

#[test]
fn tables_and_segments_are_restored() {
    let is_null = "(ref.is_null (table.get (i32.const 1)))";
    assert_restored(TABLE, is_null, "(table.set (i32.const 1) (ref.func $f))");
    assert_restored(TABLE, is_null, "(table.fill (i32.const 1) (ref.func $f) (i32.const 1))");
    assert_restored(TABLE, is_null, "(table.copy (i32.const 1) (i32.const 0) (i32.const 1))");
    assert_restored(TABLE, "(i32.eq (table.size) (i32.const 2))", "(drop (table.grow (ref.null func) (i32.const 1)))");
    let init =
        |what: &str| format!("(block (result i32) ({what} (i32.const 1) (i32.const 0) (i32.const 1)) (i32.const 1))");
    assert_restored(TABLE, is_null, &format!("(drop {})", init("table.init $passive")));
    assert_restored(TABLE, &init("table.init $passive"), "(elem.drop $passive)");
    assert_restored(&format!(r#"{DATA} (data $passive "\00")"#), &init("memory.init $passive"), "(data.drop $passive)");
}

#[test]
fn work_of_a_start_function_is_restored() {
    let start = "(func $start (i32.store (i32.const 100) (i32.const 1))) (start $start)";
    assert_restored(start, "(i32.load (i32.const 100))", "(i32.store (i32.const 100) (i32.const 0))");
}

/// Returns the reply of a query whose guest has `definitions`, in which `$code` is the module with the exports.
fn query_twice(definitions: &str) -> [Result<usize, FailureCode>; 2] {
    let service = Service::running(&assemble(definitions));
    [(); 2].map(|()| service.query("").map(|reply| reply.len()).map_err(|failure| failure.code))
}

#[test]
fn state_in_other_modules_and_components_is_restored() {
    // A query replies with as many bytes as the sum of a global and of a byte, and increments both.
    let call = "(i32.store (i32.const 8) (i32.add (global.get 0) (i32.load8_u (i32.const 100))))
        (global.set 0 (i32.const 50)) (i32.store8 (i32.const 100) (i32.const 50))";
    let library = r#"(core module $library (global (mut i32) (i32.const 0)) (global (export "g") (mut i32) (i32.const 3)))
        (core module $unexported (global (mut i32) (i32.const 0))) (core instance (instantiate $unexported))
        (core instance $exports) (core instance $library (instantiate $library))"#;
    let with_data = |data: &str| {
        component_body()
            .replace(
                "(core module $code",
                &format!(r#"{library} (core module $code (import "l" "g" (global (mut i32)))"#),
            )
            .replace("(loop (br_if 0 (local.get 5)))", call)
            .replace(
                "(func (export \"migrate\") (param i64 i64 i64 i64) (result i32) (i32.const 0))",
                &format!("(func (export \"migrate\") (param i64 i64 i64 i64) (result i32) (i32.const 0)) {data}"),
            )
            .replace("(instantiate $code)", r#"(instantiate $code (with "l" (instance $library)))"#)
    };
    let own = with_data(r#"(data (i32.const 100) "\04")"#);
    assert_eq!(query_twice(&own), [Ok(7); 2]);
    assert_eq!(query_twice(&with_data(r#"(data (i32.add (i32.const 99) (i32.const 1)) "\04")"#)), [Ok(7); 2]);

    let stub = r#"(component $stub (core module $m (memory 2) (data (i32.const 100) "\09")) (core instance (instantiate $m)))
        (instance (instantiate $stub))"#;
    assert_eq!(query_twice(&format!("{stub} {} (instance (instantiate $stub))", wrap(&own))), [Ok(7); 2]);
    // The names of the restorer do not make a component invalid.
    assert_eq!(query_twice(&format!(r#"{own} (export "lockstep-restore-globals" (func 0))"#)), [Ok(7); 2]);
    assert_eq!(query_twice(&own.replace(r#""g""#, r#""lockstep:global-0""#)), [Ok(7); 2]);
}

#[test]
fn spare_instance_has_the_limits_of_its_block() {
    let file = guest("", "(drop (memory.grow (i32.mul (local.get 5) (i32.const 200))))");
    let mut service = Service::running(&file);
    assert_eq!(service.call(""), Ok(String::new()));
    service.deploy(&file, CodeLimits { memory_bytes: 8 << 20, ..CodeLimits::default() }).unwrap();
    assert_eq!(service.call("x"), failed(FailureCode::OutOfMemory));
}
