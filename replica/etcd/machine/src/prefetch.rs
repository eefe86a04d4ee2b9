//! Loads the entries that upcoming requests will need into the CPU cache. It affects no result.

use lockstep_machine::Store;

use crate::Guard;
use crate::layout::{EVENT, key_entry};
use crate::request::OPERATION;
use crate::size::{COMPARE, NESTED, messages};
use crate::view::View;

/// The field of `RequestOp` that holds a range.
const RANGE: u32 = 1;

/// Prefetches the first key of each request, and for a read also the key's value.
pub(crate) fn prefetch(requests: &[&[u8]], store: &Store) {
    if requests.len() < 2 {
        return;
    }
    let keys: Vec<(u32, &[u8])> = requests.iter().filter_map(|request| first_key(request)).collect();
    let entries: Vec<Vec<u8>> = keys.iter().map(|(_, key)| key_entry(key)).collect();
    store.prefetch(entries.iter().map(Vec::as_slice));

    // A key's entry names the event that holds its value.
    let read_keys = keys.iter().filter(|(kind, _)| *kind == RANGE);
    let metas = read_keys.filter_map(|(_, key)| View::Live(store).newest(key));
    let events: Vec<_> = metas.map(|meta| meta.position.key(EVENT)).collect();
    store.prefetch(events.iter().map(|key| &key[..]));
}

/// Returns the kind of an operation and its key, without decoding it. For a transaction, that is the key of its first
/// comparison. In all these messages, the key is the first field that has a length.
fn first_key(request: &[u8]) -> Option<(u32, &[u8])> {
    let (_, request) = Guard::split(request);
    let operation = request.strip_prefix(&[OPERATION])?;
    let (kind, mut message) = messages(operation).next()?;
    if kind == NESTED {
        let (field, compare) = messages(message).next()?;
        if field != COMPARE {
            return None;
        }
        message = compare;
    }
    let (_, key) = messages(message).next()?;
    (key.len() < Store::KEY_BYTES_MAX).then_some((kind, key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Operation, Request, pb};

    #[test]
    fn first_key_is_found_in_each_kind_of_operation() {
        let key = || bytes::Bytes::from_static(b"key");
        let compare = pb::Compare { target: 2, key: key(), ..Default::default() };
        let operations = [
            Operation::RequestRange(pb::RangeRequest { key: key(), limit: 1, ..Default::default() }),
            Operation::RequestPut(pb::PutRequest { key: key(), value: "value".into(), ..Default::default() }),
            Operation::RequestTxn(pb::TxnRequest { compare: vec![compare], ..Default::default() }),
        ];
        for (operation, kind) in operations.iter().zip([RANGE, 2, NESTED]) {
            assert_eq!(first_key(&Request::encode_operation(operation)), Some((kind, &b"key"[..])));
        }
        assert_eq!(first_key(&Request::Reclaim.encode()), None);
    }
}
