//! Serves queries from the state at one height.

use bytes::Bytes;
use lockstep_types::{Failure, FailureCode};

use super::bounded;
use crate::machine::{Context, Instance};
use crate::store::Store;

/// An instance of the state machine that answers queries. It borrows the state, so it cannot outlive its height.
pub struct StateReader<'a> {
    instance: Option<Box<dyn Instance>>,
    context: Context,
    store: &'a Store,
}

impl<'a> StateReader<'a> {
    pub(super) fn new(instance: Option<Box<dyn Instance>>, context: Context, store: &'a Store) -> Self {
        StateReader { instance, context, store }
    }

    /// Serves a query.
    ///
    /// # Errors
    /// The query failed, or the service has no code.
    pub fn query(&mut self, request: &[u8]) -> Result<Bytes, Failure> {
        let instance = self.instance.as_mut().ok_or(FailureCode::NoCode)?;
        bounded(instance.query(&self.context, request, self.store))
    }

    /// Returns the work of all queries so far.
    pub fn steps(&self) -> u64 {
        self.instance.as_ref().map_or(0, |instance| instance.steps())
    }
}
