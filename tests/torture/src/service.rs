//! The kinds of service that a group can run, and the way in which clients reach one.

use std::net::SocketAddr;

use clap::ValueEnum;
use lockstep_client::Credentials;

/// A state machine and a fault model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Service {
    /// The key-value machine, called through the Rust library
    KeyValue,
    /// The etcd machine, called through etcd's gRPC API
    Etcd,
    /// A WebAssembly machine, called through HTTP and the Rust library
    Wasm,
    /// The same in the Byzantine model, with a gateway for HTTP
    Byzantine,
}

impl Service {
    pub(crate) fn replicas(self) -> usize {
        if self == Service::Byzantine { 4 } else { 3 }
    }

    /// Returns the machine's name in the genesis.
    pub(crate) fn machine(self) -> &'static str {
        match self {
            Service::KeyValue => "KeyValue",
            Service::Etcd => "Etcd",
            Service::Wasm | Service::Byzantine => "Wasm",
        }
    }

    pub(crate) fn has_guest(self) -> bool {
        matches!(self, Service::Wasm | Service::Byzantine)
    }
}

/// All that a client needs to reach a group's service.
#[derive(Clone)]
pub(crate) struct Endpoints {
    pub(crate) service: Service,
    pub(crate) replicas: Vec<SocketAddr>,
    pub(crate) gateway: Option<SocketAddr>,
    pub(crate) credentials: Option<Credentials>,
}

impl Endpoints {
    /// Returns a random address that takes unsigned requests.
    pub(crate) fn any(&self) -> SocketAddr {
        self.gateway.unwrap_or_else(|| self.replicas[rand::random_range(0..self.replicas.len())])
    }
}
