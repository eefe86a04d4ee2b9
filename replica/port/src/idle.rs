//! Decides when to close a connection that sends no request.
//!
//! Many HTTP/1 clients fail the next request on a connection that the server has closed. Such a connection therefore
//! stays open while the replica has plenty. A request that has begun must still arrive in time.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use lockstep_replica_net::listen::Received;
use tokio::time::{Instant, Sleep, sleep};

/// The time for which a connection may be idle.
const IDLE_MAX: Duration = Duration::from_secs(7200);
/// The interval at which a connection that is beyond its grace period is judged.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The source of the timeouts of one connection.
#[derive(Clone)]
pub(crate) struct IdleTimer {
    pub received: Received,
    /// Returns whether other clients may soon need the connection's place.
    pub is_crowded: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl IdleTimer {
    /// Returns a future that completes when the connection must close, which is not before `grace` has passed.
    pub fn timeout(&self, grace: Duration) -> IdleTimeout {
        IdleTimeout {
            timer: self.clone(),
            since: Instant::now(),
            grace,
            check: Box::pin(sleep(grace.min(CHECK_INTERVAL))),
            received_before: self.received.bytes(),
            begun: None,
        }
    }
}

/// hyper's timer for the headers of each request. The first request has already begun, because its start has told the
/// protocol.
pub(crate) struct HeaderTimer {
    idle: IdleTimer,
    is_first: AtomicBool,
}

impl From<IdleTimer> for HeaderTimer {
    fn from(idle: IdleTimer) -> Self {
        HeaderTimer { idle, is_first: true.into() }
    }
}

impl hyper::rt::Timer for HeaderTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        let is_first = self.is_first.swap(false, Ordering::Relaxed);
        let begun = if is_first { Some(Instant::now()) } else { None };
        Box::pin(IdleTimeout { begun, ..self.idle.timeout(duration) })
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        self.sleep(deadline.saturating_duration_since(std::time::Instant::now()))
    }
}

/// The wait for one request.
pub(crate) struct IdleTimeout {
    timer: IdleTimer,
    since: Instant,
    grace: Duration,
    check: Pin<Box<Sleep>>,
    received_before: u64,
    /// The time of the first check that saw a part of the request.
    begun: Option<Instant>,
}

impl IdleTimeout {
    /// Notes whether the request has begun, and returns whether the connection must close.
    fn is_over(&mut self) -> bool {
        if self.timer.received.bytes() > self.received_before {
            self.begun.get_or_insert_with(Instant::now);
        }

        let idle = self.since.elapsed();
        if idle >= IDLE_MAX {
            return true;
        }
        let is_request_late = self.begun.is_some_and(|begun| begun.elapsed() >= self.grace);
        if is_request_late {
            return true;
        }
        idle >= self.grace && (self.timer.is_crowded)()
    }
}

impl Future for IdleTimeout {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.check.as_mut().poll(cx));
            if self.is_over() {
                return Poll::Ready(());
            }
            self.check.as_mut().reset(Instant::now() + CHECK_INTERVAL);
        }
    }
}

impl hyper::rt::Sleep for IdleTimeout {}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::StreamExt;
    use lockstep_replica_net::listen::{PermitPool, connections};
    use prometheus_client::metrics::counter::Counter;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const GRACE: Duration = Duration::from_secs(30);

    async fn seconds(timeout: IdleTimeout) -> u64 {
        let started = Instant::now();
        timeout.await;
        started.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_stays_until_others_need_its_place() {
        for (crowded_from, closed_at) in [(0, 30), (600, 600), (u64::MAX, IDLE_MAX.as_secs())] {
            let started = Instant::now();
            let is_crowded = Arc::new(move || started.elapsed().as_secs() >= crowded_from);
            let timer = IdleTimer { received: Received::default(), is_crowded };
            assert_eq!(seconds(timer.timeout(GRACE)).await, closed_at);
        }
    }

    #[tokio::test]
    async fn request_that_has_begun_must_arrive_in_time() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut connection =
            pin!(connections(listener, PermitPool::new(1, Counter::default()))).next().await.unwrap().unwrap();
        let timeout = IdleTimer { received: connection.received(), is_crowded: Arc::new(|| false) }.timeout(GRACE);
        client.write_all(b"G").await.unwrap();
        connection.read_u8().await.unwrap();
        tokio::time::pause();
        assert!((30..=35).contains(&seconds(timeout).await));
    }
}
