//! Tests of a replica thread that ends, panics or stalls.
//!
//! No external input can cause the last two. Their tests therefore run the replica inside a second process of this test
//! binary, and inject the fault from a log subscriber, which runs on the thread that logs.

use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use clap::Parser;
use lockstep_replica::Args;
use lockstep_types::{Genesis, NotReadyCode};
use lockstep_wire::v1::activate_code_response::State;
use tonic_health::pb::health_check_response::ServingStatus;
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use crate::admin::{health, metrics};
use crate::health::{LIVE, readiness, shows};
use crate::probe::{activate, call, exports, id_of, logs, query, upload, with_probe};
use crate::service::{HOSTED_OPTIONS, Replica, Service, eventually};

/// The extension of a file next to the data directory. A thread stalls while that file exists.
const STALL_FILE: &str = "stall";

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    args: Args,
}

/// A log layer that calls a function with each field of each event, including the message.
struct OnEachField<F>(F);

impl<S: Subscriber, F: Fn(&str) + 'static> Layer<S> for OnEachField<F> {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |_: &Field, line: &dyn Debug| self.0(&format!("{line:?}")));
    }
}

/// In a process started by [`Replica::start_hosted_by`], runs the replica and never returns. Otherwise does nothing.
/// `fault` is called with the data directory and each logged field.
async fn host_replica_if_asked(fault: fn(&Path, &str)) {
    let Ok(options) = std::env::var(HOSTED_OPTIONS) else { return };
    let args = Cli::parse_from(["replica"].into_iter().chain(options.lines())).args;
    let data = args.data_dir.clone();
    let lines = OnEachField(move |line: &str| {
        eprintln!("{line}");
        fault(&data, line);
    });
    tracing_subscriber::registry().with(LevelFilter::INFO).with(lines).init();
    let ended = lockstep_replica::run(args).await;
    eprintln!("{ended:?}");
    std::process::exit(i32::from(ended.is_err()));
}

async fn readiness_becomes(replica: &Replica, wanted: ServingStatus) {
    let probe = || async { (health(replica, "lockstep.ready").await == wanted).then_some(()) };
    eventually(&format!("the readiness probe returns {wanted:?}"), probe).await;
    let gauge = format!("\nlockstep_ready {}\n", u8::from(wanted == ServingStatus::Serving));
    eventually("the metrics agree", || async { metrics(replica).await.contains(&gauge).then_some(()) }).await;
}

#[tokio::test]
async fn panic_while_opening_the_log_exits() {
    host_replica_if_asked(|_, line| assert!(!line.contains("opened the log"), "injected panic")).await;
    let mut service = Service::bootstrapped(1).await;
    let replica = &mut service.replicas[0];
    replica.kill();
    replica.start_hosted_by("threads::panic_while_opening_the_log_exits");
    assert_eq!(replica.exited().await.code(), Some(101));
    let log = replica.log();
    assert!(log.contains("injected panic") && log.contains("panicked; exiting"), "{log}");
}

/// Restarts a replica, and keeps it loading its data for as long as the returned file exists.
pub async fn restart_and_keep_loading(replica: &mut Replica) -> PathBuf {
    replica.kill();
    let stall_file = replica.data.with_extension(STALL_FILE);
    fs::write(&stall_file, "").expect("create the file");
    replica.start_hosted_by("threads::replica_reports_starting_while_it_opens_its_log");
    replica.reports(Some(NotReadyCode::Starting)).await;
    stall_file
}

#[tokio::test]
async fn replica_reports_starting_while_it_opens_its_log() {
    host_replica_if_asked(|data, line| {
        while line.contains("opened the log") && data.with_extension(STALL_FILE).exists() {
            // Blocking the startup is the injected fault.
            thread::sleep(Duration::from_millis(20));
        }
    })
    .await;
    let mut service = Service::bootstrapped(1).await;
    let replica = &mut service.replicas[0];
    let stall_file = restart_and_keep_loading(replica).await;
    let refused = replica.get("key").await.expect_err("the replica is starting");
    assert!(refused.message().starts_with("this replica is starting and still loading its data"), "{refused}");

    fs::remove_file(&stall_file).expect("remove the file");
    replica.reports(None).await;
}

/// Blocks the core thread while the stall file exists.
fn stall_core_thread(data: &Path, _: &str) {
    if thread::current().name() == Some("core") {
        let stall_file = data.with_extension(STALL_FILE);
        tokio::spawn(async move {
            loop {
                // Poll for the file, which the test process creates.
                tokio::time::sleep(Duration::from_millis(20)).await;
                while stall_file.exists() {
                    // Blocking the core thread is the injected fault.
                    thread::sleep(Duration::from_millis(20));
                }
            }
        });
    }
}

#[tokio::test]
async fn stalled_core_thread_is_not_ready() {
    host_replica_if_asked(stall_core_thread).await;
    let mut service = Service::stopped(1);
    service.replicas[0].start_hosted_by("threads::stalled_core_thread_is_not_ready");
    service.bootstrap_with(|genesis| genesis.machine = Genesis::ETCD.to_owned()).await;
    let replica = &service.replicas[0];
    readiness_becomes(replica, ServingStatus::Serving).await;

    let stall_file = replica.data.with_extension(STALL_FILE);
    fs::write(&stall_file, "").expect("modify the test directory");
    readiness_becomes(replica, ServingStatus::NotServing).await;
    shows(replica, &[], &readiness()).await;
    let status = replica.reports(Some(NotReadyCode::Unresponsive)).await;
    assert!(status.not_ready.is_some_and(|reason| reason.contains("unresponsive core thread")));

    fs::remove_file(&stall_file).expect("modify the file");
    readiness_becomes(replica, ServingStatus::Serving).await;
    service.leader().await;
}

#[tokio::test]
#[ignore = "slow: tests/run units-long"]
async fn long_case_hung_core_thread_is_not_live() {
    host_replica_if_asked(stall_core_thread).await;
    let mut service = Service::stopped(1);
    service.replicas[0].start_hosted_by("threads::long_case_hung_core_thread_is_not_live");
    service.bootstrap_with(|genesis| genesis.machine = Genesis::ETCD.to_owned()).await;
    service.leader().await;
    let (replica, checks) = (&service.replicas[0], [&LIVE[..], &["GET /health?serializable=true"]].concat());
    shows(replica, &checks, &[]).await;
    fs::write(replica.data.with_extension(STALL_FILE), "").expect("create the file");
    shows(replica, &[], &checks).await;
}

/// A hosted replica cannot compile, because the test binary does not act as the compiler's child process.
#[tokio::test]
async fn replica_whose_compiler_fails_stays_alive_but_is_not_ready() {
    host_replica_if_asked(|_, _| {}).await;
    let mut service = with_probe(3).await;
    let leader = service.leader().await;
    let index = (leader + 1) % 3;
    assert_eq!(call(&service.replicas[leader], "increment").await, "1");
    service.replicas[index].kill();
    service.replicas[index].start_hosted_by("threads::replica_whose_compiler_fails_stays_alive_but_is_not_ready");
    let (healthy, broken) = (&service.replicas[leader], &service.replicas[index]);
    broken.reports(Some(NotReadyCode::ExecutionStalled)).await;
    readiness_becomes(broken, ServingStatus::NotServing).await;
    logs(broken, "cannot compile the code").await;
    exports(broken, "lockstep_execution_stalled 1").await;
    assert_eq!(health(broken, "lockstep.live").await, ServingStatus::Serving);

    // It holds the active code, so it vetoes a change of limits once the leader has connected to it again.
    let steps = std::cell::Cell::new(5_000);
    eventually("the broken replica vetoes an activation", || async {
        steps.set(steps.get() + 1);
        let activated = activate(healthy, id_of(&lockstep_guests::probe(1)), steps.get()).await;
        (activated.expect("a quorum is up").0 == State::CompilationFailed).then_some(())
    })
    .await;
    // It cannot apply an upload, so it does not delay the activation of other code.
    let file = lockstep_guests::probe(2);
    upload(healthy, id_of(&file), &file).await.expect("a quorum is up");
    assert_eq!(activate(healthy, id_of(&file), 0).await.expect("a quorum is up").0, State::Active);
    assert_eq!([query(healthy, "variant").await, query(healthy, "count").await], ["2", "1"]);
}

/// Its stack would otherwise keep the memory of the deepest query. The test waits twice for the idle time of 5 s.
#[tokio::test]
#[cfg(target_os = "linux")]
#[ignore = "slow: tests/run units-long"]
async fn long_case_thread_for_queries_ends_when_idle_and_starts_again() {
    let service = with_probe(1).await;
    let replica = &service.replicas[0];
    for _ in 0..2 {
        assert_eq!(query(replica, "count").await, "0");
        assert!(replica.has_thread("queries"));
        eventually("the thread has ended", || async { (!replica.has_thread("queries")).then_some(()) }).await;
    }
}
