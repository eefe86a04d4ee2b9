//! Compares what the active code and the new code do in the same call.

use lockstep_types::FailureCode;

use super::Filter;
use crate::probe::{Call, Effects};
use crate::{CallKind, Mismatch, Subject, Value, compare};

/// How a series of calls would differ.
#[derive(Debug, Default)]
pub(super) struct Differences {
    /// The number of calls that differ, and the first ones of them.
    pub differing: u64,
    pub changes: Vec<Changed>,
    /// The number of calls that fail only with the new code, apart from rejections.
    pub failures: u64,
    /// The number of requests that have succeeded, and that the new code rejects.
    pub rejections: u64,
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

/// The differences to list.
#[derive(Debug)]
pub(super) struct Selection {
    pub filter: Filter,
    pub limit: usize,
}

impl Differences {
    /// Compares a call. `other` is a difference that the caller has found.
    pub fn add(
        &mut self,
        shown: &Selection,
        recorded: Option<&Call>,
        rehearsed: Option<Call>,
        other: Option<Mismatch>,
    ) {
        let is_fault = |call: &Call| {
            let may_reject = matches!(call.kind, CallKind::Request | CallKind::Repair(_));
            call.result.as_ref().is_err_and(|failure| !may_reject || failure.code != FailureCode::Rejected)
        };
        let both = [recorded, rehearsed.as_ref()];
        let [old, new] = both;
        let is_new_fault = new.is_some_and(is_fault) && !old.is_some_and(is_fault);
        let is_new_error = old.is_some_and(|call| call.result.is_ok()) && new.is_some_and(|call| call.result.is_err());
        if is_new_fault {
            self.failures += 1;
        } else if is_new_error {
            self.rejections += 1;
        }

        // A backfill belongs to the code that has started it, and may run in other blocks. Only its failure counts.
        let is_backfill = both.into_iter().flatten().any(|call| matches!(call.kind, CallKind::Backfill(..)));
        if is_backfill && !is_new_fault {
            return;
        }

        let reply = match both.map(|call| call.map(|call| &call.result)) {
            // The message of a trap names a line, which any edit moves.
            [Some(Err(old)), Some(Err(new))] if old.code == new.code && old.code != FailureCode::Rejected => None,
            [Some(old), Some(new)] => Mismatch::between(Subject::Reply, old.into(), new.into()),
            [None, Some(new @ Err(_))] => Some(Mismatch::new(Subject::Reply, Value::Absent, new.into())),
            [Some(old), None] if recorded.is_some_and(|call| call.kind == CallKind::Request) => {
                Some(Mismatch::new(Subject::Reply, old.into(), Value::Absent))
            }
            _ => None,
        };
        let nothing = Effects::default();
        let old_effects = old.map_or(&nothing, |call| &call.effects);
        let new_effects = new.map_or(&nothing, |call| &call.effects);
        let effects = compare::effects_except_keys(old_effects, new_effects);
        let mismatches: Vec<_> = [reply, other].into_iter().chain(effects).flatten().collect();
        if mismatches.is_empty() || !both.into_iter().flatten().any(|call| shown.filter.matches(call)) {
            return;
        }

        self.differing += 1;
        // The first new failure is shown even after many other differences.
        if self.changes.len() < shown.limit || (is_new_fault && self.failures == 1) {
            self.changes.push(Changed { recorded: recorded.cloned(), rehearsed, mismatches });
        }
    }
}
