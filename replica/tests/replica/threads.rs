//! A thread that panics or stands still. Nothing from outside brings that about, so the replica here is this very program, started once
//! more, and the harm is done by what takes its log lines, on the thread that writes them.

use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use clap::Parser;
use lockstep_replica::Args;
use tonic_health::pb::health_check_response::ServingStatus;
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use crate::admin::{health, metrics};
use crate::service::{PLAYED_OPTIONS, Replica, Service, eventually};

/// Extension of a file beside the data: the core thread stands still while it is there.
const STILL: &str = "still";

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    args: Args,
}

struct AtEachLine<F>(F);

impl<S: Subscriber, F: Fn(&str) + 'static> Layer<S> for AtEachLine<F> {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |_: &Field, line: &dyn Debug| self.0(&format!("{line:?}")));
    }
}

/// In a process of [`Replica::start_played_by`]: is the replica, and never returns. `harm` gets its directory and each line that it logs.
async fn play_replica_if_asked(harm: fn(&Path, &str)) {
    let Ok(options) = std::env::var(PLAYED_OPTIONS) else { return };
    let args = Cli::parse_from(["replica"].into_iter().chain(options.lines())).args;
    let data = args.data_dir.clone();
    let lines = AtEachLine(move |line: &str| {
        eprintln!("{line}");
        harm(&data, line);
    });
    tracing_subscriber::registry().with(LevelFilter::INFO).with(lines).init();
    let ended = lockstep_replica::run(args).await;
    eprintln!("{ended:?}");
    std::process::exit(i32::from(ended.is_err()));
}

async fn readiness_becomes(replica: &Replica, wanted: ServingStatus) {
    let probe = || async { (health(replica, "lockstep.ready").await == wanted).then_some(()) };
    eventually(&format!("the probe of readiness says {wanted:?}"), probe).await;
    let gauge = format!("\nlockstep_ready {}\n", u8::from(wanted == ServingStatus::Serving));
    eventually("its metrics say the same", || async { metrics(replica).await.contains(&gauge).then_some(()) }).await;
}

#[tokio::test]
async fn replica_that_panics_while_its_log_is_opened_ends() {
    play_replica_if_asked(|_, line| assert!(!line.contains("log up to height"), "a bug for this test")).await;
    let mut service = Service::born(1).await;
    let replica = &mut service.replicas[0];
    replica.kill();
    replica.start_played_by("threads::replica_that_panics_while_its_log_is_opened_ends");
    assert_eq!(replica.ended().await.code(), Some(101));
    let log = replica.log();
    assert!(log.contains("a bug for this test") && log.contains("the process stops"), "it says why");
}

#[tokio::test]
async fn replica_whose_core_thread_stands_still_is_not_ready() {
    play_replica_if_asked(|data, _| {
        if thread::current().name() == Some("core") {
            let still = data.with_extension(STILL);
            tokio::spawn(async move {
                loop {
                    // Between two looks for the file, which another process makes.
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    while still.exists() {
                        // Blocks the core thread: that is the fault.
                        thread::sleep(Duration::from_millis(20));
                    }
                }
            });
        }
    })
    .await;
    let mut service = Service::stopped(1);
    service.replicas[0].start_played_by("threads::replica_whose_core_thread_stands_still_is_not_ready");
    service.give_birth().await;
    let replica = &service.replicas[0];
    readiness_becomes(replica, ServingStatus::Serving).await;

    let still = replica.data.with_extension(STILL);
    fs::write(&still, "").expect("a directory of our own");
    readiness_becomes(replica, ServingStatus::NotServing).await;
    eventually("its status says why it is not ready", || async {
        replica.status().await?.not_ready.filter(|why| why.contains("core thread does not answer"))
    })
    .await;

    fs::remove_file(&still).expect("a file of our own");
    readiness_becomes(replica, ServingStatus::Serving).await;
    service.leader().await;
}
