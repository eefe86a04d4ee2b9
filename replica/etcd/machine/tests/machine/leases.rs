//! Leases on the service clock.

use lockstep_etcd::{Error, Position, Request};
use lockstep_types::Command;

use crate::{Service, put};

fn with_lease(ttl: i64, keys: &[&str]) -> Service {
    let mut service = Service::at_latest_level();
    service.call(Request::Grant { id: 7, ttl }).unwrap();
    keys.iter().for_each(|key| drop(service.run(put(key, "", 7)).unwrap()));
    service
}

#[test]
fn lease_expires_after_its_last_renewal_and_deletes_its_keys_in_one_revision() {
    let mut service = with_lease(10, &["c", "a", "b"]);
    service.run(put("b", "detached", 0)).unwrap();
    service.0.advance(9000);
    assert_eq!(service.call(Request::KeepAlive { id: 7 }).unwrap().results, [10]);
    service.0.restart().unwrap();
    service.0.advance(10_000);
    assert_eq!(service.all(0).unwrap().len(), 3);

    service.0.advance(500);
    let events =
        service.view().events(Position::first(6)).map(|event| (event.meta.position.revision, event.key().to_vec()));
    assert_eq!(events.collect::<Vec<_>>(), [(6, b"a".to_vec()), (6, b"c".to_vec())]);
    assert_eq!(service.call(Request::KeepAlive { id: 7 }).unwrap().results, [0]);
    assert_eq!(service.run(put("a", "", 7)), Err(Error::LeaseNotFound));
}

#[test]
fn outage_counts_as_a_second_at_most() {
    let mut service = with_lease(10, &["a"]);
    service.0.advance(5000);
    service.0.block(&[Command::Tick { elapsed: 3_600_000_000 }]);
    let clock = service.0.executor().context().clock;
    assert_eq!(service.view().lease(7).map(|lease| service.view().remaining(&lease, clock)), Some(3));
}

#[test]
fn election_restarts_the_ttl_of_a_lease_that_was_renewed_before_it() {
    let mut service = with_lease(10, &["a"]);
    service.0.advance(9000);
    service.call(Request::Elected).unwrap();
    service.0.advance(500);
    service.call(Request::Grant { id: 8, ttl: 2 }).unwrap();
    service.0.restart().unwrap();
    service.0.advance(7000);
    let (view, clock) = (service.view(), service.0.executor().context().clock);
    assert_eq!(view.leases().map(|id| view.remaining(&view.lease(id).unwrap(), clock)).collect::<Vec<_>>(), [5]);
    service.0.advance(5900);
    assert_eq!(service.all(0).unwrap().len(), 1);
    service.0.advance(200);
    assert_eq!((service.all(0).unwrap().len(), service.0.executor().next_timer()), (0, None));
}

#[test]
fn elections_do_not_keep_an_abandoned_lease() {
    let mut service = with_lease(10, &[]);
    let mut seconds = 0;
    while service.view().lease(7).is_some() && seconds < 100 {
        service.call(Request::Elected).unwrap();
        service.0.advance(1000);
        seconds += 1;
    }
    assert_eq!(seconds, 3 * (10 + 3) + 1);
    assert!(service.0.executor().store().is_empty());
}

#[test]
fn lease_without_keys_adds_no_revision_and_leaves_nothing() {
    let mut service = with_lease(1, &[]);
    assert_eq!(service.call(Request::Grant { id: 7, ttl: 5 }), Err(Error::LeaseExists));
    let chosen = service.call(Request::Grant { id: 0, ttl: -5 }).unwrap().results;
    assert!(chosen[0] > 0 && chosen[1] == 2, "{chosen:?}");
    service.call(Request::Revoke { id: chosen[0] }).unwrap();
    service.0.advance(2500);
    assert_eq!((service.0.executor().store().len(), service.0.executor().next_timer()), (0, None));
}
