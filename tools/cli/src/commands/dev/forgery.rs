//! The part of `--demo` in which a replica appears to forge a reply.
//!
//! A relay stands between the client and each replica. The first one through which the stored value passes alters it,
//! and keeps doing so. To the client, that is a replica that lies.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};

use lockstep_client::Routes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::console::print_line;
use super::fleet::{Fleet, StopReason};
use crate::CliError;

const KEY: &str = "demo/balance";
const TRUTH: &str = "balance=100";
/// It has the length of [`TRUTH`], so that the altered message stays well-formed.
const LIE: &str = "balance=999";

/// The index of the replica whose replies are altered.
type Liar = Arc<OnceLock<usize>>;

/// Reads a value while one replica's replies are altered.
///
/// # Errors
/// Fails if the client accepts the altered value, or gets none.
pub async fn run(fleet: &mut Fleet) -> Result<(), StopReason> {
    if fleet.tls.is_some() {
        print_line!("skipping the forged reply: a relay cannot alter a TLS connection; remove spec.tls to see it");
        return Ok(());
    }
    let writer = fleet.client(Routes::default())?;
    fleet.supervise_until(writer.kv().put(KEY, TRUTH)).await?.map_err(CliError::from)?;

    let liar = Liar::default();
    let mut relays = JoinSet::new();
    let mut routes = Vec::new();
    for index in 0..fleet.len() {
        let failed = |error| CliError::Failed(format!("failed to start a relay: {error}"));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failed)?;
        let replica = fleet.ports().client(index);
        routes.push((replica.to_string(), listener.local_addr().map_err(failed)?));
        relays.spawn(serve(listener, replica, index, Arc::clone(&liar)));
    }
    let reader = fleet.client(Routes::new(routes).exclusive())?;
    let found = fleet.supervise_until(reader.kv().get(KEY)).await?.map_err(CliError::from)?;
    let has_read_truth = found.is_some_and(|found| found.value == TRUTH);
    match (liar.get(), has_read_truth) {
        (Some(index), true) => {
            print_line!("{} replied {LIE} instead of {TRUTH} (a relay altered its reply)", fleet.name(*index));
            print_line!("caught: the client rejected the receipt, and read {TRUTH} from another replica");
            Ok(())
        }
        (Some(_), false) => Err(CliError::failed("the client accepted an altered reply").into()),
        (None, _) => Err(CliError::failed("no relay saw the value, so no reply was altered").into()),
    }
}

async fn serve(listener: TcpListener, replica: SocketAddr, index: usize, liar: Liar) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        connections.spawn(relay(client, replica, index, Arc::clone(&liar)));
    }
}

async fn relay(mut client: TcpStream, replica: SocketAddr, index: usize, liar: Liar) -> io::Result<()> {
    let mut replica = TcpStream::connect(replica).await?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_replica, mut to_replica) = replica.split();
    let replies = async {
        let mut buffer = vec![0; 64 << 10];
        while let length @ 1.. = from_replica.read(&mut buffer).await? {
            let position = buffer[..length].windows(TRUTH.len()).position(|window| window == TRUTH.as_bytes());
            if let Some(start) = position {
                // The first relay that sees the value becomes the liar.
                let liar_index = *liar.get_or_init(|| index);
                if liar_index == index {
                    buffer[start..start + LIE.len()].copy_from_slice(LIE.as_bytes());
                }
            }
            to_client.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    tokio::select! {
        copied = tokio::io::copy(&mut from_client, &mut to_replica) => copied.map(drop),
        result = replies => result,
    }
}
