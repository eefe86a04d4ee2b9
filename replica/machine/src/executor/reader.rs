//! Serves queries from the state at one height.

use bytes::Bytes;
use lockstep_types::{Failure, FailureCode, LogTime};

use super::{Executor, bounded};
use crate::machine::{Context, Instance, Unavailable};
use crate::store::Store;

/// An instance of the state machine that answers queries. It borrows the state, so it cannot outlive its height.
pub struct StateReader<'a> {
    /// The instance, or the reason why every query fails.
    instance: Result<Box<dyn Instance>, FailureCode>,
    context: Context,
    store: &'a Store,
}

impl Executor {
    /// Returns a reader that serves queries from the state at [`Executor::applied`].
    ///
    /// # Errors
    /// This replica cannot run the active code now.
    pub fn reader(&self) -> Result<StateReader<'_>, Unavailable> {
        let instance = match self.system.is_importing() {
            true => Err(FailureCode::Busy),
            false => self.active_instance()?.ok_or(FailureCode::NoCode),
        };
        Ok(StateReader { instance, context: self.context(), store: &self.store })
    }

    /// Serves one query, for a machine that is always available.
    ///
    /// # Errors
    /// The query failed.
    ///
    /// # Panics
    /// If the machine is unavailable.
    pub fn query(&self, body: &[u8]) -> Result<Bytes, Failure> {
        self.reader().unwrap_or_else(|error| panic!("query at {}: {error}", self.applied)).query(body)
    }
}

impl StateReader<'_> {
    /// Sets the time that queries see, unless that of the last block is later.
    #[must_use]
    pub fn at(mut self, time: LogTime) -> Self {
        self.context.log_time = self.context.log_time.max(time);
        self
    }

    /// Serves a query.
    ///
    /// # Errors
    /// The query failed, the service has no code, or an import is running.
    pub fn query(&mut self, request: &[u8]) -> Result<Bytes, Failure> {
        let instance = self.instance.as_mut().map_err(|code| *code)?;
        bounded(instance.query(&self.context, request, self.store))
    }

    /// Announces up to [`Store::PREFETCH_BATCH`] upcoming queries, so that their cache misses overlap.
    pub fn prefetch(&self, requests: &[&[u8]]) {
        if let Ok(instance) = &self.instance {
            instance.prefetch(requests, self.store);
        }
    }

    /// Returns the work of all queries so far.
    pub fn steps(&self) -> u64 {
        self.instance.as_ref().map_or(0, |instance| instance.steps())
    }
}
