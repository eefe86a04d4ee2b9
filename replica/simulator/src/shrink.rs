//! Makes a failing run smaller: leaves out whatever the failure does not need, until what is left can be read.
//!
//! A run without some kind of fault draws other numbers from there on, so the failure may hide behind another seed: a few are tried
//! for each step. What counts is the property that is violated.

use std::ops::Range;

use crate::plan::Plan;
use crate::{Report, SECOND, Scenario, try_without};

/// Seeds that are tried for each step.
const TRIES: u64 = 30;

/// Something that a plan may do without: its name, and how.
type Simpler = (&'static str, fn(&mut Plan));

/// In the order in which it is tried.
pub const SIMPLER: [Simpler; 36] = [
    ("partitions", |plan| plan.faults.partition = None),
    ("crashes", |plan| plan.faults.crash = None),
    ("blackouts", |plan| plan.faults.blackout = None),
    ("hand-overs", |plan| plan.faults.hand_over = None),
    ("hung-disks", |plan| plan.faults.hang = None),
    ("pauses", |plan| plan.faults.pause = None),
    ("wall-jumps", |plan| plan.faults.wall_jump = None),
    ("client-crashes", |plan| plan.faults.client_crash = None),
    ("client-cuts", |plan| plan.faults.client_cut = None),
    ("disk-losses", |plan| plan.faults.disk_loss = None),
    ("restores", |plan| plan.faults.restore = None),
    ("reshapes", |plan| plan.faults.reshape = None),
    ("bit-flips", |plan| plan.faults.bit_flip = None),
    ("rot", |plan| plan.faults.rot = None),
    ("failing-disks", |plan| plan.faults.failing = None),
    ("misreads", |plan| plan.faults.misread = None),
    ("crashes-of-new-leaders", |plan| plan.crash_new_leader = 0),
    ("crashes-of-changers", |plan| plan.crash_changer = 0),
    ("crashes-of-installers", |plan| plan.crash_installer = 0),
    ("broken-transfers", |plan| plan.break_transfer = 0),
    ("damaged-quorums", |plan| plan.beyond = false),
    ("crashes-while-sending", |plan| plan.crash_while_sending = 0),
    ("power-cuts", |plan| plan.power = 0),
    ("absent-minorities", |plan| plan.minority_away = false),
    ("very-old-messages", |plan| plan.very_old = 0),
    ("losses", |plan| (plan.peers.loss, plan.doors.loss) = (0, 0)),
    ("duplicates", |plan| plan.peers.duplicate = 0),
    ("reordering", |plan| (plan.peers.reorder, plan.doors.reorder) = (0, 0)),
    ("delays", |plan| (plan.peers.late, plan.doors.late) = (0, 0)),
    ("slow-links", |plan| plan.slowness = 0),
    ("reads", |plan| plan.clients.reads = 0),
    ("bursts", |plan| (plan.clients.burst, plan.clients.in_flight) = (1, 1)),
    ("other-clients", |plan| plan.clients.count = 1),
    ("half-of-the-time", |plan| plan.chaos = (plan.chaos / 2).max(SECOND)),
    ("half-of-what-is-left", |plan| plan.chaos = (plan.chaos / 2).max(SECOND)),
    ("half-of-the-rest", |plan| plan.chaos = (plan.chaos / 2).max(SECOND)),
];

/// A smaller run that violates the same property.
pub struct Shrunk {
    /// What it does without.
    pub without: Vec<String>,
    /// What came of it.
    pub report: Report,
}

/// Looks for a smaller run that fails like that of this seed.
///
/// # Errors
/// That one does not fail.
pub fn shrink(seed: u64, scenario: Scenario) -> Result<Shrunk, String> {
    let report = try_without(seed, scenario, &[]);
    let Some(failure) = &report.failure else { return Err(format!("seed {seed} violates nothing")) };
    let property = failure.violation.property;
    let fails = |without: &[String], seeds: Range<u64>| {
        seeds
            .map(|seed| try_without(seed, scenario, without))
            .find(|report| report.failure.as_ref().is_some_and(|failure| failure.violation.property == property))
    };
    let mut smallest = Shrunk { without: Vec::new(), report };
    for (name, _) in SIMPLER {
        let without = [&smallest.without[..], &[name.to_owned()]].concat();
        let seed = smallest.report.seed;
        if let Some(report) = fails(&without, seed..seed + TRIES) {
            smallest = Shrunk { without, report };
        }
    }
    Ok(smallest)
}
