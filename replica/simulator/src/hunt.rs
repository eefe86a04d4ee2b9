//! The hunt: each planted bug is brought to life, and seeds are run until a checker sees it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use lockstep_simulator::{Scenario, Violation, try_without};
use lockstep_types::planted::{BUGS, Bug, plant};

/// Seeds after which those that still live are left for later: most die at once, and nobody waits for the others meanwhile.
const ROUNDS: [u64; 5] = [10, 100, 1_000, 3_000, 10_000];

/// Seeds after which one is left to its directed test.
const DIRECTED: u64 = 1_000;

/// Hunts all bugs whose name contains `part`, with so many threads and at most so many seeds each. Prints them as a table.
/// Returns whether none survives that no directed test sees either.
pub fn hunt(part: &str, scenario: Scenario, most: u64, jobs: usize) -> bool {
    let began = Instant::now();
    let mut alive: Vec<&Bug> = BUGS.iter().filter(|bug| bug.name.contains(part)).collect();
    let count = alive.len();
    println!(
        "| planted bug | what is wrong | where it comes from | seeds until found | what was violated |\n|---|---|---|---|---|"
    );
    let mut from = 0;
    for round in ROUNDS.into_iter().filter(|round| *round < most).chain([most]) {
        alive.retain(|bug| {
            if bug.directed.is_some() && from >= DIRECTED {
                return true;
            }
            assert!(plant(bug.name), "it is in the list");
            let Some((seed, violation)) = first_violation(scenario, from, round, jobs) else { return true };
            let Bug { name, wrong, origin, directed: _ } = bug;
            println!("| `{name}` | {wrong} | {origin} | {} | {} |", seed + 1, violation.property);
            eprintln!("{:>6.0} s  {name}: seed {seed} violates: {violation}", began.elapsed().as_secs_f64());
            false
        });
        from = round;
    }
    let found = count - alive.len();
    for Bug { name, wrong, origin, directed } in &alive {
        match directed {
            Some(test) => println!("| `{name}` | {wrong} | {origin} | more than {} | `{test}` |", most.min(DIRECTED)),
            None => println!("| `{name}` | {wrong} | {origin} | more than {most} | nobody |"),
        }
    }
    println!("\n{found} of {count} found in {:.0} s", began.elapsed().as_secs_f64());
    count > 0 && alive.iter().all(|bug| bug.directed.is_some())
}

/// The lowest of these seeds that fails.
fn first_violation(scenario: Scenario, from: u64, to: u64, jobs: usize) -> Option<(u64, Violation)> {
    // Seeds are taken in order, and each that was begun is ended: so none below the lowest failure is left out.
    let (next, lowest) = (AtomicU64::new(from), AtomicU64::new(to));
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
        let found = workers.into_iter().filter_map(|worker| worker.join().expect("a failed run is a result"));
        found.min_by_key(|(seed, _)| *seed)
    })
}
