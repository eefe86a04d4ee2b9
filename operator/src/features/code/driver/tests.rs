//! Tests for the decisions about code.

use lockstep_api::reason::Reason;
use lockstep_types::{CodeLimits, FailedMigration, StagedCode};

use super::*;
use crate::cluster::fake_api::{FakeApi, Reply};
use crate::conditions::{self, tests::at};
use crate::decide::Decision;
use crate::features::code::fixtures::{NEW, OLD, observed, running, upload, wasm_service};

const CONFIG_MAP: &str = "configMap: {name: code, key: bank.wasm}";

fn wanted(fields: &str) -> Wanted {
    wasm_service(fields).code.expect("a WebAssembly service")
}

fn failure(cause: Cause, count: u32, retry_at: Instant) -> Failure {
    Failure { problem: cause.because("why"), count, retry_at }
}

fn staged(received: u32) -> Deployment {
    Deployment { staged: Some(StagedCode { upload: upload(NEW), received }), ..running(OLD) }
}

fn first_plan(wanted: &Wanted, deployment: &Deployment) -> Plan {
    plan(wanted, deployment, None, None, Instant::now())
}

#[test]
fn stored_code_is_activated_without_a_fetch() {
    let previous = Deployment { previous: Some(upload(NEW)), ..running(OLD) };
    let other_limits = Deployment { limits: CodeLimits { steps: 1000, ..CodeLimits::default() }, ..running(NEW) };
    for deployment in [previous, other_limits, staged(upload(NEW).size)] {
        for wanted in [wanted(""), wanted(CONFIG_MAP)] {
            assert!(!wanted.is_active(&deployment));
            assert_eq!(first_plan(&wanted, &deployment), Plan::Start(None), "{deployment:?}");
        }
    }
}

#[test]
fn missing_or_partial_code_is_fetched_or_awaited() {
    for deployment in [Deployment::default(), running(OLD), staged(1)] {
        assert_eq!(first_plan(&wanted(CONFIG_MAP), &deployment), Plan::Start(wanted(CONFIG_MAP).source));
        assert_eq!(first_plan(&wanted(""), &deployment), Plan::Report(Progress::WaitingForUpload));
    }
}

#[test]
fn upload_ends_the_backoff_of_a_source_but_not_of_a_compilation() {
    let (wanted, now, stored) = (wanted(CONFIG_MAP), Instant::now(), staged(upload(NEW).size));
    let after = |cause, deployment| plan(&wanted, deployment, Some(&failure(cause, 1, now + SOON)), None, now);
    let (absent, failed) = (running(OLD), |cause: Cause| Plan::Report(Progress::Failed(cause.because("why"))));
    assert_eq!(after(Cause::HashMismatch, &absent), failed(Cause::HashMismatch));
    assert_eq!(after(Cause::HashMismatch, &stored), Plan::Start(None));
    assert_eq!(after(Cause::CompilationFailed, &stored), failed(Cause::CompilationFailed));
}

#[test]
fn failed_migration_runs_again_only_after_the_spec_changed() {
    let (wanted, now) = (wanted(""), Instant::now());
    let failed = FailedMigration { id: NEW, limits: wanted.limits, failure: lockstep_types::Failure::rejected("a\nb") };
    let deployment = Deployment { failed: Some(failed), ..staged(upload(NEW).size) };
    let seen = failure(Cause::MigrationFailed, 1, now);
    let held = plan(&wanted, &deployment, Some(&seen), None, now + COSTLY_RETRY_MAX);
    let Plan::Report(Progress::Failed(problem)) = &held else { panic!("{held:?}") };
    assert!(problem.cause == Cause::MigrationFailed && problem.message.contains(r"a\nb"), "{problem:?}");
    assert_eq!(plan(&wanted, &deployment, None, Some("MigrationFailed"), now), held, "after a restart");
    let lost = failure(Cause::Interrupted, 1, now);
    assert_eq!(plan(&wanted, &deployment, Some(&lost), None, now), held, "after a lost response");

    assert_eq!(plan(&wanted, &deployment, None, Some("CodeActivated"), now), Plan::Start(None), "after going back");
    let raised = Wanted { limits: CodeLimits { memory_bytes: 1 << 30, ..wanted.limits }, ..wanted };
    assert_eq!(plan(&raised, &deployment, None, Some("MigrationFailed"), now), Plan::Start(None));
}

#[tokio::test]
async fn limits_within_which_the_active_code_fails_are_reported_until_they_are_reverted() {
    let (context, mut driver) = (FakeApi::new(|_: &str, _: &str| Reply::NotFound).context(), Driver::default());
    let mut service = wasm_service("limits: {memory: 1Mi}");
    let lowered = service.code.clone().expect("code");
    let failure = lockstep_types::Failure::rejected("out of memory");
    let observed = observed(&Deployment {
        failed: Some(FailedMigration { id: NEW, limits: lowered.limits, failure }),
        ..running(NEW)
    });
    let problem = migration_failed(&lowered, "the response".to_owned());
    (driver.wanted, driver.failure) = (Some(lowered), Some(Failure { problem, count: 1, retry_at: Instant::now() }));

    // The second driver is that of a restarted operator.
    for driver in [&mut driver, &mut Driver::default()] {
        let progress = driver.step(&context, &service, &observed, true, Instant::now());
        service.status = conditions::status(&service, &observed, &Decision::Converged, None, &[&progress], &at(1));
        assert!(!driver.is_busy());
        let found = ["Ready", "CodeActive", "Available", "Stalled"].map(|it| service.status.condition(it).expect(it));
        assert_eq!(found.map(|condition| condition.status.as_str()), ["False", "False", "True", "True"]);
        assert!(found[1].message.contains("fails with the new limits") && found[1].message.contains("out of memory"));
    }
    assert_eq!(driver.step(&context, &wasm_service(""), &observed, true, Instant::now()), Some(Progress::Active));
}

#[test]
fn problem_is_reported_until_a_retry_gets_past_it() {
    let fetching = Progress::Fetching(wanted(CONFIG_MAP).source.expect("a source"));
    let shown = |phase: &Progress, cause, count| {
        during_attempt(phase.clone(), Some(&failure(cause, count, Instant::now()))).reason()
    };
    assert_eq!(shown(&fetching, Cause::ConfigMapMissing, 1), Reason::ConfigMapMissing);
    assert_eq!(shown(&Progress::Compiling, Cause::ConfigMapMissing, 1), Reason::CompilingCode);
    assert_eq!(shown(&Progress::Compiling, Cause::CompilationFailed, 1), Reason::CompilationFailed);
    assert_eq!(shown(&Progress::Compiling, Cause::Interrupted, 2), Reason::CompilingCode);
    assert_eq!(shown(&Progress::Compiling, Cause::Interrupted, 3), Reason::ActivationInterrupted);
}

#[test]
fn backoff_doubles_up_to_a_limit() {
    let seconds = |cause, count| backoff(&wanted(CONFIG_MAP), cause, count).as_secs();
    assert_eq!([1, 2, 3, u32::MAX].map(|count| seconds(Cause::ConfigMapMissing, count)), [1, 2, 4, 30]);
    assert_eq!(seconds(Cause::CompilationFailed, u32::MAX), 300);
}

/// Steps until no attempt is running.
async fn settle(driver: &mut Driver, context: &Context, service: &Service, now: Instant) -> &'static str {
    loop {
        let progress =
            driver.step(context, service, &observed(&running(OLD)), true, now).expect("a WebAssembly service");
        if driver.task.is_none() {
            return progress.reason().as_str();
        }
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn failed_fetch_is_retried_after_its_backoff_or_a_change_of_the_spec() {
    let api = FakeApi::new(|_: &str, _: &str| Reply::NotFound);
    let (context, mut driver, start) = (api.context(), Driver::default(), Instant::now());
    let (service, changed) = (wasm_service(CONFIG_MAP), wasm_service("configMap: {name: other, key: bank.wasm}"));
    for (service, now, fetches, recheck) in [
        (&service, start, 1, SOON),
        (&service, start + SOON / 2, 1, SOON / 2),
        (&service, start + SOON, 2, 2 * SOON),
        (&changed, start + SOON, 3, SOON),
    ] {
        assert_eq!(settle(&mut driver, &context, service, now).await, "ConfigMapMissing");
        assert_eq!((api.requests().len(), driver.recheck()), (fetches, Some(recheck)));
    }
}

#[tokio::test]
async fn code_waits_for_its_destinations() {
    let (context, mut driver) = (FakeApi::new(|_: &str, _: &str| Reply::NotFound).context(), Driver::default());
    let progress = driver.step(&context, &wasm_service(CONFIG_MAP), &observed(&running(OLD)), false, Instant::now());
    assert_eq!((progress, driver.is_busy()), (Some(Progress::WaitingForDestinations), false));
}

#[tokio::test]
async fn active_or_unknown_code_starts_nothing() {
    let (context, service) = (FakeApi::new(|_: &str, _: &str| Reply::NotFound).context(), wasm_service(CONFIG_MAP));
    for (observed, expected) in [(observed(&running(NEW)), Progress::Active), (Observed::default(), Progress::Unknown)]
    {
        let mut driver = Driver::default();
        assert_eq!(driver.step(&context, &service, &observed, true, Instant::now()), Some(expected));
        assert!(driver.task.is_none() && driver.recheck().is_none());
    }
}

#[test]
fn lagging_follower_does_not_report_the_code() {
    let (mut service, mut observed) = (wasm_service(""), observed(&running(OLD)));
    service.status.code.get_or_insert_default().version = 2;
    assert_eq!(reporter(&service, &observed).map(|(ordinal, _)| ordinal), Some(0), "the leader");
    observed.pods.remove(&0);
    assert_eq!(reporter(&service, &observed), None);
}

#[test]
fn limits_of_the_crd_are_those_of_the_replicas() {
    assert_eq!(wanted("").limits, CodeLimits::default());
    let (steps, memory) = (CodeLimits::STEPS, CodeLimits::MEMORY_BYTES);
    for steps in [steps.start() - 1, *steps.start(), *steps.end(), steps.end() + 1] {
        for memory_bytes in [memory.start() - 1, *memory.start(), *memory.end(), memory.end() + 1] {
            let yaml =
                crate::features::code::fixtures::yaml(&format!("limits: {{steps: {steps}, memory: '{memory_bytes}'}}"));
            let limits = CodeLimits { steps, memory_bytes };
            assert_eq!(lockstep_api::resource::parse(&yaml).is_ok(), limits.is_valid(), "{limits:?}");
        }
    }
}
