//! Hot paths of client frames: decoding requests to canonical commands, and encoding outcomes.

use std::hint::black_box;

use bytes::Bytes;
use lockstep_types::Outcome;
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_wire::{Operation, convert, v1};
use prost::Message as _;

use crate::local::{key, value};
use crate::measured;
use crate::paths::REQUESTS;

/// Decodes frames of session requests.
pub fn decode(iterations: u64) {
    let session = Some(v1::SessionId { height: 300, index: 2 });
    let request = |number: u64| {
        let body = KvRequest::Put { key: key(number), value: value() }.encode();
        let execute = v1::Execute { session, sequence: number + 1, acknowledged: number, body };
        let operation = Some(v1::request::Operation::Execute(execute));
        v1::Request { id: number + 1, service_id: Bytes::new(), timeout_ms: 5_000, operation }
    };
    let frame = Bytes::from(v1::ClientFrame { requests: (0..REQUESTS).map(request).collect() }.encode_to_vec());
    for _ in 0..iterations {
        measured(&mut || {
            let frame = v1::ClientFrame::decode(frame.clone()).expect("just encoded");
            for request in frame.requests {
                match convert::operation(request.operation).expect("a valid request") {
                    Operation::Command(command) => drop(black_box(command.encode())),
                    Operation::Read { body } => drop(black_box(body)),
                }
            }
        });
    }
}

/// Encodes frames of replies to puts.
pub fn encode(iterations: u64) {
    let reply = KvReply::Written { version: 7 }.encode();
    for _ in 0..iterations {
        let outcomes: Vec<Outcome> = (0..REQUESTS).map(|_| Outcome::Replied { reply: reply.clone() }).collect();
        let mut outcomes = Some(outcomes);
        measured(&mut || {
            let outcomes = outcomes.take().expect("once");
            let responses = (1..).zip(outcomes).map(|(id, outcome)| convert::response(id, outcome)).collect();
            black_box(v1::ServerFrame { responses }.encode_to_vec());
        });
    }
}
