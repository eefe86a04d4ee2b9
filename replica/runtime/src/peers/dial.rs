//! Outgoing peer streams. One task per address keeps a stream open and reconnects with backoff. The task ends if the
//! address turns out to be this replica's own or cannot belong to a member any more.
//!
//! Addresses come from resolving `--peers`, from the Hellos of incoming streams and from [`hints`].

use std::error::Error as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lockstep_replica_net::transport::{CertificateLease, LeaseState, Link};
use lockstep_types::{Slot, causes};
use lockstep_wire::{limits, v1};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::core::{Control, PeerProcess};
use crate::peers::dns::{self, Listed};
use crate::peers::hello_limit::HELLO_BYTES_MAX;
use crate::peers::send_queue::Drain;
use crate::peers::serve::Receiver;
use crate::peers::{HelloError, Peers, Remote, convert, epochs, express, hints};
use crate::process::Process;

/// The initial delay between connection attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// The maximum delay between connection attempts.
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// A stream that lasted this long is redialled without delay, before the peer concludes that this replica failed.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// The timeout for the peer's Hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause for an address whose replica is already connected through another address.
const DUPLICATE_PAUSE: Duration = Duration::from_secs(5);
/// The time for which a hint is tried. It outlasts the usual DNS caches.
const HINT_LIFETIME: Duration = Duration::from_secs(35);
/// The pause after a failed attempt to replace a stream whose certificates are outdated.
const RENEW_PAUSE: Duration = Duration::from_millis(500);
/// The time for which a new stream waits until the peer has read the one that it replaces.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The length at which a peer's error message is truncated.
const ERROR_CHARS_MAX: usize = 1024;

/// Maintains streams to all addresses that the names in `--peers` resolve to, until the process stops.
pub(crate) fn dial_all(process: &Arc<Process>, peers: &Arc<Peers>) {
    for name in &process.args.peers {
        let process = Arc::clone(process);
        let peers = Arc::clone(peers);
        let name = name.clone();
        tokio::spawn(async move {
            let pause = || dns::pause(peers.all_connected());
            let dial = |address, listed| dial(&process, &peers, address, Source::Name(address, listed));
            tokio::select! {
                () = dns::follow(&name, dns::lookup, pause, dial) => {}
                () = process.stopped() => {}
            }
        });
    }
}

/// Maintains a stream to the address that a peer advertised. A member that joined later is not in `--peers`.
pub(crate) fn dial_back(process: &Arc<Process>, peers: &Arc<Peers>, address: &str) {
    if !address.is_empty() {
        dial(process, peers, address, Source::Advertised);
    }
}

/// Tries an address for a while, and maintains the stream if a member answers.
pub(super) fn dial_hint(process: &Arc<Process>, peers: &Arc<Peers>, address: SocketAddr) {
    dial(process, peers, address, Source::Hint { until: Instant::now() + HINT_LIFETIME });
}

/// The origin of an address.
enum Source {
    /// A name in `--peers` resolved to it.
    Name(SocketAddr, Listed),
    /// A member advertised it. [`Peers::advertisers_of`] returns the members that may still have it.
    Advertised,
    /// It is one of the [`hints`].
    Hint { until: Instant },
}

impl Source {
    /// Returns whether the address may still belong to a member.
    fn is_current(&self, peers: &Peers, address: &str) -> bool {
        match self {
            Source::Name(resolved, listed) => listed.borrow().contains(resolved),
            Source::Advertised => !peers.advertisers_of(address).is_empty(),
            Source::Hint { until } => Instant::now() < *until,
        }
    }

    /// Returns whether the address's replica is already connected through another address.
    fn is_duplicate(&self, peers: &Peers, address: &str) -> bool {
        match self {
            // Only a Hello can tell which replica has the address now.
            Source::Name(..) | Source::Hint { .. } => false,
            Source::Advertised => peers.advertisers_of(address).into_iter().all(|slot| peers.is_connected(slot)),
        }
    }
}

/// Starts the task for an address, unless one is already running.
fn dial(process: &Arc<Process>, peers: &Arc<Peers>, address: impl ToString, source: Source) {
    let address = address.to_string();
    if !peers.claim_address(&address) {
        return;
    }
    let process = Arc::clone(process);
    let peers = Arc::clone(peers);
    tokio::spawn(async move {
        tokio::select! {
            () = maintain(&process, &peers, &address, source) => {}
            () = process.stopped() => {}
        }
    });
}

/// The result of one connection attempt.
enum StreamEnd {
    /// The address is this replica's own.
    Myself,
    /// The stream was established and then broke.
    Lost(Status),
    /// The stream could not be established.
    Failed(Status),
    /// The replica is already connected through another address.
    Duplicate(Slot),
}

/// Connects to an address repeatedly, for as long as it may belong to another member. The caller has claimed the
/// address.
async fn maintain(process: &Arc<Process>, peers: &Peers, address: &str, mut source: Source) {
    let mut pause = BACKOFF_MIN;
    let mut last_error = String::new();
    let mut was_rollback_reported = false;
    let is_trusted = peers.admission.trusts_peers();
    while !peers.has_lost_key() {
        if !source.is_current(peers, address) {
            tracing::info!(%address, "stopped dialling an obsolete peer address");
            peers.release_address(address);
            // A member may have advertised the address just before the release, and so started no task of its own.
            if !source.is_current(peers, address) || !peers.claim_address(address) {
                return;
            }
        }
        // Use only one address per replica, because two streams would compete for its send queue.
        if source.is_duplicate(peers, address) {
            sleep(BACKOFF_MAX).await;
            continue;
        }

        let dialled_at = Instant::now();
        let ended = stream(process, peers, address).await;

        // `DataLoss` means that the peer detected a rollback of this replica. Retiring is irreversible, and one flipped
        // bit can turn another code into this one, so require it twice in a row. A Byzantine peer may be lying.
        let is_data_loss = matches!(&ended, StreamEnd::Failed(status) if status.code() == Code::DataLoss);
        let is_rollback_reported = is_trusted && is_data_loss;
        let is_rollback_confirmed = was_rollback_reported && is_rollback_reported;
        was_rollback_reported = is_rollback_reported;

        // A hint that has led to a member gets a new lifetime, but only in the crash model. A faulty member could keep
        // any number of hints alive by closing each stream.
        if is_trusted
            && matches!(ended, StreamEnd::Lost(_))
            && let Source::Hint { until } = &mut source
        {
            *until = Instant::now() + HINT_LIFETIME;
        }

        match ended {
            // A DNS cache may still resolve a member's name to the IP address that this replica has taken over.
            StreamEnd::Myself if matches!(source, Source::Advertised) => {}
            // A faulty replica can relay the connection back, and its address may pass to a correct one later.
            StreamEnd::Myself if !is_trusted => sleep(DUPLICATE_PAUSE).await,
            // The address stays claimed, so it is never dialled again.
            StreamEnd::Myself => return,
            StreamEnd::Duplicate(_) if matches!(source, Source::Hint { .. }) => {
                peers.release_address(address);
                return;
            }
            StreamEnd::Duplicate(slot) => {
                // Retry after a while, because the address may have moved to another replica.
                let _ = timeout(DUPLICATE_PAUSE, peers.until_disconnected(slot)).await;
                pause = BACKOFF_MIN;
            }
            StreamEnd::Lost(status) => {
                tracing::info!(%address, error = %describe(&status), "peer stream lost");
                last_error.clear();
                if dialled_at.elapsed() >= STABLE_AFTER {
                    pause = BACKOFF_MIN;
                    continue;
                }
            }
            StreamEnd::Failed(status) => {
                let text = describe(&status);
                if is_rollback_confirmed {
                    process.retire(text);
                    return;
                }
                if let Some(running) = process.running()
                    && peers.is_dismissal(&status)
                {
                    // The core loop may have stopped already.
                    let _ = running.core.control.send(Control::Dismissed);
                }
                // A refusal needs an operator's attention; a peer that is not up yet does not. Log each error once.
                if text != last_error {
                    match status.code() {
                        Code::FailedPrecondition | Code::InvalidArgument | Code::Unimplemented => {
                            tracing::warn!(%address, error = %text, "peer stream refused");
                        }
                        _ => tracing::info!(%address, error = %text, "peer is not reachable yet"),
                    }
                    last_error = text;
                }
            }
        }
        sleep(pause).await;
        pause = (pause * 2).min(BACKOFF_MAX);
    }
}

/// Opens a stream and sends messages until it ends.
///
/// A stream with outdated certificates is replaced before it is closed. The peer thus sees no disconnect, which would
/// start an election, and no message is lost.
async fn stream(process: &Arc<Process>, peers: &Peers, address: &str) -> StreamEnd {
    let mut opened = match open(process, peers, address).await {
        Ok(opened) => opened,
        Err(status) => return StreamEnd::Failed(status),
    };
    let Remote::Member(peer @ PeerProcess { slot, report, .. }) = opened.remote else { return StreamEnd::Myself };
    let send_queue = peers.send_queue(slot);
    let Some(drain) = send_queue.connect(report.boot) else { return StreamEnd::Duplicate(slot) };
    tracing::info!(peer = %slot, %address, "peer stream established");
    peers.record_reached(slot, address);
    opened.claim_express_lane();

    let receiver = Receiver::new(peer, process.running().expect("a stream is open"));
    loop {
        // Use the stream until it ends, or until one with the current certificates is ready to replace it.
        let renewed = async {
            CertificateLease::reached(opened.lease.as_ref(), LeaseState::Outdated).await;
            reopen(process, peers, address, peer).await
        };
        let next = tokio::select! {
            status = pump(&drain, &opened.frames, peers, &peer) => return StreamEnd::Lost(status),
            status = express::receive(&receiver, &mut opened.hellos) => return StreamEnd::Lost(status),
            next = renewed => next,
        };

        let Opened { frames: old_frames, hellos: mut old_hellos, .. } = std::mem::replace(&mut opened, next);
        // The peer ends the old stream after its last frame. Waiting for that keeps the messages in order.
        drop(old_frames);
        opened.claim_express_lane();
        tokio::select! {
            _ = timeout(SWITCH_TIMEOUT, express::receive(&receiver, &mut old_hellos)) => {}
            status = express::receive(&receiver, &mut opened.hellos) => return StreamEnd::Lost(status),
        }
        tracing::info!(peer = %slot, %address, "peer stream moved to the current certificates");
    }
}

/// Opens a second stream to a peer process. It retries, because the peer may not have its new certificates yet.
async fn reopen(process: &Arc<Process>, peers: &Peers, address: &str, peer: PeerProcess) -> Opened {
    loop {
        match open(process, peers, address).await {
            Ok(opened) if opened.remote == Remote::Member(peer) => return opened,
            // Another process has the address now, so the first stream is about to break.
            Ok(_) => {}
            Err(status) => tracing::debug!(%address, error = %describe(&status), "failed to replace a peer stream"),
        }
        sleep(RENEW_PAUSE).await;
    }
}

type Frames = mpsc::Sender<v1::PeerFrame>;
type Hellos = tonic::Streaming<v1::PeerHello>;

/// A stream on which the Hellos have been exchanged.
struct Opened {
    remote: Remote,
    frames: Frames,
    /// The responses after the peer's Hello, which carry its express messages.
    hellos: Hellos,
    /// Tells when the connection's certificates are outdated.
    lease: Option<CertificateLease>,
}

impl Opened {
    /// Makes the peer send its express messages on this stream. Any frame does that, but a large one would take long.
    fn claim_express_lane(&self) {
        // The peer has read the Hello, so this fails only if the stream has ended.
        let _ = self.frames.try_send(v1::PeerFrame::default());
    }
}

/// Opens a connection to a peer port. Returns the client and what the peer has proved.
pub(super) async fn connect(
    process: &Process,
    address: &str,
) -> Result<(v1::peer_client::PeerClient<Channel>, Link), Status> {
    let limit = process.args.peer_timeout();
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| Status::invalid_argument(format!("invalid address {address}: {error}")))?
        .connect_timeout(limit)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(limit)
        .keep_alive_timeout(limit)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(limits::CONNECTION_WINDOW_BYTES);
    // Each attempt resolves the name again, because a rescheduled pod has a new address.
    let (channel, link) = process.transport.connect(endpoint).await?;
    let client = v1::peer_client::PeerClient::new(channel)
        .max_decoding_message_size(HELLO_BYTES_MAX as usize)
        .max_encoding_message_size(limits::FRAME_BYTES_MAX);
    Ok((client, link))
}

/// Connects to an address, exchanges the Hellos, and checks that of the peer.
async fn open(process: &Arc<Process>, peers: &Peers, address: &str) -> Result<Opened, Status> {
    let running = process.running().ok_or_else(|| Status::unavailable("this replica is starting"))?;
    let (mut client, Link { key, lease }) = connect(process, address).await?;
    epochs::sync(running, &mut client).await?;

    let (frames, stream) = mpsc::channel(1);
    let direct_address = hints::direct_address(&process.args, address).map(|own| own.to_string()).unwrap_or_default();
    let own_hello = v1::PeerHello { direct_address, ..peers.hello() };
    let first_frame = v1::PeerFrame { hello: Some(own_hello), messages: Vec::new() };
    frames.try_send(first_frame).expect("a new channel has capacity");
    let late = |_| Status::deadline_exceeded("timed out waiting for the peer's Hello");
    let exchange = async {
        let mut hellos = client.exchange(ReceiverStream::new(stream)).await?.into_inner();
        let hello = hellos
            .message()
            .await?
            .ok_or_else(|| Status::unavailable("the peer closed the stream before its Hello"))?;
        Ok::<_, Status>((hello, hellos))
    };
    let (hello, hellos) = timeout(HELLO_TIMEOUT, exchange).await.map_err(late)??;

    let remote = match peers.admit(&hello, key, &running.core).await {
        // The peer was rolled back, so this must not become `DataLoss` and retire this replica. The peer learns of it
        // when it connects.
        Err(error @ HelloError::RolledBack { .. }) => return Err(Status::failed_precondition(error.to_string())),
        admitted => admitted?,
    };
    if let Remote::Member(peer) = remote {
        hints::dial_listed_members(process, &running.peers, peer.slot, &hello.member_addresses);
    }
    Ok(Opened { remote, frames, hellos, lease })
}

/// Moves messages from the send queue to the stream until the stream ends or the peer fails its check. Returns the
/// reason. This function is cancel safe.
async fn pump(drain: &Drain<'_>, frames: &Frames, peers: &Peers, peer: &PeerProcess) -> Status {
    loop {
        // Reserve the room first. A cancellation during that wait would lose messages that were already taken.
        let room = frames.reserve().await;
        let messages = drain.next().await;
        let Some(messages) = messages else { return Status::aborted("replaced by a newer stream to the same replica") };
        if let Err(error) = peers.check_peer(peer) {
            return error.into();
        }
        let Ok(room) = room else { return Status::unavailable("the connection was closed") };
        let messages: Vec<_> = messages.into_iter().map(convert::encode).collect();
        peers.count_sent(peer.slot, &messages);
        room.send(v1::PeerFrame { hello: None, messages });
    }
}

/// Returns the innermost cause of an error. The transport's outer errors are too generic to be useful.
fn describe(status: &Status) -> String {
    let text = match status.source() {
        Some(source) => causes::innermost(source).to_string(),
        None => status.message().to_owned(),
    };
    // The peer chooses the message.
    text.chars().filter(|character| !character.is_control()).take(ERROR_CHARS_MAX).collect()
}
