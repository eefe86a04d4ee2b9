//! The check that code can start within the limits of its activation.

use lockstep_types::{CodeLimits, FailedMigration, FailureCode, FeatureLevel};

use crate::support::{Service, guest_with};

#[test]
fn limits_within_which_no_call_fits_are_not_activated() {
    // Like a runtime, it allocates 2 MiB and takes 5,000 steps before it looks at a request.
    let start = "(local $n i32) (drop (memory.grow (i32.const 32)))
        (loop $turn (br_if $turn (i32.lt_u (local.tee $n (i32.add (local.get $n) (i32.const 1))) (i32.const 5000))))";
    let query =
        format!(r#"(func (export "query") (param i64 i64 i64 i64 i32 i32) (result i32) {start} (i32.const 0))"#);
    let (file, usual) = (guest_with(&query, "", "query"), CodeLimits::default());
    let mut service = Service::running(&file);
    service.sandbox.raise_level(FeatureLevel::DEADLINES);
    for (limits, code) in [
        (CodeLimits { memory_bytes: 1 << 20, ..usual }, FailureCode::OutOfMemory),
        (CodeLimits { steps: 10_000, ..usual }, FailureCode::OutOfSteps),
    ] {
        let failure = service.deploy(&file, limits).unwrap_err();
        assert!(failure.code == code && FailedMigration::explain(&failure).contains("cannot start"), "{failure}");
        let deployment = service.sandbox.executor().machine_status().deployment;
        assert_eq!((deployment.limits, deployment.failed.map(|failed| failed.limits)), (usual, Some(limits)));
        service.query("").unwrap();
    }
    service.deploy(&file, CodeLimits { steps: 20_000, memory_bytes: 4 << 20 }).unwrap();
    assert_eq!(service.take_log(), []);
}
