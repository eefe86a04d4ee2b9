//! Runs new code on a copy of a real state, with the calls that the service got afterwards.
//!
//! The copy gets calls and not blocks, because the new code takes other numbers for its migration and its backfills,
//! and may send other messages. Each call keeps its recorded number, time and seed, so a reply differs only if the code
//! or the state does. Answers are the recorded ones, whatever the new code has sent.
//!
//! New code expects the state of the code that it replaces. The rehearsal therefore starts again whenever the service
//! has activated code, and covers only the calls to the last version.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockstep_machine::{BACKFILLS_MAX, Code, Executor, Sandbox};
use lockstep_types::control::Control;
use lockstep_types::inspect::Repair;
use lockstep_types::outbox::{Backfill, Destination, MessageState};
use lockstep_types::{Caller, CodeId, CodeLimits, Command, FailureCode, FeatureLevel, LogTime};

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
    /// The copy, unless its migration has failed.
    copy: Option<Copy>,
    traffic: Traffic,
}

/// The service as it would be with the new code.
#[derive(Debug)]
struct Copy {
    sandbox: Sandbox,
    /// The id in the copy for each open message that the service has sent since the start, if the copy has sent it.
    messages: HashMap<u64, Option<u64>>,
    /// The last reading of the service's clock, and the time of its block.
    clock: (u64, LogTime),
}

impl Rehearsal {
    pub fn new(probe: Probe, candidate: Candidate, filter: Filter, limit: usize) -> Self {
        probe.set_mode(Mode { has_own_numbers: true, ..Mode::default() });
        Rehearsal { probe, candidate, filter, limit, version: None, copy: None, traffic: Traffic::default() }
    }

    /// Takes the calls of a block, and the state after it.
    pub fn follow(&mut self, recorded: &[Call], state: &Executor, time: LogTime) -> Result<(), Error> {
        let deployment = state.machine_status().deployment;
        if deployment.active.is_none() || state.import_state().is_running() || time < self.filter.since {
            return Ok(());
        }
        if self.version.replace(deployment.version) != Some(deployment.version) {
            let (sandbox, migration) = self.activate(state, time)?;
            self.traffic =
                Traffic { failed_migration: migration.filter(|it| it.result.is_err()), ..Traffic::default() };
            let copy = Copy { sandbox, messages: HashMap::new(), clock: (state.context().clock, time) };
            self.copy = self.traffic.failed_migration.is_none().then_some(copy);
            return Ok(());
        }
        let Some(copy) = &mut self.copy else { return Ok(()) };
        // A migration here is one that has failed.
        let recorded: Vec<&Call> = recorded.iter().filter(|call| call.kind != CallKind::Migration).collect();
        let commands = copy.block(&self.probe, &recorded, state, time);
        let mut rehearsed = self.probe.block(&mut copy.sandbox, &commands)?.0;
        let mut pairs = Vec::new();
        for call in recorded {
            let position = rehearsed.iter().position(|it| it.context.sequence == call.context.sequence);
            let own = position.map(|position| rehearsed.remove(position));
            copy.pair_messages(call, own.as_ref());
            self.traffic.compared.add(call);
            pairs.push((Some(call), own));
        }
        for (recorded, rehearsed) in pairs.into_iter().chain(rehearsed.into_iter().map(|call| (None, Some(call)))) {
            self.compare(recorded, rehearsed);
        }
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
            self.finish_backfills(&mut sandbox, time, &mut Upgraded::default())?;
            let keys = compare::keys(state.store(), sandbox.executor().store());
            for key in
                keys.filter(|it| self.filter.key.as_ref().is_none_or(|key| it.subject == Subject::Key(key.clone())))
            {
                self.traffic.differing_keys += 1;
                self.traffic.keys.extend((self.traffic.keys.len() < self.limit).then_some(key));
            }
        }
        let began = Instant::now();
        let (mut sandbox, migration) = self.activate(state, time)?;
        let mut upgrade = Upgraded { migration, took: began.elapsed(), ..Upgraded::default() };
        if upgrade.migration.as_ref().is_none_or(|call| call.result.is_ok()) {
            self.finish_backfills(&mut sandbox, time, &mut upgrade)?;
        }
        Ok(Rehearsed { code: self.candidate.code.id, upgrade, traffic: self.traffic })
    }

    /// Activates the candidate on a copy of the state, and returns its migration.
    fn activate(&self, state: &Executor, time: LogTime) -> Result<(Sandbox, Option<Call>), Error> {
        let (deployment, Candidate { code, limits, destinations }) =
            (state.machine_status().deployment, &self.candidate);
        let code = Code { limits: limits.unwrap_or(deployment.limits), ..code.clone() };
        let mut declaration = state.view().outbox_status().declaration;
        declaration.destinations.retain(|old| destinations.iter().all(|new| new.name != old.name));
        declaration.destinations.extend(destinations.iter().cloned());
        let fork = Sandbox::fork(state, std::sync::Arc::new(self.probe.clone()), time);
        let mut sandbox = upload(&self.probe, fork, &code, &declaration)?;
        let activation =
            Command::ActivateCode { id: code.id, limits: code.limits, expected_version: deployment.version };
        let (calls, _) = self.probe.block(&mut sandbox, &[activation.encode()])?;
        Ok((sandbox, calls.into_iter().find(|call| call.kind == CallKind::Migration)))
    }

    /// Runs the backfills until each has ended or failed. The clock hardly moves, so no other timer becomes due.
    fn finish_backfills(&self, sandbox: &mut Sandbox, time: LogTime, upgrade: &mut Upgraded) -> Result<(), Error> {
        let running = |sandbox: &Sandbox| -> Vec<Backfill> {
            sandbox.executor().view().outbox_status().backfills.into_iter().filter(|it| !it.is_failing).collect()
        };
        // This is enough for every backfill to pass twice over all keys, unless it adds keys without end.
        let mut budget = 2 * BACKFILLS_MAX * (sandbox.executor().store().len() as u64 + 1024);
        while budget > 0 && !running(sandbox).is_empty() {
            let tick = sandbox.tick_to(time, sandbox.executor().context().clock + 1);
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
        upgrade.unfinished = running(sandbox).into_iter().map(|backfill| backfill.name).collect();
        Ok(())
    }
}

impl Copy {
    /// Returns the commands that cause the recorded calls of a block, and tells the probe their contexts.
    fn block(&mut self, probe: &Probe, recorded: &[&Call], state: &Executor, time: LogTime) -> Vec<Bytes> {
        if state.feature_level() >= FeatureLevel::CLOCKS {
            self.sandbox.allow_applications();
        }
        // The leader moves the clock only now and then while the service has no timers. The copy may have some.
        let clock = state.context().clock;
        if clock != self.clock.0 || state.next_timer().is_some() || self.sandbox.executor().next_timer().is_none() {
            self.clock = (clock, time);
        }
        let idle = time.as_millis().saturating_sub(self.clock.1.as_millis()).saturating_mul(1000);
        let tick = self.sandbox.tick_to(time, clock.saturating_add(idle));
        let has_fired = recorded.iter().any(|call| matches!(call.kind, CallKind::Timer(_) | CallKind::Backfill(..)));
        let mut commands = Vec::from_iter((has_fired || tick != Command::Tick { elapsed: 0 }).then(|| tick.encode()));
        let (has_callers, mut contexts) = (self.sandbox.executor().feature_level() >= FeatureLevel::CLOCKS, Vec::new());
        for call in recorded {
            let mut kind = call.kind.clone();
            commands.extend(match &mut kind {
                CallKind::Request => {
                    let caller = if has_callers { &call.caller } else { &Caller::ANONYMOUS };
                    Some(caller.wrap(Command::Plain { body: call.input.clone() }.encode()))
                }
                CallKind::Repair(repair) if !matches!(**repair, Repair::RetryMessages(..)) => {
                    let nonce = u128::from(call.context.sequence).to_be_bytes();
                    Some(Caller::ADMIN.wrap(Control::Repair(nonce, Repair::clone(repair)).encode()))
                }
                CallKind::Answer(destination, id) => {
                    let Some(own) = self.messages.get(id).copied().unwrap_or(Some(*id)) else { continue };
                    *id = own;
                    let message = self.sandbox.message(destination, own);
                    let open = message.filter(|(_, state)| !matches!(state, MessageState::Answered(_)));
                    let answer = open.zip(call.answer.clone()).map(|((message, _), result)| message.answer(result));
                    answer.map(|answer| Caller::ADMIN.wrap(Control::Answer(vec![answer]).encode()))
                }
                _ => None,
            });
            contexts.push((kind, call.context));
        }
        probe.expect(contexts);
        commands
    }

    /// Pairs the messages of a recorded call with those that the copy has sent to the same destinations, in order.
    fn pair_messages(&mut self, recorded: &Call, rehearsed: Option<&Call>) {
        let numbered = |call: &Call| {
            Vec::from_iter(
                (call.effects.first_message..).zip(call.effects.messages.iter().map(|it| it.destination.clone())),
            )
        };
        let mut own = rehearsed.map(numbered).unwrap_or_default();
        for (id, destination) in numbered(recorded) {
            let position = own.iter().position(|(_, other)| *other == destination);
            self.messages.insert(id, position.map(|position| own.remove(position).0));
        }
        if let (CallKind::Answer(_, id), Ok(_)) = (&recorded.kind, &recorded.result) {
            self.messages.remove(id);
        }
    }
}
