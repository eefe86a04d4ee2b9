//! Measures an encoded transaction. An operation of two bytes needs over a hundred once it is decoded, and decoding is
//! recursive, so the limits apply before that.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::Error;
use crate::limits::{REQUEST_BYTES_MAX, TXN_DEPTH_MAX, TXN_TOTAL_MAX};

/// The field of `TxnRequest` that holds comparisons. The others hold operations.
pub(crate) const COMPARE: u32 = 1;
/// The field of `RequestOp` that holds a transaction.
pub(crate) const NESTED: u32 = 4;

/// Returns the number of operations and comparisons in an encoded `TxnRequest`, including nested ones.
///
/// # Errors
/// The transaction is too large or too deep. Malformed input is left to the decoder.
pub fn count_in_txn(txn: &[u8]) -> Result<usize, Error> {
    if txn.len() > REQUEST_BYTES_MAX {
        return Err(Error::RequestTooLarge);
    }
    let mut count = 0;
    visit_txn(txn, 1, &mut count)?;
    Ok(count)
}

/// The same for an encoded `RequestOp`.
pub(crate) fn count_in_operation(operation: &[u8]) -> Result<usize, Error> {
    let mut count = 0;
    visit_operation(operation, 1, &mut count)?;
    Ok(count)
}

fn visit_txn(txn: &[u8], depth: usize, count: &mut usize) -> Result<(), Error> {
    if depth > TXN_DEPTH_MAX {
        return Err(Error::TxnTooLarge);
    }
    for (field, message) in messages(txn) {
        *count += 1;
        if *count > TXN_TOTAL_MAX {
            return Err(Error::TxnTooLarge);
        }
        if field != COMPARE {
            visit_operation(message, depth + 1, count)?;
        }
    }
    Ok(())
}

fn visit_operation(operation: &[u8], depth: usize, count: &mut usize) -> Result<(), Error> {
    for (field, message) in messages(operation) {
        if field == NESTED {
            visit_txn(message, depth, count)?;
        }
    }
    Ok(())
}

/// Iterates over the numbers and contents of a message's length-delimited fields, up to the first malformed one.
pub(crate) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !bytes.is_empty() {
            let (field, kind) = decode_key(&mut bytes).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                return Some((field, bytes.split_off(..length)?));
            }
            skip_field(kind, field, &mut bytes, DecodeContext::default()).ok()?;
        }
        None
    })
}
