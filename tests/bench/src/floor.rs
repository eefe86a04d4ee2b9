//! A lower bound on the latency of a replicated put on this machine.
//!
//! Three members do only what any such put requires. The client sends it to the leader, the leader sends it to both
//! followers, and each member writes and syncs it. The leader responds once it and one follower have finished. Each
//! member is one thread with blocking I/O, and has no queue, protocol or state.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// The number of puts, of which the median is reported.
const PUTS: u32 = 2000;
/// The size of a put message.
const MESSAGE: usize = 300;
/// The size of a synced write.
const BLOCK: usize = 4096;
/// The size of the file that is overwritten cyclically.
const FILE: usize = 64 * BLOCK;

/// Median latencies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Floor {
    put: Duration,
    /// The leader's own sync, concurrent with the followers' syncs.
    sync: Duration,
}

impl Floor {
    /// Measures the lower bound on the disk that holds `folder`.
    pub(crate) fn measure(folder: &Path) -> io::Result<Floor> {
        let (client, from_client) = connection()?;
        // Both followers acknowledge to one socket, so that the leader can wait for whichever is first.
        let acknowledged = UdpSocket::bind("127.0.0.1:0")?;
        acknowledged.set_read_timeout(Some(Duration::from_secs(10)))?;
        let mut followers = Vec::new();
        let mut members = Vec::new();
        for number in 1..3 {
            let (near, far) = connection()?;
            let log = Log::create(folder, number)?;
            let acknowledge = UdpSocket::bind("127.0.0.1:0")?;
            acknowledge.connect(acknowledged.local_addr()?)?;
            followers.push(near);
            members.push(thread::spawn(move || follow(far, acknowledge, log)));
        }
        let log = Log::create(folder, 0)?;
        // The socket must outlive the leader, because the slower follower still sends to it.
        let socket = acknowledged.try_clone()?;
        let leader = thread::spawn(move || lead(from_client, followers, socket, log));
        let put = run_client(client);
        let sync = leader.join().expect("the leader does not panic")?;
        for member in members {
            member.join().expect("a follower does not panic")?;
        }
        Ok(Floor { put: median(put?), sync: median(sync) })
    }

    /// Describes the result for the report.
    pub(crate) fn text(&self) -> String {
        format!(
            "Lower bound: a single put takes {} µs on three members that only forward, write and sync it. Of that, \
             {} µs are a synced 4 KiB write, concurrent with those of the other members.",
            self.put.as_micros(),
            self.sync.as_micros()
        )
    }
}

/// Runs the client, which sends one put at a time. Returns the latencies.
fn run_client(mut leader: TcpStream) -> io::Result<Vec<Duration>> {
    let mut message = [0; MESSAGE];
    (0..PUTS)
        .map(|_| {
            let began = Instant::now();
            leader.write_all(&message)?;
            leader.read_exact(&mut message[..1])?;
            Ok(began.elapsed())
        })
        .collect()
}

/// Runs the leader. Returns the durations of its syncs.
fn lead(
    mut client: TcpStream,
    mut followers: Vec<TcpStream>,
    acknowledged: UdpSocket,
    mut log: Log,
) -> io::Result<Vec<Duration>> {
    let mut message = [0; MESSAGE];
    let mut number = [0; 4];
    let mut syncs = Vec::with_capacity(PUTS as usize);
    for put in 0..PUTS {
        client.read_exact(&mut message)?;
        for follower in &mut followers {
            follower.write_all(&message)?;
        }
        let began = Instant::now();
        log.append()?;
        syncs.push(began.elapsed());
        // One follower completes the majority. Skip the slower follower's acknowledgements of earlier puts.
        loop {
            acknowledged.recv(&mut number)?;
            if number == put.to_le_bytes() {
                break;
            }
        }
        client.write_all(&message[..1])?;
    }
    Ok(syncs)
}

/// Runs a follower.
fn follow(mut leader: TcpStream, acknowledge: UdpSocket, mut log: Log) -> io::Result<()> {
    let mut message = [0; MESSAGE];
    for put in 0..PUTS {
        leader.read_exact(&mut message)?;
        log.append()?;
        acknowledge.send(&put.to_le_bytes())?;
    }
    Ok(())
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

fn connection() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    Ok((near, far))
}

/// A preallocated file that is overwritten block by block.
pub(crate) struct Log {
    file: File,
    next: usize,
}

impl Log {
    pub(crate) fn create(folder: &Path, number: usize) -> io::Result<Log> {
        let path = folder.join(format!("floor-{number}"));
        let mut file = OpenOptions::new().write(true).create_new(true).open(path)?;
        file.write_all(&[0; FILE])?;
        file.sync_all()?;
        Ok(Log { file, next: 0 })
    }

    pub(crate) fn append(&mut self) -> io::Result<()> {
        self.file.write_all_at(&[0x5a; BLOCK], self.next as u64)?;
        self.next = (self.next + BLOCK) % FILE;
        self.file.sync_data()
    }
}
