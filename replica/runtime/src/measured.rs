//! Wraps a user's machine to count and time its calls by route. The executor itself reads no clock.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use lockstep_machine::machine::Entry;
use lockstep_machine::{Code, Context, Instance, StateMachine, Store, Transaction, Unavailable};
use lockstep_types::inspect::Repair;
use lockstep_types::outbox::Answer;
use lockstep_types::{Caller, Failure, FailureCode, FeatureLevel};
use lockstep_wasm::WasmMachine;

use crate::metrics::Metrics;
use crate::metrics::routes::{CallKind, Series, Table};

/// A machine whose calls are measured.
#[derive(Debug)]
pub(super) struct Measured {
    pub machine: WasmMachine,
    pub metrics: Arc<Metrics>,
    /// Whether queries are in the log, so that a restart executes them again.
    pub orders_queries: bool,
}

impl StateMachine for Measured {
    fn instantiate(&self, code: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        Ok(Box::new(MeasuredInstance {
            instance: self.machine.instantiate(code)?,
            table: self.metrics.routes.table(),
            metrics: Arc::clone(&self.metrics),
            orders_queries: self.orders_queries,
            last: None,
        }))
    }

    fn is_compiled(&self, code: &Code) -> bool {
        self.machine.is_compiled(code)
    }

    fn runs_code(&self) -> bool {
        true
    }
}

struct MeasuredInstance {
    instance: Box<dyn Instance>,
    table: Arc<Table>,
    metrics: Arc<Metrics>,
    orders_queries: bool,
    /// The series of the last call, if it has counted.
    last: Option<Arc<Series>>,
}

impl MeasuredInstance {
    /// Makes a call, and counts and times it unless it replays one that an earlier process has counted.
    fn measure<T>(
        &mut self,
        kind: CallKind,
        request: &[u8],
        context: &Context,
        call: impl FnOnce(&mut dyn Instance) -> T,
    ) -> T {
        let is_outside_log = kind == CallKind::Query && !self.orders_queries;
        let is_new = self.metrics.routes.is_new(context.height) || is_outside_log;
        let series = self.table.find(kind, request);
        self.last = if is_new { series.cloned() } else { None };

        let started = Instant::now();
        let result = call(&mut *self.instance);
        if let Some(series) = &self.last {
            series.observe(started.elapsed());
        }
        result
    }
}

impl Instance for MeasuredInstance {
    fn apply(&mut self, context: &Context, request: &[u8], transaction: &mut Transaction) -> Result<Bytes, Failure> {
        self.measure(CallKind::Call, request, context, |instance| instance.apply(context, request, transaction))
    }

    fn query(&mut self, context: &Context, request: &[u8], store: &Store) -> Result<Bytes, Failure> {
        let result =
            self.measure(CallKind::Query, request, context, |instance| instance.query(context, request, store));
        result.inspect_err(|failure| self.on_failure(failure))
    }

    fn on_timer(&mut self, context: &Context, name: &[u8], transaction: &mut Transaction) -> Result<(), Failure> {
        self.measure(CallKind::Timer, &[], context, |instance| instance.on_timer(context, name, transaction))
    }

    fn migrate(&mut self, context: &Context, transaction: &mut Transaction) -> Result<(), Failure> {
        self.measure(CallKind::Migration, &[], context, |instance| instance.migrate(context, transaction))
    }

    fn on_answer(
        &mut self,
        context: &Context,
        answer: &Answer,
        tag: &[u8],
        transaction: &mut Transaction,
    ) -> Result<(), Failure> {
        self.measure(CallKind::Answer, &[], context, |instance| instance.on_answer(context, answer, tag, transaction))
    }

    fn backfill(
        &mut self,
        context: &Context,
        name: &str,
        entry: Option<Entry<'_>>,
        transaction: &mut Transaction,
    ) -> Result<(), Failure> {
        self.measure(CallKind::Backfill, &[], context, |instance| instance.backfill(context, name, entry, transaction))
    }

    fn repair(&mut self, context: &Context, repair: &Repair, transaction: &mut Transaction) -> Result<Bytes, Failure> {
        self.last = None;
        self.instance.repair(context, repair, transaction)
    }

    fn on_failure(&mut self, failure: &Failure) {
        if let Some(series) = self.last.take() {
            self.metrics.routes.observe_failure(&series, failure.code);
        }
    }

    fn describe(&mut self, context: &Context, store: &Store) -> Result<Bytes, Failure> {
        self.instance.describe(context, store)
    }

    fn check_limits(&mut self, context: &Context) -> Result<(), FailureCode> {
        self.instance.check_limits(context)
    }

    fn required_level(&self) -> FeatureLevel {
        self.instance.required_level()
    }

    fn is_application(&self) -> bool {
        self.instance.is_application()
    }

    fn set_caller(&mut self, caller: &Caller) {
        self.instance.set_caller(caller);
    }

    fn steps(&self) -> u64 {
        self.instance.steps()
    }
}
