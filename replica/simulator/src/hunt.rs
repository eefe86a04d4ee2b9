//! `simulate --hunt`: activates one planted bug at a time and runs seeds until a checker finds it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use lockstep_simulator::{Scenario, Violation, try_without};
use lockstep_types::planted::{BUGS, Bug, Scope, plant};

/// The seed limits of successive rounds. Most bugs are found within a few seeds, so the hard ones wait for a later
/// round and do not delay the others.
const ROUNDS: [u64; 5] = [10, 100, 1_000, 3_000, 10_000];

/// The number of seeds after which a bug that has a directed test is left to that test.
const DIRECTED: u64 = 1_000;

/// Searches for each bug whose name contains `part`, with `jobs` threads and at most `max_seeds` seeds per bug, and
/// prints the results as a table. A bug that affects only some services gets their scenario.
///
/// Returns true if at least one bug matches and each was either found or has a directed test.
pub fn hunt(part: &str, scenario: Scenario, max_seeds: u64, jobs: usize) -> bool {
    let began = Instant::now();
    let mut remaining: Vec<&Bug> = BUGS.iter().filter(|bug| bug.name.contains(part)).collect();
    let count = remaining.len();
    println!("| planted bug | defect | origin | seeds until found | violated property |\n|---|---|---|---|---|");
    let mut from = 0;
    for round in ROUNDS.into_iter().filter(|round| *round < max_seeds).chain([max_seeds]) {
        remaining.retain(|bug| {
            if bug.directed.is_some() && from >= DIRECTED {
                return true;
            }
            assert!(plant(bug.name), "the name comes from the list of bugs");
            let scenario = match bug.scope {
                Scope::Any => scenario,
                Scope::Byzantine => Scenario::Byzantine,
                Scope::Etcd => Scenario::Etcd,
                Scope::Application => Scenario::Application,
                Scope::Pauses => Scenario::Pauses,
            };
            let Some((seed, violation)) = first_violation(scenario, from, round, jobs) else { return true };
            let Bug { name, wrong, origin, .. } = bug;
            println!("| `{name}` | {wrong} | {origin} | {} | {} |", seed + 1, violation.property);
            eprintln!("{:>6.0} s  {name}: seed {seed} violates: {violation}", began.elapsed().as_secs_f64());
            false
        });
        from = round;
    }
    let found = count - remaining.len();
    for Bug { name, wrong, origin, directed, .. } in &remaining {
        match directed {
            Some(test) => {
                println!("| `{name}` | {wrong} | {origin} | more than {} | `{test}` |", max_seeds.min(DIRECTED))
            }
            None => println!("| `{name}` | {wrong} | {origin} | more than {max_seeds} | not found |"),
        }
    }
    println!("\n{found} of {count} found in {:.0} s", began.elapsed().as_secs_f64());
    count > 0 && remaining.iter().all(|bug| bug.directed.is_some())
}

/// Returns the lowest seed in `from..to` that fails, and its violation.
fn first_violation(scenario: Scenario, from: u64, to: u64, jobs: usize) -> Option<(u64, Violation)> {
    // Seeds are taken in order and every started seed runs to its end, so no seed below the lowest failure is skipped.
    let next = AtomicU64::new(from);
    let lowest = AtomicU64::new(to);
    let work = || {
        let mut found = None;
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= lowest.load(Ordering::Relaxed) {
                return found;
            }
            if let Some(failure) = try_without(seed, scenario, &[]).failure {
                lowest.fetch_min(seed, Ordering::Relaxed);
                found = Some((seed, failure.violation));
            }
        }
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
        let found = workers.into_iter().filter_map(|worker| worker.join().expect("a run catches its own panics"));
        found.min_by_key(|(seed, _)| *seed)
    })
}
