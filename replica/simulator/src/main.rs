//! `simulate`: runs seeds, prints what they caused, and on a failure the one command that replays it.

#[cfg(planted)]
mod hunt;

use std::ops::Range;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lockstep_simulator::shrink::{SIMPLER, shrink};
use lockstep_simulator::{Counters, Report, Scenario, run_without, try_without};
use lockstep_tally::{Ledger, Origin, Run, machine};

/// A sixth faster than the system's, whose work is a good part of a run.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str =
    "usage: simulate [--seed N [--trace | --shrink]] [--seeds A..B] [--life | --short] [--check-determinism K] [--jobs J]
       simulate --campaign N [--seeds A..B] [--jobs J]
       simulate --hunt PART [--seeds 0..B] [--short] | --planted NAME …      (built with --cfg planted)

  --seed N               run one seed; on a failure print the end of its trace
  --trace                print every event
  --chains               print the last committed block of each seed, to compare two versions of the source
  --shrink               look for a smaller run that fails in the same way, and print the end of that one
  --without NAME,…       leave that out of what the seed draws, as --shrink says
  --seeds A..B           run the seeds from A up to, not including, B (default 0..200); B alone: from 0
  --life                 a long life each: thousands of commits, every replica replaced
  --short                as few events as the faults need: milliseconds each
  --check-determinism K  run every Kth seed twice and compare the digests of their events
  --campaign N           up to so many short seeds in a row that have not passed yet, from A on; added up in docs/reliability.md
  --jobs J               seeds at once (default: one for each core)
  --planted NAME         with this planted bug
  --hunt PART            with each planted bug whose name contains this, until a checker sees it: make planted";

/// From this many seeds on, every kind of event must have happened.
const CAMPAIGN: u64 = 200;
/// The same for short seeds: some of them cause hardly anything.
const SHORT_CAMPAIGN: u64 = 20_000;

struct Arguments {
    seeds: Range<u64>,
    one: bool,
    trace: bool,
    chains: bool,
    shrink: bool,
    without: Vec<String>,
    scenario: Scenario,
    twice_every: u64,
    jobs: usize,
    campaign: Option<u64>,
    hunt: Option<String>,
    planted: Option<String>,
}

impl Arguments {
    /// The command that runs a seed again, as these arguments do and without some of what it draws.
    fn replay(&self, seed: u64, without: &[String]) -> String {
        let kind = match self.scenario {
            Scenario::Chaos => "",
            Scenario::Life => " LIFE=1",
            Scenario::Short => " SHORT=1",
        };
        let without = if without.is_empty() { String::new() } else { format!(" WITHOUT={}", without.join(",")) };
        let planted = self.planted.as_ref().map_or(String::new(), |name| format!(" PLANTED={name}"));
        format!("make simulate SEED={seed}{kind}{without}{planted}")
    }
}

fn main() -> ExitCode {
    if std::env::args().any(|argument| argument == "--help") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    let mut arguments = match parse(std::env::args().skip(1)) {
        Ok(arguments) => arguments,
        Err(why) => {
            eprintln!("{why}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    if let Some(part) = &arguments.hunt {
        return hunt_planted(part, &arguments);
    }
    if arguments.shrink {
        return print_smallest(&arguments);
    }
    let origin = match arguments.campaign.map(|count| go_on(&mut arguments, count)).transpose() {
        Ok(origin) => origin,
        Err(why) => {
            eprintln!("{why}");
            return ExitCode::from(2);
        }
    };
    let began = Instant::now();
    let (counters, stats) = campaign(&arguments);
    println!("{counters}");
    let seconds = began.elapsed().as_secs_f64();
    println!(
        "{} seeds, {} events, {:.0} s of simulated time in {seconds:.1} s",
        stats.seeds,
        stats.lines,
        stats.simulated as f64 / 1e6
    );
    if arguments.one {
        println!("seed {} digest {}", arguments.seeds.start, stats.digest);
    }
    if stats.core_time >= Duration::from_secs(1) {
        println!("{:.1} seeds per second and core", stats.seeds as f64 / stats.core_time.as_secs_f64());
    }
    let failure = failure(arguments.scenario, &counters, &stats);
    if let Some(origin) = origin {
        let run = Run {
            origin,
            // They are taken in order, and each that was begun is ended.
            seeds: arguments.seeds.start..arguments.seeds.start + stats.seeds,
            seconds: seconds as u64,
            figures: stats.figures().into_iter().map(|(name, count)| (name.to_owned(), count)).collect(),
            faults: counters.faults().map(|(kind, count)| (kind.to_string(), count)).collect(),
            killed: Default::default(),
            silent: Default::default(),
            failure: failure.clone(),
        };
        if let Err(why) = Ledger::CAMPAIGN.append(&run) {
            eprintln!("{why}");
            return ExitCode::FAILURE;
        }
    }
    if let Some(why) = failure {
        eprintln!("{why}");
        return ExitCode::FAILURE;
    }
    println!("no violation");
    ExitCode::SUCCESS
}

/// Why a campaign failed, if it did.
fn failure(scenario: Scenario, counters: &Counters, stats: &Stats) -> Option<String> {
    if !stats.violations.is_empty() {
        return Some(stats.violations.join("; "));
    }
    let enough = match scenario {
        Scenario::Chaos | Scenario::Life => CAMPAIGN,
        Scenario::Short => SHORT_CAMPAIGN,
    };
    let missing: Vec<String> = counters.missing().iter().map(ToString::to_string).collect();
    (stats.seeds >= enough && !missing.is_empty())
        .then(|| format!("nothing is proved of what never happened: {}", missing.join("; ")))
}

fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Arguments, String> {
    let mut parsed = Arguments {
        seeds: 0..200,
        one: false,
        trace: false,
        chains: false,
        shrink: false,
        without: Vec::new(),
        scenario: Scenario::Chaos,
        twice_every: 0,
        jobs: std::thread::available_parallelism().map_or(1, usize::from),
        campaign: None,
        hunt: None,
        planted: None,
    };
    while let Some(argument) = arguments.next() {
        let mut number =
            || -> Result<String, String> { arguments.next().ok_or_else(|| format!("{argument} needs a value")) };
        let parse = |text: &str| text.parse::<u64>().map_err(|_| format!("{text:?} is no number"));
        match argument.as_str() {
            "--seed" => {
                let seed = parse(&number()?)?;
                parsed.seeds = seed..seed.saturating_add(1);
                parsed.one = true;
            }
            "--seeds" => {
                let text = number()?;
                let (from, to) = text.split_once("..").unwrap_or(("0", &text));
                parsed.seeds = parse(from)?..parse(to)?;
                if parsed.seeds.is_empty() {
                    return Err(format!("there is no seed in {text}"));
                }
            }
            "--trace" => parsed.trace = true,
            "--chains" => parsed.chains = true,
            "--shrink" => parsed.shrink = true,
            "--without" => parsed.without = number()?.split(',').map(dispensable).collect::<Result<_, _>>()?,
            "--life" => parsed.scenario = Scenario::Life,
            "--short" => parsed.scenario = Scenario::Short,
            "--check-determinism" => parsed.twice_every = parse(&number()?)?.max(1),
            "--jobs" => parsed.jobs = parse(&number()?)?.max(1) as usize,
            "--campaign" => parsed.campaign = Some(parse(&number()?)?),
            "--planted" => plant(parsed.planted.insert(number()?))?,
            "--hunt" => parsed.hunt = Some(number()?),
            other => return Err(format!("unknown argument {other:?}")),
        }
    }
    Ok(parsed)
}

/// The name of something that a run can do without.
fn dispensable(name: &str) -> Result<String, String> {
    let names: Vec<&str> = SIMPLER.iter().map(|(name, _)| *name).collect();
    names.contains(&name).then(|| name.to_owned()).ok_or_else(|| format!("{name:?} is none of {}", names.join(", ")))
}

#[cfg(planted)]
fn plant(name: &str) -> Result<(), String> {
    lockstep_types::planted::plant(name).then_some(()).ok_or_else(|| format!("there is no planted bug {name:?}"))
}

#[cfg(not(planted))]
fn plant(_: &str) -> Result<(), String> {
    Err("this build has no planted bugs; see make planted".to_owned())
}

#[cfg(planted)]
fn hunt_planted(part: &str, arguments: &Arguments) -> ExitCode {
    if hunt::hunt(part, arguments.scenario, arguments.seeds.end, arguments.jobs) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

#[cfg(not(planted))]
fn hunt_planted(part: &str, _: &Arguments) -> ExitCode {
    eprintln!("this build has no planted bugs to hunt for {part:?}; see make planted");
    ExitCode::from(2)
}

/// Turns to so many short seeds that have not passed yet.
fn go_on(arguments: &mut Arguments, count: u64) -> Result<Origin, String> {
    if cfg!(planted) || !arguments.without.is_empty() {
        return Err("a campaign counts whole seeds of the ordinary build; use --seeds with --without or planted bugs"
            .to_owned());
    }
    let origin = Ledger::CAMPAIGN.origin(machine::describe(".".as_ref()))?;
    arguments.seeds = Ledger::CAMPAIGN.next_seeds(&origin.source, arguments.seeds.start, count)?;
    arguments.scenario = Scenario::Short;
    arguments.twice_every = 100;
    Ok(origin)
}

#[derive(Default)]
struct Stats {
    seeds: u64,
    /// Of these, run twice.
    twice: u64,
    /// Seeds that failed, and how.
    violations: Vec<String>,
    /// That all seeds had a core.
    core_time: Duration,
    lines: u64,
    simulated: u64,
    /// Of the one seed that was asked for.
    digest: String,
}

impl Stats {
    fn figures(&self) -> [(&'static str, u64); 6] {
        [
            ("seeds", self.seeds),
            ("violations", self.violations.len() as u64),
            ("seeds run twice and compared", self.twice),
            ("events", self.lines),
            ("simulated seconds", self.simulated / 1_000_000),
            ("seconds of a core", self.core_time.as_secs()),
        ]
    }
}

fn campaign(arguments: &Arguments) -> (Counters, Stats) {
    let next = AtomicU64::new(arguments.seeds.start);
    let failed = AtomicBool::new(false);
    let total = Mutex::new((Counters::default(), Stats::default()));
    std::thread::scope(|scope| {
        for _ in 0..arguments.jobs {
            scope.spawn(|| {
                while !failed.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= arguments.seeds.end {
                        break;
                    }
                    let run = |print| run_without(seed, arguments.scenario, &arguments.without, print);
                    let twice = arguments.twice_every > 0 && seed.is_multiple_of(arguments.twice_every);
                    let report = if arguments.one || arguments.trace || twice {
                        run(arguments.trace)
                    } else {
                        try_without(seed, arguments.scenario, &arguments.without)
                    };
                    let again = twice.then(|| run(false));
                    let mut total = total.lock().expect("nobody panics here");
                    if arguments.chains {
                        let block = report
                            .last_block
                            .map_or("none".to_owned(), |block| format!("{}/{}", block.height, block.hash));
                        println!("chain seed={seed} last={block} events={}", report.lines);
                    }
                    total.0.merge(&report.counters);
                    total.1.seeds += 1;
                    total.1.twice += u64::from(twice);
                    total.1.lines += report.lines;
                    total.1.simulated += report.simulated;
                    if let Some(again) = again
                        && again.digest != report.digest
                    {
                        total.1.violations.push(format!("seed {seed} is not deterministic"));
                        failed.store(true, Ordering::Relaxed);
                        eprintln!("seed {seed} gave two runs: digests {} and {}", report.digest, again.digest);
                    }
                    if let Some(failure) = &report.failure {
                        total.1.violations.push(format!("seed {seed} violates: {}", failure.violation.property));
                        failed.store(true, Ordering::Relaxed);
                        print_failure(&report, &arguments.replay(seed, &arguments.without));
                    }
                    if arguments.one {
                        total.1.digest = report.digest;
                    }
                }
                total.lock().expect("nobody panics here").1.core_time += machine::core_time().unwrap_or_default();
            });
        }
    });
    total.into_inner().expect("nobody panics here")
}

/// Prints the smallest run that fails like that of the seed, and how to have all of it.
fn print_smallest(arguments: &Arguments) -> ExitCode {
    let shrunk = match shrink(arguments.seeds.start, arguments.scenario) {
        Ok(shrunk) => shrunk,
        Err(why) => {
            eprintln!("{why}");
            return ExitCode::from(2);
        }
    };
    print_failure(&shrunk.report, &arguments.replay(shrunk.report.seed, &shrunk.without));
    eprintln!("with TRACE=1 it prints all {} events", shrunk.report.lines);
    ExitCode::FAILURE
}

fn print_failure(report: &Report, replay: &str) {
    let Some(failure) = &report.failure else { return };
    eprintln!("{}", failure.plan);
    eprintln!("…");
    for line in &failure.tail {
        eprintln!("{line}");
    }
    eprintln!();
    eprintln!("  {}", failure.state);
    eprintln!();
    eprintln!("seed {} violates: {}", report.seed, failure.violation);
    eprintln!("replay: {replay}");
}
