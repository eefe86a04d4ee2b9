//! Sends the same random calls to real etcd and to a replica, and compares the answers.
//!
//! `LOCKSTEP_ETCD` names the etcd program, which `tests/run etcd` builds. `LOCKSTEP_ETCD_SEEDS` selects one seed (`7`)
//! or a range of at most 1,000 (`0..100`). Each seed has servers of its own, so it can be replayed alone.
//!
//! Answers must be equal, including status codes and error texts. The comparison ignores the cluster id, the member id,
//! the term, the order and the remaining time of leases, and how a watch groups its events. The calls run one at a time
//! and without faults. No lease expires, and the test does not call the JSON gateway or the Lock, Election, Cluster and
//! Maintenance services.

mod auth;
mod calls;
mod generator;
mod reference;
mod watches;

use std::fmt::Debug;
use std::ops::Range;

use lockstep_etcd::{Operation, pb};
use tonic::transport::Channel;

use self::calls::Call;
use self::generator::{Generator, Step};
use self::reference::Etcd;
use self::watches::Watch;
use super::{put_request, start};

/// The number of calls that one seed generates.
const CALLS: usize = 500;
/// The length at which a failure cuts off a call or an answer.
const PRINTED_CHARS_MAX: usize = 20_000;

#[tokio::test]
#[ignore = "needs etcd: tests/run etcd"]
async fn real_etcd_gives_the_same_answers() {
    for seed in seeds() {
        let (etcd, service) = tokio::join!(Etcd::start(), start(1));
        let servers = [etcd.channel(), service.replicas[0].channel()];
        let mut run = Run { seed, calls: 0, servers, generator: Generator::new(seed), watches: Vec::new() };
        for _ in 0..CALLS {
            run.step().await;
        }
        run.finish_watches().await;
        println!("seed {seed}: {} equal answers up to revision {}", run.calls, run.generator.revision);
    }
}

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("LOCKSTEP_ETCD_SEEDS") else { return 0..1 };
    let number = |text: &str| text.parse::<u64>().expect("LOCKSTEP_ETCD_SEEDS is a seed (7) or a range (0..100)");
    let seeds = match text.split_once("..") {
        Some((first, end)) => number(first)..number(end),
        None => number(&text)..number(&text) + 1,
    };
    assert!(!seeds.is_empty(), "LOCKSTEP_ETCD_SEEDS selects no seed");
    seeds
}

/// The state of one seed. In each pair, etcd comes first.
struct Run {
    seed: u64,
    calls: usize,
    servers: [Channel; 2],
    generator: Generator,
    watches: Vec<(pb::WatchCreateRequest, [Watch; 2])>,
}

impl Run {
    async fn step(&mut self) {
        match self.generator.step() {
            Step::Watch(request) => self.open_watch(request).await,
            Step::Call(call) => {
                // Whether a compaction overtakes a watch would depend on timing.
                if matches!(call, Call::Compact(_)) {
                    self.finish_watches().await;
                }
                self.call(call).await;
            }
        }
    }

    async fn call(&mut self, call: Call) {
        let [etcd, lockstep] = self.servers.clone();
        let answers = tokio::join!(call.send(etcd), call.send(lockstep));
        self.compare(&call, &answers.0, &answers.1);
        if let Ok(reply) = answers.0 {
            self.generator.observe(&call, reply);
        }
    }

    async fn open_watch(&mut self, request: pb::WatchCreateRequest) {
        let [etcd, lockstep] = self.servers.clone();
        let ((etcd, expected), (lockstep, actual)) =
            tokio::join!(Watch::open(etcd, &request), Watch::open(lockstep, &request));
        self.compare(&request, &expected, &actual);
        if !expected.canceled {
            self.watches.push((request, [etcd, lockstep]));
        }
    }

    /// Compares everything that the open watches have delivered, and closes them.
    async fn finish_watches(&mut self) {
        // A watch reports no progress before its start revision.
        while self.watches.iter().any(|(request, _)| request.start_revision > self.generator.revision) {
            self.call(Call::Operation(Operation::RequestPut(put_request("a", "")))).await;
        }
        let revision = self.generator.revision;
        for (request, [etcd, lockstep]) in std::mem::take(&mut self.watches) {
            let (expected, actual) = tokio::join!(etcd.finish(revision), lockstep.finish(revision));
            self.compare(&request, &expected, &actual);
        }
    }

    fn compare<T: PartialEq + Debug>(&mut self, call: &dyn Debug, etcd: &T, lockstep: &T) {
        self.calls += 1;
        let print = |value: &dyn Debug| format!("{value:?}").chars().take(PRINTED_CHARS_MAX).collect::<String>();
        let Run { seed, calls, generator: Generator { revision, compacted, .. }, .. } = self;
        assert!(
            etcd == lockstep,
            "seed {seed} differs in call {calls}, at revision {revision}, compacted to {compacted}\n\
             call:     {}\netcd:     {}\nLockstep: {}\nreplay:   LOCKSTEP_ETCD_SEEDS={seed} tests/run etcd",
            print(call),
            print(etcd),
            print(lockstep),
        );
    }
}
