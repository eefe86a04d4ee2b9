//! The network between the replicas of a group: a TCP proxy on every link, with separate faults for each direction.
//!
//! Replicas know only the proxy addresses of their peers. Clients connect to replicas directly.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The number of bytes that are forwarded at a time.
const CHUNK: usize = 64 << 10;

/// The indexes of the sending and the receiving replica.
pub(crate) type Direction = (usize, usize);

/// The faults in one direction of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LinkFaults {
    /// Whether all data is held back, including the end of the stream. It arrives after the cut, as with TCP
    /// retransmission.
    pub(crate) cut: bool,
    /// The delay of each chunk.
    pub(crate) delay: Duration,
    /// Incrementing this resets all connections that carry this direction.
    pub(crate) resets: u64,
    /// Incrementing this corrupts the next chunk.
    pub(crate) garbled: u64,
    /// The kind of that corruption.
    pub(crate) garble: Garble,
}

/// A corruption of the byte stream, as a faulty middlebox can cause in spite of TCP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Garble {
    /// One bit is flipped.
    #[default]
    Flip,
    /// The end of the chunk is dropped. Half of the time the whole chunk is, which usually removes whole frames.
    Lose,
    /// The chunk is sent twice.
    Repeat,
}

impl Garble {
    fn apply(self, chunk: &mut Vec<u8>) {
        let at = rand::random_range(0..chunk.len());
        match self {
            Garble::Flip => chunk[at] ^= 1 << rand::random_range(0..8),
            Garble::Lose => chunk.truncate(if rand::random() { at } else { 0 }),
            Garble::Repeat => chunk.extend_from_within(..),
        }
    }
}

/// All links of a group. Dropping it stops the proxies.
pub(crate) struct Network {
    faults: BTreeMap<Direction, watch::Sender<LinkFaults>>,
    _links: JoinSet<()>,
}

impl Network {
    /// Starts a proxy for each ordered pair of replicas. `entrance` gives the address at which the first dials the
    /// second, and `exit` gives the address on which a replica listens. Must be called within a Tokio runtime.
    pub(crate) async fn start(
        replicas: usize,
        entrance: impl Fn(Direction) -> SocketAddr,
        exit: impl Fn(usize) -> SocketAddr,
    ) -> io::Result<Self> {
        let pairs = (0..replicas).flat_map(|from| (0..replicas).map(move |to| (from, to)));
        let directions: Vec<Direction> = pairs.filter(|(from, to)| from != to).collect();
        let faults: BTreeMap<_, _> =
            directions.iter().map(|direction| (*direction, watch::Sender::new(LinkFaults::default()))).collect();
        let mut links = JoinSet::new();
        for (from, to) in directions {
            let listener = TcpListener::bind(entrance((from, to))).await?;
            links.spawn(serve(listener, exit(to), faults[&(from, to)].subscribe(), faults[&(to, from)].subscribe()));
        }
        Ok(Network { faults, _links: links })
    }

    /// Changes the faults of the selected directions.
    pub(crate) fn change(&self, which: impl Fn(Direction) -> bool, change: impl Fn(&mut LinkFaults)) {
        for (_, faults) in self.faults.iter().filter(|(direction, _)| which(**direction)) {
            faults.send_modify(&change);
        }
    }

    /// Ends all cuts and delays.
    pub(crate) fn heal(&self) {
        self.change(|_| true, |faults| *faults = LinkFaults { cut: false, delay: Duration::ZERO, ..*faults });
    }
}

/// Accepts and proxies the connections of one link.
async fn serve(
    listener: TcpListener,
    exit: SocketAddr,
    outbound: watch::Receiver<LinkFaults>,
    inbound: watch::Receiver<LinkFaults>,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                // Ignore accept errors, such as an aborted connection or too many open files. The replica redials.
                if let Ok((stream, _)) = accepted {
                    connections.spawn(connect(stream, exit, outbound.clone(), inbound.clone()));
                }
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Proxies one connection until either end closes it or it is reset.
async fn connect(
    near: TcpStream,
    exit: SocketAddr,
    outbound: watch::Receiver<LinkFaults>,
    inbound: watch::Receiver<LinkFaults>,
) {
    // Faults that are injected from now on apply to this connection.
    let since = (*outbound.borrow(), *inbound.borrow());
    // If the target is not listening, close the dialler's connection.
    let Ok(far) = TcpStream::connect(exit).await else { return };
    let _ = (near.set_nodelay(true), far.set_nodelay(true));
    let ((near_reads, near_writes), (far_reads, far_writes)) = (near.into_split(), far.into_split());
    // Returning drops and closes both connections.
    let _ = tokio::select! {
        result = forward(near_reads, far_writes, outbound.clone(), since.0.garbled) => result,
        result = forward(far_reads, near_writes, inbound.clone(), since.1.garbled) => result,
        () = reset(outbound, since.0.resets) => Ok(()),
        () = reset(inbound, since.1.resets) => Ok(()),
    };
}

/// Forwards the bytes of one direction and applies its faults.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut faults: watch::Receiver<LinkFaults>,
    mut garbled: u64,
) -> io::Result<()> {
    let mut chunk = Vec::with_capacity(CHUNK);
    loop {
        chunk.clear();
        let length = from.read_buf(&mut chunk).await?;
        let Ok(now) = faults.wait_for(|faults| !faults.cut).await.map(|now| *now) else { return Ok(()) };
        if length == 0 {
            return Ok(());
        }
        if !now.delay.is_zero() {
            sleep(now.delay).await;
        }
        if garbled != now.garbled {
            garbled = now.garbled;
            now.garble.apply(&mut chunk);
        }
        to.write_all(&chunk).await?;
    }
}

/// Waits until a reset is requested.
async fn reset(mut faults: watch::Receiver<LinkFaults>, resets: u64) {
    // An error means that the network was dropped.
    let _ = faults.wait_for(|faults| faults.resets != resets).await;
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const LONG: Duration = Duration::from_secs(30);

    /// Returns a network and the two ends of a connection from replica 0 to replica 1.
    async fn link() -> (Network, TcpStream, TcpStream) {
        let free = || std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let listener = free();
        listener.set_nonblocking(true).expect("a socket");
        let listener = TcpListener::from_std(listener).expect("a runtime");
        let exit = listener.local_addr().expect("an address");
        let entrances = [free(), free()].map(|listener| listener.local_addr().expect("an address"));
        let network = Network::start(2, |(from, _)| entrances[from], |_| exit).await.expect("free ports");
        let near = TcpStream::connect(entrances[0]).await.expect("the proxy listens");
        let (far, _) = listener.accept().await.expect("the proxy connects");
        (network, near, far)
    }

    async fn received(stream: &mut TcpStream) -> [u8; 4] {
        let mut bytes = [0; 4];
        timeout(LONG, stream.read_exact(&mut bytes))
            .await
            .expect("the bytes arrive in time")
            .expect("the connection is open");
        bytes
    }

    #[tokio::test]
    async fn cut_holds_back_one_direction_until_healed() {
        let (network, mut near, mut far) = link().await;
        network.change(|direction| direction == (0, 1), |faults| faults.cut = true);
        near.write_all(b"held").await.expect("the write succeeds");
        far.write_all(b"back").await.expect("the write succeeds");
        assert_eq!(&received(&mut near).await, b"back");
        let mut byte = [0];
        let early = timeout(Duration::from_millis(50), far.read(&mut byte)).await;
        assert!(early.is_err(), "no bytes pass a cut");
        network.heal();
        assert_eq!(&received(&mut far).await, b"held");
    }

    #[tokio::test]
    async fn flip_changes_one_bit_of_one_chunk() {
        let (network, mut near, mut far) = link().await;
        near.write_all(&[0; 4]).await.expect("the write succeeds");
        assert_eq!(received(&mut far).await, [0; 4]);
        network.change(|direction| direction == (0, 1), |faults| faults.garbled += 1);
        near.write_all(&[0; 4]).await.expect("the write succeeds");
        let bits: u32 = received(&mut far).await.iter().map(|byte| byte.count_ones()).sum();
        assert_eq!(bits, 1);
        near.write_all(&[0; 4]).await.expect("the write succeeds");
        assert_eq!(received(&mut far).await, [0; 4]);
    }

    #[test]
    fn garble_repeats_or_truncates_a_chunk() {
        let mut chunk = b"abc".to_vec();
        Garble::Repeat.apply(&mut chunk);
        assert_eq!(chunk, b"abcabc");
        Garble::Lose.apply(&mut chunk);
        assert!(b"abcab".starts_with(&chunk), "{chunk:?}");
    }

    #[tokio::test]
    async fn reset_closes_the_connection_at_both_ends() {
        let (network, mut near, mut far) = link().await;
        network.change(|direction| direction == (1, 0), |faults| faults.resets += 1);
        for stream in [&mut near, &mut far] {
            let result = timeout(LONG, stream.read(&mut [0])).await.expect("the connection closes in time");
            assert!(matches!(result, Ok(0) | Err(_)));
        }
    }
}
