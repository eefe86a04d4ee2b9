//! Port forwarding from this machine to a service's replicas, through the API server.
//!
//! Each pod gets a local listener, and the addresses that replicas advertise are routed to those listeners. Every new
//! connection looks the pod up by name, so a client that reconnects after a pod was replaced reaches the new pod.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::client::UpgradeConnectionError;
use lockstep_client::Routes;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tracing::debug;

use super::access::{Access, causes};
use crate::CliError;
use crate::view::Row;

/// A replica's port for client and admin calls.
pub const CLIENT_PORT: u16 = 7400;
/// A replica's metrics port.
pub const METRICS_PORT: u16 = 7402;

/// Returns the client address that the operator configures a replica's pod to advertise.
pub fn advertised(service: &str, namespace: &str, pod: &str) -> String {
    format!("{pod}.{service}-peers.{namespace}.svc:{CLIENT_PORT}")
}

/// The error of the last connection to each pod, if it failed.
type LastErrors = Arc<Mutex<BTreeMap<String, ForwardError>>>;

/// The reason why a forwarded connection failed.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ForwardError {
    /// The user is not allowed to forward ports.
    Forbidden,
    /// Any other error.
    Other(String),
}

impl ForwardError {
    fn message(&self) -> String {
        match self {
            ForwardError::Forbidden => "you are not allowed to create pods/portforward in this namespace".to_owned(),
            ForwardError::Other(message) => message.clone(),
        }
    }
}

impl From<kube::Error> for ForwardError {
    fn from(error: kube::Error) -> Self {
        match &error {
            kube::Error::UpgradeConnection(UpgradeConnectionError::ProtocolSwitch(status)) => match status.as_u16() {
                401 | 403 => ForwardError::Forbidden,
                404 => ForwardError::Other("the pod does not exist".to_owned()),
                code => {
                    ForwardError::Other(format!("the API server returned status {code}; check that the pod is running"))
                }
            },
            // The API server relays this error from the kubelet.
            kube::Error::Api(status) if status.message.contains("pod not found") => {
                ForwardError::Other("the pod has terminated and is being replaced".to_owned())
            }
            kube::Error::Api(status) if status.message.contains("does not have a host assigned") => {
                ForwardError::Other("the pod is not scheduled yet".to_owned())
            }
            kube::Error::Api(status) => ForwardError::Other(status.message.clone()),
            error => ForwardError::Other(causes(error)),
        }
    }
}

/// Local listeners on 127.0.0.1 that forward to pods. Dropping the value closes them.
#[derive(Debug)]
pub struct Forwards {
    /// The addresses that the replicas advertise.
    pub endpoints: Vec<String>,
    /// The routes from those addresses to the listeners. They are exclusive, so cluster names are never resolved
    /// locally.
    pub routes: Routes,
    last_errors: LastErrors,
    // Dropping the set aborts the listeners.
    _listeners: JoinSet<()>,
}

impl Forwards {
    /// Opens a listener for each of the named pods.
    ///
    /// # Errors
    /// Fails if a local port cannot be bound.
    pub async fn open(access: &Access, service: &str, names: &[String]) -> Result<Self, CliError> {
        let pods: Api<Pod> = Api::namespaced(access.client.clone(), &access.namespace);
        let mut routes = Vec::new();
        let mut listeners = JoinSet::new();
        let last_errors = LastErrors::default();
        for pod in names {
            let (local_address, serving) = listen(pods.clone(), pod.clone(), last_errors.clone()).await?;
            listeners.spawn(serving);
            routes.push((advertised(service, &access.namespace, pod), local_address));
        }
        let endpoints = routes.iter().map(|(address, _)| address.clone()).collect();
        Ok(Forwards { endpoints, routes: Routes::new(routes).exclusive(), last_errors, _listeners: listeners })
    }

    /// Returns each pod whose last connection failed, with the reason.
    pub fn broken(&self) -> Vec<(String, String)> {
        let last_errors = self.last_errors.lock().expect("the lock is not poisoned");
        last_errors.iter().map(|(pod, error)| (pod.clone(), error.message())).collect()
    }

    /// Returns the error message if forwarding failed for lack of permission.
    pub fn refusal(&self) -> Option<String> {
        let last_errors = self.last_errors.lock().expect("the lock is not poisoned");
        last_errors.values().find(|error| **error == ForwardError::Forbidden).map(ForwardError::message)
    }

    /// Replaces the errors of unreachable replicas with the underlying forwarding errors.
    pub fn explained(&self, mut rows: Vec<Row>) -> Vec<Row> {
        let broken: BTreeMap<String, String> = self.broken().into_iter().collect();
        for row in &mut rows {
            let pod = row.address.split('.').next().unwrap_or_default();
            if let (Err(why), Some(reason)) = (&mut row.response, broken.get(pod)) {
                *why = format!("port forwarding failed: {reason}");
            }
        }
        rows
    }
}

/// Binds a local port for a pod. Returns its address, and the future that forwards its connections.
async fn listen(
    pods: Api<Pod>,
    pod: String,
    last_errors: LastErrors,
) -> Result<(SocketAddr, impl Future<Output = ()> + Send), CliError> {
    let failed = |error: std::io::Error| CliError::failed(format!("failed to listen on 127.0.0.1: {error}"));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failed)?;
    let local_address = listener.local_addr().map_err(failed)?;
    let serving = async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let pods = pods.clone();
            let pod = pod.clone();
            let last_errors = last_errors.clone();
            connections.spawn(async move {
                let result = forward_connection(stream, &pods, &pod).await;
                debug!(pod, ?result, "forwarded connection closed");
                let mut last_errors = last_errors.lock().expect("the lock is not poisoned");
                match result {
                    Ok(()) => last_errors.remove(&pod),
                    Err(reason) => last_errors.insert(pod, reason),
                };
            });
            // The set keeps finished tasks until they are joined.
            while connections.try_join_next().is_some() {}
        }
    };
    Ok((local_address, serving))
}

/// Forwards one connection to the pod that currently has this name.
async fn forward_connection(mut local: TcpStream, pods: &Api<Pod>, pod: &str) -> Result<(), ForwardError> {
    // The traffic is many small frames, so Nagle's algorithm would only add latency.
    let _ = local.set_nodelay(true);
    let mut forwarder = pods.portforward(pod, &[CLIENT_PORT]).await?;
    let mut remote = forwarder.take_stream(CLIENT_PORT).expect("the port was requested above");
    let remote_error = forwarder.take_error(CLIENT_PORT).expect("the port was requested above");
    let result = tokio::select! {
        // Either side may close at any time. The client reconnects.
        _ = copy_bidirectional(&mut local, &mut remote) => Ok(()),
        Some(reason) = remote_error => Err(ForwardError::Other(shorten(reason.trim()))),
    };
    forwarder.abort();
    result
}

/// Shortens a kubelet's verbose "connection refused" error. Other errors pass through.
fn shorten(reason: &str) -> String {
    if reason.contains("connection refused") {
        return "the replica is not running or not listening yet".to_owned();
    }
    reason.to_owned()
}

/// Sends an HTTP GET request to a pod's port and returns the response body, truncated to `bytes_max`. The caller
/// applies the timeout.
///
/// # Errors
/// Fails if the port cannot be forwarded, the exchange fails, or the status is not 200.
pub async fn page(access: &Access, pod: &str, port: u16, path: &str, bytes_max: usize) -> Result<Vec<u8>, String> {
    let pods: Api<Pod> = Api::namespaced(access.client.clone(), &access.namespace);
    let mut forwarder = pods.portforward(pod, &[port]).await.map_err(|error| ForwardError::from(error).message())?;
    let stream = forwarder.take_stream(port).expect("the port was requested above");
    let body = get_over(stream, pod, path, bytes_max).await;
    forwarder.abort();
    body
}

/// Performs one HTTP/1.1 GET request on an open stream.
async fn get_over<S>(stream: S, host: &str, path: &str, bytes_max: usize) -> Result<Vec<u8>, String>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let request = Request::get(path).header(header::HOST, host).header(header::CONNECTION, "close");
    let request = request.body(Empty::<Bytes>::new()).map_err(|error| causes(&error))?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| causes(&error))?;
    // Dropping the set aborts the connection, including when the caller's timeout cancels this future.
    let mut driver = JoinSet::new();
    driver.spawn(connection);

    let mut response = sender.send_request(request).await.map_err(|error| causes(&error))?;
    if response.status() != StatusCode::OK {
        return Err(format!("HTTP status {}", response.status()));
    }
    let mut body = Vec::new();
    while body.len() < bytes_max
        && let Some(frame) = response.frame().await
    {
        if let Some(data) = frame.map_err(|error| causes(&error))?.data_ref() {
            body.extend_from_slice(data);
        }
    }
    body.truncate(bytes_max);
    Ok(body)
}

#[cfg(test)]
mod tests {
    use kube::{Client, Config};
    use lockstep_client::Way;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

    use super::*;
    use crate::output::tools::Tools;

    /// Runs [`get_over`] against a server that sends `response` and then keeps the connection open.
    async fn get_from(response: &str, bytes_max: usize) -> Result<Vec<u8>, String> {
        let (client, server) = tokio::io::duplex(4096);
        let mut server = BufReader::new(server);
        let serve = async {
            let mut request = String::new();
            while !request.ends_with("\r\n\r\n") {
                assert_ne!(server.read_line(&mut request).await.expect("a request"), 0, "{request}");
            }
            assert!(
                request.starts_with("GET /metrics HTTP/1.1\r\n") && request.contains("host: kv-0\r\n"),
                "{request}"
            );
            server.write_all(response.as_bytes()).await.expect("the client is connected");
        };
        tokio::join!(get_over(client, "kv-0", "/metrics", bytes_max), serve).0
    }

    #[tokio::test]
    async fn get_decodes_a_chunked_body() {
        let response = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n";
        assert_eq!(get_from(response, 100).await, Ok(b"abc".to_vec()));
    }

    #[tokio::test]
    async fn get_stops_reading_at_the_size_limit() {
        let response = "HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\nabcdef";
        assert_eq!(get_from(response, 4).await, Ok(b"abcd".to_vec()));
    }

    #[tokio::test]
    async fn get_rejects_error_statuses_and_other_protocols() {
        let unavailable = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n";
        assert_eq!(get_from(unavailable, 100).await, Err("HTTP status 503 Service Unavailable".to_owned()));
        assert!(get_from("not HTTP\r\n\r\n", 100).await.is_err());
    }

    #[test]
    fn terminated_pod_is_reported_as_being_replaced() {
        let status =
            serde_json::json!({"status": "Failure", "code": 500, "message": "pod not found (\"kv-1_default\")"});
        let status: kube::core::Status = serde_json::from_value(status).expect("a status");
        assert_eq!(
            ForwardError::from(kube::Error::Api(status.into())).message(),
            "the pod has terminated and is being replaced"
        );
    }

    #[test]
    fn connection_refused_error_is_shortened() {
        let error = "error forwarding port 7400 to pod 1f, uid : failed to execute portforward in network namespace \
                     \"/var/run/netns/cni-1\": dial tcp4 127.0.0.1:7400: connect: connection refused";
        assert_eq!(shorten(error), "the replica is not running or not listening yet");
        assert_eq!(shorten("lost connection to pod"), "lost connection to pod");
    }

    #[tokio::test]
    async fn address_without_forward_has_no_route() {
        let config = Config::new("http://127.0.0.1:1".parse().expect("a URL"));
        let client = Client::try_from(config).expect("a client");
        let access = Access { client, namespace: "apps".to_owned(), tools: Tools::new(None, None) };
        let forwards = Forwards::open(&access, "kv", &["kv-0".to_owned()]).await.expect("a port");
        assert!(matches!(forwards.routes.way("kv-0.kv-peers.apps.svc:7400"), Way::Route(_)));
        assert_eq!(forwards.routes.way("kv-1.kv-peers.apps.svc:7400"), Way::Nowhere);
    }
}
