//! Concurrent unary calls on one connection, each on its own HTTP/2 stream.

use std::io;

use crate::api::Api;
use crate::framing::Input;
use crate::generator::{Channel, Run};
use crate::http2::{Connection, Event};
use crate::messages::{self, Kind};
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

#[derive(Clone, Default)]
struct Slot {
    /// The call's stream id, or 0 if the slot is free.
    stream: u32,
    key: u64,
    sent_at: u64,
    input: Input,
    is_answered: bool,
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
        let stream = self.connection.call(|out| match self.api.kind() {
            _ if self.api == Api::EtcdTxn => {
                messages::etcd_update(out, run.values, request, run.revisions().of(request.key));
            }
            Kind::Put => messages::unary_put(out, run.values, request),
            Kind::Read => messages::unary_read(out, run.values, request),
        });
        *self.calls.slot(stream) = Slot { stream, key: request.key, sent_at: run.now(), ..Slot::default() };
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
            && self.connection.can_call(messages::request_bytes_max(run.values))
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
            slot.input.feed(bytes, |message| {
                slot.is_answered = true;
                inspect(api, run, slot.key, message)
            })?;
        }
        if end {
            // A failed call ends without a message.
            if !slot.is_answered {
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

/// Records the outcome of a transaction, or verifies a sample of the reads.
fn inspect(api: Api, run: &Run, key: u64, response: &[u8]) -> io::Result<()> {
    if api == Api::EtcdTxn {
        let outcome = messages::etcd_updated(response);
        let (revision, succeeded) = outcome.ok_or_else(|| failed(api, "a response is malformed".to_owned()))?;
        run.revisions().record(key, revision, succeeded);
    } else if api.kind() == Kind::Read && run.is_checked() {
        run.check(api, response)?;
    }
    Ok(())
}

fn failed(api: Api, what: String) -> io::Error {
    io::Error::other(format!("{}: {what}", api.path()))
}
