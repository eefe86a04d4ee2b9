//! A load of puts whose events go to many watchers of etcd's API. A put is in flight until every watcher has its event.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;

use lockstep_etcd::pb;
use prost::Message as _;

use crate::BenchError;
use crate::api::Api;
use crate::etcd::key_range;
use crate::framing::Input;
use crate::generator::{self, Channel, Edge, Measured, Run, Span};
use crate::http2::{Connection, Event};
use crate::messages::{Field, take_field};
use crate::socket::Socket;
use crate::unary::UnaryChannel;
use crate::workload::{Source, Values};

/// The number of streams and of watchers on each. Both are the defaults of etcd's `benchmark watch`.
const STREAMS: usize = 10;
const WATCHERS_EACH: usize = 100;
pub(crate) const WATCHERS: usize = STREAMS * WATCHERS_EACH;
const PUTS_IN_FLIGHT: usize = 64;
const PATH: &str = "/etcdserverpb.Watch/Watch";

/// Runs the load. The result counts delivered events, and its latency ends at the last watcher.
pub(crate) fn run(
    address: SocketAddr,
    span: Span,
    values: &Values,
    source: Source,
    interrupted: &AtomicBool,
    at_edge: &mut dyn FnMut(Edge) -> Result<(), BenchError>,
) -> Result<Measured, BenchError> {
    let mut channels = generator::connect(address, None, STREAMS, |socket| Box::new(WatchChannel::open(socket)))?;
    // The writer comes last, so that it reacts to the deliveries of the same pass.
    let writer = |socket| Box::new(UnaryChannel::open(Api::EtcdPut, socket, PUTS_IN_FLIGHT)) as _;
    channels.extend(generator::connect(address, None, 1, writer)?);
    let run = Run::new(values, source, Some(FanOut::default()));
    let measured = generator::drive(Api::EtcdPut, channels, run, span, interrupted, at_edge)?;
    Ok(Measured { completed: measured.completed * WATCHERS as u64, ..measured })
}

/// The puts whose events have not reached all watchers.
#[derive(Default)]
pub(crate) struct FanOut {
    /// The number of watchers that the server has confirmed.
    created: usize,
    /// The number of events that all watchers have.
    delivered: usize,
    /// The send time of each later put, and the number of watchers that have the event at its position.
    pending: VecDeque<(u64, usize)>,
}

impl FanOut {
    pub(crate) fn accepts_put(&self) -> bool {
        self.created == WATCHERS && self.pending.len() < PUTS_IN_FLIGHT
    }

    pub(crate) fn put_sent(&mut self, now: u64) {
        self.pending.push_back((now, 0));
    }

    /// Counts a watcher's event at this position. Returns the put's send time if this watcher was the last.
    fn deliver(&mut self, position: usize) -> io::Result<Option<u64>> {
        let pending = self.pending.get_mut(position - self.delivered);
        let (sent_at, watchers) = pending.ok_or_else(|| failed("an event without a put".to_owned()))?;
        *watchers += 1;
        let sent_at = (*watchers == WATCHERS).then_some(*sent_at);
        if sent_at.is_some() {
            self.pending.pop_front();
            self.delivered += 1;
        }
        Ok(sent_at)
    }
}

/// A connection with one stream of watchers.
struct WatchChannel {
    connection: Connection,
    input: Input,
    watchers: Vec<Watcher>,
    is_drained: bool,
}

#[derive(Clone, Copy, Default)]
struct Watcher {
    /// The revision of the first event.
    start: i64,
    events: usize,
}

impl WatchChannel {
    fn open(socket: Socket) -> Self {
        let mut connection = Connection::open(socket, PATH);
        connection.open_stream();
        for watch_id in 1..=WATCHERS_EACH as i64 {
            let (key, range_end) = key_range();
            let create = pb::WatchCreateRequest { key, range_end, watch_id, ..Default::default() };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            connection.send(&pb::WatchRequest { request_union }.encode_to_vec());
        }
        let watchers = vec![Watcher::default(); WATCHERS_EACH];
        WatchChannel { connection, input: Input::default(), watchers, is_drained: false }
    }
}

impl Channel for WatchChannel {
    fn connection(&self) -> &Connection {
        &self.connection
    }

    fn receive(&mut self, run: &mut Run) -> io::Result<()> {
        let WatchChannel { connection, input, watchers, .. } = self;
        connection.receive(|event| match event {
            Event::Headers { end: false, .. } => Ok(()),
            Event::Data { bytes, end: false, .. } => input.feed(bytes, |response| process(watchers, run, response)),
            _ => Err(failed("the server ended the stream; see its log".to_owned())),
        })
    }

    fn send(&mut self, run: &mut Run) -> io::Result<()> {
        let FanOut { delivered, pending, .. } = fan_out(run);
        let puts = *delivered + pending.len();
        self.is_drained = run.is_over() && self.watchers.iter().all(|watcher| watcher.events == puts);
        self.connection.flush()
    }

    fn is_done(&self) -> bool {
        self.is_drained
    }
}

fn fan_out<'a>(run: &'a mut Run) -> &'a mut FanOut {
    run.fan_out.as_mut().expect("a run with watchers has a fan-out")
}

/// Processes a `WatchResponse`. It checks the revision of every event, and the value of a sample.
fn process(watchers: &mut [Watcher], run: &mut Run, response: &[u8]) -> io::Result<()> {
    let (mut rest, mut index, mut has_events) = (response, usize::MAX, false);
    while let Some(field) = take_field(&mut rest) {
        match field {
            (2, Field::Number(id)) => index = (id as usize).wrapping_sub(1),
            (11, Field::Bytes(event)) => {
                let watcher = watchers.get_mut(index).ok_or_else(|| failed("an unknown watch id".to_owned()))?;
                let (revision, value) = put_of(event).ok_or_else(|| failed("a malformed event".to_owned()))?;
                let expected = watcher.start + watcher.events as i64;
                if revision != expected {
                    return Err(failed(format!("a watcher got revision {revision} instead of {expected}")));
                }
                if index == watcher.events % WATCHERS_EACH && run.values.number(value).is_none() {
                    return Err(failed("an event has a value that the generator did not write".to_owned()));
                }
                if let Some(sent_at) = fan_out(run).deliver(watcher.events)? {
                    run.record(sent_at);
                }
                watcher.events += 1;
                has_events = true;
            }
            _ => {}
        }
    }
    if has_events {
        return Ok(());
    }
    match (pb::WatchResponse::decode(response).map_err(io::Error::other)?, watchers.get_mut(index)) {
        (pb::WatchResponse { created: true, canceled: false, header: Some(header), .. }, Some(watcher)) => {
            watcher.start = header.revision + 1;
            fan_out(run).created += 1;
            Ok(())
        }
        (other, _) => Err(failed(format!("unexpected response {other:?}"))),
    }
}

/// Returns the `mod_revision` and the value in the event of a put.
fn put_of(mut event: &[u8]) -> Option<(i64, &[u8])> {
    let (2, Field::Bytes(mut pair)) = take_field(&mut event)? else { return None };
    let mut revision = None;
    loop {
        match take_field(&mut pair)? {
            (3, Field::Number(number)) => revision = Some(number as i64),
            (5, Field::Bytes(value)) => return Some((revision?, value)),
            _ => {}
        }
    }
}

fn failed(what: String) -> io::Error {
    io::Error::other(format!("{PATH}: {what}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_duplicate_and_foreign_value_are_errors() {
        let values = Values::new();
        let outcome = |revisions: &[i64], value: Vec<u8>| {
            let mut run = Run::new(&values, Source::each(1), Some(FanOut::default()));
            (0..2).for_each(|now| fan_out(&mut run).put_sent(now));
            let pair = |mod_revision| pb::KeyValue { mod_revision, value: value.clone().into(), ..Default::default() };
            let events = revisions.iter().map(|it| pb::Event { kv: Some(pair(*it)), ..Default::default() }).collect();
            let response = pb::WatchResponse { watch_id: 1, events, ..Default::default() }.encode_to_vec();
            process(&mut [Watcher { start: 5, events: 0 }], &mut run, &response).is_ok()
        };
        assert!(outcome(&[5, 6], values.value(1)));
        for revisions in [&[5, 7][..], &[5, 5], &[5, 6, 7]] {
            assert!(!outcome(revisions, values.value(1)), "{revisions:?}");
        }
        assert!(!outcome(&[5], b"foreign".to_vec()));
    }

    #[test]
    fn put_completes_with_its_last_watcher() {
        let mut fan_out = FanOut::default();
        fan_out.put_sent(7);
        let outcomes: Vec<_> = (0..WATCHERS).map(|_| fan_out.deliver(0).expect("the put was sent")).collect();
        assert_eq!(outcomes.iter().position(Option::is_some), Some(WATCHERS - 1));
        assert_eq!((fan_out.delivered, fan_out.pending.len()), (1, 0));
    }
}
