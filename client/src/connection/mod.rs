//! A connection to one replica: it connects, checks the replica's service, then exchanges frames until the stream ends.

pub(crate) mod signed;

use std::net::SocketAddr;
use std::time::Duration;

use lockstep_session::Target;
use lockstep_session::signed::Response;
use lockstep_tls::Certificates;
use lockstep_types::{ServiceId, causes};
use lockstep_wire::v1::client_client::ClientClient;
use lockstep_wire::{WireError, convert, limits, v1};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::AbortHandle;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::deadline::{Reading, ReplicaClock};
use crate::dial::Denied;
use crate::endpoint;

/// The timeout of a `Locate` call.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(2);

/// An event that a connection or a name lookup reports to the driver.
#[derive(Debug)]
pub(crate) enum Event {
    /// The connection is established. The replica belongs to the expected service, or to none yet.
    Up { target: Target, link: Link, located: Located },
    /// A replica answered a `Locate` call.
    Located { target: Target, located: Located },
    /// A replica named the leader's address, which is empty if it knows no leader. It was asked because `silent` does
    /// not answer.
    Leader { address: String, silent: Target },
    /// A frame of responses arrived.
    Answers { target: Target, responses: Vec<v1::Response> },
    /// A replica of a Byzantine service responded. `status` describes a hint, and `permit` bounds the number of queued
    /// responses.
    Signed { target: Target, response: Response, status: Option<&'static str>, permit: Option<OwnedSemaphorePermit> },
    /// The connection ended or could not be established. This is its last event.
    Down { target: Target, cause: Cause },
    /// A name lookup finished.
    Resolved { name: String, addresses: Result<Vec<SocketAddr>, String> },
}

/// The reason why a connection ended or could not be established.
#[derive(Debug)]
pub(crate) struct Cause {
    pub(crate) reason: String,
    /// True if one end rejected the other's certificate, or only one end uses TLS.
    pub(crate) is_denial: bool,
}

impl Cause {
    /// Returns a cause that is not a denial.
    fn other(reason: String) -> Self {
        Cause { reason, is_denial: false }
    }

    /// Returns the cause of a failure to connect.
    fn of_transport(error: &(dyn std::error::Error + 'static)) -> Self {
        Cause { reason: endpoint::root_cause(error), is_denial: causes::innermost(error).is::<Denied>() }
    }

    /// Returns the cause of a failed call. A channel reconnects by itself, so a call can also fail in a handshake.
    fn of_status(status: &Status) -> Self {
        Cause { reason: describe_status(status), is_denial: causes::innermost(status).is::<Denied>() }
    }
}

/// An open connection.
#[derive(Debug)]
pub(crate) struct Link {
    outbound: Outbound,
    pub(crate) channel: Channel,
    /// A second connection for long polls, which opens on first use. They could take all streams of the first one.
    pub(crate) polls: Channel,
    pub(crate) clock: ReplicaClock,
}

/// The queue of a connection's stream.
#[derive(Debug)]
enum Outbound {
    Plain(mpsc::UnboundedSender<v1::ClientFrame>),
    Signed(mpsc::Sender<v1::SubmitRequest>),
}

/// The service, leader, voters and time that a replica reported.
#[derive(Clone, Debug, Default)]
pub(crate) struct Located {
    pub(crate) service: Option<ServiceId>,
    /// The leader's address. Empty if it is not known.
    pub(crate) leader: String,
    pub(crate) voters: Vec<String>,
    pub(crate) time: Option<Reading>,
}

impl Located {
    /// Returns the reason why the replica is of no use to a client of the `wanted` service, if it has another.
    pub(crate) fn mismatch(&self, wanted: Option<ServiceId>) -> Option<String> {
        let found = self.service?;
        let wanted = wanted?;
        if found == wanted {
            return None;
        }
        Some(format!("it serves service {found}, not {wanted}"))
    }
}

impl Link {
    fn new(outbound: Outbound, channel: Channel, polls: Channel, located: &Located) -> Self {
        Link { outbound, clock: ReplicaClock::new(channel.clone(), located.time), channel, polls }
    }

    /// Queues requests in as few frames as the size limits allow.
    pub(crate) fn send(&self, requests: Vec<v1::Request>) {
        let Outbound::Plain(frames) = &self.outbound else { return };
        let mut frame = v1::ClientFrame::default();
        let mut bytes = 0;
        for request in requests {
            let size = size(&request);
            let is_full =
                bytes + size > limits::FRAME_BYTES_TARGET || frame.requests.len() == limits::FRAME_REQUESTS_MAX;
            // A request above the target size gets a frame of its own.
            if is_full && !frame.requests.is_empty() {
                // If the channel is closed, the driver receives `Event::Down`.
                let _ = frames.send(std::mem::take(&mut frame));
                bytes = 0;
            }
            bytes += size;
            frame.requests.push(request);
        }
        let _ = frames.send(frame);
    }

    /// Starts a `Locate` call, whose result arrives as `event` unless the replica has joined another service.
    pub(crate) fn locate(
        &self,
        service: Option<ServiceId>,
        events: mpsc::UnboundedSender<Event>,
        event: impl FnOnce(Located) -> Event + Send + 'static,
    ) {
        let mut client = ClientClient::new(self.channel.clone());
        tokio::spawn(async move {
            if let Ok(located) = locate(&mut client).await
                && located.mismatch(service).is_none()
            {
                let _ = events.send(event(located));
            }
        });
    }
}

/// Estimates a request's encoded size.
fn size(request: &v1::Request) -> usize {
    let body = match &request.operation {
        Some(v1::request::Operation::Execute(execute)) => execute.body.len(),
        Some(v1::request::Operation::Plain(plain)) => plain.body.len(),
        Some(v1::request::Operation::Read(read)) => read.body.len(),
        Some(
            v1::request::Operation::OpenSession(_)
            | v1::request::Operation::CloseSession(_)
            | v1::request::Operation::Resolve(_),
        )
        | None => 0,
    };
    body + 80
}

/// Starts a connection. Its last event is [`Event::Down`], unless it is aborted.
pub(crate) fn start(
    target: Target,
    address: SocketAddr,
    tls: Option<Certificates>,
    service: Option<ServiceId>,
    is_signed: bool,
    events: mpsc::UnboundedSender<Event>,
) -> AbortHandle {
    let task = tokio::spawn(async move {
        let result = run(target, address, tls.as_ref(), service, is_signed, &events).await;
        let cause = result.err().unwrap_or_else(|| Cause::other("the replica closed the connection".to_owned()));
        let _ = events.send(Event::Down { target, cause });
    });
    task.abort_handle()
}

/// Connects, reports the connection as established, and passes on its responses until the stream ends.
async fn run(
    target: Target,
    address: SocketAddr,
    tls: Option<&Certificates>,
    service: Option<ServiceId>,
    is_signed: bool,
    events: &mpsc::UnboundedSender<Event>,
) -> Result<(), Cause> {
    let endpoint = endpoint::endpoint(&address.to_string()).map_err(Cause::other)?;
    // The transport's own timeout covers only the TCP connection, not the HTTP/2 handshake.
    let channel = match tokio::time::timeout(endpoint::setup_timeout(tls), endpoint::connect(endpoint, tls)).await {
        Ok(Ok(channel)) => channel,
        Ok(Err(error)) => return Err(Cause::of_transport(&error)),
        Err(_) => return Err(Cause::other("connection timed out".to_owned())),
    };

    let mut client = ClientClient::new(channel.clone())
        .max_decoding_message_size(limits::FRAME_BYTES_MAX)
        .max_encoding_message_size(limits::FRAME_BYTES_MAX);
    let located = locate(&mut client).await?;
    if let Some(mismatch) = located.mismatch(service) {
        return Err(Cause::other(mismatch));
    }

    let polls = endpoint::channel(&address.to_string(), tls).map_err(Cause::other)?;
    if is_signed {
        return signed::exchange(target, channel, polls, located, events).await;
    }

    let (frames, outbound) = mpsc::unbounded_channel();
    let link = Link::new(Outbound::Plain(frames), channel, polls, &located);
    let _ = events.send(Event::Up { target, link, located });

    let mut request = Request::new(UnboundedReceiverStream::new(outbound));
    request.metadata_mut().insert(limits::ACCEPT_FAILURES, MetadataValue::from_static("true"));
    let response = client.exchange(request).await;
    let mut inbound = response.map_err(|status| Cause::of_status(&status))?.into_inner();
    while let Some(frame) = inbound.message().await.map_err(|status| Cause::of_status(&status))? {
        let _ = events.send(Event::Answers { target, responses: frame.responses });
    }
    Ok(())
}

async fn locate(client: &mut ClientClient<Channel>) -> Result<Located, Cause> {
    let response = match tokio::time::timeout(LOCATE_TIMEOUT, client.locate(v1::LocateRequest {})).await {
        Ok(Ok(response)) => response,
        Ok(Err(status)) if endpoint::is_wrong_port(&status) => {
            return Err(Cause::other(endpoint::wrong_port_message()));
        }
        Ok(Err(status)) if endpoint::requires_tls(&status) => {
            return Err(Cause { reason: status.message().to_owned(), is_denial: true });
        }
        Ok(Err(status)) => return Err(Cause::of_status(&status)),
        Err(_) => return Err(Cause::other(format!("no answer within {LOCATE_TIMEOUT:?}"))),
    };
    located(response).map_err(|error| Cause::other(format!("invalid response: {error}")))
}

fn located(response: tonic::Response<v1::LocateResponse>) -> Result<Located, WireError> {
    let (metadata, response, _) = response.into_parts();
    Ok(Located {
        time: Some(Reading::of_locate(&metadata)),
        service: convert::service_id("service_id", &response.service_id)?,
        leader: convert::leader(response.leader)?.map(|leader| leader.address).unwrap_or_default(),
        voters: response.voters.into_iter().map(|voter| voter.address).filter(|address| !address.is_empty()).collect(),
    })
}

/// Describes a failed call by its root cause.
pub(crate) fn describe_status(status: &Status) -> String {
    match (std::error::Error::source(status), endpoint::page_status(status)) {
        (Some(cause), _) => endpoint::root_cause(cause),
        (None, Some(code)) => format!("a proxy or another server answered with HTTP status {code}"),
        (None, None) if status.message().is_empty() => format!("the call failed with the code {:?}", status.code()),
        (None, None) => status.message().to_owned(),
    }
}
