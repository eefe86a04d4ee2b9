//! The host's conversions of text.

use bytes::Bytes;
use lockstep_types::{CodeLimits, Command, Failure, FailureCode, FeatureLevel};

use crate::support::{Service, failed};

fn service() -> Service {
    let mut service = Service::empty();
    service.sandbox.raise_level(FeatureLevel::DEADLINES);
    service.deploy(&lockstep_guests::application_with_text(), CodeLimits::default()).unwrap();
    service
}

#[test]
fn valid_text_is_unchanged() {
    let mut service = service();
    for text in ["", "plain", "\u{feff}é\0😀"] {
        assert_eq!(service.query(&format!("encode {text}")).unwrap(), text);
        assert_eq!(service.query(&format!("decode {text}")).unwrap(), text);
        assert_eq!(service.call(&format!("puttext é {text}")).unwrap(), "ok");
        assert_eq!(service.query("get é").unwrap(), text);
    }
}

#[test]
fn invalid_bytes_have_no_text_and_an_invalid_string_traps() {
    let mut service = service();
    let mut call = |request: &'static [u8]| service.sandbox.call(Bytes::from_static(request));
    assert_eq!(call(b"decode \xed\xa0\x80"), Err(Failure::rejected("not found")));
    assert_eq!(call(b"json \"\xff\"").unwrap(), "");
    for request in [&b"encode \xff"[..], b"getjson \xff", b"puttext \xff a", b"puttext a \xff"] {
        assert_eq!(call(request), failed(FailureCode::Trapped));
    }
}

#[test]
fn stored_json_is_returned_only_if_it_is_simple() {
    let mut service = service();
    assert_eq!(service.query("getjson a"), Err(Failure::rejected("not found")));
    for (stored, expected) in [("[1]", "[1]"), ("[9007199254740993]", ""), ("", "")] {
        service.call(&format!("put a {stored}")).unwrap();
        assert_eq!(service.query("getjson a").unwrap(), expected);
        assert_eq!(service.query(&format!("json {stored}")).unwrap(), expected);
    }
}

#[test]
fn put_has_the_limits_of_that_for_bytes() {
    let mut service = service();
    assert_eq!(service.query("puttext a b"), failed(FailureCode::ReadOnly));
    let key = "k".repeat(100_000);
    let refusal = service.call(&format!("put {key} b")).unwrap_err();
    assert_eq!(service.call(&format!("puttext {key} b")), Err(refusal));
}

#[test]
fn step_counts_are_frozen() {
    let (mut service, value) = (service(), "x".repeat(1600));
    service.call(&format!("put a {value}")).unwrap();
    let mut steps = |request: String| {
        let command = Command::Plain { body: request.into() };
        let [one, two] = [1, 2].map(|count| service.sandbox.block(&vec![command.clone(); count]).steps);
        two - one
    };
    let requests = ["encode", "decode", "json", "puttext a"].map(|verb| format!("{verb} {value}"));
    assert_eq!((requests.map(&mut steps), steps("getjson a".into())), ([489, 490, 587, 388], 391));
}
