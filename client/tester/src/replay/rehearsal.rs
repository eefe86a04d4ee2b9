//! Runs new code on a copy of a real state, with the calls that the service got afterwards.
//!
//! New code expects the state of the code that it replaces. The rehearsal therefore starts again whenever the service
//! has activated code, and covers only the calls to the last version.

use std::time::{Duration, Instant};

use lockstep_machine::{BACKFILLS_MAX, Code, Executor, RETRY_INTERVAL, Sandbox};
use lockstep_types::outbox::{Backfill, Destination};
use lockstep_types::{CodeId, CodeLimits, Command, FailureCode, LogTime};

use super::copy::{Copy, extended};
use super::{Filter, Span};
use crate::probe::{Call, Effects, Mode, Probe};
use crate::reference::upload;
use crate::{CallKind, Error, Mismatch, Subject, Value, compare};

/// The code to rehearse.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Candidate {
    /// The code. Its own limits are not used.
    pub code: Code,
    /// The limits, if they are to change.
    pub limits: Option<CodeLimits>,
    /// Destinations that are declared together with the code.
    pub destinations: Vec<Destination>,
}

impl Candidate {
    /// Returns a candidate that keeps the service's limits and destinations.
    pub fn new(code: Code) -> Self {
        Candidate { code, limits: None, destinations: Vec::new() }
    }
}

/// The result of a rehearsal.
#[derive(Debug)]
pub(super) struct Rehearsed {
    pub code: CodeId,
    /// The upgrade of the last state, which is the closest to the one that the code will meet.
    pub upgrade: Upgraded,
    pub traffic: Traffic,
}

impl Rehearsed {
    pub fn passed(&self) -> bool {
        let Upgraded { migration, backfill_failures, unfinished, .. } = &self.upgrade;
        migration.as_ref().is_none_or(|call| call.result.is_ok())
            && backfill_failures.is_empty()
            && unfinished.is_empty()
            && self.traffic.failed_migration.is_none()
            && self.traffic.failures == 0
    }
}

/// What an activation and its backfills have done.
#[derive(Debug, Default)]
pub(super) struct Upgraded {
    /// There is none if the code is the active one.
    pub migration: Option<Call>,
    pub took: Duration,
    pub backfilled: u64,
    pub backfill_failures: Vec<Call>,
    /// The backfills that keep starting again.
    pub unfinished: Vec<String>,
}

/// How the recorded calls would have gone.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// The migration at the start, if it failed. No call was compared then.
    pub failed_migration: Option<Call>,
    pub compared: Span,
    /// The number of those calls that ran the new code, which a repair does not.
    pub exercised: u64,
    /// The number of calls that differ, and the first ones of them.
    pub differing: u64,
    pub changes: Vec<Changed>,
    /// The number of calls that fail only with the new code, apart from rejections.
    pub failures: u64,
    /// The number of keys that would differ in the end, and the first ones of them.
    pub differing_keys: u64,
    pub keys: Vec<Mismatch>,
}

/// A call that would differ. A timer or an answer may run in only one of the two services.
#[derive(Debug)]
pub(super) struct Changed {
    pub recorded: Option<Call>,
    pub rehearsed: Option<Call>,
    pub mismatches: Vec<Mismatch>,
}

impl Changed {
    pub fn call(&self) -> &Call {
        self.recorded.as_ref().or(self.rehearsed.as_ref()).expect("one of the services has made the call")
    }
}

#[derive(Debug)]
pub(super) struct Rehearsal {
    probe: Probe,
    candidate: Candidate,
    filter: Filter,
    limit: usize,
    /// The version of the service's code that the copy has replaced.
    version: Option<u64>,
    /// The last state before [`Filter::since`], until the rehearsal starts from it.
    before: Option<(Executor, LogTime)>,
    /// The copy, unless its migration has failed.
    copy: Option<Copy>,
    traffic: Traffic,
}

impl Rehearsal {
    pub fn new(probe: Probe, candidate: Candidate, filter: Filter, limit: usize) -> Self {
        probe.set_mode(Mode { has_own_numbers: true, is_faithful: true, ..Mode::default() });
        Rehearsal {
            probe,
            candidate,
            filter,
            limit,
            version: None,
            before: None,
            copy: None,
            traffic: Traffic::default(),
        }
    }

    /// Takes the calls of a block, and the state after it.
    pub fn follow(&mut self, recorded: &[Call], state: &Executor, time: LogTime) -> Result<(), Error> {
        let deployment = state.machine_status().deployment;
        if deployment.active.is_none() || state.import_state().is_running() {
            return Ok(());
        } else if time < self.filter.since {
            self.before = Some((state.clone(), time));
            return Ok(());
        } else if let Some((before, time)) = self.before.take() {
            self.start(&before, time)?;
        }
        if self.version != Some(deployment.version) {
            return self.start(state, time);
        }
        let Some(copy) = &mut self.copy else { return Ok(()) };
        for (recorded, rehearsed) in copy.follow(&self.probe, recorded, state, time)? {
            recorded.iter().for_each(|call| self.traffic.compared.add(call));
            self.traffic.exercised += u64::from(recorded.is_some_and(|it| !matches!(it.kind, CallKind::Repair(_))));
            self.compare(recorded, rehearsed);
        }
        Ok(())
    }

    fn start(&mut self, state: &Executor, time: LogTime) -> Result<(), Error> {
        let (sandbox, Upgraded { migration, .. }) = self.activate(state, time)?;
        let failed_migration = migration.filter(|call| call.result.is_err());
        let destinations = self.candidate.destinations.clone();
        self.copy = failed_migration.is_none().then(|| Copy::new(sandbox, destinations, state, time));
        self.traffic = Traffic { failed_migration, ..Traffic::default() };
        self.version = Some(state.machine_status().deployment.version);
        Ok(())
    }

    fn compare(&mut self, recorded: Option<&Call>, rehearsed: Option<Call>) {
        let is_fault = |call: &Call| {
            let may_reject = matches!(call.kind, CallKind::Request | CallKind::Repair(_));
            call.result.as_ref().is_err_and(|failure| !may_reject || failure.code != FailureCode::Rejected)
        };
        let both = [recorded, rehearsed.as_ref()];
        let is_new_fault = both[1].is_some_and(is_fault) && !recorded.is_some_and(is_fault);
        self.traffic.failures += u64::from(is_new_fault);
        // A backfill belongs to the code that has started it, and may run in other blocks. Only its failure counts.
        if !is_new_fault && both.into_iter().flatten().any(|call| matches!(call.kind, CallKind::Backfill(..))) {
            return;
        }
        let result = match both.map(|call| call.map(|call| &call.result)) {
            // The message of a trap names a line, which any edit moves.
            [Some(Err(old)), Some(Err(new))] if old.code == new.code && old.code != FailureCode::Rejected => None,
            [Some(old), Some(new)] => Mismatch::between(Subject::Reply, old.into(), new.into()),
            [None, Some(new @ Err(_))] => Some(Mismatch::new(Subject::Reply, Value::Absent, new.into())),
            [Some(old), None] if recorded.is_some_and(|call| call.kind == CallKind::Request) => {
                Some(Mismatch::new(Subject::Reply, old.into(), Value::Absent))
            }
            _ => None,
        };
        let [old, new] = both.map(|call| Vec::<&Effects>::from_iter(call.map(|call| &call.effects)));
        let mismatches: Vec<_> = result.into_iter().chain(compare::outputs(&old, &new).into_iter().flatten()).collect();
        if mismatches.is_empty() || !both.into_iter().flatten().any(|call| self.filter.matches(call)) {
            return;
        }
        self.traffic.differing += 1;
        // The first new failure is shown even after many other differences.
        if self.traffic.changes.len() < self.limit || (is_new_fault && self.traffic.failures == 1) {
            self.traffic.changes.push(Changed { recorded: recorded.cloned(), rehearsed, mismatches });
        }
    }

    pub fn finish(mut self, state: &Executor, time: LogTime) -> Result<Rehearsed, Error> {
        if state.machine_status().deployment.active.is_none() || state.import_state().is_running() {
            return Err(Error::NoActiveCode);
        }
        if let Some(Copy { mut sandbox, .. }) = self.copy.take() {
            self.finish_backfills(&mut sandbox, time, false, &mut Upgraded::default())?;
            let keys = compare::keys(state.store(), sandbox.executor().store());
            for key in
                keys.filter(|it| self.filter.key.as_ref().is_none_or(|key| it.subject == Subject::Key(key.clone())))
            {
                self.traffic.differing_keys += 1;
                self.traffic.keys.extend((self.traffic.keys.len() < self.limit).then_some(key));
            }
        }
        let (mut sandbox, mut upgrade) = self.activate(state, time)?;
        if upgrade.migration.as_ref().is_none_or(|call| call.result.is_ok()) {
            self.finish_backfills(&mut sandbox, time, true, &mut upgrade)?;
        }
        Ok(Rehearsed { code: self.candidate.code.id, upgrade, traffic: self.traffic })
    }

    /// Activates the candidate on a copy of the state.
    fn activate(&self, state: &Executor, time: LogTime) -> Result<(Sandbox, Upgraded), Error> {
        let (deployment, Candidate { code, limits, destinations }) =
            (state.machine_status().deployment, &self.candidate);
        let code = Code { limits: limits.unwrap_or(deployment.limits), ..code.clone() };
        let declaration = extended(state.view().outbox_status().declaration, destinations);
        let fork = Sandbox::fork(state, std::sync::Arc::new(self.probe.clone()), time);
        let mut sandbox = upload(&self.probe, fork, &code, &declaration)?;
        let activation =
            Command::ActivateCode { id: code.id, limits: code.limits, expected_version: deployment.version };
        // The upload has compiled the code, as replicas do before the pause.
        let began = Instant::now();
        let (calls, _) = self.probe.block(&mut sandbox, &[activation.encode()])?;
        let migration = calls.into_iter().find(|call| call.kind == CallKind::Migration);
        Ok((sandbox, Upgraded { migration, took: began.elapsed(), ..Upgraded::default() }))
    }

    /// Runs the backfills until each has ended or failed. With `retries`, those that were failing get another try.
    /// Otherwise the clock hardly moves, so no other timer becomes due.
    fn finish_backfills(
        &self,
        sandbox: &mut Sandbox,
        time: LogTime,
        retries: bool,
        upgrade: &mut Upgraded,
    ) -> Result<(), Error> {
        let running = |sandbox: &Sandbox, failures: &[Call]| -> Vec<Backfill> {
            let has_failed =
                |name: &String| failures.iter().any(|it| matches!(&it.kind, CallKind::Backfill(own, _) if own == name));
            let backfills = sandbox.executor().view().outbox_status().backfills;
            backfills.iter().filter(|it| !has_failed(&it.name) && (retries || !it.is_failing)).cloned().collect()
        };
        // This is enough for every backfill to pass twice over all keys, unless it adds keys without end.
        let mut budget = 2 * BACKFILLS_MAX * (sandbox.executor().store().len() as u64 + 1024);
        while budget > 0
            && let backfills @ [_, ..] = &running(sandbox, &upgrade.backfill_failures)[..]
        {
            let wait = if backfills.iter().all(|it| it.is_failing) { RETRY_INTERVAL } else { 1 };
            let tick = sandbox.tick_to(time, sandbox.executor().context().clock + wait);
            let (calls, _) = self.probe.block(sandbox, &[tick.encode()])?;
            budget = budget.saturating_sub(calls.len().max(1) as u64);
            for call in calls {
                match (&call.kind, &call.result) {
                    (CallKind::Backfill(_, Some(_)), Ok(_)) => upgrade.backfilled += 1,
                    (CallKind::Backfill(..), Err(_)) => upgrade.backfill_failures.push(call),
                    _ => {}
                }
            }
        }
        upgrade.unfinished =
            running(sandbox, &upgrade.backfill_failures).into_iter().map(|backfill| backfill.name).collect();
        Ok(())
    }
}
