//! Checks what the scenarios cannot reach: upgrades, single steps of a backfill, and the details of descriptions.

use std::time::Duration;

use conformance_machine::Conformance;
use lockstep::testing::{GUEST, Service, user};
use lockstep::{Context, Machine, Result, Routes};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

#[test]
fn new_code_gets_the_answer_that_had_no_handler() {
    struct Deaf;
    impl Machine for Deaf {
        fn apply(context: &mut Context, request: &[u8]) -> Result<Vec<u8>> {
            Conformance::apply(context, request)
        }
    }
    let mut service = Service::with_destinations::<Deaf>(&["mail"]);
    service.call(r#"{"run":{"ops":["send mail t"]}}"#).unwrap();
    assert_eq!(service.answer(1, 200, "").unwrap_err().detail, "the machine has no on_answer handler");
    service.upgrade::<Conformance>().unwrap();
    service.advance(Duration::from_millis(1)).unwrap();
    assert_eq!(service.events.len(), 1);
}

#[test]
fn backfill_step_converts_one_key() {
    let mut service = Service::new::<Conformance>();
    service.call(r#"{"run":{"ops":["fill n 2","backfill mark n"]}}"#).unwrap();
    service.step_backfill("mark").unwrap();
    assert_eq!(service.query(r#"{"run":{"ops":["get n0","get n1"]}}"#).unwrap(), r#"["!",""]"#);
}

#[derive(Deserialize, JsonSchema, Serialize)]
struct Tree {
    #[serde(rename(serialize = "written", deserialize = "read"))]
    children: Vec<Tree>,
}

#[derive(Deserialize, JsonSchema, Serialize)]
enum Request {
    Plant(Tree),
    Water,
    /// Cuts all trees.
    Cut,
}

#[test]
fn description_follows_serde_in_each_direction() {
    let all: Value = serde_json::from_str(&Routes::calls::<Request>().reply::<Tree>("Plant").finish()).unwrap();
    for (direction, field) in [("request", "read"), ("reply", "written")] {
        let reference = &all["calls"]["Plant"][direction];
        let tree = all.pointer(&reference["$ref"].as_str().unwrap()[1..]).unwrap();
        assert_eq!(&tree["properties"][field]["items"], reference);
    }
    assert_eq!(all["calls"]["Water"], json!({ "request": { "type": "null" } }));
    assert_eq!(all["calls"]["Cut"]["description"], "Cuts all trees.");
    assert!(matches!(lockstep::from_json(br#"{"Water":null}"#), Ok(Request::Water)));
}

#[test]
#[should_panic(expected = "the calls have no route \"plant\"")]
fn reply_needs_a_route() {
    let _ = Routes::calls::<Request>().reply::<Tree>("plant");
}

#[test]
#[should_panic(expected = "it must be an enum")]
fn routes_need_an_enum() {
    let _ = Routes::calls::<Tree>();
}

#[test]
fn failure_has_the_status_and_the_body_of_a_rejection() {
    let mut service = Service::new::<Conformance>();
    service.caller = user("ada");
    let failure = service.call(r#"{"users":{"ops":["user","status 409 a"]}}"#).unwrap_err();
    assert_eq!(failure.status(), Some((409, r#"{"text":"a"}"#)));
    service.caller = GUEST;
    assert_eq!(service.call(r#"{"anyone":{"ops":["reject a"]}}"#).unwrap_err().status(), None);
}
