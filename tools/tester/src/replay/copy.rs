//! A service as it would be with new code, which follows the blocks of the real one.
//!
//! The copy gets calls and not blocks, because the new code takes other numbers for its migration and its backfills,
//! and may send other messages. Each call keeps its recorded number, time and seed, so a reply differs only if the code
//! or the state does. Answers are the recorded ones, whatever the new code has sent.
//!
//! The copy does not see the service's attempts, on which an answer and the time of a failure depend. It therefore
//! stalls each message until the service's handler has got an answer, and the probe passes that one to the new code.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use lockstep_machine::openings::Kind;
use lockstep_machine::{Context, Executor, Sandbox, Unavailable};
use lockstep_types::control::Control;
use lockstep_types::inspect::{Repair, Selection};
use lockstep_types::outbox::{Answer, Declaration, Destination, OutboxStatus};
use lockstep_types::{Caller, Command, FailureCode, FeatureLevel, LogTime, Outcome};

use super::pending::timers;
use crate::CallKind;
use crate::probe::{Call, Probe, refusal};
use crate::worker::Staller;

/// A recorded call and the copy's. A timer or an answer may run in only one of the two services.
pub(super) type Pair<'a> = (Option<&'a Call>, Option<Call>);

#[derive(Debug)]
pub(super) struct Copy {
    pub sandbox: Sandbox,
    /// The destinations that come with the new code, if they change.
    destinations: Option<Vec<Destination>>,
    /// The id in the copy for each open message that the service has sent since the start, if the copy has sent it.
    messages: HashMap<u64, Option<u64>>,
    /// The recorded answers that the new code has yet to handle, by the id in the copy.
    answers: HashMap<u64, Answer>,
    staller: Staller,
    /// The last reading of the service's clock, and the time of its block.
    clock: (u64, LogTime),
    /// The service's outbox after its last block.
    outbox: OutboxStatus,
    /// The timers, answers and backfills that have already failed. Their retries run at other times than the service's.
    failing: HashSet<Bytes>,
}

/// Returns the declaration of a service with other destinations, if there are any.
pub(super) fn replaced(declaration: Declaration, destinations: Option<&[Destination]>) -> Declaration {
    Declaration::new(destinations.map_or(declaration.destinations, <[_]>::to_vec), declaration.workers)
}

impl Copy {
    /// Takes a sandbox in which the new code has replaced that of `state`.
    pub fn new(sandbox: Sandbox, destinations: Option<Vec<Destination>>, state: &Executor, time: LogTime) -> Self {
        let (clock, outbox) = ((state.context().clock, time), state.view().outbox_status());
        let (messages, answers, staller) = Default::default();
        Copy { sandbox, destinations, messages, answers, staller, clock, outbox, failing: failing_timers(state) }
    }

    /// Makes the calls of one of the service's blocks. `state` is the one after that block.
    pub fn follow<'a>(
        &mut self,
        probe: &Probe,
        recorded: &'a [Call],
        state: &Executor,
        time: LogTime,
    ) -> Result<Vec<Pair<'a>>, Unavailable> {
        // A migration here is one that has failed.
        let recorded: Vec<&Call> = recorded.iter().filter(|call| call.kind != CallKind::Migration).collect();
        self.follow_admins(&recorded, state);
        self.staller.stall(&mut self.sandbox);
        let mut commands = Vec::from_iter(self.tick(&recorded, state, time));
        let mut contexts: Vec<(CallKind, Context)> = Vec::new();
        let mut refused = Vec::new();
        for call in &recorded {
            if let Some(failure) = refusal(&self.sandbox, &call.caller, Kind::Call, &call.input) {
                refused.push(call.refused(failure));
                continue;
            }
            let Some(kind) = self.own_kind(&call.kind) else { continue };
            commands.extend(self.command(&kind, call));
            self.failing.extend(retried_as(&kind).filter(|_| call.result.is_err()));
            contexts.push((kind, call.context));
        }
        probe.expect(contexts);
        probe.replace_answers(self.answers.clone());
        let mut rehearsed = refused;
        // Slower code can fill a block. Clients and workers would send the rest again.
        while !commands.is_empty() {
            let ((calls, outcomes), before) = (probe.block(&mut self.sandbox, &commands)?, commands.len());
            let is_stuck = calls.is_empty();
            rehearsed.extend(calls);
            commands = commands.into_iter().zip(outcomes).filter(is_postponed).map(|(command, _)| command).collect();
            if is_stuck && commands.len() == before {
                break;
            }
        }
        probe.expect(Vec::new());
        probe.replace_answers(HashMap::new());
        self.answers.retain(|id, answer| self.sandbox.message(&answer.destination, *id).is_some());

        let mut pairs = Vec::new();
        for call in recorded {
            let position = rehearsed.iter().position(|it| it.context.sequence == call.context.sequence);
            let own = position.map(|position| rehearsed.remove(position));
            self.pair_messages(call, own.as_ref());
            self.failing.extend(own.iter().filter(|own| own.result.is_err()).filter_map(|own| retried_as(&own.kind)));
            pairs.push((Some(call), own));
        }
        rehearsed
            .retain(|own| own.result.is_ok() || retried_as(&own.kind).is_none_or(|name| self.failing.insert(name)));
        pairs.extend(rehearsed.into_iter().map(|own| (None, Some(own))));
        Ok(pairs)
    }

    /// Repeats the block's changes of the level, the quota and the destinations, and its cancellations of backfills.
    fn follow_admins(&mut self, recorded: &[&Call], state: &Executor) {
        let (own, quota) = (self.sandbox.executor(), state.quota());
        let mut commands = Vec::new();
        if state.feature_level() > own.feature_level() {
            commands.push(Command::SetFeatureLevel { level: state.feature_level() });
        }
        if quota != own.quota() {
            commands.push(Command::SetQuota { bytes: quota.explicit });
            commands.extend(quota.capacity.map(|capacity| Command::SetCapacity { capacity }));
        }
        if !commands.is_empty() {
            self.sandbox.block(&commands);
        }
        let before = std::mem::replace(&mut self.outbox, state.view().outbox_status());
        if before.declaration != self.outbox.declaration {
            let declaration = replaced(self.outbox.declaration.clone(), self.destinations.as_deref());
            let _ = self.sandbox.control(&Control::Declare(declaration));
        }
        for name in before.backfills.into_iter().map(|backfill| backfill.name) {
            let end = CallKind::Backfill(name.clone(), None);
            let has_ended = recorded.iter().any(|call| call.kind == end && call.result.is_ok());
            if !has_ended && self.outbox.backfills.iter().all(|backfill| backfill.name != name) {
                let _ = self.sandbox.control(&Control::CancelBackfill(name));
            }
        }
    }

    fn tick(&mut self, recorded: &[&Call], state: &Executor, time: LogTime) -> Option<Bytes> {
        // The leader moves the clock only now and then while the service has no timers. The copy may have some.
        let clock = state.context().clock;
        if clock != self.clock.0 || state.next_timer().is_some() || self.sandbox.executor().next_timer().is_none() {
            self.clock = (clock, time);
        }
        let idle = time.as_millis().saturating_sub(self.clock.1.as_millis()).saturating_mul(1000);
        let tick = self.sandbox.tick_to(time, clock.saturating_add(idle));
        let has_fired = recorded.iter().any(|call| matches!(call.kind, CallKind::Timer(_) | CallKind::Backfill(..)));
        (has_fired || tick != Command::Tick { elapsed: 0 }).then(|| tick.encode())
    }

    /// Returns the copy's call for a recorded one. It has none for the answer to a message that it has not sent.
    fn own_kind(&self, recorded: &CallKind) -> Option<CallKind> {
        match recorded {
            CallKind::Answer(destination, id) => {
                Some(CallKind::Answer(destination.clone(), self.messages.get(id).copied().unwrap_or(Some(*id))?))
            }
            CallKind::Repair(repair) if matches!(**repair, Repair::RetryMessages(..)) => None,
            kind => Some(kind.clone()),
        }
    }

    /// Returns the command that causes a call, unless a tick does.
    fn command(&mut self, kind: &CallKind, recorded: &Call) -> Option<Bytes> {
        let control = match kind {
            CallKind::Request => {
                let has_callers = self.sandbox.executor().feature_level() >= FeatureLevel::CALLERS;
                let caller = if has_callers { &recorded.caller } else { &Caller::ANONYMOUS };
                return Some(caller.wrap(Command::Plain { body: recorded.input.clone() }.encode()));
            }
            CallKind::Repair(repair) => {
                Control::Repair(u128::from(recorded.context.sequence).to_be_bytes(), Repair::clone(repair))
            }
            CallKind::Answer(destination, id) => {
                let (message, state) = self.sandbox.message(destination, *id)?;
                let mut answer = recorded.answer.clone()?;
                answer.key = message.key;
                self.answers.insert(*id, answer.clone());
                state.answer().is_none().then(|| Control::Answer(vec![answer]))?
            }
            _ => return None,
        };
        Some(Caller::ADMIN.wrap(control.encode()))
    }

    /// Pairs the messages of a recorded call with those that the copy has sent to the same destinations, in order.
    fn pair_messages(&mut self, recorded: &Call, rehearsed: Option<&Call>) {
        let numbered = |Call { effects, .. }: &Call| {
            Vec::from_iter((effects.first_message..).zip(effects.messages.iter().map(|it| it.destination.clone())))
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

/// Returns whether a full block has turned a command away.
fn is_postponed((command, outcome): &(Bytes, Outcome)) -> bool {
    match outcome {
        Outcome::Failed { failure } => failure.code == FailureCode::Busy,
        Outcome::Replied { reply } if **reply == [0] => {
            matches!(Control::decode(lockstep_types::caller::without_caller(command)), Ok(Control::Answer(_)))
        }
        _ => false,
    }
}

/// Returns the name under which a call is retried after a failure, if it is.
fn retried_as(kind: &CallKind) -> Option<Bytes> {
    match kind {
        CallKind::Timer(name) => Some(name.clone()),
        CallKind::Answer(destination, id) => Some(format!("answer {destination}/{id}").into()),
        CallKind::Backfill(name, _) => Some(format!("backfill {name}").into()),
        _ => None,
    }
}

fn failing_timers(state: &Executor) -> HashSet<Bytes> {
    let failing = timers(state, Selection::Failing);
    failing.iter().map(|it| it.job().map_or(it.name.clone(), |job| job.to_owned().into())).collect()
}
