//! `GET /v1/events`, which sends a watch as server-sent events.
//!
//! The data of an event is a JSON object on one line. The format itself could not carry a payload unchanged, because it
//! normalizes line ends and must be UTF-8. The topic is not the event's type, because `EventSource` cannot subscribe to
//! all types and gives some of them a meaning.

use axum::http::Response;
use axum::http::request::Parts;
use futures::StreamExt;
use lockstep_replica_ingress::access::Access;
use lockstep_replica_ingress::backend::Backend;
use lockstep_replica_ingress::watch::{Batch, WatchError};
use lockstep_replica_net::budget::Account;
use lockstep_replica_port::http::{ApiError, error_event, event_stream, insert_bytes};
use percent_encoding::percent_decode_str;
use serde_json::json;
use tonic::body::Body;

pub(super) async fn serve(backend: &Backend, request: &Parts, account: &Account) -> Result<Response<Body>, ApiError> {
    let (after, prefix) = parameters(request)?;
    let mut last_id = None;
    let batches = backend.watch(Access::of(&request.extensions), account, after, prefix).await?;
    Ok(event_stream(batches.map(move |batch| encode(batch, &mut last_id))))
}

/// Returns the resume token and the topic prefix.
fn parameters(request: &Parts) -> Result<(Option<u64>, String), ApiError> {
    let mut after = None;
    let mut prefix = None;
    for pair in request.uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value = percent_decode_str(value).decode_utf8_lossy();
        match name {
            "after" if after.is_none() => after = Some(sequence("after", &value)?),
            "topic" if prefix.is_none() => prefix = Some(value.into_owned()),
            _ => {
                return Err(ApiError::invalid("the only parameters are `after` and `topic`, and each may appear once"));
            }
        }
    }
    // The header wins, because `EventSource` reconnects with the URL of its first request.
    if let Some(id) = request.headers.get("last-event-id").filter(|id| !id.is_empty()) {
        after = Some(sequence("Last-Event-ID", id.to_str().unwrap_or_default())?);
    }
    Ok((after, prefix.unwrap_or_default()))
}

fn sequence(name: &str, text: &str) -> Result<u64, ApiError> {
    text.parse().map_err(|_| ApiError::invalid(format!("{name} must be the sequence number of an event, or 0")))
}

/// Encodes one item of a watch. `last_id` is the last `id` field that the stream has sent.
fn encode(batch: Result<Batch, WatchError>, last_id: &mut Option<u64>) -> String {
    let Batch { events, position } = match batch {
        Ok(batch) => batch,
        Err(error) => return error_event(error),
    };
    let mut text = String::new();
    for event in events {
        let mut data = json!({ "sequence": event.sequence, "topic": event.topic });
        insert_bytes(&mut data, "payload", &event.payload);
        text += &format!("id: {}\ndata: {data}\n\n", event.sequence);
        *last_id = Some(event.sequence);
    }
    // An id without data moves the client's resume token and dispatches no event.
    if *last_id != Some(position) {
        *last_id = Some(position);
        text += &format!("id: {position}\n\n");
    }
    if text.is_empty() { ": keep-alive\n\n".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use lockstep_types::MachineEvent;

    use super::*;

    fn lines(payloads: &[&'static [u8]], position: u64, last_id: &mut Option<u64>) -> Vec<String> {
        let event = |(sequence, payload)| MachineEvent { sequence, topic: "t".to_owned(), payload };
        let events = (1..).zip(payloads.iter().copied().map(Bytes::from_static)).map(event).collect();
        encode(Ok(Batch { events, position }), last_id).split_terminator('\n').map(str::to_owned).collect()
    }

    #[test]
    fn payload_cannot_break_the_framing() {
        let lines = lines(&[b"a\r\n\nid: 9", b"\xff\0"], 2, &mut None);
        let data = |line: &str| serde_json::from_str::<serde_json::Value>(&line["data: ".len()..]).expect("JSON");
        assert_eq!([&lines[0], &lines[2], &lines[3], &lines[5]], ["id: 1", "", "id: 2", ""]);
        assert_eq!(data(&lines[1]), json!({"sequence": 1, "topic": "t", "payload": "a\r\n\nid: 9"}));
        assert_eq!(data(&lines[4]), json!({"sequence": 2, "topic": "t", "payload_base64": "/wA="}));
        assert_eq!(lines.len(), 6);
    }

    #[test]
    fn batch_without_events_moves_the_token_or_keeps_the_stream_alive() {
        let mut last_id = None;
        assert_eq!(lines(&[], 0, &mut last_id), ["id: 0", ""]);
        assert_eq!(lines(&[], 0, &mut last_id), [": keep-alive", ""]);
        assert_eq!(lines(&[b"x"], 5, &mut last_id)[3..], ["id: 5", ""]);
    }
}
