//! The load generator: a closed loop over all connections on one thread. It reads the clock once per batch of events.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lockstep_tls::Certificates;
use lockstep_types::ServiceId;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::time::{ClockId, clock_gettime};

use crate::BenchError;
use crate::api::Api;
use crate::http2::Connection;
use crate::socket::Socket;
use crate::stream::StreamChannel;
use crate::unary::UnaryChannel;
use crate::watch::FanOut;
use crate::workload::{Request, Revisions, Source, Values};

/// One read response in this many is decoded and verified.
const CHECK_EVERY: u64 = 64;
/// The run fails if no response arrives for this long.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The poll timeout, which bounds how long an interrupt goes unnoticed.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// A connection with requests in flight.
pub(crate) trait Channel {
    fn connection(&self) -> &Connection;
    /// Processes the responses that have arrived.
    fn receive(&mut self, run: &mut Run) -> io::Result<()>;
    /// Sends requests up to the in-flight limit, and shuts down once the run is over.
    fn send(&mut self, run: &mut Run) -> io::Result<()>;
    /// Returns true if nothing is in flight. Meaningful only once the run is over.
    fn is_done(&self) -> bool;
}

/// The state that all channels of a run share.
pub(crate) struct Run<'a> {
    pub(crate) values: &'a Values,
    source: Source,
    /// Present if there are watchers. A put then completes when all of them have its event.
    pub(crate) fan_out: Option<FanOut>,
    began: Instant,
    now: u64,
    /// True while new requests may be sent.
    sending: bool,
    /// True while responses count toward the measurement.
    measuring: bool,
    completed: u64,
    /// The latency in nanoseconds of each request that completed while measuring.
    latencies: Vec<u32>,
}

impl<'a> Run<'a> {
    pub(crate) fn new(values: &'a Values, source: Source, fan_out: Option<FanOut>) -> Self {
        let (latencies, began) = (Vec::with_capacity(1 << 22), Instant::now());
        Run { values, source, fan_out, began, now: 0, sending: true, measuring: false, completed: 0, latencies }
    }

    /// Returns the time of the current batch, in nanoseconds since the run began.
    pub(crate) fn now(&self) -> u64 {
        self.now
    }

    /// Returns the next request, unless the run is over or must wait for its watchers.
    pub(crate) fn next(&mut self) -> Option<Request> {
        if self.fan_out.as_ref().is_some_and(|fan_out| !fan_out.accepts_put()) {
            return None;
        }
        let request = if self.sending { self.source.next() } else { None };
        self.sending = request.is_some();
        if let Some(fan_out) = self.fan_out.as_mut().filter(|_| self.sending) {
            fan_out.put_sent(self.now);
        }
        request
    }

    pub(crate) fn revisions(&self) -> &Revisions {
        self.source.revisions()
    }

    pub(crate) fn is_over(&self) -> bool {
        !self.sending
    }

    /// Records the response to a request that was sent at `sent_at`.
    pub(crate) fn completed(&mut self, sent_at: u64) {
        if self.fan_out.is_none() {
            self.record(sent_at);
        }
    }

    /// Counts a request and its latency.
    pub(crate) fn record(&mut self, sent_at: u64) {
        self.completed += 1;
        if self.measuring {
            self.latencies.push(u32::try_from(self.now - sent_at).unwrap_or(u32::MAX));
        }
    }

    /// Returns true if the next response should be verified.
    pub(crate) fn is_checked(&self) -> bool {
        self.completed.is_multiple_of(CHECK_EVERY)
    }

    /// Verifies that a read returned a value that the generator wrote.
    pub(crate) fn check(&self, api: Api, answer: &[u8]) -> io::Result<()> {
        match api.value(answer).and_then(|value| self.values.number(&value)) {
            Some(_) => Ok(()),
            None => Err(io::Error::other(format!(
                "{}: a read returned a value that the generator did not write",
                api.path()
            ))),
        }
    }

    fn read_clock(&mut self) {
        self.now = u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX);
    }
}

/// The target and concurrency of a load.
#[derive(Clone, Debug)]
pub(crate) struct Load {
    pub(crate) api: Api,
    pub(crate) address: SocketAddr,
    /// The service's identity, which only Lockstep's streaming API needs.
    pub(crate) service: ServiceId,
    pub(crate) connections: usize,
    pub(crate) in_flight_each: usize,
}

/// The duration of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Span<'a> {
    /// Runs until the source is exhausted, and measures everything.
    All,
    /// Warms up, then measures for a fixed time.
    Timed { warm_up: Duration, measured: Duration },
    /// Another thread says when the measurement begins and when the run ends.
    Steered(&'a Steering),
}

impl Span<'_> {
    /// Returns whether the measurement has begun and whether it has ended, at this many nanoseconds into the run.
    fn at(self, now: u64) -> (bool, bool) {
        let now = Duration::from_nanos(now);
        match self {
            Span::All => (true, false),
            Span::Timed { warm_up, measured } => (now >= warm_up, now >= warm_up + measured),
            Span::Steered(steering) => {
                let has_ended = steering.has_ended();
                (has_ended || steering.has_begun(), has_ended)
            }
        }
    }
}

/// The signals of a [`Span::Steered`].
#[derive(Debug, Default)]
pub(crate) struct Steering {
    has_begun: AtomicBool,
    has_ended: AtomicBool,
}

impl Steering {
    pub(crate) fn begin(&self) {
        self.has_begun.store(true, Ordering::Relaxed);
    }

    pub(crate) fn end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::Relaxed)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }
}

/// The start or the end of the measured interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Edge {
    Begin,
    End,
}

/// The results of a run.
#[derive(Clone, Debug)]
pub(crate) struct Measured {
    /// The number of requests that completed during `elapsed`.
    pub(crate) completed: u64,
    pub(crate) elapsed: Duration,
    /// The generator's CPU time during `elapsed`.
    pub(crate) cpu: Duration,
    pub(crate) p50: Duration,
    pub(crate) p99: Duration,
}

/// Runs a load. `at_edge` is called when the measurement begins and when it ends.
pub(crate) fn run(
    load: &Load,
    span: Span,
    values: &Values,
    source: Source,
    interrupted: &AtomicBool,
    at_edge: &mut dyn FnMut(Edge) -> Result<(), BenchError>,
) -> Result<Measured, BenchError> {
    run_over(None, load, span, values, source, interrupted, at_edge)
}

/// Like [`run`], over TLS if there are certificates.
pub(crate) fn run_over(
    tls: Option<&Certificates>,
    load: &Load,
    span: Span,
    values: &Values,
    source: Source,
    interrupted: &AtomicBool,
    at_edge: &mut dyn FnMut(Edge) -> Result<(), BenchError>,
) -> Result<Measured, BenchError> {
    let channels = connect(load.address, tls, load.connections, |socket| channel(load, socket))?;
    drive(load.api, channels, Run::new(values, source, None), span, interrupted, at_edge)
}

/// Opens `count` connections, each with the channel that `open` returns.
pub(crate) fn connect(
    address: SocketAddr,
    tls: Option<&Certificates>,
    count: usize,
    open: impl Fn(Socket) -> Box<dyn Channel>,
) -> Result<Vec<Box<dyn Channel>>, BenchError> {
    let channels = (0..count).map(|_| Socket::connect(address, tls).map(&open)).collect::<io::Result<_>>();
    channels.map_err(|error| BenchError::Failed(format!("failed to connect to {address}: {error}")))
}

/// Runs the loop over open channels. `api` names the load in errors.
pub(crate) fn drive(
    api: Api,
    mut channels: Vec<Box<dyn Channel>>,
    mut run: Run,
    span: Span,
    interrupted: &AtomicBool,
    at_edge: &mut dyn FnMut(Edge) -> Result<(), BenchError>,
) -> Result<Measured, BenchError> {
    let failed = |error: io::Error| BenchError::Failed(error.to_string());
    // The elapsed time and the CPU time at each end of the measured interval.
    let (mut from, mut to) = (None, None);
    let mut progress = (0, 0);
    let mut ready = vec![true; channels.len()];
    loop {
        run.read_clock();
        if interrupted.load(Ordering::Relaxed) {
            return Err(BenchError::Interrupted);
        }
        let (has_begun, has_ended) = span.at(run.now);
        if from.is_none() && has_begun {
            at_edge(Edge::Begin)?;
            run.read_clock();
            from = Some((run.now, cpu()));
            run.measuring = true;
        }
        if has_ended {
            run.sending = false;
        }
        for (channel, ready) in channels.iter_mut().zip(&ready) {
            if *ready {
                channel.receive(&mut run).map_err(failed)?;
            }
            if *ready || run.is_over() || run.fan_out.is_some() {
                channel.send(&mut run).map_err(failed)?;
            }
        }
        let done = run.is_over() && channels.iter().all(|channel| channel.is_done());
        let ended = match span {
            Span::All => done,
            Span::Timed { .. } | Span::Steered(_) => run.is_over(),
        };
        if ended && to.is_none() {
            run.read_clock();
            to = Some((run.now, cpu()));
            run.measuring = false;
            at_edge(Edge::End)?;
        }
        if done {
            break;
        }
        if run.completed != progress.0 {
            progress = (run.completed, run.now);
        } else if run.now - progress.1 > TIMEOUT.as_nanos() as u64 {
            return Err(BenchError::Failed(format!("{}: no answer for {TIMEOUT:?}", api.path())));
        }
        wait(&channels, &mut ready)?;
    }
    let ((from, cpu_before), (to, cpu_after)) = from.zip(to).expect("a run that is over was measured");
    let mut latencies = run.latencies;
    if latencies.is_empty() {
        return Err(BenchError::Failed(format!("{}: nothing was answered while measuring", api.path())));
    }
    Ok(Measured {
        completed: latencies.len() as u64,
        elapsed: Duration::from_nanos(to - from),
        cpu: cpu_after.saturating_sub(cpu_before),
        p50: percentile(&mut latencies, 50),
        p99: percentile(&mut latencies, 99),
    })
}

fn channel(load: &Load, socket: Socket) -> Box<dyn Channel> {
    match load.api {
        Api::EtcdPut | Api::EtcdTxn | Api::EtcdRange | Api::UnaryPut | Api::UnaryGet => {
            Box::new(UnaryChannel::open(load.api, socket, load.in_flight_each))
        }
        Api::StreamPut | Api::StreamRead | Api::StreamCall => {
            Box::new(StreamChannel::open(load.api, load.service, socket, load.in_flight_each))
        }
    }
}

/// Waits until a connection is readable, or writable if it has pending output, and marks those in `ready`.
fn wait(channels: &[Box<dyn Channel>], ready: &mut [bool]) -> Result<(), BenchError> {
    let mut polled: Vec<PollFd> = channels
        .iter()
        .map(|channel| {
            let connection = channel.connection();
            let wanted = if connection.is_writing() { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
            PollFd::from_borrowed_fd(connection.socket(), wanted)
        })
        .collect();
    match poll(&mut polled, Some(&POLL_INTERVAL)) {
        Ok(_) | Err(rustix::io::Errno::INTR) => {}
        Err(error) => return Err(BenchError::Failed(format!("failed to wait for sockets: {error}"))),
    }
    for (ready, polled) in ready.iter_mut().zip(&polled) {
        *ready = !polled.revents().is_empty();
    }
    Ok(())
}

/// Returns this thread's CPU time.
pub(crate) fn cpu() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Returns a nearest-rank percentile.
pub(crate) fn percentile(latencies: &mut [u32], percent: usize) -> Duration {
    let (_, value, _) = latencies.select_nth_unstable(rank(latencies.len(), percent));
    Duration::from_nanos(u64::from(*value))
}

/// Returns the index of a nearest-rank percentile among `count` sorted values. `count` must be positive.
pub(crate) fn rank(count: usize, percent: usize) -> usize {
    (count * percent).div_ceil(100).max(1) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_uses_the_nearest_rank() {
        let mut values: Vec<u32> = (1..=100).rev().collect();
        assert_eq!(percentile(&mut values, 50), Duration::from_nanos(50));
        assert_eq!(percentile(&mut values, 99), Duration::from_nanos(99));
        assert_eq!(percentile(&mut [7], 99), Duration::from_nanos(7));
        assert_eq!(percentile(&mut [7, 9], 50), Duration::from_nanos(7));
    }
}
