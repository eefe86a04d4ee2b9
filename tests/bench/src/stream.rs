//! A Lockstep client stream on its own connection. Requests are batched into frames, and responses arrive in any order.
//!
//! Writes follow the client library's session protocol: consecutive sequence numbers within a window, each carrying the
//! acknowledged sequence number. Unlike the library, this channel never retries, so a refusal is an error.

use std::io;

use bytes::Bytes;
use lockstep_types::limits::SESSION_WINDOW;
use lockstep_types::{Height, ServiceId, SessionId};
use lockstep_wire::v1;
use lockstep_wire::v1::request::Operation;
use lockstep_wire::v1::response;
use prost::Message as _;

use crate::api::Api;
use crate::framing::Input;
use crate::generator::{Channel, Run};
use crate::http2::{Connection, Event};
use crate::messages::{self, Caller, Kind, Position};
use crate::socket::Socket;

/// The maximum number of requests in flight on a stream, which is the session window.
pub(crate) const SLOTS: usize = SESSION_WINDOW as usize;

/// The ids of the requests that open and close the session. Other ids are `count * SLOTS + slot`, which is larger.
const OPEN: u64 = 1;
const CLOSE: u64 = 2;

/// A connection with one stream.
pub(crate) struct StreamChannel {
    connection: Connection,
    session: Session,
    /// The frame that is being filled.
    frame: Vec<u8>,
}

/// The session and the requests in flight.
struct Session {
    api: Api,
    limit: usize,
    phase: Phase,
    caller: Caller,
    /// The number of requests sent. For writes, this is also the last sequence number.
    count: u64,
    /// All writes up to this sequence number have been answered.
    acknowledged: u64,
    in_flight: usize,
    /// The send time of the request in each slot. `None` marks a free slot.
    sent_at: [Option<u64>; SLOTS],
    input: Input,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Opening,
    Open,
    Closing,
    Closed,
}

impl StreamChannel {
    /// Opens the stream, and a session if `api` writes. At most `limit` requests, up to [`SLOTS`], will be in flight.
    pub(crate) fn open(api: Api, service: ServiceId, socket: Socket, limit: usize) -> Self {
        assert!(limit <= SLOTS, "a session allows {SLOTS} requests in flight");
        let mut connection = Connection::open(socket, Api::stream_path());
        connection.open_stream();
        let phase = match api.kind() {
            Kind::Put => {
                let nonce = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
                let open = Operation::OpenSession(v1::OpenSession { nonce });
                connection.send(&messages::frame(service, OPEN, open));
                Phase::Opening
            }
            Kind::Read => Phase::Open,
        };
        let session = Session {
            api,
            limit,
            phase,
            caller: Caller { service, session: SessionId { height: Height::new(0), index: 0 } },
            count: 0,
            acknowledged: 0,
            in_flight: 0,
            sent_at: [None; SLOTS],
            input: Input::default(),
        };
        StreamChannel { connection, session, frame: Vec::new() }
    }
}

impl Channel for StreamChannel {
    fn connection(&self) -> &Connection {
        &self.connection
    }

    fn receive(&mut self, run: &mut Run) -> io::Result<()> {
        let StreamChannel { connection, session, .. } = self;
        connection.receive(|event| session.process(run, event))
    }

    fn send(&mut self, run: &mut Run) -> io::Result<()> {
        let StreamChannel { connection, session, frame } = self;
        if session.phase == Phase::Open {
            frame.clear();
            while let Some(slot) = session.free_slot()
                && connection.can_send(frame.len() + messages::request_bytes_max(run.values))
                && let Some(request) = run.next()
            {
                session.count += 1;
                let id = session.count * SLOTS as u64 + slot as u64;
                match session.api.kind() {
                    Kind::Put => {
                        let position = Position { id, sequence: session.count, acknowledged: session.acknowledged };
                        let encode =
                            if session.api == Api::StreamCall { messages::stream_call } else { messages::stream_put };
                        encode(frame, &session.caller, position, run.values, request);
                    }
                    Kind::Read => messages::stream_read(frame, &session.caller, id, run.values, request),
                }
                session.sent_at[slot] = Some(run.now());
                session.in_flight += 1;
            }
            if !frame.is_empty() {
                connection.send(frame);
            } else if session.in_flight == 0 && run.is_over() {
                session.phase = match session.api.kind() {
                    Kind::Put => {
                        let id = Some(session.caller.session.into());
                        let close = Operation::CloseSession(v1::CloseSession { session: id });
                        connection.send(&messages::frame(session.caller.service, CLOSE, close));
                        Phase::Closing
                    }
                    Kind::Read => Phase::Closed,
                };
            }
        }
        connection.flush()
    }

    fn is_done(&self) -> bool {
        self.session.phase == Phase::Closed
    }
}

impl Session {
    /// Returns the slot for the next request, if the limits allow one.
    fn free_slot(&self) -> Option<usize> {
        if self.in_flight == self.limit {
            return None;
        }
        match self.api.kind() {
            Kind::Put if self.count == self.acknowledged + SESSION_WINDOW => None,
            Kind::Put => Some((self.count + 1) as usize % SLOTS),
            Kind::Read => self.sent_at.iter().position(Option::is_none),
        }
    }

    fn process(&mut self, run: &mut Run, event: Event<'_>) -> io::Result<()> {
        match event {
            Event::Headers { end: false, .. } => Ok(()),
            Event::Headers { end: true, .. } | Event::Data { end: true, .. } => {
                Err(failed("the server ended the stream; see its log".to_owned()))
            }
            Event::Reset { code, .. } => Err(failed(format!("the server reset the stream with code {code}"))),
            Event::Data { bytes, end: false, .. } => {
                let mut input = std::mem::take(&mut self.input);
                input.feed(bytes, |frame| {
                    messages::answers(frame, |id, answer| match answer {
                        Ok(reply) => self.replied(run, id, reply),
                        Err(response) => self.on_other_response(id, response),
                    })
                })?;
                self.input = input;
                Ok(())
            }
        }
    }

    fn replied(&mut self, run: &mut Run, id: u64, reply: &[u8]) -> io::Result<()> {
        let slot = id as usize % SLOTS;
        let Some(sent_at) = self.sent_at[slot].take() else {
            return Err(failed(format!("a response to request {id}, which is not in flight")));
        };
        if self.api.kind() == Kind::Read && run.is_checked() {
            run.check(Api::StreamRead, reply)?;
        }
        self.in_flight -= 1;
        while self.acknowledged < self.count && self.sent_at[(self.acknowledged + 1) as usize % SLOTS].is_none() {
            self.acknowledged += 1;
        }
        run.completed(sent_at);
        Ok(())
    }

    /// Handles a response that is not a reply: the opening or closing of the session, or an error.
    fn on_other_response(&mut self, id: u64, response: &[u8]) -> io::Result<()> {
        let response =
            v1::Response::decode(response).map_err(|error| failed(format!("malformed response: {error}")))?;
        match (self.phase, response.result) {
            (Phase::Opening, Some(response::Result::SessionOpened(session))) if id == OPEN => {
                self.caller.session = session.into();
                self.phase = Phase::Open;
                Ok(())
            }
            (Phase::Closing, Some(response::Result::SessionClosed(v1::Empty {}))) if id == CLOSE => {
                self.phase = Phase::Closed;
                Ok(())
            }
            (_, result) => Err(failed(format!("unexpected response to request {id}: {result:?}"))),
        }
    }
}

fn failed(what: String) -> io::Error {
    io::Error::other(format!("{}: {what}", Api::stream_path()))
}
