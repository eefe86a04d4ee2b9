//! Measures `lockstep deliver` against a mock on loopback: its latency when idle, and its sustained rate.

use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use futures::future::try_join_all;
use lockstep_client::Machine;
use lockstep_client::outbox::{Declaration, Destination};
use lockstep_types::Genesis;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::process::Process;
use crate::report::{grouped, line, section};
use crate::rig::Rig;
use crate::systems::System;
use crate::{BenchError, machines};

/// The goals: deliveries per second, and the median latency in milliseconds.
const RATE_MIN: f64 = 2000.0;
const LATENCY_MAX: f64 = 10.0;
/// The calls in flight, and the number of messages by which they may be ahead of the mock.
const CALLERS: usize = 128;
const BACKLOG_MAX: u64 = 2048;
/// The size of a message's body.
const BODY_BYTES: usize = 100;
/// The pause before each message of the idle run.
const IDLE_PAUSE: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(30);

/// The options of the delivery run.
#[derive(Args)]
#[command(args_override_self = true)]
pub(crate) struct Options {
    /// The release build of lockstep
    #[arg(long, value_name = "FILE")]
    lockstep: PathBuf,

    /// The duration of each measurement
    #[arg(long, value_name = "SECONDS", default_value_t = 20, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,

    /// Run only this measurement
    #[arg(long, value_parser = ["latency", "rate"])]
    only: Option<String>,
}

/// Runs the measurements and returns their report, which starts with `conditions`.
pub(crate) fn measure(
    options: &Options,
    replica: &Path,
    conditions: &[String],
    rig: &Rig<'_>,
) -> Result<String, BenchError> {
    let mut system =
        rig.start(|data| System::with_machine(replica, Genesis::WASM, 0, data, &rig.runtime, rig.interrupted))?;
    let machine = system.connect(&rig.runtime, TIMEOUT)?.machine();
    rig.runtime.block_on(async {
        machines::deploy(&mut system, lockstep_guests::application().into(), rig.interrupted).await?;
        let outbox = machine.outbox().with_admin_token(system.token.as_deref().unwrap_or_default());
        outbox.declare(Declaration::new(vec![Destination::new("mock", false)], vec![])).await.map_err(failed)?;
        let (url, arrivals) = start_mock().await?;
        let mut worker = start_worker(&options.lockstep, &system, &url, rig.folder)?;
        let load = Load { machine, arrivals, sent: Cell::new(0), length: Duration::from_secs(options.seconds), rig };
        // The first message waits for the worker to start.
        let first = load.arrival(load.send().await?).await;
        worker.check().and(first)?;

        let verdict = |is_met| if is_met { "met" } else { "**missed**" };
        let mut rows = Vec::new();
        let mut row = |cells: [&str; 4]| rows.push(cells.map(str::to_owned).to_vec());
        if options.only.as_deref() != Some("rate") {
            let [from_reply, from_call] = load.latencies().await?;
            let (goal, met) = (format!("at most {LATENCY_MAX}"), verdict(from_call <= LATENCY_MAX));
            row(["idle: median ms from the start of the call to the mock", &goal, &format!("{from_call:.2}"), met]);
            row(["idle: median ms from its reply to the mock", "", &format!("{from_reply:.2}"), ""]);
        }
        if options.only.as_deref() != Some("latency") {
            let (rate, goal) = (load.rate().await?, format!("at least {}", grouped(RATE_MIN)));
            row(["messages sent, delivered and answered per second", &goal, &grouped(rate), verdict(rate >= RATE_MIN)]);
            row(["MiB of the worker afterwards", "", &(worker.memory()?.resident >> 20).to_string(), ""]);
        }
        let mut text = String::new();
        conditions.iter().for_each(|condition| line(&mut text, &format!("- {condition}")));
        line(&mut text, &format!("- Each measurement took {} s.", options.seconds));
        section(&mut text, &["measurement", "goal", "measured", ""], rows);
        Ok(text)
    })
}

/// The number of requests that the mock has had, and the time of the last one.
type Arrivals = watch::Receiver<(u64, Instant)>;

async fn start_mock() -> Result<(String, Arrivals), BenchError> {
    let listener = TcpListener::bind("127.0.0.1:0").await.map_err(failed)?;
    let url = format!("http://{}", listener.local_addr().map_err(failed)?);
    let (sender, arrivals) = watch::channel((0, Instant::now()));
    let count = move |_: bytes::Bytes| async move { sender.send_modify(|it| *it = (it.0 + 1, Instant::now())) };
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(count)).into_future());
    Ok((url, arrivals))
}

fn start_worker(program: &Path, system: &System, url: &str, folder: &Path) -> Result<Process, BenchError> {
    let file = folder.join("destinations.json");
    fs::write(&file, json!([{"name": "mock", "url": url}]).to_string()).map_err(failed)?;
    let mut options = vec![
        "deliver".to_owned(),
        format!("--destinations={}", file.display()),
        format!("--admin-token={}", system.token.as_deref().unwrap_or_default()),
    ];
    options.extend(system.clients().map(|address| format!("--endpoints={address}")));
    Process::start("the worker", program, &options, &folder.join("worker.log"))
}

struct Load<'a> {
    machine: Machine,
    arrivals: Arrivals,
    sent: Cell<u64>,
    length: Duration,
    rig: &'a Rig<'a>,
}

impl Load<'_> {
    /// Makes the machine send a message, and returns the number of messages so far.
    async fn send(&self) -> Result<u64, BenchError> {
        self.rig.check_interrupt()?;
        self.machine.call(format!("send mock /charges - {}", "x".repeat(BODY_BYTES))).await.map_err(failed)?;
        self.sent.update(|sent| sent + 1);
        Ok(self.sent.get())
    }

    /// Waits until the mock has had `count` requests, and returns the time of its last one.
    async fn arrival(&self, count: u64) -> Result<Instant, BenchError> {
        let mut arrivals = self.arrivals.clone();
        let arrived = timeout(TIMEOUT, arrivals.wait_for(|(arrived, _)| *arrived >= count)).await;
        Ok(arrived.map_err(|_| failed(format!("message {count} did not arrive")))?.map_err(failed)?.1)
    }

    /// Returns the median milliseconds from a call's reply and from its start. The commit lies between the two.
    async fn latencies(&self) -> Result<[f64; 2], BenchError> {
        let (began, mut samples) = (Instant::now(), [Vec::new(), Vec::new()]);
        while began.elapsed() < self.length {
            sleep(IDLE_PAUSE).await;
            let (called, count, replied) = (Instant::now(), self.send().await?, Instant::now());
            let arrived = self.arrival(count).await?;
            samples[0].push(arrived.saturating_duration_since(replied));
            samples[1].push(arrived.saturating_duration_since(called));
        }
        Ok(samples.map(|mut times| {
            times.sort_unstable();
            times[times.len() / 2].as_secs_f64() * 1e3
        }))
    }

    /// Returns the messages per second, from the first call until the machine has counted every answer.
    async fn rate(&self) -> Result<f64, BenchError> {
        let (began, before) = (Instant::now(), self.sent.get());
        let caller = async || {
            while began.elapsed() < self.length {
                self.arrival(self.send().await?.saturating_sub(BACKLOG_MAX)).await?;
            }
            Ok::<_, BenchError>(())
        };
        try_join_all((0..CALLERS).map(|_| caller())).await?;
        let sent = self.sent.get();
        while self.machine.query("count").await.map_err(failed)? != sent.to_string() {
            if began.elapsed() > self.length + TIMEOUT {
                return Err(failed(format!("the machine has not had exactly {sent} answers")));
            }
            sleep(Duration::from_millis(5)).await;
        }
        match self.arrivals.borrow().0 {
            arrived if arrived == sent => Ok((sent - before) as f64 / began.elapsed().as_secs_f64()),
            arrived => Err(failed(format!("the mock has had {arrived} requests for {sent} messages"))),
        }
    }
}

fn failed(error: impl ToString) -> BenchError {
    BenchError::Failed(error.to_string())
}
