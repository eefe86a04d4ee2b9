//! Deletes in a state that is larger than the replicas' memory.

use lockstep_etcd::{Error, Operation, Position, Request, pb};
use lockstep_types::{Capacity, Command, FeatureLevel, Outcome};

use crate::{Service, delete, put, txn};

/// Returns a service with 250 keys, of which one block can delete 100. `leases` gives the lease of each key.
fn large(level: FeatureLevel, leases: impl Fn(u8) -> i64) -> Service {
    let mut service = Service::new();
    let capacity = Capacity { state_bytes: 1 << 30, floor_bytes: 0, table_bytes: 605 * 50, disk_low: false };
    service.0.block(&[Command::SetFeatureLevel { level }, Command::SetCapacity { capacity }]);
    for key in 1..=250 {
        let _ = service.call(Request::Grant { id: leases(key), ttl: 10 });
        service.run(put([key], [0; 100], leases(key))).unwrap();
    }
    service
}

/// Returns the number of deletes in each revision after the puts.
fn deletes(service: &Service) -> Vec<usize> {
    let revisions = Vec::from_iter(service.view().events(Position::after(251)).map(|it| it.meta.position.revision));
    revisions.chunk_by(|one, next| one == next).map(<[_]>::len).collect()
}

#[test]
fn delete_that_would_not_fit_in_memory_is_refused() {
    let mut service = large(FeatureLevel::DEADLINES, |_| 7);
    assert_eq!(service.run(delete([1], [102])), Err(Error::WriteTooLarge));
    assert_eq!(service.call(Request::Revoke { id: 7 }), Err(Error::WriteTooLarge));
    assert_eq!(service.run(delete([1], [101])).unwrap().results, [100]);
    assert_eq!(service.call(Request::KeepAlive { id: 7 }).unwrap().results, [10]);

    assert_eq!(large(FeatureLevel::CLOCKS, |_| 7).run(delete([1], [0])).unwrap().results, [250]);
}

#[test]
fn deletes_of_one_block_share_the_memory() {
    let mut service = large(FeatureLevel::DEADLINES, |_| 7);
    let ranges = [(1, 61), (61, 121), (121, 241), (241, 251)];
    let requests = ranges.map(|(key, end)| Command::Plain { body: Request::Operation(delete([key], [end])).encode() });
    let error = |outcome| if let Outcome::Failed { failure } = outcome { Error::of(&failure) } else { None };
    let errors = Vec::from_iter(service.0.block(&requests).outcomes.into_iter().map(error));
    assert_eq!(errors, [None, Some(Error::TooManyRequests), Some(Error::WriteTooLarge), None]);
}

#[test]
fn lease_that_is_too_large_expires_in_parts() {
    let mut service = large(FeatureLevel::DEADLINES, |_| 7);
    while deletes(&service).is_empty() {
        service.0.block(&[Command::Tick { elapsed: 100_000 }]);
    }
    service.0.restart().unwrap();
    assert_eq!((service.view().leases().count(), Vec::from_iter(service.view().leases_with_keys())), (0, vec![7]));
    assert_eq!(service.call(Request::KeepAlive { id: 7 }).unwrap().results, [0]);
    assert_eq!(service.call(Request::Grant { id: 7, ttl: 10 }), Err(Error::LeaseExists));
    service.0.advance(100);
    assert_eq!((deletes(&service), service.0.executor().next_timer()), (vec![50; 5], None));
    service.call(Request::Grant { id: 7, ttl: 10 }).unwrap();
}

#[test]
fn leases_that_expire_together_each_go_in_one_revision() {
    let mut service = large(FeatureLevel::DEADLINES, |key| i64::from(key % 10) + 1);
    while deletes(&service).is_empty() {
        service.0.block(&[Command::Tick { elapsed: 100_000 }]);
    }
    assert_eq!(deletes(&service), [25; 2]);
    service.0.advance(100);
    assert_eq!(deletes(&service), [25; 10]);
}

#[test]
fn values_that_puts_keep_count_too() {
    let mut service = large(FeatureLevel::DEADLINES, |_| 7);
    let keep = |key: u8| {
        Operation::RequestPut(pb::PutRequest { key: vec![key].into(), ignore_value: true, ..Default::default() })
    };
    (1..=2).for_each(|key| _ = service.run(put([key], [0; 20_000], 0)).unwrap());
    assert_eq!(service.run(txn([keep(1), keep(2)])), Err(Error::WriteTooLarge));
    service.run(keep(1)).unwrap();
}
