//! Wraps the machine to record the reply and the effects of each call. An executor shows only the sum of a block.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use lockstep_machine::{Code, Context, Instance, Retention, Sandbox, StateMachine, Store, Transaction, Unavailable};
use lockstep_types::{Command, Failure, FailureCode, Outcome};

use crate::report::CallKind;

/// One execution of a call.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub kind: CallKind,
    pub result: Result<Bytes, Failure>,
    pub effects: Effects,
    pub steps: u64,
    /// The size that counts against the budget of a block.
    pub bytes: usize,
    /// The number of calls that the instance executed before this one.
    pub earlier: usize,
}

impl Call {
    /// Applies the executor's verdict. It can still fail a call that the machine completed, as for an oversized reply.
    fn settle(&mut self, result: Result<Bytes, Failure>) {
        if result.is_err() {
            self.effects = Effects::default();
        }
        self.result = result;
    }
}

/// The net effects of a call. The order of writes and the writes that change nothing do not show in the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Effects {
    pub writes: BTreeMap<Bytes, Write>,
    pub events: Vec<(String, Bytes)>,
    /// The new delay of each timer, or `None` if the call cancelled it.
    pub timers: BTreeMap<Bytes, Option<u64>>,
}

/// The values of a key before and after a call.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub before: Option<Bytes>,
    pub after: Option<Bytes>,
}

impl Effects {
    fn of(transaction: &Transaction) -> Self {
        let mut writes = BTreeMap::new();
        for (key, before) in transaction.written() {
            let write = || {
                let [before, after] = [before, transaction.store().get(key)].map(|value| Some(value?.to_bytes()));
                Write { before, after }
            };
            writes.entry(Bytes::copy_from_slice(key)).or_insert_with(write);
        }
        writes.retain(|_, write| write.before != write.after);
        Effects {
            writes,
            events: transaction.events().iter().map(|(topic, data)| (topic.clone(), data.clone().into())).collect(),
            timers: transaction.timers().iter().map(|(name, delay)| (name.clone().into(), *delay)).collect(),
        }
    }
}

/// How the probe runs calls.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Mode {
    /// Each call gets a new instance.
    pub isolated: bool,
    /// The context counts one more activation and one more call than there were. A run without an upgrade then gets the
    /// same sequence numbers and random numbers as a run with one.
    pub as_if_upgraded: bool,
}

/// The machine under test. Clones share the recording.
#[derive(Clone, Debug)]
pub(crate) struct Probe {
    machine: Arc<dyn StateMachine>,
    recording: Arc<Mutex<Recording>>,
}

#[derive(Debug, Default)]
struct Recording {
    mode: Mode,
    calls: Vec<Call>,
    unavailable: Option<Unavailable>,
}

impl Probe {
    pub fn new(machine: Arc<dyn StateMachine>) -> Self {
        Probe { machine, recording: Arc::default() }
    }

    /// Creates an empty service whose calls this probe records.
    pub fn sandbox(&self) -> Sandbox {
        Sandbox::new(Arc::new(self.clone()))
    }

    pub fn set_mode(&self, mode: Mode) {
        self.recording().mode = mode;
    }

    /// Applies a block, and returns its calls and outcomes. `callers` are the positions of the commands that reach the
    /// machine, which excludes ticks and retries.
    pub fn block(
        &self,
        sandbox: &mut Sandbox,
        commands: &[Command],
        callers: &[usize],
    ) -> Result<(Vec<Call>, Vec<Outcome>), Unavailable> {
        let applied = sandbox.block(commands);
        let mut calls = self.take_calls()?;
        let mut outcomes = callers.iter().map(|position| &applied.outcomes[*position]);
        for call in &mut calls {
            let failure = match &call.kind {
                CallKind::Timer(name) => {
                    applied.failed_timers.iter().find(|timer| timer.name == name).map(|timer| &timer.failure)
                }
                _ => match outcomes.next() {
                    Some(Outcome::Failed { failure }) => Some(failure),
                    _ => None,
                },
            };
            if let Some(failure) = failure {
                call.settle(Err(failure.clone()));
            }
        }
        Ok((calls, applied.outcomes))
    }

    /// Serves queries from one reader, as a replica does for queries at the same height.
    pub fn queries(&self, sandbox: &Sandbox, queries: &[&Bytes]) -> Result<Vec<Call>, Unavailable> {
        let mut reader = sandbox.executor().reader()?;
        let results: Vec<_> = queries.iter().map(|query| reader.query(query)).collect();
        let mut calls = self.take_calls()?;
        calls.iter_mut().zip(results).for_each(|(call, result)| call.settle(result));
        Ok(calls)
    }

    fn take_calls(&self) -> Result<Vec<Call>, Unavailable> {
        let mut recording = self.recording();
        let calls = std::mem::take(&mut recording.calls);
        recording.unavailable.take().map_or(Ok(calls), Err)
    }

    fn recording(&self) -> MutexGuard<'_, Recording> {
        self.recording.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StateMachine for Probe {
    fn instantiate(&self, code: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        Ok(Box::new(Probed { probe: self.clone(), code: code.cloned(), instance: None, calls: 0 }))
    }

    fn check(&self, key: &[u8], value: &[u8]) -> Result<(), &'static str> {
        self.machine.check(key, value)
    }

    fn runs_code(&self) -> bool {
        true
    }

    /// Simulated time stands still between waits, so a bounded table of idempotency keys could fill up.
    fn retention(&self) -> Retention {
        Retention { key_bytes: u64::MAX, ..self.machine.retention() }
    }
}

/// An instance that is created at its first call. It reports no steps to the executor: they vary with the age of an
/// instance, so a block's budget would cut off different calls than in the reference run.
struct Probed {
    probe: Probe,
    code: Option<Code>,
    instance: Option<Box<dyn Instance>>,
    calls: usize,
}

/// The result of a call, its effects and their size.
type Executed = (Result<Bytes, Failure>, Effects, usize);

impl Probed {
    fn record(
        &mut self,
        kind: CallKind,
        context: &Context,
        call: impl FnOnce(&mut dyn Instance, &Context) -> Executed,
    ) -> Result<Bytes, Failure> {
        let mode = self.probe.recording().mode;
        let shift = u64::from(mode.as_if_upgraded);
        let context = Context { sequence: context.sequence + shift, version: context.version + shift, ..*context };
        if mode.isolated {
            (self.instance, self.calls) = (None, 0);
        }
        let instance = match self.instance.take().map_or_else(|| self.probe.machine.instantiate(self.code.as_ref()), Ok)
        {
            Ok(instance) => self.instance.insert(instance),
            Err(unavailable) => {
                self.probe.recording().unavailable = Some(unavailable);
                return Err(FailureCode::NoCode.into());
            }
        };
        let before = instance.steps();
        let (result, effects, written) = call(&mut **instance, &context);
        let steps = instance.steps().saturating_sub(before);
        let (Ok(output) | Err(Failure { detail: output, .. })) = &result;
        let bytes = written + output.len();
        self.probe.recording().calls.push(Call {
            kind,
            result: result.clone(),
            effects,
            steps,
            bytes,
            earlier: self.calls,
        });
        self.calls += 1;
        result
    }

    fn record_write(
        &mut self,
        kind: CallKind,
        context: &Context,
        transaction: &mut Transaction,
        call: impl FnOnce(&mut dyn Instance, &Context, &mut Transaction) -> Result<Bytes, Failure>,
    ) -> Result<Bytes, Failure> {
        self.record(kind, context, |instance, context| {
            (call(instance, context, transaction), Effects::of(transaction), transaction.bytes())
        })
    }
}

impl Instance for Probed {
    fn apply(&mut self, context: &Context, request: &[u8], transaction: &mut Transaction) -> Result<Bytes, Failure> {
        self.record_write(CallKind::Request, context, transaction, |instance, context, transaction| {
            instance.apply(context, request, transaction)
        })
    }

    fn query(&mut self, context: &Context, request: &[u8], store: &Store) -> Result<Bytes, Failure> {
        self.record(CallKind::Query, context, |instance, context| {
            (instance.query(context, request, store), Effects::default(), 0)
        })
    }

    fn on_timer(&mut self, context: &Context, name: &[u8], transaction: &mut Transaction) -> Result<(), Failure> {
        let kind = CallKind::Timer(Bytes::copy_from_slice(name));
        let result = self.record_write(kind, context, transaction, |instance, context, transaction| {
            instance.on_timer(context, name, transaction).map(|()| Bytes::new())
        });
        result.map(drop)
    }

    fn migrate(&mut self, context: &Context, transaction: &mut Transaction) -> Result<(), Failure> {
        let result = self.record_write(CallKind::Migration, context, transaction, |instance, context, transaction| {
            instance.migrate(context, transaction).map(|()| Bytes::new())
        });
        result.map(drop)
    }
}
