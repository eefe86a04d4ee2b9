//! Concurrent unary calls on one connection, each on its own HTTP/2 stream.

use std::io;

use crate::api::Api;
use crate::generator::{Channel, Run};
use crate::http2::{Connection, Event, MESSAGE_HEADER};
use crate::messages::{self, Kind, UNARY_PUT_BYTES};
use crate::socket::Socket;
use crate::workload::Request;

/// The size of the table of calls, indexed by stream id. It is far above the number of calls in flight.
const SLOTS: usize = 1024;

/// A connection that carries unary calls to one method.
pub(crate) struct UnaryChannel {
    connection: Connection,
    api: Api,
    limit: usize,
    calls: Calls,
}

struct Calls {
    slots: Vec<Slot>,
    in_flight: usize,
}

#[derive(Clone, Copy, Default)]
struct Slot {
    /// The call's stream id, or 0 if the slot is free.
    stream: u32,
    sent_at: u64,
    /// The size of the response including its header, or 0 until that is known.
    length: usize,
    received: usize,
}

impl UnaryChannel {
    /// Connects. At most `limit` calls will be in flight.
    pub(crate) fn open(api: Api, socket: Socket, limit: usize) -> Self {
        assert!(limit <= SLOTS / 2, "the limit must leave spare slots");
        let connection = Connection::open(socket, api.path());
        let calls = Calls { slots: vec![Slot::default(); SLOTS], in_flight: 0 };
        UnaryChannel { connection, api, limit, calls }
    }

    fn call(&mut self, run: &mut Run, request: Request) {
        let stream = match self.api.kind() {
            Kind::Put => self.connection.call(|out| messages::unary_put(out, run.values, request)),
            Kind::Read => self.connection.call(|out| messages::unary_read(out, request)),
        };
        *self.calls.slot(stream) = Slot { stream, sent_at: run.now(), length: 0, received: 0 };
        self.calls.in_flight += 1;
    }
}

impl Channel for UnaryChannel {
    fn connection(&self) -> &Connection {
        &self.connection
    }

    fn receive(&mut self, run: &mut Run) -> io::Result<()> {
        let UnaryChannel { connection, api, calls, .. } = self;
        connection.receive(|event| calls.process(*api, run, event))
    }

    fn send(&mut self, run: &mut Run) -> io::Result<()> {
        let limit = self.limit.min(self.connection.streams_max() as usize);
        while self.calls.in_flight < limit
            && self.connection.can_call(UNARY_PUT_BYTES)
            && self.calls.slot(self.connection.next_stream()).stream == 0
            && let Some(request) = run.next()
        {
            self.call(run, request);
        }
        self.connection.flush()
    }

    fn is_done(&self) -> bool {
        self.calls.in_flight == 0
    }
}

impl Calls {
    fn slot(&mut self, stream: u32) -> &mut Slot {
        &mut self.slots[(stream / 2) as usize % SLOTS]
    }

    fn process(&mut self, api: Api, run: &mut Run, event: Event<'_>) -> io::Result<()> {
        let (stream, end) = match event {
            Event::Data { stream, end, .. } | Event::Headers { stream, end } => (stream, end),
            Event::Reset { stream, code } => {
                return Err(failed(api, format!("the server reset call {stream} with code {code}")));
            }
        };
        let slot = self.slot(stream);
        if slot.stream != stream {
            return Err(failed(api, format!("a response to call {stream}, which is not in flight")));
        }
        if let Event::Data { bytes, .. } = event {
            if slot.received == 0 {
                let Some(&[0, a, b, c, d]) = bytes.first_chunk::<MESSAGE_HEADER>() else {
                    return Err(failed(api, "a response is compressed or has a fragmented header".to_owned()));
                };
                slot.length = MESSAGE_HEADER + u32::from_be_bytes([a, b, c, d]) as usize;
                if api.kind() == Kind::Read && bytes.len() == slot.length && run.is_checked() {
                    run.check(api, &bytes[MESSAGE_HEADER..])?;
                }
            }
            slot.received += bytes.len();
        }
        if end {
            // A failed call ends without a message.
            if slot.length == 0 || slot.received != slot.length {
                return Err(failed(api, "a call failed; see the server's log".to_owned()));
            }
            slot.stream = 0;
            let sent_at = slot.sent_at;
            self.in_flight -= 1;
            run.completed(sent_at);
        }
        Ok(())
    }
}

fn failed(api: Api, what: String) -> io::Error {
    io::Error::other(format!("{}: {what}", api.path()))
}
