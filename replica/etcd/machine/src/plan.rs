//! Decides what an operation will do. All comparisons, including nested ones, see the state before the operation.

use std::cmp::Ordering;

use crate::layout::{Meta, Position};
use crate::pb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::range::check_revision;
use crate::validate::operations;
use crate::view::{Budget, KeyRange, View};
use crate::{Error, Operation, pb};

/// The operations that run, in order.
#[derive(Debug, Default)]
pub(crate) struct Plan<'a> {
    /// Whether each transaction on the way succeeded, in the order in which they start.
    pub branches: Vec<bool>,
    /// The puts and deletes.
    pub writes: Vec<&'a Operation>,
}

impl<'a> Plan<'a> {
    /// Evaluates the comparisons, and checks the leases and revisions of the operations that they select.
    pub fn new(view: View<'_>, operation: &'a Operation, budget: &mut Budget) -> Result<Self, Error> {
        let mut plan = Plan::default();
        plan.add(view, operation, budget)?;
        Ok(plan)
    }

    fn add(&mut self, view: View<'_>, operation: &'a Operation, budget: &mut Budget) -> Result<(), Error> {
        match operation {
            Operation::RequestRange(range) if range.revision == 0 => {}
            Operation::RequestRange(range) => check_revision(&view.head(), range.revision)?,
            Operation::RequestPut(put) => {
                if put.lease != 0 && view.lease(put.lease).is_none() {
                    return Err(Error::LeaseNotFound);
                }
                let needs_key = put.ignore_value || put.ignore_lease;
                if needs_key && view.newest(&put.key).is_none_or(|newest| newest.is_delete()) {
                    return Err(Error::KeyNotFound);
                }
                self.writes.push(operation);
            }
            Operation::RequestDeleteRange(_) => self.writes.push(operation),
            Operation::RequestTxn(txn) => {
                let succeeded = all_hold(view, &txn.compare, budget)?;
                self.branches.push(succeeded);
                for nested in operations(branch(txn, succeeded)) {
                    self.add(view, nested, budget)?;
                }
            }
        }
        Ok(())
    }
}

pub(crate) fn branch(txn: &pb::TxnRequest, succeeded: bool) -> &[pb::RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

fn all_hold(view: View<'_>, compares: &[pb::Compare], budget: &mut Budget) -> Result<bool, Error> {
    for compare in compares {
        if !holds(view, compare, budget)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether a comparison holds for every key of its range. An empty range counts as one absent key.
fn holds(view: View<'_>, compare: &pb::Compare, budget: &mut Budget) -> Result<bool, Error> {
    let range = KeyRange { key: &compare.key, end: &compare.range_end };
    // The iterator borrows the budget, so the loop charges the compared values to a copy.
    let mut value_budget = *budget;
    let mut last_result = None;
    for found in view.keys(range, Position::first(i64::MAX), budget) {
        let ordering = found.and_then(|(_, meta)| order(view, compare, &meta, &mut value_budget));
        let result = ordering.map(|ordering| accepts(compare, ordering));
        let holds_for_key = matches!(result, Ok(true));
        last_result = Some(result);
        if !holds_for_key {
            break;
        }
    }
    budget.bytes = value_budget.bytes;
    if let Some(result) = last_result {
        return result;
    }

    // The range has no keys. An absent key has no value to compare, and its other fields are zero.
    if compare.target == CompareTarget::Value as i32 {
        return Ok(false);
    }
    let ordering = order(view, compare, &Meta::default(), budget)?;
    Ok(accepts(compare, ordering))
}

/// Compares a key's field with the operand. An operand of another kind counts as zero or as empty.
fn order(view: View<'_>, compare: &pb::Compare, meta: &Meta, budget: &mut Budget) -> Result<Ordering, Error> {
    use {CompareTarget as Target, TargetUnion as Operand};
    let Ok(target) = Target::try_from(compare.target) else { return Ok(Ordering::Equal) };
    let field = match target {
        Target::Version => meta.version,
        Target::Create => meta.create_revision,
        Target::Mod => meta.position.revision,
        Target::Lease => meta.lease,
        Target::Value => {
            let value = view.load(meta).unwrap_or_default().value;
            budget.charge_bytes(value.len())?;
            let operand = if let Some(Operand::Value(operand)) = &compare.target_union { &**operand } else { &[] };
            return Ok((*value).cmp(operand));
        }
    };
    Ok(match (target, &compare.target_union) {
        (Target::Version, Some(Operand::Version(operand)))
        | (Target::Create, Some(Operand::CreateRevision(operand)))
        | (Target::Mod, Some(Operand::ModRevision(operand)))
        | (Target::Lease, Some(Operand::Lease(operand))) => field.cmp(operand),
        _ => field.cmp(&0),
    })
}

/// Returns whether an ordering satisfies the operator of a comparison. An unknown operator accepts any.
fn accepts(compare: &pb::Compare, order: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
