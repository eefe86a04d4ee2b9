//! Transport settings for connections to replicas, and descriptions of connection errors.

use std::time::Duration;

use lockstep_tls::Certificates;
use lockstep_types::causes;
use lockstep_wire::limits;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::dial::{self, HANDSHAKE_TIMEOUT};

/// The TCP connect timeout. It is short because packets to a vanished pod are dropped silently.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval of HTTP/2 keep-alive pings, and their timeout.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// The metadata entry of a refusal whose request has reached no log.
pub(crate) const NEVER_PROPOSED: &str = "lockstep-never-proposed";

/// Returns a channel to `address`, which connects on the first call and reconnects after a failure.
pub(crate) fn channel(address: &str, tls: Option<&Certificates>) -> Result<Channel, String> {
    let endpoint = endpoint(address)?;
    let Some(certificates) = tls.cloned() else { return Ok(endpoint.connect_lazy()) };
    let connector = tower::service_fn(move |uri| dial::connect(certificates.clone(), uri));
    Ok(endpoint.connect_timeout(setup_timeout(tls)).connect_with_connector_lazy(connector))
}

/// Opens a connection.
pub(crate) async fn connect(
    endpoint: Endpoint,
    tls: Option<&Certificates>,
) -> Result<Channel, tonic::transport::Error> {
    let Some(certificates) = tls.cloned() else { return endpoint.connect().await };
    let connector = tower::service_fn(move |uri| dial::connect(certificates.clone(), uri));
    endpoint.connect_timeout(setup_timeout(tls)).connect_with_connector(connector).await
}

/// Returns the timeout for all steps that open a connection.
pub(crate) fn setup_timeout(tls: Option<&Certificates>) -> Duration {
    let handshake = if tls.is_some() { HANDSHAKE_TIMEOUT } else { Duration::ZERO };
    2 * CONNECT_TIMEOUT + handshake
}

/// Validates `address` as `host:port` and returns its configured endpoint.
pub(crate) fn endpoint(address: &str) -> Result<Endpoint, String> {
    if address.starts_with("https://") {
        return Err("remove the scheme; a client uses TLS if it has certificates".to_owned());
    }
    if address.contains('/') {
        return Err("remove the scheme and any path".to_owned());
    }
    if let Some((_, port)) = address.rsplit_once(':') {
        let is_number = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
        let is_in_range = port.parse::<u16>().is_ok_and(|port| port > 0);
        if is_number && !is_in_range {
            return Err(format!(
                "port {port} is not in the range 1 to 65535; the default client port is {}",
                limits::CLIENT_PORT
            ));
        }
    }

    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| causes::describe(&error))?;
    if endpoint.uri().port().is_none() {
        return Err(format!("the port is missing; the default client port is {}", limits::CLIENT_PORT));
    }
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(limits::CONNECTION_WINDOW_BYTES)
        .tcp_nodelay(true))
}

/// Describes the innermost cause, which is the useful part of a connection error.
pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let text = causes::innermost(error).to_string();
    // The HTTP/2 library reports this when the server speaks another protocol, such as HTTP/1. The match affects only
    // the wording.
    if text.starts_with("connection error detected: ") { format!("{} ({text})", wrong_port_message()) } else { text }
}

/// Returns true if a replica refused a call with this status because it was made in plaintext.
///
/// A missing or wrong admin token has the same code, but its status lacks the metadata entry. Every release with TLS
/// sends that entry.
pub(crate) fn requires_tls(status: &Status) -> bool {
    status.code() == Code::Unauthenticated && status.metadata().contains_key(NEVER_PROPOSED)
}

/// Starts the message of a call for which [`requires_tls`] held. The released `AdminError::Refused` cannot keep the
/// metadata, and the replica's own words may change.
pub(crate) const MADE_IN_PLAINTEXT: &str = "the call was made in plaintext, but ";

/// Returns the HTTP status of a response that was not gRPC, such as a proxy's error page. The transport derives a gRPC
/// code from it, and keeps the number only in its message.
pub(crate) fn page_status(status: &Status) -> Option<u16> {
    let message = status.message();
    if message.starts_with("protocol error: missing grpc-status trailer") {
        return Some(200);
    }
    // The transport has two messages that name the status. In both, its three digits follow a fixed phrase.
    let after_phrase = match message.strip_prefix("grpc-status header missing, mapped from HTTP status code ") {
        Some(rest) => rest,
        None => {
            let protocol_error = message.strip_prefix("protocol error: ")?;
            let (_, rest) = protocol_error.split_once("response with status: ")?;
            rest
        }
    };
    after_phrase.get(..3)?.parse().ok()
}

/// Returns true if `status` comes from a server that does not know the call: a gRPC server with other services, or a
/// web server.
pub(crate) fn is_wrong_port(status: &Status) -> bool {
    page_status(status) == Some(404) || (status.code() == Code::Unimplemented && status.message().is_empty())
}

/// The message for an address that responds but is not a client port.
pub(crate) fn wrong_port_message() -> String {
    format!(
        "this is not a Lockstep client port (defaults: {} clients, {} peers, {} metrics)",
        limits::CLIENT_PORT,
        limits::PEER_PORT,
        limits::METRICS_PORT
    )
}
