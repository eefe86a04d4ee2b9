//! A compatibility test on the data directory of a WebAssembly service in format version 2.
//!
//! The directory holds a component, a snapshot, and later requests in the log. A release that starts from it executes
//! those requests again, so it must meter and fail them exactly as the release that wrote them did.

use std::fs;

use lockstep_fixtures::{Fixtures, updating};
use lockstep_wire::v1::activate_code_response::State;

use crate::probe::{activate, call, call_with_key, id_of, query, upload, without_code};
use crate::service::{Replica, Service, eventually};
use crate::snapshots::take_snapshot;

/// The step limit of the frozen service.
const STEPS: u64 = 1_000_000;
/// Requests that use each part of the host interface and reach each limit.
const REQUESTS: [&str; 16] = [
    "increment",
    "put key value",
    "scan a 10",
    "emit topic payload",
    "timer later 86400000",
    "sequence",
    "time",
    "seed",
    "nan",
    "version",
    "reject on purpose",
    "abort on purpose",
    "trap",
    "recurse",
    "grow",
    "flood",
];

/// Returns the longest loop that stays within the step limit.
async fn longest_spin(replica: &Replica) -> u64 {
    let (mut fits, mut fails) = (0, STEPS);
    while fails - fits > 1 {
        let middle = fits.midpoint(fails);
        if call(replica, &format!("spin {middle}")).await == "ok" { fits = middle } else { fails = middle }
    }
    fits
}

/// Sends a request with its line number as the idempotency key, and returns its line of the transcript.
async fn exchange(replica: &Replica, line: usize, request: &str) -> String {
    let reply = eventually(request, || async { call_with_key(replica, &line.to_string(), request).await.ok() }).await;
    format!("{request} => {reply}")
}

/// Runs a new service, and freezes its data directory and its transcript.
async fn record(frozen: &Fixtures) {
    let mut service = without_code(1).await;
    let (replica, file) = (&service.replicas[0], lockstep_guests::migrating_probe(1));
    upload(replica, id_of(&file), &file).await.expect("the file is valid");
    assert_eq!(activate(replica, id_of(&file), STEPS).await.expect("the replica is up").0, State::Active);
    let spin = longest_spin(replica).await;

    let mut transcript = Vec::new();
    for request in REQUESTS {
        transcript.push(exchange(replica, transcript.len(), request).await);
    }
    let height = take_snapshot(&service, 0).await;
    let is_written = || async { (replica.up().await.snapshots.newest?.get() == height).then_some(()) };
    eventually("the snapshot is on disk", is_written).await;
    for request in REQUESTS.map(String::from).into_iter().chain([spin, spin + 1].map(|n| format!("spin {n}"))) {
        transcript.push(exchange(replica, transcript.len(), &request).await);
    }

    let replica = &mut service.replicas[0];
    replica.kill();
    fs::remove_file(replica.data.join("LOCK")).expect("the lock file can be removed");
    frozen.freeze_folder("1", &replica.data);
    frozen.read_or_write("transcript.txt", || transcript.join("\n") + "\n");
}

#[tokio::test]
async fn wasm_service_of_version_2_replays_its_log_with_the_same_outcomes() {
    let frozen = Fixtures::of("v2", "data");
    if updating() && !frozen.folder().exists() {
        record(&frozen).await;
    }
    let mut service = Service::stopped(1);
    frozen.thaw_folder("1", &service.replicas[0].data);
    service.replicas[0].start();
    service.leader().await;
    let replica = &service.replicas[0];

    // The idempotency keys return the outcomes from the snapshot and from the replay.
    let transcript = frozen.read_or_write("transcript.txt", String::new);
    for (number, line) in transcript.lines().enumerate() {
        let (request, _) = line.split_once(" => ").expect("a request and its reply");
        assert_eq!(exchange(replica, number, request).await, line);
    }
    assert_eq!(query(replica, "get migrated").await, "1");
    assert_eq!(call(replica, "increment").await, "3", "no request ran twice, and the failed ones left no effect");
}
