//! TCP relays between the replicas, which can delay all that one replica sends.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

const BUFFER_BYTES: usize = 64 << 10;

/// The microseconds by which a replica's data is delayed.
type Delay = Arc<AtomicU64>;

/// One relay from each replica to each other one. Dropping it closes their ports.
pub(super) struct Relays {
    /// For each replica, the addresses at which it reaches the others.
    peers: Vec<Vec<SocketAddr>>,
    delays: Vec<Delay>,
    _listeners: JoinSet<()>,
}

impl Relays {
    /// Starts the relays for replicas with these peer addresses.
    pub fn start(runtime: &Runtime, replicas: &[SocketAddr]) -> io::Result<Self> {
        let delays: Vec<Delay> = replicas.iter().map(|_| Delay::default()).collect();
        let mut peers = vec![Vec::new(); replicas.len()];
        let mut listeners = JoinSet::new();
        for (caller, addresses) in peers.iter_mut().enumerate() {
            for (callee, target) in replicas.iter().enumerate().filter(|(callee, _)| *callee != caller) {
                let listener = runtime.block_on(TcpListener::bind((target.ip(), 0)))?;
                addresses.push(listener.local_addr()?);
                let relay = accept(listener, *target, Arc::clone(&delays[caller]), Arc::clone(&delays[callee]));
                listeners.spawn_on(relay, runtime.handle());
            }
        }
        Ok(Relays { peers, delays, _listeners: listeners })
    }

    pub fn peers(&self) -> &[Vec<SocketAddr>] {
        &self.peers
    }

    /// Delays all that the replica with this index sends from now on.
    pub fn delay(&self, replica: usize, delay: Duration) {
        self.delays[replica].store(delay.as_micros() as u64, Ordering::Relaxed);
    }
}

async fn accept(listener: TcpListener, target: SocketAddr, caller_delay: Delay, callee_delay: Delay) {
    while let Ok((caller, _)) = listener.accept().await {
        // The caller sees a closed connection while the replica is down, and tries again.
        let Ok(callee) = TcpStream::connect(target).await else { continue };
        if caller.set_nodelay(true).and(callee.set_nodelay(true)).is_err() {
            continue;
        }
        let (from_caller, to_caller) = caller.into_split();
        let (from_callee, to_callee) = callee.into_split();
        tokio::spawn(copy(from_caller, to_callee, Arc::clone(&caller_delay)));
        tokio::spawn(copy(from_callee, to_caller, Arc::clone(&callee_delay)));
    }
}

/// Copies one direction of a connection until it closes.
async fn copy(mut source: OwnedReadHalf, mut destination: OwnedWriteHalf, delay: Delay) {
    let (queue, mut queued) = mpsc::unbounded_channel();
    let receive = async move {
        let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
        while source.read_buf(&mut buffer).await.is_ok_and(|count| count > 0) {
            let due = Instant::now() + Duration::from_micros(delay.load(Ordering::Relaxed));
            if queue.send((due, buffer.split())).is_err() {
                break;
            }
            buffer.reserve(BUFFER_BYTES);
        }
    };
    let send = async move {
        while let Some((due, bytes)) = queued.recv().await {
            // Even a timer that has expired would add a millisecond.
            if due > Instant::now() {
                sleep_until(due).await;
            }
            if destination.write_all(&bytes).await.is_err() {
                break;
            }
        }
    };
    tokio::join!(receive, send);
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    #[test]
    fn relay_delays_what_a_replica_sends_and_passes_the_end_on() {
        let runtime = Runtime::new().unwrap();
        let replicas = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let relays = Relays::start(&runtime, &replicas.each_ref().map(|port| port.local_addr().unwrap())).unwrap();
        let delay = Duration::from_millis(50);
        relays.delay(0, delay);

        let sent = Instant::now();
        std::net::TcpStream::connect(relays.peers()[0][0]).unwrap().write_all(b"hello").unwrap();
        let mut received = String::new();
        replicas[1].accept().unwrap().0.read_to_string(&mut received).unwrap();
        assert_eq!(received, "hello");
        assert!(sent.elapsed() >= delay);
    }
}
