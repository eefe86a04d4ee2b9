//! The checks of a request that need no state. They run in etcd's order, so that both report the same error.

use std::collections::BTreeSet;

use crate::limits::KEY_BYTES_MAX;
use crate::pb::range_request::{SortOrder, SortTarget};
use crate::{Error, Operation, pb};

/// Checks an operation, including both branches of each transaction. `operations_max` limits a transaction as
/// etcd's `--max-txn-ops` does.
///
/// # Errors
/// The operation is invalid in any state.
pub fn validate(operation: &Operation, operations_max: usize) -> Result<(), Error> {
    check_operation(operation, operations_max)?;
    if let Operation::RequestTxn(txn) = operation {
        check_overlaps(&txn.success)?;
        check_overlaps(&txn.failure)?;
    }
    Ok(())
}

/// Returns whether an operation changes nothing, whichever branches it takes.
pub fn is_read_only(operation: &Operation) -> bool {
    match operation {
        Operation::RequestRange(_) => true,
        Operation::RequestPut(_) | Operation::RequestDeleteRange(_) => false,
        Operation::RequestTxn(txn) => operations(&txn.success).chain(operations(&txn.failure)).all(is_read_only),
    }
}

pub(crate) fn operations(branch: &[pb::RequestOp]) -> impl Iterator<Item = &Operation> {
    branch.iter().filter_map(|operation| operation.request.as_ref())
}

pub(crate) fn require(condition: bool, error: Error) -> Result<(), Error> {
    if condition { Ok(()) } else { Err(error) }
}

fn check_operation(operation: &Operation, operations_max: usize) -> Result<(), Error> {
    match operation {
        Operation::RequestRange(range) => {
            require(!range.key.is_empty(), Error::EmptyKey)?;
            let is_known =
                SortOrder::try_from(range.sort_order).is_ok() && SortTarget::try_from(range.sort_target).is_ok();
            require(is_known, Error::InvalidSortOption)
        }
        Operation::RequestPut(put) => {
            require(!put.key.is_empty(), Error::EmptyKey)?;
            require(!put.ignore_value || put.value.is_empty(), Error::ValueProvided)?;
            require(!put.ignore_lease || put.lease == 0, Error::LeaseProvided)?;
            require(put.key.len() <= KEY_BYTES_MAX, Error::KeyTooLarge)
        }
        Operation::RequestDeleteRange(delete) => require(!delete.key.is_empty(), Error::EmptyKey),
        Operation::RequestTxn(txn) => {
            // A nested transaction gets only what the longest list of this one leaves of the limit.
            let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
            let nested_max = operations_max.checked_sub(longest).ok_or(Error::TooManyOperations)?;
            require(txn.compare.iter().all(|compare| !compare.key.is_empty()), Error::EmptyKey)?;
            for nested in txn.success.iter().chain(&txn.failure) {
                let nested = nested.request.as_ref().ok_or(Error::KeyNotFound)?;
                check_operation(nested, nested_max)?;
            }
            Ok(())
        }
    }
}

/// The keys that a branch may put, and the ranges that it may delete.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Vec<&'a pb::DeleteRangeRequest>,
}

impl<'a> Writes<'a> {
    /// Adds keys that are put. It fails if one of them is already put or deleted.
    fn add_puts(&mut self, mut keys: BTreeSet<&'a [u8]>) -> Result<(), Error> {
        // etcd does not treat a zero byte as an open end here, so such a delete conflicts with no put.
        let is_deleted = self.deletes.iter().any(|delete| match &*delete.range_end {
            [] => keys.contains(&*delete.key),
            end => keys.range::<&[u8], _>(&*delete.key..).next().is_some_and(|key| *key < end),
        });
        require(!is_deleted && self.puts.is_disjoint(&keys), Error::DuplicateKey)?;

        // Insert the smaller set into the larger one.
        if keys.len() > self.puts.len() {
            std::mem::swap(&mut keys, &mut self.puts);
        }
        self.puts.extend(keys);
        Ok(())
    }
}

/// Checks that a branch neither puts a key twice nor puts a key that it deletes.
fn check_overlaps(branch: &[pb::RequestOp]) -> Result<Writes<'_>, Error> {
    let mut writes = Writes::default();
    for operation in operations(branch) {
        if let Operation::RequestDeleteRange(delete) = operation {
            writes.deletes.push(delete);
        }
    }

    for operation in operations(branch) {
        if let Operation::RequestTxn(txn) = operation {
            let mut success = check_overlaps(&txn.success)?;
            let failure = check_overlaps(&txn.failure)?;
            // Only one of the two branches runs, so they may put the same key.
            success.puts.extend(failure.puts);
            writes.add_puts(success.puts)?;
            writes.deletes.extend(success.deletes.into_iter().chain(failure.deletes));
        }
    }

    let mut puts = BTreeSet::new();
    for operation in operations(branch) {
        if let Operation::RequestPut(put) = operation {
            let is_new = puts.insert(&*put.key);
            require(is_new, Error::DuplicateKey)?;
        }
    }
    writes.add_puts(puts)?;
    Ok(writes)
}
