//! Encoding of requests, mostly without allocations, and minimal decoding of responses.
//!
//! The tests compare the encoded bytes with those of the generated types, so the generator sends exactly what real
//! clients send.

use std::io;

use bytes::Bytes;
use lockstep_etcd::pb;
use lockstep_types::{ServiceId, SessionId};
use lockstep_wire::v1;
use prost::Message as _;

use crate::workload::{Request, Values};

/// The request timeout in milliseconds. It is long because the generator never retries.
const TIMEOUT_MS: u64 = 10_000;

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Writes a key.
    Put,
    /// Reads a key linearizably.
    Read,
}

impl Kind {
    /// Returns the first word of a row's name.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Kind::Put => "put",
            Kind::Read => "read",
        }
    }
}

/// Returns an upper bound on the size of a unary request, or of one request in a [`v1::ClientFrame`].
pub(crate) fn request_bytes_max(values: &Values) -> usize {
    3 * values.key_bytes + values.value_bytes + 128
}

/// Appends `etcdserverpb.PutRequest` or `lockstep.v1.PutRequest`. In both, the key is field 1 and the value field 2.
pub(crate) fn unary_put(out: &mut Vec<u8>, values: &Values, request: Request) {
    unary_read(out, values, request);
    field(out, 2, values.value_bytes);
    put_value(out, values, request);
}

/// Appends `etcdserverpb.RangeRequest` or `lockstep.v1.GetRequest`.
pub(crate) fn unary_read(out: &mut Vec<u8>, values: &Values, request: Request) {
    field(out, 1, values.key_bytes);
    values.put_key(out, request.key);
}

/// Appends the transaction with which Kubernetes updates an object: put if the key has this revision, and else get.
pub(crate) fn etcd_update(out: &mut Vec<u8>, values: &Values, request: Request, revision: i64) {
    use pb::request_op::Request::{RequestPut, RequestRange};
    let key = Bytes::from(values.key(request.key));
    let compare = pb::Compare {
        target: pb::compare::CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let put = pb::PutRequest { key: key.clone(), value: values.value(request.number).into(), ..Default::default() };
    let get = pb::RangeRequest { key, ..Default::default() };
    let [success, failure] = [RequestPut(put), RequestRange(get)].map(|it| vec![pb::RequestOp { request: Some(it) }]);
    pb::TxnRequest { compare: vec![compare], success, failure }.encode(out).expect("a vector grows");
}

/// Decodes the response to [`etcd_update`] into the key's revision and the outcome of the comparison.
pub(crate) fn etcd_updated(response: &[u8]) -> Option<(i64, bool)> {
    use pb::response_op::Response::{ResponsePut, ResponseRange};
    let mut response = pb::TxnResponse::decode(response).ok()?;
    match (response.succeeded, response.responses.pop()?.response?) {
        (true, ResponsePut(_)) => Some((response.header?.revision, true)),
        (false, ResponseRange(range)) => Some((range.kvs.first()?.mod_revision, false)),
        _ => None,
    }
}

/// The fields that all requests of a stream share.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) service: ServiceId,
    /// Used only by a stream of writes.
    pub(crate) session: SessionId,
}

/// A request's id and its position in the session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub(crate) id: u64,
    pub(crate) sequence: u64,
    pub(crate) acknowledged: u64,
}

/// Appends a put with a session to the frame.
pub(crate) fn stream_put(out: &mut Vec<u8>, caller: &Caller, position: Position, values: &Values, request: Request) {
    // A `KvRequest::Put` is a tag, then the key and the value, each with a length prefix.
    execute(out, caller, position, 1 + 4 + values.key_bytes + 4 + values.value_bytes);
    body_key(out, 1, values, request);
    out.extend_from_slice(&(values.value_bytes as u32).to_le_bytes());
    put_value(out, values, request);
}

/// Appends a request to the benchmark's guest (`tests/machines/guests/bench-rust`) to the frame. The guest's keys have
/// only 8 bytes. The usual key is therefore part of the value, so that the log and the store are as large as for a put.
pub(crate) fn stream_call(out: &mut Vec<u8>, caller: &Caller, position: Position, values: &Values, request: Request) {
    execute(out, caller, position, size_of::<u64>() + values.key_bytes + values.value_bytes);
    out.extend_from_slice(&request.key.to_be_bytes());
    values.put_key(out, request.key);
    put_value(out, values, request);
}

/// Appends a request with a session up to its body.
fn execute(out: &mut Vec<u8>, caller: &Caller, position: Position, body_bytes: usize) {
    let session = number_bytes(caller.session.height.get()) + number_bytes(u64::from(caller.session.index));
    let operation = 1
        + varint_bytes(session as u64)
        + session
        + number_bytes(position.sequence)
        + number_bytes(position.acknowledged)
        + 1
        + varint_bytes(body_bytes as u64)
        + body_bytes;
    head(out, caller, position.id, 6, operation);
    field(out, 1, session);
    number(out, 1, caller.session.height.get());
    number(out, 2, u64::from(caller.session.index));
    number(out, 2, position.sequence);
    number(out, 3, position.acknowledged);
    field(out, 4, body_bytes);
}

/// Appends a linearizable read to the frame.
pub(crate) fn stream_read(out: &mut Vec<u8>, caller: &Caller, id: u64, values: &Values, request: Request) {
    let body_bytes = 1 + 4 + values.key_bytes;
    head(out, caller, id, 9, 1 + varint_bytes(body_bytes as u64) + body_bytes);
    field(out, 1, body_bytes);
    body_key(out, 2, values, request);
}

/// Encodes a frame with one request through the generated types. For requests that are not measured.
pub(crate) fn frame(service: ServiceId, id: u64, operation: v1::request::Operation) -> Vec<u8> {
    let request = v1::Request {
        id,
        service_id: Bytes::copy_from_slice(service.as_bytes()),
        timeout_ms: TIMEOUT_MS as u32,
        operation: Some(operation),
    };
    v1::ClientFrame { requests: vec![request] }.encode_to_vec()
}

/// Calls `on` for each response in a [`v1::ServerFrame`], with its id and either the state machine's reply or, for any
/// other result, the whole encoded response.
pub(crate) fn answers<'a>(
    mut frame: &'a [u8],
    mut on: impl FnMut(u64, Result<&'a [u8], &'a [u8]>) -> io::Result<()>,
) -> io::Result<()> {
    while !frame.is_empty() {
        let response = expect(&mut frame, tag(1, LENGTH)).and_then(|()| take_bytes(&mut frame));
        let response = response.ok_or_else(|| malformed("frame"))?;
        let mut rest = response;
        let id = expect(&mut rest, tag(1, VARINT)).and_then(|()| take_varint(&mut rest));
        let id = id.ok_or_else(|| malformed("response"))?;
        let reply = expect(&mut rest, tag(4, LENGTH)).and_then(|()| take_bytes(&mut rest));
        on(id, reply.ok_or(response))?;
    }
    Ok(())
}

fn malformed(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("malformed {what} on a stream"))
}

fn head(out: &mut Vec<u8>, caller: &Caller, id: u64, operation_field: u32, operation: usize) {
    let service = caller.service.as_bytes();
    let length = number_bytes(id)
        + 2
        + service.len()
        + number_bytes(TIMEOUT_MS)
        + 1
        + varint_bytes(operation as u64)
        + operation;
    field(out, 1, length);
    number(out, 1, id);
    field(out, 2, service.len());
    out.extend_from_slice(service);
    number(out, 3, TIMEOUT_MS);
    field(out, operation_field, operation);
}

fn body_key(out: &mut Vec<u8>, tag: u8, values: &Values, request: Request) {
    out.push(tag);
    out.extend_from_slice(&(values.key_bytes as u32).to_le_bytes());
    values.put_key(out, request.key);
}

fn put_value(out: &mut Vec<u8>, values: &Values, request: Request) {
    let (number, rest) = values.parts(request.number);
    out.extend_from_slice(&number);
    out.extend_from_slice(rest);
}

const VARINT: u32 = 0;
const LENGTH: u32 = 2;

const fn tag(field: u32, kind: u32) -> u8 {
    (field << 3 | kind) as u8
}

/// Appends the tag and length of a length-delimited field.
fn field(out: &mut Vec<u8>, field: u32, length: usize) {
    out.push(tag(field, LENGTH));
    varint(out, length as u64);
}

/// Appends a varint field, unless its value is 0.
fn number(out: &mut Vec<u8>, field: u32, value: u64) {
    if value != 0 {
        out.push(tag(field, VARINT));
        varint(out, value);
    }
}

fn number_bytes(value: u64) -> usize {
    if value == 0 { 0 } else { 1 + varint_bytes(value) }
}

fn varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn varint_bytes(value: u64) -> usize {
    (70 - (value | 1).leading_zeros() as usize) / 7
}

fn expect(bytes: &mut &[u8], tag: u8) -> Option<()> {
    let (first, rest) = bytes.split_first()?;
    (*first == tag).then(|| *bytes = rest)
}

/// The value of a field of a protocol buffer.
pub(crate) enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Takes the next field and its number from a message. Returns `None` at the end, and for any other wire type.
pub(crate) fn take_field<'a>(message: &mut &'a [u8]) -> Option<(u64, Field<'a>)> {
    let tag = take_varint(message)?;
    match tag as u32 & 7 {
        VARINT => Some((tag >> 3, Field::Number(take_varint(message)?))),
        LENGTH => Some((tag >> 3, Field::Bytes(take_bytes(message)?))),
        _ => None,
    }
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (first, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(first & 0x7f) << shift;
        if first & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_varint(bytes)?).ok()?;
    let (taken, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(taken)
}

#[cfg(test)]
mod tests {
    use lockstep_types::kv::KvRequest;
    use lockstep_types::{Command, Height};
    use lockstep_wire::convert;

    use super::*;
    use crate::workload::key;

    const REQUEST: Request = Request { key: 99_999, number: (3 << 32) + 17 };

    fn caller() -> Caller {
        let session = SessionId { height: Height::new(300), index: 70_000 };
        Caller { service: ServiceId::from_bytes([7; 16]), session }
    }

    #[test]
    fn unary_requests_match_both_systems() {
        let values = Values::new();
        let (name, value) = (key(REQUEST.key).to_vec(), values.value(REQUEST.number));
        let mut out = Vec::new();
        unary_put(&mut out, &values, REQUEST);
        let put = pb::PutRequest { key: name.clone().into(), value: value.clone().into(), ..Default::default() };
        assert_eq!(out, put.encode_to_vec());
        assert_eq!(out, v1::PutRequest { key: name.clone().into(), value: value.into() }.encode_to_vec());
        let mut out = Vec::new();
        unary_read(&mut out, &values, REQUEST);
        assert_eq!(out, pb::RangeRequest { key: name.clone().into(), ..Default::default() }.encode_to_vec());
        assert_eq!(out, v1::GetRequest { key: name.into() }.encode_to_vec());
    }

    /// Encodes a frame as the client library does, through the same conversions and generated types.
    fn library_frame(requests: impl IntoIterator<Item = (u64, convert::Operation)>) -> Vec<u8> {
        let requests = requests.into_iter().map(|(id, operation)| v1::Request {
            id,
            service_id: convert::id_bytes(caller().service.as_bytes()),
            timeout_ms: TIMEOUT_MS as u32,
            operation: Some(operation.try_into().expect("a client operation")),
        });
        v1::ClientFrame { requests: requests.collect() }.encode_to_vec()
    }

    #[test]
    fn stream_puts_match_the_client_library() {
        let values = Values::new();
        let positions = [(1, 1, 0), (64, 2, 1), (127, 127, 64), (128, 128, 127), (1 << 40, 20_000, 19_999)];
        let mut out = Vec::new();
        for (id, sequence, acknowledged) in positions {
            let before = out.len();
            stream_put(&mut out, &caller(), Position { id, sequence, acknowledged }, &values, REQUEST);
            assert!(out.len() - before <= request_bytes_max(&values));
        }
        let body = KvRequest::Put { key: key(REQUEST.key).to_vec().into(), value: values.value(REQUEST.number).into() }
            .encode();
        let library = library_frame(positions.map(|(id, sequence, acknowledged)| {
            let session = caller().session;
            (id, convert::Operation::Command(Command::Execute { session, sequence, acknowledged, body: body.clone() }))
        }));
        assert_eq!(out, library);
    }

    #[test]
    fn stream_calls_match_the_client_library() {
        let (values, mut out) = (Values::new(), Vec::new());
        stream_call(&mut out, &caller(), Position { id: 65, sequence: 2, acknowledged: 1 }, &values, REQUEST);
        assert!(out.len() <= request_bytes_max(&values));
        let body = [&REQUEST.key.to_be_bytes()[..], &key(REQUEST.key), &values.value(REQUEST.number)].concat().into();
        let command = Command::Execute { session: caller().session, sequence: 2, acknowledged: 1, body };
        assert_eq!(out, library_frame([(65, convert::Operation::Command(command))]));
    }

    #[test]
    fn stream_reads_match_the_client_library() {
        let mut out = Vec::new();
        for id in [1, 200] {
            stream_read(&mut out, &caller(), id, &Values::new(), REQUEST);
        }
        let body = KvRequest::Get { key: key(REQUEST.key).to_vec().into() }.encode();
        assert_eq!(out, library_frame([1, 200].map(|id| (id, convert::Operation::Read { body: body.clone() }))));
    }

    #[test]
    fn frame_is_split_into_responses() {
        let reply = Bytes::from_static(b"reply");
        let responses = vec![
            v1::Response { id: 300, result: Some(v1::response::Result::Reply(reply)) },
            v1::Response { id: 1, result: Some(v1::response::Result::GapExpected(9)) },
            v1::Response { id: 2, result: Some(v1::response::Result::Reply(Bytes::new())) },
        ];
        let frame = v1::ServerFrame { responses: responses.clone() }.encode_to_vec();
        let mut seen = Vec::new();
        answers(&frame, |id, answer| {
            seen.push((
                id,
                answer.map(<[u8]>::to_vec).map_err(|rest| v1::Response::decode(rest).expect("a valid response")),
            ));
            Ok(())
        })
        .expect("a valid frame");
        assert_eq!(seen, [(300, Ok(b"reply".to_vec())), (1, Err(responses[1].clone())), (2, Ok(Vec::new()))]);
        for cut in [1, 3, frame.len() - 1] {
            assert!(answers(&frame[..cut], |_, _| Ok(())).is_err(), "cut after {cut}");
        }
    }
}
