//! A search of an index keeps its result until a block changes something that its trace has.

use lockstep_machine::Sandbox;
use lockstep_machine::reads::{Changed, Traced};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::attempts::application;
use crate::script::deploy;

const CODE: &str = r#"application;indexes {"by":{"prefix":"s/","fields":["row","price"]}}"#;

fn service() -> Sandbox {
    let mut service = application();
    deploy(&mut service, CODE).unwrap();
    service
}

fn trace(service: &Sandbox, members: &str) -> Traced {
    service.executor().reader().unwrap().trace(format!("search by {{{members}}}").as_bytes())
}

fn write(service: &mut Sandbox, key: u8, record: Option<(u8, u8)>) -> Changed {
    let (before, put) =
        (service.executor().context(), |(row, price)| format!(r#"put s/{key} {{"row":{row},"price":{price}}}"#));
    service.call(record.map_or(format!("delete s/{key}"), put)).unwrap();
    service.executor().changed_since(&before)
}

#[test]
fn page_depends_on_its_records_and_the_next_entry_alone() {
    let mut service = service();
    (1..5).for_each(|key| drop(write(&mut service, key, Some((1, 2 * key)))));
    let reads = trace(&service, r#""equal":[1],"limit":2"#).reads;
    let writes = [(1, (1, 2)), (9, (1, 5)), (8, (1, 7)), (4, (1, 9)), (7, (0, 3))];
    let affected = writes.map(|(key, record)| write(&mut service, key, Some(record)).affects(&reads));
    assert_eq!(affected, [true, true, false, false, false]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn unaffected_search_equals_a_fresh_one(
        writes in vec((0..16u8, prop::option::weighted(0.8, (0..2u8, 0..9u8))), 1..40),
        searches in vec((0..2u8, 0..5u8, 4..9u8, any::<bool>(), 1..4), 6),
    ) {
        let mut service = service();
        let searches = searches.into_iter().map(|(row, low, high, is_reverse, limit)| {
            format!(r#""equal":[{row}],"gte":{low},"lte":{high},"reverse":{is_reverse},"limit":{limit}"#)
        });
        let mut live: Vec<_> = searches.map(|search| (trace(&service, &search), search)).collect();
        for (key, record) in writes {
            let changed = write(&mut service, key, record);
            for (last, search) in &mut live {
                let fresh = trace(&service, search);
                prop_assert!(fresh.result.is_ok());
                if changed.affects(&last.reads) {
                    *last = fresh;
                } else {
                    prop_assert_eq!(&last.result, &fresh.result, "{}", search);
                }
            }
        }
    }
}
