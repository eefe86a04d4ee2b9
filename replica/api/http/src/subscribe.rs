//! `POST /v1/subscribe`, which sends the results of live queries as server-sent events.
//!
//! A stream has a fixed set of queries, and a client changes that by opening another. The server thus keeps nothing for a
//! client beside the response, and any proxy or load balancer can pass it on, with its `Authorization` header.

use axum::http::Response;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use lockstep_replica_ingress::live::LiveItem;
use lockstep_replica_ingress::watch::WatchError;
use lockstep_replica_port::http::{ApiError, JSON, error_event, event_stream, insert_bytes};
use lockstep_types::Failure;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tonic::body::Body;

use super::{content_type, named, routes};

/// The most queries of one stream.
const QUERIES_MAX: usize = 256;
/// The size limit of the id of one.
const ID_BYTES_MAX: usize = 64;

/// Returns the ids and the queries of a request, given the route in its path if it has one.
pub(super) fn parse(segment: Option<&str>, body: &[u8]) -> Result<(Vec<String>, Vec<Bytes>), ApiError> {
    if let Some(segment) = segment {
        let id = named::name(segment)?.into_owned();
        let query = named::request(segment, body)?;
        return Ok((vec![id], vec![query]));
    }
    let Some(members) = members(named::text(body)?) else {
        return Err(ApiError::invalid(format!(
            "the body must be a JSON object of the form {{\"ID\": {{\"ROUTE\": BODY}}}}, with 1 to {QUERIES_MAX} \
             different ids of at most {ID_BYTES_MAX} bytes"
        )));
    };
    Ok(members.into_iter().unzip())
}

/// Splits an object into its names and the unchanged texts of its values. Encoding those again could change numbers.
fn members(text: &str) -> Option<Vec<(String, Bytes)>> {
    let mut rest = text.trim_ascii().strip_prefix('{')?;
    let mut members: Vec<(String, Bytes)> = Vec::new();
    loop {
        let id: String = take(&mut rest)?;
        // The value is parsed only to find its end.
        let from_value = rest.trim_ascii_start().strip_prefix(':')?.trim_ascii_start();
        rest = from_value;
        take::<IgnoredAny>(&mut rest)?;
        let value = &from_value.as_bytes()[..from_value.len() - rest.len()];

        if members.len() == QUERIES_MAX || id.len() > ID_BYTES_MAX || members.iter().any(|(other, _)| *other == id) {
            return None;
        }
        members.push((id, Bytes::copy_from_slice(value)));
        match rest.trim_ascii_start() {
            "}" => return Some(members),
            more => rest = more.strip_prefix(',')?,
        }
    }
}

/// Parses the JSON value at the start of `rest`, and moves `rest` past it.
fn take<T: serde::de::DeserializeOwned>(rest: &mut &str) -> Option<T> {
    let mut values = serde_json::Deserializer::from_str(rest).into_iter();
    let value = values.next()?.ok()?;
    *rest = &rest[values.byte_offset()..];
    Some(value)
}

/// Returns the response for a stream, which ends with its first error or with that of `revoked`.
pub(super) fn response(
    ids: Vec<String>,
    items: BoxStream<'static, Result<LiveItem, WatchError>>,
    revoked: BoxFuture<'static, ApiError>,
) -> Response<Body> {
    let events = items.map(move |item| match item? {
        LiveItem::Result(position, result) => Ok(format!("data: {}\n\n", data(&ids[position], result))),
        LiveItem::KeepAlive => Ok(": keep-alive\n\n".to_owned()),
    });
    // The end of a token goes first, so that no result follows it.
    let prefer_left = |_: &mut ()| stream::PollNext::Left;
    let events = stream::select_with_strategy(revoked.map(Err).into_stream(), events, prefer_left).boxed();
    // The state becomes `None` with the first error, which ends the stream after that event.
    event_stream(stream::unfold(Some(events), |events| async move {
        let mut events = events?;
        match events.next().await? {
            Ok(text) => Some((text, Some(events))),
            Err::<_, ApiError>(error) => Some((error_event(error), None)),
        }
    }))
}

/// Returns the data of an event, on one line.
fn data(id: &str, result: Result<Bytes, Failure>) -> String {
    let mut data = json!({ "id": id });
    match result {
        // JSON has line ends only as white space.
        Ok(reply) if content_type(&reply) == JSON => {
            let reply = String::from_utf8_lossy(&reply).replace(['\r', '\n'], " ");
            return format!("{{\"id\":{},\"result\":{reply}}}", Value::from(id));
        }
        Ok(reply) => insert_bytes(&mut data, "reply", &reply),
        Err(failure) => data["error"] = routes::explain(failure).json().clone(),
    }
    data.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_keep_their_text() {
        let (ids, queries) = parse(None, "\u{feff} {\"a\" : {\"q\": 1.10} ,\r\n\"\\u00f6\":7}\n".as_bytes()).unwrap();
        assert_eq!((ids, queries), (vec!["a".to_owned(), "ö".to_owned()], vec![r#"{"q": 1.10}"#.into(), "7".into()]));
    }

    #[test]
    fn anything_but_a_few_named_queries_is_refused() {
        let many = Value::from_iter((0..=QUERIES_MAX).map(|id| (id.to_string(), 1))).to_string();
        let long = json!({ "a".repeat(ID_BYTES_MAX + 1): 1 }).to_string();
        for body in ["", "{}", "[]", r#"{"a":1,"a":2}"#, r#"{"a":1,}"#, r#"{"a":1}}"#, r#"{"a":{]}"#, &many, &long] {
            assert!(parse(None, body.as_bytes()).is_err(), "{body}");
        }
    }

    #[test]
    fn result_cannot_break_the_framing() {
        assert_eq!(data("\n", Ok("[1.10,\r\n\n2]".into())), r#"{"id":"\n","result":[1.10,   2]}"#);
        assert_eq!(data("a", Ok("\n\ndata: 1".into())), r#"{"id":"a","reply":"\n\ndata: 1"}"#);
    }
}
