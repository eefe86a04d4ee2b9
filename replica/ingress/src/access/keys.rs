//! Checks that a key-value request stays within the prefixes of a grant.
//!
//! A scan beyond a client's prefixes is denied, not filtered. A filtered result would look complete.

use bytes::Bytes;
use lockstep_tls::Grant;
use lockstep_types::Digest;
use lockstep_types::codec::Writer;
use lockstep_types::kv::{KvOperation, KvRequest, Scan};

use super::Denial;

/// The characters of a key, or of a list of prefixes, that a denial shows. Its message must fit in a header.
const SHOWN_CHARS: usize = 160;

/// Checks every key that a request could read or write, whichever branch it takes.
pub(super) fn check(grant: &Grant, body: &[u8]) -> Result<(), Denial> {
    let check_key = |key: &[u8]| check_key(grant, key);
    // A later release may understand such a body, and this replica may be forwarding to one.
    match KvRequest::decode(body).map_err(|_| Denial::Undecodable)? {
        KvRequest::Put { key, .. }
        | KvRequest::Get { key }
        | KvRequest::Delete { key }
        | KvRequest::CompareAndSet { key, .. } => check_key(key),
        KvRequest::Scan(scan) => check_range(grant, scan.start, scan.end),
        KvRequest::Transaction(transaction) => {
            for compare in &transaction.compares {
                check_key(compare.key)?;
            }
            for operation in transaction.then.iter().chain(&transaction.otherwise) {
                let (KvOperation::Put { key, .. } | KvOperation::Get { key } | KvOperation::Delete { key }) = operation;
                check_key(key)?;
            }
            Ok(())
        }
    }
}

pub(super) fn check_key(grant: &Grant, key: &[u8]) -> Result<(), Denial> {
    if grant.covers(key) { Ok(()) } else { Err(Denial::Key { key: shown([key]), prefixes: shown(grant.prefixes()) }) }
}

pub(super) fn check_range(grant: &Grant, start: &[u8], end: &[u8]) -> Result<(), Denial> {
    if covers_range(grant, start, end) { Ok(()) } else { Err(Denial::Range { prefixes: shown(grant.prefixes()) }) }
}

fn covers_range(grant: &Grant, start: &[u8], end: &[u8]) -> bool {
    let scans = grant.prefixes().iter().map(|prefix| Scan::prefix(prefix.clone()));
    covers(scans.map(|scan| (scan.start, scan.end)), start, end)
}

/// Returns whether ranges cover `start` and all keys from there up to `end`. An empty end is no bound. The ranges must
/// be sorted by their starts, so that one pass can follow the keys across adjacent ones.
pub(super) fn covers(ranges: impl Iterator<Item = (Bytes, Bytes)>, start: &[u8], end: &[u8]) -> bool {
    // The key up to which the ranges so far cover everything from `start`.
    let mut reached: Option<Bytes> = None;
    for (range_start, range_end) in ranges {
        let first_uncovered = reached.as_deref().unwrap_or(start);
        if *range_start > *first_uncovered {
            // The later ranges start no lower, so none of them closes this gap.
            return false;
        }
        if range_end.is_empty() {
            return true;
        }
        if *range_end <= *first_uncovered {
            continue;
        }
        if !end.is_empty() && *end <= *range_end {
            return true;
        }
        reached = Some(range_end);
    }
    false
}

/// Identifies a grant's set of prefixes. Sessions and idempotency keys store it, so it must never change.
pub(super) fn digest(grant: &Grant) -> Digest {
    let mut prefixes = Writer::default();
    for prefix in grant.prefixes() {
        prefixes.bytes(prefix);
    }
    Digest::of_parts(&[b"lockstep prefixes", &prefixes.finish()])
}

/// Quotes, escapes and shortens keys for a message.
pub(super) fn shown(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> String {
    let quoted: Vec<String> = keys.into_iter().map(|key| format!("\"{}\"", key.as_ref().escape_ascii())).collect();
    let text = quoted.join(", ");
    if text.len() > SHOWN_CHARS { format!("{}...", &text[..SHOWN_CHARS]) } else { text }
}

#[cfg(test)]
mod tests {
    use lockstep_tls::Role;
    use lockstep_types::kv::{Compare, Expected, KEY_BYTES_MAX, Transaction};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    fn grant(prefixes: &[&str]) -> Grant {
        Grant::new(Role::Write, prefixes.iter().copied()).expect("valid prefixes")
    }

    #[test]
    fn every_key_of_a_request_is_checked() {
        let requests = |key: &'static str| {
            let (key, value) = (Bytes::from(key), Bytes::new());
            let own = || KvOperation::get("b/own");
            let operations =
                [KvOperation::put(key.clone(), ""), KvOperation::get(key.clone()), KvOperation::delete(key.clone())];
            let branches = operations.into_iter().flat_map(move |operation| {
                let branch = vec![own(), operation];
                let then = Transaction { then: branch.clone(), ..Transaction::default() };
                [then, Transaction { then: vec![own()], otherwise: branch, ..Transaction::default() }]
            });
            let compares = vec![Compare::exists("b/own"), Compare::missing(key.clone())];
            let transactions = branches.chain([Transaction { compares, ..Transaction::default() }]);
            transactions.map(KvRequest::Transaction).chain([
                KvRequest::Put { key: key.clone(), value: value.clone() },
                KvRequest::Get { key: key.clone() },
                KvRequest::Delete { key: key.clone() },
                KvRequest::CompareAndSet { key, expected: Expected::Exists, value },
            ])
        };
        let grant = grant(&["a/", "b/"]);
        for request in requests("a/") {
            assert_eq!(check(&grant, &request.encode()), Ok(()), "{request:?}");
        }
        for request in requests("a") {
            let denial = check(&grant, &request.encode()).expect_err("a key is outside").to_string();
            assert_eq!(denial, r#"the key "a" is outside the certificate's prefixes ("a/", "b/")"#, "{request:?}");
        }
    }

    #[test]
    fn body_that_does_not_decode_is_denied() {
        let get = KvRequest::Get { key: "a/1".into() }.encode();
        for body in [&[][..], &[99], &get[..get.len() - 1], &[&get[..], &[0]].concat()] {
            assert_eq!(check(&grant(&["a/"]), body), Err(Denial::Undecodable));
        }
    }

    #[test]
    fn message_is_short_and_printable() {
        let prefixes = (0..16).map(|byte: u8| vec![byte; Grant::PREFIX_BYTES_MAX]);
        let grant = Grant::new(Role::Read, prefixes).expect("valid prefixes");
        let get = KvRequest::Get { key: vec![0xff; KEY_BYTES_MAX].into() }.encode();
        let message = check(&grant, &get).expect_err("the key is outside").to_string();
        assert!(message.len() < 400 && message.bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{message}");
    }

    #[test]
    fn digest_separates_prefixes() {
        assert_ne!(digest(&grant(&["a", "b"])), digest(&grant(&["ab"])));
        assert_eq!(digest(&grant(&["b", "a"])), Digest::of_parts(&[b"lockstep prefixes", b"\x01\0\0\0a\x01\0\0\0b"]));
    }

    fn bytes(lengths: std::ops::Range<usize>) -> impl Strategy<Value = Vec<u8>> {
        vec(select(&[0, 1, 0xfe, 0xff][..]), lengths)
    }

    proptest! {
        #[test]
        fn range_is_covered_if_and_only_if_its_keys_are(
            prefixes in vec(bytes(1..3), 1..6),
            start in bytes(0..3),
            end in bytes(0..3),
        ) {
            let grant = Grant::new(Role::Read, prefixes).expect("valid prefixes");
            // The lowest uncovered key of a range is its start or the successor of a prefix, which these include.
            let alphabet = [0, 1, 2, 0xfe, 0xff];
            let keys = alphabet.into_iter().flat_map(|a| alphabet.map(|b| vec![a, b]).into_iter().chain([vec![a]]));
            let mut keys = keys.filter(|key| *key >= start && (end.is_empty() || *key < end));
            let expected = grant.covers(&start) && keys.all(|key| grant.covers(&key));
            prop_assert_eq!(covers_range(&grant, &start, &end), expected);
        }
    }
}
