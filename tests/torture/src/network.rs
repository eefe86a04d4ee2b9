//! The network between the replicas of a group: a proxy on every link, and the weather in each direction. A replica dials the
//! others through it and is not told their own addresses. Clients reach the replicas without it.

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

/// Bytes that are passed on at a time.
const CHUNK: usize = 64 << 10;

/// From one replica to another, by their numbers.
pub(crate) type Direction = (usize, usize);

/// What happens to the bytes that one replica sends to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Weather {
    /// Nothing arrives, not even that a connection was closed. What was sent comes later, as TCP sends it again.
    pub(crate) cut: bool,
    /// Each chunk takes so long.
    pub(crate) delay: Duration,
    /// Connections that carry such bytes are reset whenever this changes.
    pub(crate) resets: u64,
    /// The next chunk is garbled whenever this changes.
    pub(crate) garbled: u64,
    /// How.
    pub(crate) garble: Garble,
}

/// What TCP promises not to do, and a box in between does all the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Garble {
    /// One bit is another one.
    #[default]
    Flip,
    /// From some byte on the chunk never comes; every other time all of it, and so most often whole frames.
    Lose,
    /// It comes twice.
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

/// All links of a group. Dropped, they are gone.
pub(crate) struct Network {
    weather: BTreeMap<Direction, watch::Sender<Weather>>,
    _links: JoinSet<()>,
}

impl Network {
    /// Links between so many replicas: `entrance` is where the first one of a direction dials the second, which listens at
    /// `exit`. Must be called within a Tokio runtime.
    pub(crate) async fn start(
        replicas: usize,
        entrance: impl Fn(Direction) -> SocketAddr,
        exit: impl Fn(usize) -> SocketAddr,
    ) -> io::Result<Self> {
        let pairs = (0..replicas).flat_map(|from| (0..replicas).map(move |to| (from, to)));
        let directions: Vec<Direction> = pairs.filter(|(from, to)| from != to).collect();
        let weather: BTreeMap<_, _> =
            directions.iter().map(|direction| (*direction, watch::Sender::new(Weather::default()))).collect();
        let mut links = JoinSet::new();
        for (from, to) in directions {
            let listener = TcpListener::bind(entrance((from, to))).await?;
            links.spawn(serve(listener, exit(to), weather[&(from, to)].subscribe(), weather[&(to, from)].subscribe()));
        }
        Ok(Network { weather, _links: links })
    }

    /// Changes the weather in some directions.
    pub(crate) fn change(&self, which: impl Fn(Direction) -> bool, change: impl Fn(&mut Weather)) {
        for (_, weather) in self.weather.iter().filter(|(direction, _)| which(**direction)) {
            weather.send_modify(&change);
        }
    }

    /// Ends all cuts and delays.
    pub(crate) fn heal(&self) {
        self.change(|_| true, |weather| *weather = Weather { cut: false, delay: Duration::ZERO, ..*weather });
    }
}

/// Takes connections of one link for ever.
async fn serve(
    listener: TcpListener,
    exit: SocketAddr,
    there: watch::Receiver<Weather>,
    back: watch::Receiver<Weather>,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                // One that is gone again, or too many open files: the caller tries again.
                if let Ok((stream, _)) = accepted {
                    connections.spawn(connect(stream, exit, there.clone(), back.clone()));
                }
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// One connection, until either end closes it or it is reset.
async fn connect(near: TcpStream, exit: SocketAddr, there: watch::Receiver<Weather>, back: watch::Receiver<Weather>) {
    // What changes from here on is meant for this connection too.
    let since = (*there.borrow(), *back.borrow());
    // Who does not listen now refuses: the caller's connection is closed.
    let Ok(far) = TcpStream::connect(exit).await else { return };
    let _ = (near.set_nodelay(true), far.set_nodelay(true));
    let ((near_reads, near_writes), (far_reads, far_writes)) = (near.into_split(), far.into_split());
    // Dropped, both connections are closed.
    let _ = tokio::select! {
        ended = pass(near_reads, far_writes, there.clone(), since.0.garbled) => ended,
        ended = pass(far_reads, near_writes, back.clone(), since.1.garbled) => ended,
        () = reset(there, since.0.resets) => Ok(()),
        () = reset(back, since.1.resets) => Ok(()),
    };
}

/// Passes bytes on, as the weather lets it.
async fn pass(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut weather: watch::Receiver<Weather>,
    mut garbled: u64,
) -> io::Result<()> {
    let mut chunk = Vec::with_capacity(CHUNK);
    loop {
        chunk.clear();
        let length = from.read_buf(&mut chunk).await?;
        let Ok(now) = weather.wait_for(|weather| !weather.cut).await.map(|now| *now) else { return Ok(()) };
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

/// Waits until connections are to be reset.
async fn reset(mut weather: watch::Receiver<Weather>, resets: u64) {
    // An error: the network is gone.
    let _ = weather.wait_for(|weather| weather.resets != resets).await;
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const LONG: Duration = Duration::from_secs(30);

    /// A link from replica 0 to replica 1: the network, what 0 has of a connection, and what 1 has.
    async fn link() -> (Network, TcpStream, TcpStream) {
        let free = || std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let listener = free();
        listener.set_nonblocking(true).expect("a socket");
        let listener = TcpListener::from_std(listener).expect("a runtime");
        let exit = listener.local_addr().expect("an address");
        let entrances = [free(), free()].map(|listener| listener.local_addr().expect("an address"));
        let network = Network::start(2, |(from, _)| entrances[from], |_| exit).await.expect("free ports");
        let near = TcpStream::connect(entrances[0]).await.expect("it listens");
        let (far, _) = listener.accept().await.expect("it is passed on");
        (network, near, far)
    }

    async fn received(stream: &mut TcpStream) -> [u8; 4] {
        let mut bytes = [0; 4];
        timeout(LONG, stream.read_exact(&mut bytes)).await.expect("they come").expect("it is open");
        bytes
    }

    #[tokio::test]
    async fn cut_direction_holds_bytes_back_until_it_is_healed_and_the_other_one_does_not() {
        let (network, mut near, mut far) = link().await;
        network.change(|direction| direction == (0, 1), |weather| weather.cut = true);
        near.write_all(b"held").await.expect("it is taken");
        far.write_all(b"back").await.expect("it is taken");
        assert_eq!(&received(&mut near).await, b"back");
        let mut byte = [0];
        let early = timeout(Duration::from_millis(50), far.read(&mut byte)).await;
        assert!(early.is_err(), "nothing comes through a cut");
        network.heal();
        assert_eq!(&received(&mut far).await, b"held");
    }

    #[tokio::test]
    async fn flip_changes_one_bit_of_one_chunk() {
        let (network, mut near, mut far) = link().await;
        near.write_all(&[0; 4]).await.expect("it is taken");
        assert_eq!(received(&mut far).await, [0; 4]);
        network.change(|direction| direction == (0, 1), |weather| weather.garbled += 1);
        near.write_all(&[0; 4]).await.expect("it is taken");
        let bits: u32 = received(&mut far).await.iter().map(|byte| byte.count_ones()).sum();
        assert_eq!(bits, 1);
        near.write_all(&[0; 4]).await.expect("it is taken");
        assert_eq!(received(&mut far).await, [0; 4]);
    }

    #[test]
    fn chunk_is_cut_short_or_comes_twice() {
        let mut chunk = b"abc".to_vec();
        Garble::Repeat.apply(&mut chunk);
        assert_eq!(chunk, b"abcabc");
        Garble::Lose.apply(&mut chunk);
        assert!(b"abcab".starts_with(&chunk), "{chunk:?}");
    }

    #[tokio::test]
    async fn reset_closes_the_connection_at_both_ends() {
        let (network, mut near, mut far) = link().await;
        network.change(|direction| direction == (1, 0), |weather| weather.resets += 1);
        for stream in [&mut near, &mut far] {
            let ended = timeout(LONG, stream.read(&mut [0])).await.expect("it is closed");
            assert!(matches!(ended, Ok(0) | Err(_)));
        }
    }
}
