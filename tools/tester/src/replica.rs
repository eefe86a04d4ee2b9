//! Simulated replicas, which execute a schedule with crashes and snapshots and compare each call with the reference.

use std::collections::BTreeSet;

use lockstep_machine::Sandbox;
use lockstep_types::{Caller, Command, Outcome};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::probe::{Call, Mode, Probe, Request};
use crate::reference::{Entry, Input, Reference};
use crate::report::{CallKind, Cause, Difference, Mismatch, Origin, Subject, Totals, Value};
use crate::schedule::{PlannedBlock, Step, Style, schedule};
use crate::{Error, compare};

/// The replicas of each seed. The first keeps each instance for as long as a real replica can. The second serves every
/// query, and its short blocks start instances at many different calls.
const STYLES: [Style; 3] =
    [Style { cut: 0.0, query: 0.0 }, Style { cut: 0.4, query: 1.0 }, Style { cut: 0.1, query: 0.3 }];
/// The number of snapshots that a replica takes, and the number of its crashes.
const FAULTS: usize = 2;

/// Runs the replicas of one seed, and returns the difference at the earliest line.
pub(crate) fn simulate(
    probe: &Probe,
    reference: &Reference<'_>,
    seed: u64,
    totals: &mut Totals,
) -> Result<Option<Difference>, Error> {
    probe.set_mode(Mode::default());
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut differences = Vec::new();
    for style in STYLES {
        let replica = Replica { probe, reference, seed, sandbox: reference.start.clone(), totals };
        if let Some(difference) = replica.run(style, &mut random)? {
            differences.push(difference);
        }
    }
    // Among equals, the instance with the shortest history is the easiest to understand.
    Ok(differences.into_iter().min_by_key(|difference| match &difference.cause {
        Cause::InstanceState { earlier } => (difference.origin.line, earlier.len()),
        _ => (difference.origin.line, 0),
    }))
}

struct Replica<'a> {
    probe: &'a Probe,
    reference: &'a Reference<'a>,
    seed: u64,
    sandbox: Sandbox,
    totals: &'a mut Totals,
}

impl Replica<'_> {
    /// Executes a random schedule of the reference run's entries, and returns the first difference.
    fn run(mut self, style: Style, random: &mut Xoshiro256PlusPlus) -> Result<Option<Difference>, Error> {
        let first_caller = self.reference.entries.iter().find_map(|entry| match &entry.input {
            Input::Request(request) => Some(&request.caller),
            _ => None,
        });
        let owner = first_caller.unwrap_or(&Caller::ANONYMOUS);
        let open_session = owner.wrap(Command::OpenSession { nonce: [0; 16] }.encode());
        let opened = self.sandbox.encoded_block(&[open_session]);
        let Outcome::SessionOpened { session } = opened.outcomes[0] else { unreachable!("opening cannot fail") };
        let steps = schedule(&self.reference.entries, style, session, owner, random);

        // Each fault follows a number of steps, and is removed when it happens, so a replay does not repeat it.
        let mut pick = || (0..FAULTS).map(|_| random.random_range(1..=steps.len())).collect::<BTreeSet<usize>>();
        let mut snapshots = pick();
        let mut crashes = pick();
        self.totals.replicas += 1;

        let mut next = 0;
        let mut snapshot = self.sandbox.clone();
        let mut steps_in_snapshot = 0;
        while let Some(step) = steps.get(next) {
            let difference = match step {
                Step::Block(block) => self.apply(block)?,
                Step::Read(queries) => self.read(queries)?,
            };
            if difference.is_some() {
                return Ok(difference);
            }
            next += 1;
            if snapshots.remove(&next) {
                snapshot = self.sandbox.clone();
                steps_in_snapshot = next;
            }
            if crashes.remove(&next) {
                self.sandbox = snapshot.clone();
                next = steps_in_snapshot;
                self.restart(next > 0)?;
            }
        }
        Ok(self.compare_stores())
    }

    /// Restarts after a crash. Without a snapshot, the replica replays its whole log.
    fn restart(&mut self, has_snapshot: bool) -> Result<(), Error> {
        self.totals.crashes += 1;
        if has_snapshot {
            self.totals.restores += 1;
            self.sandbox.restart().map_err(|error| Error::Snapshot(error.to_string()))?;
        }
        Ok(())
    }

    fn apply(&mut self, block: &PlannedBlock) -> Result<Option<Difference>, Error> {
        self.sandbox.skip_until_tick(block.wait);
        let (calls, outcomes) = self.probe.block(&mut self.sandbox, &block.commands)?;
        self.totals.blocks += 1;
        self.totals.retries += block.retries.len() as u64;
        if let Some(difference) = self.compare_calls(block.entries.iter().copied(), &calls) {
            return Ok(Some(difference));
        }
        Ok(block.retries.iter().find_map(|(position, entry)| self.compare_retry(*entry, &outcomes[*position])))
    }

    fn read(&mut self, queries: &[(usize, Request)]) -> Result<Option<Difference>, Error> {
        let requests: Vec<&Request> = queries.iter().map(|(_, query)| query).collect();
        let calls = self.probe.queries(&self.sandbox, &requests)?;
        Ok(self.compare_calls(queries.iter().map(|(entry, _)| *entry), &calls))
    }

    /// Compares the calls of one instance with those of the given entries.
    fn compare_calls(&mut self, entries: impl Iterator<Item = usize>, calls: &[Call]) -> Option<Difference> {
        let entries = entries.map(|index| &self.reference.entries[index]);
        let expected: Vec<(&Entry<'_>, &Call)> =
            entries.flat_map(|entry| entry.calls.iter().map(move |call| (entry, call))).collect();
        self.totals.calls += calls.len() as u64;

        for (index, (entry, reference)) in expected.iter().enumerate() {
            let Some(call) = calls.get(index).filter(|call| call.kind == reference.kind) else {
                let missing = Mismatch::new(Subject::Reply, Value::from(&reference.result), Value::Absent);
                return Some(self.difference(entry.origin(reference), vec![missing], Cause::Lockstep));
            };
            let mismatches = compare::calls(reference, call);
            if mismatches.is_empty() {
                continue;
            }
            let in_same_instance = &expected[index.saturating_sub(call.earlier)..index];
            let earlier = in_same_instance.iter().map(|(entry, call)| entry.origin(call)).collect();
            let cause = compare::cause(reference, call, earlier);
            return Some(self.difference(entry.origin(reference), mismatches, cause));
        }
        None
    }

    /// Checks that a retry got the outcome of the first attempt.
    fn compare_retry(&self, entry: usize, outcome: &Outcome) -> Option<Difference> {
        let entry = &self.reference.entries[entry];
        let first = entry.calls.first()?;
        let actual = match outcome {
            Outcome::Replied { reply } => Value::Bytes(reply.clone()),
            Outcome::Failed { failure } => Value::Failure(failure.clone()),
            _ => Value::Absent,
        };
        let mismatch = Mismatch::between(Subject::Reply, Value::from(&first.result), actual)?;
        Some(self.difference(entry.origin(first), vec![mismatch], Cause::Lockstep))
    }

    /// Checks that the snapshots and retries left the same store as the reference run.
    fn compare_stores(&self) -> Option<Difference> {
        let mismatch = compare::stores(self.reference.end.executor().store(), self.sandbox.executor().store())?;
        let (entry, call) = self.reference.calls().filter(|(_, call)| call.kind != CallKind::Query).last()?;
        Some(self.difference(entry.origin(call), vec![mismatch], Cause::Lockstep))
    }

    fn difference(&self, origin: Origin, mismatches: Vec<Mismatch>, cause: Cause) -> Difference {
        Difference { seed: self.seed, after_upgrade: false, origin, mismatches, cause }
    }
}
