//! Reads at old revisions, responses that are rendered late, and compaction.

use std::collections::BTreeMap;

use lockstep_etcd::{Budget, Error, Operation, Request, Response, pb, render};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::{Service, UNLIMITED, delete, everything, put, txn};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn every_retained_revision_matches_a_model(steps in vec((0..10u8, 1..6u8, any::<u8>()), 1..60)) {
        let mut service = Service::new();
        // The state after each revision, from revision 1 on.
        let mut model = vec![BTreeMap::<u8, pb::KeyValue>::new()];
        for (action, key, number) in steps {
            let (mut state, revision) = (model[model.len() - 1].clone(), model.len() as i64 + 1);
            match action {
                0..5 => {
                    service.run(put([key], [number], 0)).unwrap();
                    let new = pb::KeyValue { key: vec![key].into(), create_revision: revision, ..Default::default() };
                    let kv = state.entry(key).or_insert(new);
                    (kv.value, kv.mod_revision, kv.version) = (vec![number].into(), revision, kv.version + 1);
                }
                5..7 => {
                    service.run(delete([key], [key + 2])).unwrap();
                    state.retain(|other, _| !(key..key + 2).contains(other));
                }
                7 => drop(service.call(Request::Compact { revision: i64::from(number) % revision })),
                8 => drop(service.0.advance(3 * u64::from(number))),
                _ => service.0.restart().unwrap(),
            }
            if state != model[model.len() - 1] {
                model.push(state);
            }
            let head = service.head();
            prop_assert_eq!(head.revision, model.len() as i64);
            for (revision, state) in (1..).zip(&model) {
                let expected = if revision < head.compacted { Err(Error::Compacted) } else { Ok(state.values()) };
                prop_assert_eq!(service.all(revision), expected.map(|kvs| kvs.cloned().collect()));
            }
            for event in service.view().events(head.retained) {
                let before = &model[event.meta.position.revision as usize - 2];
                prop_assert_eq!(service.view().previous(&event), before.get(&event.key()[0]).cloned());
            }
        }

        // Compaction leaves the head, and two entries for each key. The newest revision keeps its history.
        let revision = service.run(put("last", "", 0)).unwrap().revision;
        service.call(Request::Compact { revision }).unwrap();
        service.finish_compaction();
        prop_assert_eq!(service.0.executor().store().len(), 1 + 2 * service.all(0).unwrap().len());
    }
}

#[test]
fn response_is_rendered_from_history_until_the_events_are_removed() {
    let mut service = Service::new();
    service.run(put("a", "old", 0)).unwrap();
    let all = || Operation::RequestRange(everything(0));
    let operation = txn([all(), put("b", "new", 0), all(), delete("a", ""), all()]);
    let receipt = service.run(operation.clone()).unwrap();
    let render = |service: &Service| render(Some(service.view()), &operation, &receipt, &mut { UNLIMITED });
    let Ok(Response::ResponseTxn(response)) = render(&service) else { panic!("no response") };
    let keys = response.responses.iter().map(|response| match response.response.as_ref().unwrap() {
        Response::ResponseRange(pb::RangeResponse { kvs, .. })
        | Response::ResponseDeleteRange(pb::DeleteRangeResponse { prev_kvs: kvs, .. }) => {
            kvs.iter().map(|kv| char::from(kv.key[0])).collect()
        }
        _ => String::new(),
    });
    assert_eq!(keys.collect::<Vec<_>>(), ["a", "", "ab", "a", "b"]);

    let revision = service.run(put("b", "later", 0)).unwrap().revision;
    service.call(Request::Compact { revision }).unwrap();
    service.0.advance(400);
    assert_eq!(render(&service), Ok(Response::ResponseTxn(response)));
    service.finish_compaction();
    assert_eq!(render(&service), Err(Error::Compacted));
}

#[test]
fn old_version_of_a_busy_key_is_found_in_few_steps() {
    let mut service = Service::new();
    for _ in 0..3000 {
        service.run(put("key", "", 0)).unwrap();
    }
    for revision in [2, 257, 258, 259, 1500, 3001] {
        let mut budget = Budget { entries: 300, ..UNLIMITED };
        let response = lockstep_etcd::range(service.view(), &everything(revision), None, &mut budget).unwrap();
        assert_eq!(response.kvs[0].version, revision - 1);
    }
    // This takes more than one step, and a second compaction arrives before the first has finished.
    service.call(Request::Compact { revision: 2500 }).unwrap();
    service.call(Request::Compact { revision: 3000 }).unwrap();
    service.finish_compaction();
    assert_eq!(service.view().events(Default::default()).count(), 3);
}

/// etcd 3.7.3 loses the new value in this case, so the comparison with etcd leaves it out.
#[test]
fn compaction_keeps_a_key_that_its_revision_deleted_and_created_again() {
    let mut service = Service::new();
    service.run(put("key", "old", 0)).unwrap();
    let revision = service.run(txn([delete("key", [0]), put("key", "new", 0)])).unwrap().revision;
    let (key, value) = ("key".into(), "new".into());
    let expected = pb::KeyValue { key, value, create_revision: revision, mod_revision: revision, version: 1, lease: 0 };

    for request in [Request::Compact { revision }, Request::Reclaim] {
        service.call(request).unwrap();
        service.finish_compaction();
        service.0.restart().unwrap();
        assert_eq!(service.all(0), Ok(vec![expected.clone()]));
    }
}
