//! A small set of seeds that runs with the unit tests. `make simulate` runs larger sets.

use lockstep_simulator::{Counters, Kind, Scenario, run, try_without};

/// The number of default seeds.
const SEEDS: u64 = 24;

/// The number of short seeds.
const SHORT_SEEDS: u64 = 100;

/// The number of seeds of the Byzantine model.
const BYZANTINE_SEEDS: u64 = 10;

/// The number of seeds with a degraded replica.
const PAUSE_SEEDS: u64 = 100;

/// The events that even these few seeds must cause.
const EXPECTED: &[Kind] = &[
    Kind::Commit,
    Kind::ViewChange,
    Kind::PreVote,
    Kind::HandOver,
    Kind::StepDown,
    Kind::Kill,
    Kind::PowerCut,
    Kind::PowerCutLost,
    Kind::Restart,
    Kind::Pause,
    Kind::Segment,
    Kind::Partition,
    Kind::OneWayCut,
    Kind::PeerDisconnected,
    Kind::Lost,
    Kind::Duplicated,
    Kind::Reordered,
    Kind::Delayed,
    Kind::VeryOld,
    Kind::Fetched,
    Kind::SnapshotTaken,
    Kind::SnapshotInstalled,
    Kind::SnapshotRestart,
    Kind::DiskLost,
    Kind::Promoted,
    Kind::Removed,
    Kind::Forwarded,
    Kind::AnsweredFromTable,
    Kind::Gap,
    Kind::ResolveExecuted,
    Kind::ResolveCancelled,
    Kind::Evicted,
    Kind::ReadLeader,
    Kind::ReadFollower,
    Kind::ClientCrash,
    Kind::LogChecked,
    Kind::Task,
    Kind::CrashInTask,
    Kind::Queried,
    Kind::RolledBack,
    Kind::Activated,
    Kind::WentBack,
    Kind::ActivationStale,
    Kind::IdleTick,
    Kind::TimerFired,
    Kind::KeyRecalled,
    Kind::KeyReused,
    Kind::WatchResumed,
    Kind::LevelRaised,
];

fn run_all(seeds: impl IntoIterator<Item = u64>, scenario: Scenario, without: &[String]) -> Counters {
    let mut counters = Counters::default();
    for seed in seeds {
        let report = try_without(seed, scenario, without);
        counters.merge(&report.counters);
        if let Some(failure) = report.failure {
            panic!(
                "{}\n{}\n  {}\n{scenario:?} seed {seed} violates: {}",
                failure.plan,
                failure.tail.join("\n"),
                failure.state,
                failure.violation
            );
        }
    }
    counters
}

#[test]
fn short_seeds_pass() {
    let counters = run_all(0..SHORT_SEEDS, Scenario::Short, &[]);
    let missing: Vec<String> = counters
        .missing(Scenario::Short)
        .iter()
        .filter(|kind| EXPECTED.contains(kind))
        .map(ToString::to_string)
        .collect();
    assert!(missing.is_empty(), "{SHORT_SEEDS} short seeds never caused: {}", missing.join(", "));
}

/// Seeds that have failed in a campaign. They reproduce those situations only as long as the source gives them the
/// same events.
#[test]
fn regression_seeds_pass() {
    // Tables would give a seed other events.
    let replay = |seeds: &[u64], scenario: Scenario, without: &[String]| {
        let without = [without, &["tables".to_owned()]].concat();
        run_all(seeds.iter().copied(), scenario, &without);
    };
    // The seeds reach their situations only without these features. The first group also needs fewer faults.
    let disabled = ["express-lanes", "machines", "misreads", "broken-transfers", "damaged-quorums"].map(str::to_owned);
    replay(&[72_098, 97_968, 114_076, 129_251, 246_549, 499_310, 955_117], Scenario::Short, &disabled);
    replay(&[73_558, 335_167, 404_012, 833_207], Scenario::Short, &disabled[..2]);
    // A replica floods a peer with proposals that each hold a large old frame.
    replay(&[62_594], Scenario::Byzantine, &disabled[..1]);
    // A calm run must not break both streams of its leader, because that justifies an election.
    replay(&[10_183], Scenario::Chaos, &[]);
    // Followers that have spilled keep up with a leader that has not.
    replay(&[989, 4_150], Scenario::Chaos, &[]);
    // A leader needs a distant voter to commit that voter's removal.
    replay(&[2_063_057], Scenario::Short, &[]);
    // A follower becomes the leader during a slow task that outlasts the fault phase.
    replay(&[2_103_420], Scenario::Short, &[]);
    // A halted replica has the only snapshot, which a disk error has made unreadable for a moment.
    replay(&[121_782], Scenario::Short, &[]);
    // Replicas ask each other for a chunk of an outdated snapshot that none of them has.
    replay(&[122_423], Scenario::Short, &[]);
    // A replica without a state has the last intact copy of a chunk, and a peer announces a newer snapshot.
    replay(&[139_589], Scenario::Short, &[]);
    // Copied directories hear from a removed member that has lost the end of its log.
    replay(&[159_547], Scenario::Short, &[]);
    // The last intact copy of a piece is in a snapshot whose installation a crash has interrupted.
    replay(&[162_786, 175_734], Scenario::Short, &[]);
    // A replica has lost a manifest together with its inventory, and has the last copy of a chunk or a block.
    replay(&[208_996, 230_776, 232_496], Scenario::Short, &[]);
    // A former leader has fetched its own block back after a vote. Replacing that block loses nothing.
    replay(&[220_121], Scenario::Short, &[]);
    // A standby's only snapshot differs from that of a lost voter, and the service is idle.
    replay(&[257_822, 267_704], Scenario::Short, &[]);
    // A manifest has a flipped bit, and has lost exactly its checksum.
    replay(&[267_190], Scenario::Short, &[]);
    // A bit has flipped in the header of a last segment without batches.
    replay(&[270_520], Scenario::Short, &[]);
    // All voters are fenced when they vote, and two are repaired before the third takes the lead.
    replay(&[273_675], Scenario::Short, &[]);
    // A transient error hits the read of the last copy of a block, while the log is being repaired.
    replay(&[5_238], Scenario::Chaos, &[]);
    // A leader has lost blocks and manifests below its checkpoint, and only its lagging follower has a snapshot.
    replay(&[7_101_020], Scenario::Short, &[]);

    let replay_with_tables = |seed| run_all([seed], Scenario::Short, &[]);
    // Two fenced voters elect one of themselves before the intact third has voted.
    replay_with_tables(2_250_823);
    // A full disk keeps a halted leader from writing the snapshot that would confirm its state.
    replay_with_tables(2_279_953);
    // A timer fails four times in a row, and its backoff would outlast the run.
    replay_with_tables(2_281_967);
    // All replicas replay most of the log onto a slow disk.
    replay_with_tables(2_286_691);
    // The disk of a replaying leader hangs, and its peers send no reports of their health.
    replay_with_tables(2_338_205);
    // One clock runs nearly twice as fast as another, and the round trip takes a second.
    replay_with_tables(2_341_020);
    // The last copy of a block is in a truncated batch, whose values have many numbers that look like frames.
    replay_with_tables(2_347_534);
    // A recovering replica replaces the last copy of a committed block with a peer's stale block.
    replay_with_tables(2_359_402);
    // Replicas without a state have tight disks, and a peer announces a snapshot whose damage it has not noticed.
    replay_with_tables(2_367_201);
    // A halted leader wants to propose a snapshot while a membership change is in flight.
    replay_with_tables(2_380_812);
}

#[test]
fn default_seeds_pass() {
    let counters = run_all(0..SEEDS, Scenario::Chaos, &[]);
    let missing: Vec<String> =
        EXPECTED.iter().filter(|kind| counters.get(**kind) == 0).map(ToString::to_string).collect();
    assert!(missing.is_empty(), "{SEEDS} seeds never caused: {}", missing.join(", "));
}

#[test]
fn same_seed_gives_the_same_trace() {
    for seed in [3, 7, 11] {
        let (first, second) = (run(seed, Scenario::Chaos, false), run(seed, Scenario::Chaos, false));
        assert_eq!((&first.digest, first.lines), (&second.digest, second.lines), "seed {seed}");
        let counted = try_without(seed, Scenario::Chaos, &[]);
        assert_eq!(
            (counted.lines, counted.simulated),
            (first.lines, first.simulated),
            "seed {seed}, without a formatted trace"
        );
    }
}

#[test]
fn byzantine_seeds_pass() {
    let counters = run_all(0..BYZANTINE_SEEDS, Scenario::Byzantine, &[]);
    for kind in [Kind::FaultyReplica, Kind::FaultyBuilder, Kind::LaterRound, Kind::Committed, Kind::Evidence] {
        assert!(counters.get(kind) > 0, "{BYZANTINE_SEEDS} Byzantine seeds never caused: {kind}");
    }
}

#[test]
fn pauses_are_short() {
    let counters = run_all(0..PAUSE_SEEDS, Scenario::Pauses, &[]);
    assert_eq!(counters.missing(Scenario::Pauses), []);
}

/// The control: if the checkers missed this fork, the passing seeds would mean nothing.
#[test]
fn one_colluder_too_many_breaks_agreement() {
    let failure = (0..20).find_map(|seed| try_without(seed, Scenario::Collusion, &[]).failure);
    assert_eq!(failure.map(|failure| failure.violation.property), Some("agreement"));
}

/// The control for the receipts that faulty voters forge for an earlier epoch.
#[test]
fn one_old_key_too_many_deceives_an_isolated_client() {
    let failure = (0..20).find_map(|seed| try_without(seed, Scenario::OldKeys, &[]).failure);
    assert_eq!(failure.map(|failure| failure.violation.property), Some("linearizable"));
}
