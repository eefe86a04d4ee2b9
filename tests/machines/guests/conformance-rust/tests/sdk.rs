//! Properties of the JSON helpers, and what the scenarios cannot show of the test host.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

use lockstep::testing::Service;
use lockstep::{Context, Machine, from_json, json};
use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

type Body = Box<dyn FnOnce(&mut Context)>;
thread_local!(static BODY: Cell<Option<Body>> = const { Cell::new(None) });

struct Runner;

impl Machine for Runner {
    fn apply(context: &mut Context, _: &[u8]) -> lockstep::Result<Vec<u8>> {
        BODY.take().unwrap()(context);
        Ok(Vec::new())
    }
}

/// Returns the detail of the call's failure, or nothing.
fn failure(body: impl FnOnce(&mut Context) + 'static) -> String {
    BODY.set(Some(Box::new(body)));
    Service::new::<Runner>().call("").unwrap_or_else(|failure| failure.detail)
}

#[derive(Debug, Deserialize, Serialize)]
enum Holder<T> {
    Full { items: Vec<T> },
}

fn check<T: Debug + DeserializeOwned + Serialize + 'static>(item: T, is_supported: bool) {
    let value = Holder::Full { items: vec![item] };
    let detail = failure(move |context| {
        context.put_json("k", &value);
        // The text also tells -0.0 from 0.0.
        assert_eq!(format!("{:?}", context.get_json::<Holder<T>>("k").unwrap()), format!("{value:?}"));
    });
    assert!(if is_supported { detail.is_empty() } else { detail.contains("keep value.items[0]") }, "{detail}");
}

#[derive(Debug, Deserialize, PartialEq, Serialize)]
#[serde(tag = "kind")]
enum WithTag<T> {
    Only { item: T },
}

#[derive(Debug, Deserialize, PartialEq, Serialize)]
struct Flattened<T> {
    wide: u128,
    #[serde(flatten)]
    rest: T,
}

#[derive(Debug, Deserialize, PartialEq, Serialize)]
#[serde(untagged)]
enum Untagged<T> {
    Named { count: u8 },
    Other(T),
}

#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
struct Id(u64);

proptest! {
    #[test]
    fn map_keys_come_back_inside_tag_flatten_and_untagged(
        numbers in prop::collection::btree_map(-2..3, any::<u8>(), 0..3),
        texts in prop::collection::btree_map("-?[01a\"]{0,2}|true", "[01]", 0..3),
        (id, flag, wide) in any::<(u64, bool, u128)>(),
    ) {
        let maps = (json!(texts), numbers.clone(), texts, BTreeMap::from([(Id(id), BTreeMap::from([(flag, 1)]))]));
        check(Some(WithTag::Only { item: maps.clone() }), true);
        check(Flattened { wide, rest: WithTag::Only { item: maps.clone() } }, true);
        check(Flattened { wide, rest: numbers.clone() }, true);
        check((Untagged::Other(numbers), Untagged::Other(maps.clone()), maps), true);
    }

    #[test]
    fn standard_types_come_back_equal(
        scalars: (bool, char, String, i64, u64, i128, u128, Duration),
        containers: (BTreeMap<i8, Option<u8>>, BTreeSet<char>, [u8; 3], Result<(), String>),
    ) {
        check((scalars, containers), true);
    }

    #[test]
    fn float_comes_back_equal_or_fails_with_its_path(wide in prop::num::f64::ANY, narrow in prop::num::f32::ANY) {
        check(wide, wide.is_finite());
        check(BTreeMap::from([(1, narrow)]), narrow.is_finite());
    }

    #[test]
    fn option_comes_back_equal_or_fails_with_its_path(nested: Option<Option<u8>>, unit: Option<()>) {
        check(nested, nested != Some(None));
        check(unit, unit.is_none());
    }

    #[test]
    fn large_integer_in_a_request_is_exact_or_rejected(number in 1u128 << 70..) {
        let request = format!(r#"{{"a\"":{{}},"b":{{"c":[{}]}}}}"#, number | 1);
        let exact: BTreeMap<String, BTreeMap<String, [u128; 1]>> = from_json(request.as_bytes()).unwrap();
        assert_eq!(exact["b"]["c"], [number | 1]);
        assert!(from_json::<Value>(request.as_bytes()).unwrap_err().0.starts_with(b"invalid request: request.b.c "));
    }
}

#[test]
fn value_that_could_not_be_read_is_not_stored() {
    #[derive(Debug, Deserialize, Serialize)]
    struct Flat {
        id: u8,
        #[serde(flatten)]
        more: BTreeMap<String, u8>,
    }
    for key in ["id", "other"] {
        check(Flat { id: 1, more: [(key.to_owned(), 2)].into() }, key != "id");
    }
    #[derive(Debug, Deserialize, Serialize)]
    struct Order {
        kind: String,
    }
    #[derive(Debug, Deserialize, Serialize)]
    #[serde(tag = "kind")]
    enum Tagged {
        Order(Order),
    }
    check(Tagged::Order(Order { kind: "gift".to_owned() }), false);
    for depth in [124, 125] {
        check((0..depth).fold(json!(0), |inner, _| json!([inner])), depth == 124);
    }
    check(BTreeMap::from([((1, 2), 3)]), false);
}

#[test]
fn map_keys_keep_their_stored_form() {
    let detail = failure(|context| {
        let (old, item) = (r#"{"kind":"Only","item":{"1":2}}"#, BTreeMap::from([(1, 2)]));
        context.put_json("number", &WithTag::Only { item: &item });
        context.put_json("text", &WithTag::Only { item: json!(item) });
        assert!(context.prefix("").all(|(_, value)| value == old.as_bytes()));
        assert_eq!(context.get_json("number"), Some(WithTag::Only { item: json!(item) }));
        assert_eq!(context.get_json("text"), Some(WithTag::Only { item }));
    });
    assert_eq!(detail, "");
}

#[test]
fn checked_write_refuses_what_only_decoding_shows() {
    fn put<T: DeserializeOwned + PartialEq + Serialize + 'static>(value: T) -> String {
        failure(move |context| {
            context.put_json_checked("k", &value);
            assert_eq!(context.get("k"), Some(lockstep::to_json(&value)));
        })
    }
    assert_eq!(put(Untagged::Other(json!({ "count": 256 }))), "");
    assert!(put(Untagged::Other(json!({ "count": 255 }))).contains("would be read as another"));
    assert_eq!(put(Flattened { wide: u128::MAX, rest: BTreeMap::from([(1, 1u64)]) }), "");
    assert!(put(Flattened { wide: 1, rest: BTreeMap::from([('a', 1u128)]) }).contains("u128 is not supported"));
    assert!(put(WithTag::Only { item: 1i128 }).contains("i128 is not supported"));
}

#[test]
fn literal_has_the_syntax_of_serde_json() {
    macro_rules! same {
        ($($literal:tt)+) => { assert_eq!(json!($($literal)+), serde_json::json!($($literal)+)) };
    }
    let (key, value) = ("k", vec![Some(1), None]);
    same!({ key: value, format!("{key}2"): [null, -1, 1 + 1, [], {}, { "a": true, },], ("z"): value[0], });
    same!([{ "a": { "b": [null] }, String::from("c"): BTreeMap::<u8, u8>::new() }, if key.len() > 1 { 1 } else { 2 }]);
}

#[test]
fn route_without_fields_takes_an_empty_body() {
    #[derive(Debug, PartialEq, Deserialize)]
    enum Query {
        Total,
        Page(Option<u8>),
    }
    for request in [r#"{"Total":{}}"#, r#" { "Total" : { } } "#, r#"{"Total":null}"#] {
        assert_eq!(from_json::<Query>(request.as_bytes()).unwrap(), Query::Total, "{request}");
    }
    for request in [r#"{"Total":{"a":1}}"#, r#"{"Page":{}}"#, r#"{"Page":1,"Total":{}}"#] {
        assert!(from_json::<Query>(request.as_bytes()).is_err(), "{request}");
    }
    assert!(from_json::<String>(br#"{"Total":{}}"#).is_err());
}

#[test]
fn binary_key_does_not_become_another_key() {
    let detail = failure(|context| {
        context.put(b"\xff", "1");
        context.prefix("").json::<u8>().for_each(|(key, _)| context.delete(key));
    });
    assert!(detail.contains("invalid UTF-8"), "{detail}");
}

#[test]
fn clock_keeps_fractions() {
    let mut service = Service::new::<conformance_machine::Conformance>();
    (0..10).for_each(|_| service.advance(Duration::from_micros(100)).unwrap());
    assert_eq!(service.query(r#"{"run":{"ops":["context"]}}"#).unwrap(), r#"["1 1893456000001 1"]"#);
}
