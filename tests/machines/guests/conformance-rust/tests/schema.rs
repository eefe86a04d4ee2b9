//! Routes enforce the schemas that they publish.

use std::collections::BTreeMap;

use lockstep::testing::Service;
use lockstep::{Context, Machine, Result, Routes, from_json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[expect(dead_code, reason = "only the checks look at most fields")]
enum Request {
    Book {
        #[schemars(range(min = 1, max = 9))]
        #[serde(alias = "places")]
        seats: i32,
        guest: Option<Guest>,
    },
    Pay {
        #[schemars(extend("multipleOf" = 0.01, "exclusiveMinimum" = 0))]
        amount: f64,
        #[schemars(required)]
        method: Option<Method>,
    },
    /// These routes reply with their body.
    Users(String),
    Wide(String),
    Ping,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct Guest {
    #[schemars(length(min = 2, max = 3))]
    name: String,
    #[schemars(length(max = 2), inner(pattern(r"^[a-z]+$")), extend("uniqueItems" = true))]
    tags: Vec<String>,
    #[schemars(email)]
    email: String,
    #[schemars(url)]
    page: String,
    #[schemars(pattern(r"^\p{Lu}"))]
    title: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(tag = "kind")]
#[expect(dead_code, reason = "only the checks look at the fields")]
enum Method {
    Cash,
    #[serde(alias = "Credit")]
    Card {
        #[schemars(length(equal = 4))]
        digits: String,
    },
}

#[derive(JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
struct User {
    name: String,
    boss: Option<Box<User>>,
}

#[derive(JsonSchema, Serialize)]
struct Wide {
    id: u128,
    #[serde(flatten)]
    role: Role,
}

#[derive(JsonSchema, Serialize)]
#[expect(dead_code, reason = "the test writes the JSON itself")]
enum Role {
    Admin { level: u8 },
    Guest(BTreeMap<u8, bool>),
}

struct Desk;

impl Machine for Desk {
    fn apply(context: &mut Context, request: &[u8]) -> Result<Vec<u8>> {
        context.put("called", "");
        Self::query(context, request)
    }

    fn query(_: &Context, request: &[u8]) -> Result<Vec<u8>> {
        Ok(match from_json(request)? {
            Request::Users(reply) | Request::Wide(reply) => reply.into(),
            _ => "true".into(),
        })
    }

    fn describe() -> String {
        let calls = Routes::calls::<Request>().reply::<Vec<User>>("users").reply::<Wide>("wide");
        calls.reply::<bool>("ping").queries::<Request>().finish()
    }
}

#[test]
fn request_that_breaks_a_constraint_is_rejected() {
    let guest = |fields| format!(r#"{{"book":{{"seats":1,"guest":{{{fields}}}}}}}"#);
    let cases = [
        (r#"{"book":{"seats":-5}}"#.into(), "book.seats must be at least 1"),
        ("\u{feff}{\"book\":{\"seats\":10}}".into(), "book.seats must be at most 9"),
        (r#"{"book":[-5,null]}"#.into(), r#"book must be of type "object""#),
        (guest(r#""name":"🦀""#), "book.guest.name must have at least 2 characters"),
        (guest(r#""tags":["a","b","c"]"#), "book.guest.tags must have at most 2 items"),
        (guest(r#""tags":["a","a"]"#), "book.guest.tags must meet uniqueItems: true"),
        (guest(r#""tags":["a","B"]"#), r#"book.guest.tags[1] must match "^[a-z]+$""#),
        (guest(r#""email":"a@""#), r#"book.guest.email must have the format "email""#),
        (guest(r#""page":"example.org""#), r#"book.guest.page must have the format "uri""#),
        (r#"{"pay":{"amount":1}}"#.into(), "pay.method is missing"),
        (r#"{"pay":{"amount":0,"method":{"kind":"Cash"}}}"#.into(), "pay.amount must be greater than 0"),
        (r#"{"pay":{"amount":0.001,"method":{"kind":"Cash"}}}"#.into(), "pay.amount must be a multiple of 0.01"),
        (
            r#"{"pay":{"amount":1,"method":{"kind":"Card","digits":"1"}}}"#.into(),
            "pay.method.digits must have at least 4 characters",
        ),
    ];
    let mut desk = Service::new::<Desk>();
    for (request, problem) in cases {
        for failure in [desk.call(&request), desk.query(&request)].map(|result| result.expect_err(&request)) {
            assert_eq!((failure.code, failure.detail), ("rejected", format!("invalid request: {problem}")));
        }
    }
    // A derived decoder skips such fields.
    for unknown in ["1e400".to_owned(), r#""\ud800""#.to_owned(), "[".repeat(200) + &"]".repeat(200)] {
        let failure = desk.call(format!(r#"{{"book":{{"seats":-5,"x":{unknown}}}}}"#)).unwrap_err();
        assert!(failure.code == "rejected" && failure.detail.starts_with("invalid request: "), "{failure:?}");
    }
    let null = desk.call(r#"{"pay":{"amount":1,"method":null}}"#);
    assert_eq!(null.unwrap_err().code, "rejected");
}

#[test]
fn serde_decides_on_the_form_of_a_request() {
    let mut desk = Service::new::<Desk>();
    for request in [
        r#"{"book":{"seats":9,"guest":{"name":"🦀🦀🦀","tags":["a"],"email":"a.b@example.org","page":"urn:a"}}}"#,
        r#"{"book":{"places":1,"guest":null}}"#,
        r#"{"pay":{"amount":0.07,"method":{"kind":"Credit","digits":"1234"}}}"#,
        r#"{"ping":{}}"#,
        r#""ping""#,
    ] {
        assert_eq!(desk.call(request).as_deref(), Ok("true"), "{request}");
    }
    assert!(desk.call(r#"{"book":{"seats":"1"}}"#).unwrap_err().detail.contains("expected i32"));
}

#[test]
fn pattern_that_nothing_checks_is_not_published() {
    assert!(Desk::describe().contains("[a-z]") && !Desk::describe().contains("{Lu}"));
}

fn reply(route: &str, reply: &str) -> std::result::Result<String, String> {
    let mut desk = Service::new::<Desk>();
    let result = desk.call(lockstep::to_json(&BTreeMap::from([(route, reply)])));
    assert_eq!(desk.store.is_empty(), result.is_err());
    result.map_err(|failure| format!("{}: {}", failure.code, failure.detail))
}

#[test]
fn reply_loses_its_undeclared_fields() {
    let users = reply("users", r#"[{"name":"ann","hash":1,"boss":{"name":"bob","boss":null,"hash":2}}]"#);
    assert_eq!(users.unwrap(), r#"[{"boss":{"boss":null,"name":"bob"},"name":"ann"}]"#);
    let admin = reply("wide", r#"{"id":1,"Admin":{"level":1,"hash":1},"hash":2}"#);
    assert_eq!(admin.unwrap(), r#"{"Admin":{"level":1},"id":1}"#);
    let exact = r#"{"id":123456789012345678901234567891,"Guest":{"7":true}}"#;
    assert_eq!(reply("wide", exact).unwrap(), exact);
}

#[test]
fn reply_that_does_not_fit_fails_the_call() {
    for (route, text, problem) in [
        ("users", r#"[{"name":1,"boss":null}]"#, r#"reply[0].name must be of type "string""#),
        ("users", r#"[{"boss":null}]"#, "reply[0].name is missing"),
        ("users", "no", "expected ident"),
        ("wide", r#"{"id":1,"Admin":{"level":256}}"#, "reply.Admin.level must be at most 255"),
        ("wide", r#"{"id":123456789012345678901234567891,"Guest":{},"hash":1}"#, "it has undeclared fields"),
    ] {
        let failure = reply(route, text).unwrap_err();
        assert!(
            failure.starts_with(&format!("trapped: panic: the reply does not fit its type: {problem}")),
            "{failure}"
        );
    }
}
