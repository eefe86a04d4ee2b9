//! Four CometBFT validators, and a client of the line protocol that `tests/bench/go/cometbft` gives them.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use super::load::{Session, TIMEOUT};
use crate::BenchError;
use crate::process::Process;
use crate::rounds::io;
use crate::systems::BYZANTINE_MEMBERS;

/// The delay between two attempts to connect.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Running validators. Dropping them kills their processes.
pub(super) struct Validators {
    processes: Vec<Process>,
    client_ports: Vec<u16>,
}

impl Validators {
    /// Starts validators with empty data directories under `folder`. With `gossip`, their mempools share transactions.
    pub(super) fn start(program: &Path, gossip: bool, folder: &Path) -> Result<Self, BenchError> {
        let count = usize::from(BYZANTINE_MEMBERS);
        let mut client_ports = free_ports(2 * count).map_err(io)?;
        let peer_ports: Vec<String> = client_ports.drain(count..).map(|port| port.to_string()).collect();
        let start = |(index, port): (usize, &u16)| {
            let options = [
                format!("-dir={}", folder.join(format!("v{index}")).display()),
                format!("-index={index}"),
                format!("-peer-ports={}", peer_ports.join(",")),
                format!("-client-port={port}"),
                format!("-gossip={gossip}"),
            ];
            Process::start(&format!("validator {index}"), program, &options, &folder.join(format!("v{index}.log")))
        };
        let processes = client_ports.iter().enumerate().map(start).collect::<Result<_, _>>()?;
        Ok(Validators { processes, client_ports })
    }

    /// Connects to each validator. A validator opens its port when it is ready.
    pub(super) async fn connect(&mut self, interrupted: &AtomicBool) -> Result<Vec<Session>, BenchError> {
        let (began, mut sessions) = (Instant::now(), Vec::new());
        while let Some(&port) = self.client_ports.get(sessions.len()) {
            if interrupted.load(Ordering::Relaxed) {
                return Err(BenchError::Interrupted);
            }
            self.check()?;
            match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
                Ok(socket) => sessions.push(Session::CometBft(Connection::new(socket).map_err(io)?)),
                Err(_) if began.elapsed() < TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
                Err(error) => return Err(BenchError::Failed(format!("CometBFT did not become ready: {error}"))),
            }
        }
        Ok(sessions)
    }

    /// Fails if a validator has exited.
    pub(super) fn check(&mut self) -> Result<(), BenchError> {
        self.processes.iter_mut().try_for_each(Process::check)
    }

    /// Returns the total CPU time of all validators.
    pub(super) fn cpu(&self) -> Result<Duration, BenchError> {
        self.processes.iter().map(Process::cpu).sum()
    }
}

fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    // All listeners stay open until the end, so that the ports differ.
    let listeners = (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect::<io::Result<Vec<_>>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// A connection to one validator. Each key may have one call in flight.
#[derive(Clone)]
pub(super) struct Connection(mpsc::UnboundedSender<Call>);

struct Call {
    key: Vec<u8>,
    value: Option<Vec<u8>>,
    response: oneshot::Sender<Vec<u8>>,
}

impl Connection {
    fn new(socket: TcpStream) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        let (calls, receiver) = mpsc::unbounded_channel();
        // If the task fails, it drops its calls, and their callers report that.
        tokio::spawn(exchange(socket, receiver));
        Ok(Connection(calls))
    }

    /// Writes a value and waits for its commit. Without a value, reads the key.
    pub(super) async fn call(&self, key: Vec<u8>, value: Option<Vec<u8>>) -> Result<Vec<u8>, BenchError> {
        let closed = || BenchError::Failed("a validator closed its connection".to_owned());
        let (response, receiver) = oneshot::channel();
        self.0.send(Call { key, value, response }).map_err(|_| closed())?;
        receiver.await.map_err(|_| closed())
    }
}

/// Sends calls in batches and matches responses by key. It keeps reading while the socket is not writable, because the
/// validator takes no transactions while it writes responses.
async fn exchange(mut socket: TcpStream, mut calls: mpsc::UnboundedReceiver<Call>) -> io::Result<()> {
    let (reader, mut writer) = socket.split();
    let mut lines = BufReader::with_capacity(1 << 16, reader).split(b'\n');
    let (mut waiting, mut batch, mut unsent) = (HashMap::new(), Vec::new(), Vec::new());
    loop {
        tokio::select! {
            count = calls.recv_many(&mut batch, usize::MAX) => {
                if count == 0 {
                    return Ok(());
                }
                for Call { key, value, response } in batch.drain(..) {
                    unsent.extend_from_slice(&key);
                    if let Some(value) = value {
                        unsent.push(b'=');
                        unsent.extend_from_slice(&value);
                    }
                    unsent.push(b'\n');
                    waiting.insert(key, response);
                }
            }
            written = writer.write(&unsent), if !unsent.is_empty() => drop(unsent.drain(..written?)),
            line = lines.next_segment() => {
                let line = line?.ok_or(io::ErrorKind::UnexpectedEof)?;
                let at = line.iter().position(|byte| *byte == b'=').ok_or(io::ErrorKind::InvalidData)?;
                let response = waiting.remove(&line[..at]).ok_or(io::ErrorKind::InvalidData)?;
                // The caller is gone only when the measurement has failed.
                let _ = response.send(line[at + 1..].to_vec());
            }
        }
    }
}
