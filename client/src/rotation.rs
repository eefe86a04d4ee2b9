//! Replica selection for calls that bypass the session. The candidates are the pool's connections, so they honour the
//! client's routes and belong to its service.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::net::SocketAddr;

use lockstep_session::Target;
use lockstep_tls::Certificates;
use lockstep_types::ServiceId;
use lockstep_wire::limits::SERVICE;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::deadline::ReplicaClock;
use crate::endpoint;

/// A connected replica.
#[derive(Clone, Debug)]
pub(crate) struct Replica {
    /// The address for error messages.
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    pub(crate) channel: Channel,
    /// The connection for long polls.
    pub(crate) polls: Channel,
    pub(crate) clock: ReplicaClock,
    /// The client's service, once it is known.
    pub(crate) service: Option<ServiceId>,
    /// The replica's connection in the pool, if the replica is believed to lead.
    pub(crate) leader: Option<Target>,
}

impl Replica {
    /// Returns a request that no other service accepts. A replica may join one after the client has connected, and a
    /// proxy may pass the request to another replica.
    pub(crate) fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        if let Some(service) = self.service
            && let Ok(service) = service.to_string().parse()
        {
            request.metadata_mut().insert(SERVICE, service);
        }
        request
    }

    /// Returns whether an error is the word of the client's service. Any other error comes from the transport, a proxy
    /// or another service, and its code says nothing about the request.
    pub(crate) fn has_sent(&self, status: &Status) -> bool {
        let is_from_transport = status.source().is_some();
        // A release that tells its time has all calls that bypass the session, so this code must come from a proxy.
        let lacks_route = status.code() == Code::Unimplemented && self.clock.is_told;
        let is_foreign = status.metadata().contains_key(SERVICE);
        !is_from_transport && endpoint::page_status(status).is_none() && !lacks_route && !is_foreign
    }
}

/// A snapshot of the pool.
#[derive(Debug)]
pub(crate) struct Replicas {
    /// The connected replicas. The leader is first, if it is known.
    pub(crate) connected: Vec<Replica>,
    pub(crate) tls: Option<Certificates>,
    /// The number of connection attempts after which TLS had failed with every replica.
    pub(crate) denied_attempts: u64,
    /// Each endpoint and its last response or error.
    pub(crate) tried: String,
}

/// Tries every connected replica once before it tries any of them again.
#[derive(Debug, Default)]
pub(crate) struct Rotation {
    /// The replicas that have had their turn in this round.
    used: BTreeSet<SocketAddr>,
    /// The last error of each replica, by its name.
    errors: BTreeMap<String, String>,
    /// The last value of [`Replicas::tried`].
    pool_status: String,
    /// The last value of [`Replicas::denied_attempts`].
    denied_attempts: Option<u64>,
    is_denied: bool,
}

impl Rotation {
    /// Returns the replica for the next attempt, or `None` if none is connected.
    pub(crate) fn next(&mut self, replicas: Replicas) -> Option<Replica> {
        self.pool_status = replicas.tried;
        let denied_before = self.denied_attempts.replace(replicas.denied_attempts);
        let has_new_denial = denied_before.is_some_and(|count| count < replicas.denied_attempts);
        self.is_denied = replicas.connected.is_empty() && has_new_denial;
        if self.is_denied {
            // The pool's status names the cause, and earlier errors would hide it.
            self.errors.clear();
        }

        let is_round_over = replicas.connected.iter().all(|replica| self.used.contains(&replica.address));
        if is_round_over {
            self.used.clear();
        }
        let replica = replicas.connected.into_iter().find(|replica| !self.used.contains(&replica.address))?;
        self.used.insert(replica.address);
        Some(replica)
    }

    /// Returns true if TLS failed with every replica between the last two calls of [`Self::next`].
    pub(crate) fn is_denied(&self) -> bool {
        self.is_denied
    }

    /// Records why an attempt failed.
    pub(crate) fn failed(&mut self, replica: &Replica, reason: String) {
        self.errors.insert(replica.name.clone(), reason);
    }

    /// Lists each replica with its last error.
    pub(crate) fn tried(&self) -> String {
        if self.errors.is_empty() {
            return self.pool_status.clone();
        }
        self.errors.iter().map(|(name, reason)| format!("{name} ({reason})")).collect::<Vec<_>>().join(", ")
    }
}
