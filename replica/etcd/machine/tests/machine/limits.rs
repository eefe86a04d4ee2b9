//! Full stores, large values and malformed input.

use std::num::NonZeroU64;

use lockstep_etcd::limits::KEY_BYTES_MAX;
use lockstep_etcd::{Error, Etcd, Operation, Request, pb};
use lockstep_machine::StateMachine;
use lockstep_types::Command;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::{Service, delete, put, txn};

#[test]
fn full_store_accepts_writes_again_after_a_delete_and_a_compaction() {
    let mut service = Service::new();
    service.0.command(Command::SetQuota { bytes: NonZeroU64::new(20_000) }).unwrap();
    service.call(Request::Grant { id: 7, ttl: 60 }).unwrap();
    let error = (1..100).find_map(|key| service.run(put([key], [0; 100], 7)).err());
    assert_eq!(error, Some(Error::NoSpace));

    assert_eq!(service.call(Request::KeepAlive { id: 7 }).unwrap().results, [60]);
    service.run(delete([1], [20])).unwrap();
    let revision = service.call(Request::Revoke { id: 7 }).unwrap().revision;
    service.call(Request::Compact { revision }).unwrap();
    service.finish_compaction();
    assert_eq!(service.run(put("key", [0; 100], 0)).unwrap().revision, revision + 1);
}

#[test]
fn full_store_frees_the_keys_that_its_newest_revision_deleted() {
    let mut service = Service::new();
    service.0.command(Command::SetQuota { bytes: NonZeroU64::new(20_000) }).unwrap();
    assert_eq!((1..100).find_map(|key| service.run(put([key], "", 0)).err()), Some(Error::NoSpace));
    let revision = service.run(delete([2], [0])).unwrap().revision;
    service.call(Request::Compact { revision }).unwrap();
    service.finish_compaction();
    assert_eq!(service.run(put("key", "", 0)), Err(Error::NoSpace));

    service.call(Request::Reclaim).unwrap();
    service.finish_compaction();
    service.0.restart().unwrap();
    assert_eq!(service.run(put("key", "", 0)).unwrap().revision, revision + 1);
    assert_eq!(service.all(revision).unwrap().len(), 1);
}

#[test]
fn depth_and_size_of_a_transaction_are_checked_before_it_is_decoded() {
    let count = |operation| match operation {
        Operation::RequestTxn(txn) => lockstep_etcd::count_in_txn(&prost::Message::encode_to_vec(&txn)),
        _ => unreachable!("the test counts transactions"),
    };
    let nested = |depth| (0..depth).fold(put("a", "", 0), |inner, _| txn([inner]));
    assert_eq!([count(nested(32)), count(nested(33))], [Ok(32), Err(Error::TxnTooLarge)]);
    assert!(Service::new().run(nested(32)).is_ok());
    assert_eq!(count(txn(vec![txn(vec![txn([]); 128]); 128])), Err(Error::TxnTooLarge));
}

#[test]
fn values_that_a_read_sorts_count_against_its_budget() {
    let mut service = Service::new();
    service.run(put("a", vec![0; 100_000], 0)).unwrap();
    let sort_target = pb::range_request::SortTarget::Value.into();
    let request = Operation::RequestRange(pb::RangeRequest { sort_target, keys_only: true, ..crate::everything(0) });
    let failure = service.0.query(Request::Operation(request).encode()).unwrap_err();
    assert_eq!(Error::of(&failure), Some(Error::ResponseTooLarge));
}

#[test]
fn value_above_the_limit_of_the_store_survives_a_snapshot_and_is_compacted() {
    let (mut service, key) = (Service::new(), [b'k'; KEY_BYTES_MAX]);
    let value: Vec<u8> = (0..=250).cycle().take(1_500_000).collect();
    let session = Command::OpenSession { nonce: [1; 16] };
    let lockstep_types::Outcome::SessionOpened { session } = service.0.block(&[session]).outcomes[0] else { panic!() };
    let body = Request::Operation(put(key, &value, 0)).encode();
    service.0.command(Command::Execute { session, sequence: 1, acknowledged: 0, body }).unwrap();
    let kept = pb::PutRequest { key: key.to_vec().into(), ignore_value: true, ..Default::default() };
    service.run(Operation::RequestPut(kept)).unwrap();
    service.0.restart().unwrap();
    assert!(service.all(0).unwrap()[0].value == value);

    service.run(delete(key, "")).unwrap();
    let revision = service.run(put("other", "", 0)).unwrap().revision;
    service.call(Request::Compact { revision }).unwrap();
    service.finish_compaction();
    assert!(service.0.executor().store().bytes() < 1000);
}

#[test]
fn failed_transaction_changes_nothing() {
    let mut service = Service::new();
    service.run(put("a", "", 0)).unwrap();
    let kept = pb::PutRequest { key: "a".into(), ignore_value: true, ..Default::default() };
    // The open end hides the overlap from validation, so the put finds its key deleted.
    let operation = txn([put("0", "", 0), delete("a", [0]), Operation::RequestPut(kept)]);
    assert_eq!(service.run(operation), Err(Error::KeyNotFound));
    assert_eq!(service.run(put([b'k'; KEY_BYTES_MAX + 1], "", 0)), Err(Error::KeyTooLarge));
    assert_eq!((service.head().revision, service.all(0).unwrap().len()), (2, 1));
}

fn with_keys(count: u32, lease: i64) -> Service {
    let mut service = Service::new();
    service.call(Request::Grant { id: 7, ttl: 2 }).unwrap();
    for first in (0..count).step_by(100) {
        service.run(txn((first..first + 100).map(|number| put(format!("k{number:06}"), "", lease)))).unwrap();
    }
    service
}

#[test]
fn block_that_visits_many_keys_is_slow() {
    let mut service = with_keys(5000, 7);
    service.run(put("a", vec![0; 1_000_000], 0)).unwrap();
    let keep = Operation::RequestPut(pb::PutRequest { key: "a".into(), ignore_value: true, ..Default::default() });
    let is_slow =
        |request: Request| service.0.executor().is_slow(&[Command::Plain { body: request.encode() }.encode()]);
    let compare = vec![pb::Compare { key: "k".into(), range_end: "l".into(), ..Default::default() }];
    let compares = Operation::RequestTxn(pb::TxnRequest { compare, ..Default::default() });
    for slow in [delete("k", "l"), txn([txn([delete("k", [0])])]), compares, txn(vec![keep; 9])] {
        assert!(is_slow(Request::Operation(slow)));
    }
    for quick in [delete("k", "k001"), delete("k", ""), txn([put("k", "l", 7)])] {
        assert!(!is_slow(Request::Operation(quick)));
    }
    assert!(is_slow(Request::Revoke { id: 7 }) && !is_slow(Request::KeepAlive { id: 7 }));
    service.0.advance(2000);
    let expires = [400_000, 600_000].map(|elapsed| service.0.executor().is_slow(&[Command::Tick { elapsed }.encode()]));
    assert_eq!(expires, [false, true]);
}

#[test]
fn large_delete_asks_for_the_level_that_allows_it() {
    let mut service = with_keys(200_100, 0);
    assert_eq!(service.run(delete("k", "l")), Err(Error::TooManyKeys));
    service.0.block(&[Command::SetFeatureLevel { level: service.0.executor().wanted_level() }]);
    assert_eq!(service.run(delete("k", "l")).unwrap().results, [200_100]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn damaged_request_never_panics_or_stores_an_invalid_entry(damage in vec((0..64usize, any::<u8>()), 1..4)) {
        let mut service = Service::new();
        service.call(Request::Grant { id: 7, ttl: 60 }).unwrap();
        let nested = Request::Operation(txn([put("a", "1", 7), txn([delete("b", "c"), put("d", "2", 0)])]));
        for request in [nested, Request::Grant { id: -1, ttl: i64::MAX }, Request::Compact { revision: -1 }] {
            let mut bytes = request.encode().to_vec();
            let length = bytes.len();
            damage.iter().for_each(|(at, byte)| bytes[at % length] = *byte);
            let _ = (service.0.query(&bytes), service.0.call(bytes));
        }
        service.0.advance(1000);
        prop_assert!(service.0.executor().store().iter().all(|(key, value)| Etcd.check(&key, &value).is_ok()));
    }
}
