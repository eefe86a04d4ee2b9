//! The gateway (`docs/guides/gateway.md`): the replica's front ends, connected to a client that signs and verifies.

use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use lockstep_client::Client;
use lockstep_replica_http::{FrontEnds, Web};
use lockstep_replica_ingress::backend::Backend;
use lockstep_replica_ingress::gateway;
use lockstep_types::{Genesis, MachineStatus};
use tokio::net::TcpListener;
use tokio::time::error::Elapsed;

/// Offers the plain gRPC calls and the HTTP API of a service with the Byzantine fault model.
#[derive(Debug)]
pub struct Gateway {
    backend: Arc<gateway::Gateway>,
    web: Option<(TcpListener, Arc<Web>)>,
}

impl Gateway {
    /// Returns a gateway that signs with the key of `client`, or `None` if the client has no credentials for a
    /// machine that this release knows.
    pub fn new(client: Client) -> Option<Self> {
        gateway::Gateway::new(client).map(|backend| Gateway { backend: Arc::new(backend), web: None })
    }

    /// Adds a port for users, guests and webhooks, with the settings in a file.
    ///
    /// # Errors
    /// The file is unreadable or invalid. The message names the cause.
    pub fn with_web(self, listener: TcpListener, config: PathBuf) -> Result<Self, String> {
        Ok(Gateway { web: Some((listener, Web::load(Some(config))?)), ..self })
    }

    /// Returns the genesis of the service.
    pub fn genesis(&self) -> &Genesis {
        self.backend.genesis()
    }

    /// Reads the status of the state machine.
    ///
    /// # Errors
    /// The service does not answer, or it does not accept the gateway's key. The message names the cause.
    pub async fn machine_status(&self) -> Result<MachineStatus, String> {
        self.backend.machine_status().await
    }

    /// Serves calls until `shutdown` completes and the calls in flight have ended.
    ///
    /// # Errors
    /// Some connections were still open after the timeout for the shutdown, and the gateway has closed them.
    pub fn serve(self, listener: TcpListener, shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<(), Elapsed>> {
        self.serve_ports(Some(listener), shutdown)
    }

    /// Serves the port of [`Self::with_web`], and no port for clients, until the future is dropped.
    pub fn serve_only_web(self) -> BoxFuture<'static, ()> {
        self.serve_ports(None, Box::pin(std::future::pending())).map(drop).boxed()
    }

    fn serve_ports(
        self,
        listener: Option<TcpListener>,
        shutdown: BoxFuture<'_, ()>,
    ) -> BoxFuture<'_, Result<(), Elapsed>> {
        let (web_listener, settings) = self.web.unzip();
        let grpc = || lockstep_replica_grpc::gateway_front_end(&self.backend);
        let FrontEnds { for_clients, for_web } =
            FrontEnds::new(Backend::Gateway(Arc::clone(&self.backend)), settings.unwrap_or_default());
        let web = web_listener.map(|listener| (grpc(), for_web, listener));
        let clients = listener.map(|listener| (grpc(), for_clients, listener));
        lockstep_replica_port::gateway::serve(self.backend, clients, web, shutdown)
    }
}
