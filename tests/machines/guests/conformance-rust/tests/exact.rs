//! What `put_json` refuses with the feature `exact-json`. `sdk.rs` runs without it, as older projects do.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap, HashSet};

use lockstep::testing::Service;
use lockstep::{Context, Machine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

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
fn put<T: Serialize + DeserializeOwned + 'static>(value: T) -> String {
    BODY.set(Some(Box::new(move |context| {
        context.put_json("text", "a");
        context.put_json("k", &value);
        context.put_json("slice", [value].as_slice());
    })));
    Service::new::<Runner>().call("").unwrap_or_else(|failure| failure.detail)
}

#[derive(Deserialize, Serialize)]
struct Person {
    name: String,
}

#[derive(Deserialize, Serialize)]
struct Company {
    name: String,
}

#[derive(Deserialize, Serialize)]
#[serde(untagged)]
enum Untagged {
    Small(u8),
    Large(u64),
    Short { x: u8 },
    Long { x: u8, y: u8 },
    Person(Person),
    Company(Company),
    Name(String),
    Email(String),
}

#[derive(Deserialize, Serialize)]
#[serde(tag = "kind")]
enum Tagged<T> {
    Only { item: T },
}

#[derive(Deserialize, Serialize)]
struct Flattened<T> {
    wide: u128,
    #[serde(flatten)]
    rest: T,
}

#[test]
fn variant_that_would_return_as_another_is_refused() {
    let name = || "a".to_owned();
    for value in [Untagged::Large(5), Untagged::Long { x: 1, y: 2 }, Untagged::Company(Company { name: name() })] {
        let detail = put(BTreeMap::from([(1, Some(value))]));
        assert_eq!(detail, "panic: JSON cannot keep the value of key \"k\": it would be read as another");
    }
    assert!(put(Untagged::Email(name())).contains("would be read as another"));
    for value in [Untagged::Small(5), Untagged::Large(256), Untagged::Short { x: 1 }, Untagged::Name(name())] {
        assert_eq!(put(value), "");
    }
    assert_eq!(put(Untagged::Person(Person { name: name() })), "");
}

#[test]
fn value_that_could_not_be_read_is_refused() {
    assert!(put(Tagged::Only { item: 1i128 }).contains("could not be read again: i128 is not supported"));
    assert!(put(Flattened { wide: 1, rest: BTreeMap::from([('a', 1u128)]) }).contains("u128 is not supported"));
    assert_eq!(put(Flattened { wide: u128::MAX, rest: Tagged::Only { item: BTreeMap::from([(1, 2)]) } }), "");
}

#[test]
fn order_of_a_hash_table_and_a_skipped_field_do_not_count() {
    #[derive(Deserialize, Serialize)]
    struct Cached {
        tables: HashMap<u32, HashSet<u32>>,
        #[serde(skip)]
        _cache: u8,
    }
    assert_eq!(put(Cached { tables: (0..20).map(|key| (key, (0..key).collect())).collect(), _cache: 1 }), "");
}
