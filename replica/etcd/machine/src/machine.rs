//! Connects the etcd machine to Lockstep's executor.

use bytes::Bytes;
use lockstep_machine::machine::TimerNames;
use lockstep_machine::{Code, Context, Inputs, Instance, StateMachine, Store, Transaction, Unavailable};
use lockstep_types::limits::LARGE_REQUEST_BYTES_MAX;
use lockstep_types::{Failure, FeatureLevel, planted};

use crate::auth::{self, Settings};
use crate::error::FOREIGN_REQUEST;
use crate::layout::{self, HEAD, Head};
use crate::limits::{DELETES_MAX, EARLIER_MAXIMA, EXAMINED_MAX, TXN_OPERATIONS_MAX, TXN_TOTAL_MAX};
use crate::plan::Plan;
use crate::view::{Budget, KeyRange, View};
use crate::write::Revision;
use crate::{
    Error, Guard, Operation, Receipt, Request, compaction, is_read_only, is_reserved, lease, may_put, read, validate,
};

/// The steps for examining a key and for deleting one. A block ends after about a second of such work.
const EXAMINE_STEPS: u64 = 200;
const DELETE_STEPS: u64 = 2000;
/// The bytes of stored values that one write may compare or copy. Sixteen of those bytes are a step.
const VALUE_BYTES_MAX: usize = 256 << 20;

/// The state machine of etcd's v3 API.
#[derive(Clone, Copy, Debug, Default)]
pub struct Etcd;

impl StateMachine for Etcd {
    fn instantiate(&self, _: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        Ok(Box::new(EtcdInstance::default()))
    }

    fn check(&self, key: &[u8], value: &[u8]) -> Result<(), &'static str> {
        if layout::is_valid(key, value) { Ok(()) } else { Err("malformed entry of the etcd machine") }
    }

    fn level_of(&self, key: &[u8]) -> FeatureLevel {
        layout::level_of(key)
    }

    /// A delete of a range and the end of a lease write an event for each of their keys.
    fn has_large_writes(&self) -> bool {
        true
    }

    fn runs_inline(&self) -> bool {
        true
    }

    fn is_slow(&self, requests: Inputs<'_, '_>, timers: TimerNames<'_, '_>, store: &Store) -> bool {
        crate::weight::is_slow(requests, timers, View::Live(store))
    }

    fn may_free_space(&self, request: &[u8]) -> bool {
        let (_, request) = Guard::split(request);
        Request::decode(request).is_some_and(|request| request.may_free_space())
    }

    fn request_bytes_max(&self) -> usize {
        LARGE_REQUEST_BYTES_MAX
    }

    fn initial_level(&self) -> FeatureLevel {
        FeatureLevel::QUOTAS
    }

    /// A compaction is the one error after which every etcd client reads its keys again.
    fn skip_numbers(&self, skip: &dyn Fn(u64) -> u64, transaction: &mut Transaction) -> Result<(), Failure> {
        let head = View::Live(transaction.store()).head();
        let revision = skip(head.revision.cast_unsigned()).cast_signed();
        transaction.put(&[HEAD], Head { revision, ..head }.encode())?;
        compaction::compact(transaction, revision)
    }
}

#[derive(Debug, Default)]
struct EtcdInstance {
    steps: u64,
    wanted_level: FeatureLevel,
    /// A copy of the stored settings, which saves each request a lookup.
    auth: Option<Settings>,
    /// The memory that the deletes of this block have taken.
    held_bytes: u64,
    /// Whether an expired lease has not fitted in this block. The others then wait without reading their keys.
    postpones_leases: bool,
}

impl Instance for EtcdInstance {
    fn apply(&mut self, context: &Context, request: &[u8], transaction: &mut Transaction) -> Result<Bytes, Failure> {
        let is_reserved = is_reserved(request);
        let (guard, request) = Guard::split(request);
        let request = Request::decode(request).ok_or_else(|| Failure::rejected(FOREIGN_REQUEST))?;

        if is_reserved {
            let is_election = matches!(request, Request::Elected);
            let required = if is_election { FeatureLevel::ETCD_TTL_RESTART } else { FeatureLevel::ETCD_USERS };
            self.wanted_level = required;
            if context.level < required {
                return Err(Failure::rejected(FOREIGN_REQUEST));
            }
        } else if matches!(request, Request::Grant { .. } | Request::KeepAlive { .. }) {
            // Leases need the level before an election, because a member may be down from then on.
            self.wanted_level = FeatureLevel::ETCD_TTL_RESTART;
        }

        if request.is_guarded() {
            self.admit(guard, transaction.store())?;
        }
        // The request may change the settings, so the next one must read them again.
        if matches!(request, Request::Auth(_)) && !planted!("etcd-auth-cached") {
            self.auth = None;
        }

        let receipt = self.execute(context, &request, transaction)?;
        Ok(receipt.encode())
    }

    /// Answers with etcd's `ResponseOp`. It fails with [`Error::ResponseTooLarge`] above [`Budget::INLINE`].
    fn query(&mut self, _: &Context, request: &[u8], store: &Store) -> Result<Bytes, Failure> {
        let (guard, request) = Guard::split(request);
        let operation = match Request::decode(request) {
            Some(Request::Operation(operation)) if is_read_only(&operation) => operation,
            _ => return Err(Failure::rejected(FOREIGN_REQUEST)),
        };
        self.admit(guard, store)?;
        validate(&operation, TXN_TOTAL_MAX)?;

        let mut budget = Budget::INLINE;
        let response = read(View::Live(store), &operation, &mut budget);
        // A read that fails has done its work too.
        self.steps += (Budget::INLINE.entries - budget.entries) * EXAMINE_STEPS;
        let response = response?;
        let mut out = Vec::with_capacity(response.encoded_len());
        response.encode(&mut out);
        Ok(out.into())
    }

    fn on_timer(&mut self, context: &Context, name: &[u8], transaction: &mut Transaction) -> Result<(), Failure> {
        if name == compaction::TIMER {
            self.steps += compaction::STEP_EVENTS as u64 * EXAMINE_STEPS;
            transaction.lift_write_limit();
            transaction.exempt_from_quota();
            return compaction::step(transaction);
        }
        let Some(id) = lease::of_timer(name) else { return Ok(()) };
        if lease::has_ended(context, transaction, id)? {
            self.expire(context, id, transaction)?;
        }
        Ok(())
    }

    fn prefetch(&self, requests: &[&[u8]], store: &Store) {
        crate::prefetch::prefetch(requests, store);
    }

    fn steps(&self) -> u64 {
        self.steps
    }

    fn wanted_level(&self) -> FeatureLevel {
        self.wanted_level
    }
}

impl EtcdInstance {
    /// Checks the guard of a request against the settings of authentication.
    fn admit(&mut self, guard: Guard, store: &Store) -> Result<(), Error> {
        let settings = self.auth.get_or_insert_with(|| View::Live(store).auth());
        settings.admit(guard)
    }

    /// Starts the changes of a request or a timer, with the limits of the service's feature level.
    fn begin<'a>(&self, context: &Context, transaction: &'a mut Transaction) -> Revision<'a> {
        transaction.lift_write_limit();
        let deletes_max =
            if context.level >= FeatureLevel::ETCD_LARGE_REQUESTS { DELETES_MAX } else { EARLIER_MAXIMA.0 };
        Revision::begin(transaction, deletes_max, self.held_bytes)
    }

    /// Removes a lease that has ended, or the next part of its keys.
    fn expire(&mut self, context: &Context, id: i64, transaction: &mut Transaction) -> Result<(), Failure> {
        if self.postpones_leases {
            return lease::postpone(transaction, id);
        }
        let mut revision = self.begin(context, transaction);
        let outcome = lease::expire(&mut revision, id);
        self.steps += revision.deletes() * DELETE_STEPS;
        self.held_bytes = revision.held_bytes;

        let is_complete = outcome?;
        if !is_complete {
            self.postpones_leases = true;
            lease::postpone(revision.transaction, id)?;
        }
        revision.transaction.exempt_from_quota();
        revision.finish().map(drop)
    }

    /// Executes a request and counts its work, whether it succeeds or not.
    fn execute(
        &mut self,
        context: &Context,
        request: &Request,
        transaction: &mut Transaction,
    ) -> Result<Receipt, Failure> {
        let examined_max =
            if context.level >= FeatureLevel::ETCD_LARGE_REQUESTS { EXAMINED_MAX } else { EARLIER_MAXIMA.1 };
        let mut revision = self.begin(context, transaction);
        let mut receipt = Receipt { height: context.height, base: revision.head.revision, ..Receipt::default() };
        let mut budget = Budget { entries: examined_max, bytes: VALUE_BYTES_MAX };
        let outcome = run(context, request, &mut revision, &mut receipt, &mut budget);

        // A higher feature level raises both of these limits.
        let error = outcome.as_ref().err().and_then(Error::of);
        if matches!(error, Some(Error::TooManyKeys | Error::TooManyOperations)) {
            self.wanted_level = FeatureLevel::ETCD_LARGE_REQUESTS;
        }

        let examined_keys = examined_max - budget.entries;
        let value_bytes = (VALUE_BYTES_MAX - budget.bytes) as u64;
        self.steps += examined_keys * EXAMINE_STEPS + value_bytes / 16 + revision.deletes() * DELETE_STEPS;
        self.held_bytes = revision.held_bytes;

        let adds_data = outcome?;
        // A delete adds an event, so it frees space only through a later compaction. A full store must accept both.
        if !adds_data {
            revision.transaction.exempt_from_quota();
        }
        receipt.revision = revision.finish()?;
        Ok(receipt)
    }
}

/// Executes a request. Returns whether it has put a key, granted a lease or added an account.
fn run(
    context: &Context,
    request: &Request,
    revision: &mut Revision<'_>,
    receipt: &mut Receipt,
    budget: &mut Budget,
) -> Result<bool, Failure> {
    match *request {
        Request::Operation(ref operation) => {
            let operations_max =
                if context.level < FeatureLevel::ETCD_LARGE_REQUESTS { TXN_OPERATIONS_MAX } else { TXN_TOTAL_MAX };
            validate(operation, operations_max)?;
            return run_operation(operation, revision, receipt, budget);
        }
        Request::Auth(ref change) => {
            if let Some(result) = auth::apply(context, change, revision.transaction)? {
                receipt.results.push(result);
            }
            return Ok(change.adds_data());
        }
        Request::Elected => lease::restart_all(context, revision.transaction)?,
        Request::Compact { revision: oldest } => compaction::compact(revision.transaction, oldest)?,
        Request::Reclaim => compaction::reclaim(revision.transaction)?,
        Request::Grant { id, ttl } => {
            let id_and_ttl = lease::grant(context, revision.transaction, id, ttl)?;
            receipt.results.extend(id_and_ttl);
        }
        Request::Revoke { id } => lease::revoke(revision, id)?,
        Request::KeepAlive { id } => {
            let ttl = lease::keep_alive(context, revision.transaction, id)?;
            receipt.results.push(ttl);
        }
    }
    Ok(matches!(request, Request::Grant { .. }))
}

/// Executes the writes of an operation. Returns whether it has put a key. Its ranges are read later, by the replica
/// that renders the response.
fn run_operation(
    operation: &Operation,
    revision: &mut Revision<'_>,
    receipt: &mut Receipt,
    budget: &mut Budget,
) -> Result<bool, Failure> {
    let plan = match Plan::new(revision.view(), operation, budget) {
        Ok(plan) => plan,
        // The comparisons have spent the budget. Its own error speaks of a response, which is not built here.
        Err(Error::ResponseTooLarge) => return Err(Error::TooManyKeys.into()),
        Err(error) => return Err(error.into()),
    };
    for write in &plan.writes {
        match write {
            Operation::RequestPut(put) => revision.put(put, budget)?,
            Operation::RequestDeleteRange(delete) => {
                let range = KeyRange { key: &delete.key, end: &delete.range_end };
                receipt.results.push(revision.delete_range(range, budget)?);
            }
            Operation::RequestRange(_) | Operation::RequestTxn(_) => {}
        }
    }
    receipt.branches = plan.branches;
    Ok(plan.writes.iter().any(|write| may_put(write)))
}
