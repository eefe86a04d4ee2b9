//! The gateway (`docs/guides/gateway.md`): the replica's front ends, connected to a client that signs and verifies.

use std::sync::Arc;

use futures::future::BoxFuture;
use lockstep_client::Client;
use lockstep_replica_ingress::backend::Backend;
use lockstep_replica_ingress::gateway;
use lockstep_types::{Genesis, MachineStatus};
use tokio::net::TcpListener;
use tonic::transport::Error;

/// Offers the plain gRPC calls and the HTTP API of a service with the Byzantine fault model.
#[derive(Clone, Debug)]
pub struct Gateway(Arc<gateway::Gateway>);

impl Gateway {
    /// Returns a gateway that signs with the key of `client`, or `None` if the client has no credentials for a
    /// machine that this release knows.
    pub fn new(client: Client) -> Option<Self> {
        gateway::Gateway::new(client).map(Arc::new).map(Gateway)
    }

    /// Returns the genesis of the service.
    pub fn genesis(&self) -> &Genesis {
        self.0.genesis()
    }

    /// Reads the status of the state machine.
    ///
    /// # Errors
    /// The service does not answer, or it does not accept the gateway's key. The message names the cause.
    pub async fn machine_status(&self) -> Result<MachineStatus, String> {
        self.0.machine_status().await
    }

    /// Serves calls until `shutdown` completes and the calls in flight have ended.
    ///
    /// # Errors
    /// The server fails.
    pub fn serve(self, listener: TcpListener, shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<(), Error>> {
        let grpc = lockstep_replica_grpc::gateway_routes(&self.0);
        let http = lockstep_replica_http::front_end(Backend::Gateway(Arc::clone(&self.0)));
        lockstep_replica_port::gateway::serve(self.0, grpc, http, listener, shutdown)
    }
}
