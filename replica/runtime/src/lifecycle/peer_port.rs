//! The server on the peer port, and the start of the connections to the peers. Both run on the core thread.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use lockstep_replica_net::listen::{self, PermitPool};
use lockstep_wire::limits;
use lockstep_wire::v1::peer_server::PeerServer;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::transport::Server;

use crate::peers::{Arrivals, HelloLimit, PeerService, dial_all};
use crate::process::Process;

/// The concurrent calls on a connection to the peer port. A peer needs only one.
const CALLS_MAX: u32 = 8;

/// Starts the server, and connects to the peers once the engine has started.
pub(super) fn start(process: &Arc<Process>, listener: TcpListener, connections_max: usize) -> JoinHandle<()> {
    let dialling = Arc::clone(process);
    process.core_runtime.spawn(async move {
        let mut started = dialling.started.subscribe();
        tokio::select! {
            _ = started.wait_for(|started| *started) => {}
            () = dialling.stopped() => return,
        }
        if let Some(running) = dialling.running() {
            dial_all(&dialling, &running.peers);
        }
    });
    process.core_runtime.spawn(serve_peers(Arc::clone(process), listener, connections_max))
}

async fn serve_peers(process: Arc<Process>, listener: TcpListener, connections_max: usize) {
    let permits = PermitPool::new(connections_max, process.metrics.peer_refused.clone());
    let refused = process.metrics.peer_refused.clone();
    let connections = process.transport.incoming(listen::connections(listener, permits), refused);
    let peer = PeerServer::new(PeerService { process: Arc::clone(&process) })
        .max_decoding_message_size(limits::FRAME_BYTES_MAX)
        .max_encoding_message_size(limits::FRAME_BYTES_MAX);
    let served = Server::builder()
        .max_concurrent_streams(CALLS_MAX)
        .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(limits::CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(process.args.peer_timeout()))
        .http2_keepalive_timeout(Some(process.args.peer_timeout()))
        .serve_with_incoming_shutdown(PeerPort(peer), connections, process.stopped())
        .await;
    if let Err(error) = served {
        tracing::error!(%error, "peer server failed");
    }
}

/// The peer service, with a size limit on the first message, which arrives before the peer is identified.
#[derive(Clone)]
struct PeerPort(PeerServer<PeerService>);

impl Service<http::Request<Body>> for PeerPort {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.0.call(Arrivals::attach(request).map(HelloLimit::new))
    }
}
