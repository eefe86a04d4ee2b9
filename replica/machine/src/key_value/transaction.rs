//! Atomic transactions. The size of the reply is checked before the first write, so a transaction never fails halfway.

use std::collections::BTreeMap;

use lockstep_types::kv::{
    KvOperation, KvReply, OperationReply, REPLY_ENTRIES_BYTES_MAX, Transaction, TransactionReply,
};

use super::{ReplyBudget, VERSION_BYTES, holds, put, versioned};
use crate::store::Store;

/// The result of the compares, and the operations of the selected branch.
type Branch<'a, 'b> = (bool, &'a [KvOperation<&'b [u8]>]);

/// Evaluates the compares and runs the selected branch.
pub(super) fn execute(transaction: &Transaction<&[u8]>, store: &mut Store, budget: &mut ReplyBudget) -> KvReply {
    let (held, operations) = match branch(transaction, store, budget) {
        Ok(branch) => branch,
        Err(refusal) => return refusal,
    };
    let replies = operations.iter().map(|operation| run_operation(operation, store)).collect();
    KvReply::Transaction(TransactionReply { held, replies })
}

/// Serves a transaction as a read. Neither branch may write.
pub(super) fn query(transaction: &Transaction<&[u8]>, store: &Store, budget: &mut ReplyBudget) -> KvReply {
    if !transaction.is_read() {
        return KvReply::Invalid;
    }
    let (held, operations) = match branch(transaction, store, budget) {
        Ok(branch) => branch,
        Err(refusal) => return refusal,
    };
    let get = |operation: &KvOperation<&[u8]>| match operation {
        KvOperation::Get { key } => Some(OperationReply::Get { found: store.get(key).as_deref().map(versioned) }),
        KvOperation::Put { .. } | KvOperation::Delete { .. } => None,
    };
    KvReply::Transaction(TransactionReply { held, replies: operations.iter().filter_map(get).collect() })
}

/// Evaluates the compares and selects a branch. Returns the error reply if that branch would read too much.
fn branch<'a, 'b>(
    transaction: &'a Transaction<&'b [u8]>,
    store: &Store,
    budget: &mut ReplyBudget,
) -> Result<Branch<'a, 'b>, KvReply> {
    let held = transaction.compares.iter().all(|compare| holds(&compare.expected, store.get(compare.key).as_deref()));
    let operations = if held { &transaction.then } else { &transaction.otherwise };
    let bytes = bytes_read(operations, store);
    if bytes > REPLY_ENTRIES_BYTES_MAX {
        return Err(KvReply::TooLarge);
    }
    if !budget.take(bytes) {
        return Err(KvReply::Omitted);
    }
    Ok((held, operations))
}

/// Returns the total size of the values that the operations will read, taking their own writes into account.
fn bytes_read(operations: &[KvOperation<&[u8]>], store: &Store) -> usize {
    let mut written = BTreeMap::new();
    let mut bytes = 0;
    for operation in operations {
        match operation {
            KvOperation::Put { key, value } => {
                written.insert(key, value.len());
            }
            KvOperation::Delete { key } => {
                written.insert(key, 0);
            }
            KvOperation::Get { key } => {
                bytes += match written.get(key) {
                    Some(written_bytes) => *written_bytes,
                    None => store.get(key).map_or(0, |stored| stored.len() - VERSION_BYTES),
                };
            }
        }
    }
    bytes
}

fn run_operation(operation: &KvOperation<&[u8]>, store: &mut Store) -> OperationReply {
    match operation {
        KvOperation::Put { key, value } => OperationReply::Put { version: put(key, value, store) },
        KvOperation::Get { key } => OperationReply::Get { found: store.get(key).as_deref().map(versioned) },
        KvOperation::Delete { key } => OperationReply::Delete { deleted: store.delete(key) },
    }
}
