//! Seeds with callers, messages and backfills.

use lockstep_simulator::{Counters, Scenario, run, try_without};

/// The test runs more than the minimum number of seeds only while a case has not occurred.
const SEEDS_MIN: u64 = 10;
const SEEDS_MAX: u64 = 200;

#[test]
fn seeds_pass_and_reach_every_case() {
    let mut counters = Counters::default();
    for seed in 0..SEEDS_MAX {
        let report = try_without(seed, Scenario::Application, &[]);
        assert_eq!(report.failure.map(|failure| failure.violation), None, "make simulate SEED={seed} APPLICATION=1");
        counters.merge(&report.counters);
        if seed + 1 >= SEEDS_MIN && counters.missing(Scenario::Application).is_empty() {
            break;
        }
    }
    assert_eq!(counters.missing(Scenario::Application), [], "{SEEDS_MAX} seeds never caused these events");
}

#[test]
fn same_seed_gives_the_same_trace() {
    assert_eq!(run(1, Scenario::Application, false).digest, run(1, Scenario::Application, false).digest);
}
