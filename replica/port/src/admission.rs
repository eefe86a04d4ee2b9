//! Which connections a port takes and keeps. Only these rules differ between the ports of a replica and a gateway.
//!
//! | Port | A new connection at the limit |
//! |---|---|
//! | A replica's client port | Gets a spare permit, for admin calls and health checks |
//! | A replica's web port | Is closed |
//! | A gateway's client port | Displaces the oldest |
//! | A gateway's web port | Displaces the oldest that has made no request |
//!
//! A replica can refuse, because the client then tries another replica, and operators still get in. A gateway's clients
//! know no other address, so refusing would let one client's idle connections lock all others out. Anybody can reach a
//! web port, so a connection that is in use there never gives way to a new one.

use std::sync::Arc;
use std::time::Duration;

use lockstep_replica_ingress::backend::Backend;
use lockstep_replica_net::budget::Account;
use lockstep_replica_net::listen::{ConnectionPermit, PermitPool, WRITE_TIMEOUT};
use prometheus_client::metrics::counter::Counter;

use crate::{Audience, Router, Target};

impl Router {
    /// Returns the number of regular connections that the port may have.
    pub(crate) fn connections_max(&self) -> usize {
        let limit = self.capacity.connections.limit();
        match (&self.backend, self.audience) {
            // Both ports share the limit, and visitors must leave some of it to the service's own clients.
            (Backend::Replica(_), Audience::Web) => limit - limit / 4,
            _ => limit,
        }
    }

    /// Returns the permits whose connections a new one can displace.
    pub(crate) fn displaceable_permits(&self) -> PermitPool {
        match &self.backend {
            // `ConnectionLimit` has already counted the connections that come here.
            Backend::Replica(ingress) => PermitPool::new(ingress.limits.spare_connections, Counter::default()),
            Backend::Gateway(_) => self.capacity.connections.pool(),
        }
    }

    /// Returns the permit of a new connection, or `None` if the port closes it. The port has `open` others.
    pub(crate) async fn take_permit(
        &self,
        displaceable: &mut PermitPool,
        open: usize,
    ) -> Option<Arc<ConnectionPermit>> {
        let connections = &self.capacity.connections;
        match (&self.backend, self.audience) {
            (Backend::Replica(_), Audience::Clients) => match connections.admit() {
                Some(permit) => Some(permit),
                None => displaceable.take().await,
            },
            (Backend::Replica(ingress), Audience::Web) if open >= self.connections_max() => {
                ingress.metrics.refused_connections.inc();
                None
            }
            (Backend::Replica(_), Audience::Web) => connections.admit(),
            (Backend::Gateway(_), _) => displaceable.take().await,
        }
    }

    /// Returns whether to serve a request, and pins its connection's permit if the request earns that.
    #[inline]
    pub(crate) fn admit(&self, permit: &ConnectionPermit, target: Target) -> bool {
        match (&self.backend, self.audience) {
            (Backend::Replica(_), _) => target.is_for_operators() || self.capacity.connections.promote(permit),
            (Backend::Gateway(_), Audience::Clients) => true,
            (Backend::Gateway(_), Audience::Web) => {
                permit.pin();
                true
            }
        }
    }

    /// Returns whether other clients may soon need the place of an idle connection.
    pub(crate) fn is_crowded(&self) -> bool {
        // That port's limit does not follow the limit on open files, so a gateway can run out long before it is full.
        self.is_web_port_of_gateway() || self.capacity.connections.is_crowded()
    }

    /// Returns whether to close a connection on which a write has been blocked for some time.
    pub(crate) fn gives_up_writing(&self, account: &Account, waited: Duration) -> bool {
        // A gateway does not wait for a paused client, which may hold one of its few event streams.
        let is_gateway = self.backend.replica().is_none();
        if is_gateway && waited >= WRITE_TIMEOUT {
            return true;
        }
        self.capacity.gives_up_on(account, waited)
    }

    /// Returns whether the port speaks HTTP/2. On a gateway's web port, such a connection could keep its pinned permit
    /// by answering pings alone.
    pub(crate) fn speaks_http2(&self) -> bool {
        !self.is_web_port_of_gateway()
    }

    fn is_web_port_of_gateway(&self) -> bool {
        matches!((&self.backend, self.audience), (Backend::Gateway(_), Audience::Web))
    }
}
