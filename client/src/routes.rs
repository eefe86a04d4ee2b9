//! How a client reaches replicas: address overrides and TLS. Replicas report each other by names that resolve only
//! inside their cluster. A client outside the cluster maps those names to local port-forwards.
//!
//! Certificates are part of a client's routes. Every connection already takes its routes, and the released
//! `ClientOptions` cannot gain a field.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lockstep_tls::Certificates;

/// The error for an address that exclusive routes do not cover.
pub(crate) const NO_ROUTE: &str = "no route to this replica from here; run the command again";

/// A map from replica addresses to the socket addresses at which this client reaches them.
///
/// Addresses without a route are resolved normally, unless the routes are [exclusive](Self::exclusive). The default is
/// empty, and uses plaintext. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routes {
    destinations: Arc<BTreeMap<String, SocketAddr>>,
    exclusive: bool,
    tls: Option<Certificates>,
    reminder: Reminder,
}

/// Reports certificates that [`ClientOptions::with_tls`](crate::ClientOptions::with_tls) has set and nothing has used.
///
/// The released options have only public fields, so they cannot remember TLS outside of their routes. An assignment to
/// that field shows only in the drop of its old value.
#[derive(Clone, Debug, Default)]
struct Reminder {
    is_used: Option<Arc<AtomicBool>>,
}

impl Drop for Reminder {
    fn drop(&mut self) {
        let Some(shared) = self.is_used.take() else { return };
        // Only the last clone gets the flag. Until then, another clone may still use the certificates.
        let Some(flag) = Arc::into_inner(shared) else { return };
        let is_used = flag.into_inner();
        if !is_used {
            tracing::error!(
                "TLS certificates were dropped unused; if `routes` was assigned after `with_tls`, the client uses \
                 plaintext; use `Client::builder`"
            );
        }
    }
}

impl PartialEq for Reminder {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Reminder {}

/// The routing decision for one address, as returned by [`Routes::way`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "released")]
pub enum Way {
    /// Connect to this socket address instead.
    Route(SocketAddr),
    /// Resolve the address and connect to it normally.
    Direct,
    /// Do not connect: the routes are exclusive and do not cover the address.
    Nowhere,
}

impl Routes {
    /// Creates routes from pairs of a replica's reported `host:port` and the socket address to connect to.
    pub fn new(routes: impl IntoIterator<Item = (String, SocketAddr)>) -> Self {
        Routes { destinations: Arc::new(routes.into_iter().collect()), ..Routes::default() }
    }

    /// Forbids connections to addresses that have no route. Outside the cluster, an internal name may resolve to an
    /// unrelated host, which must not receive requests or the admin token.
    #[must_use]
    pub fn exclusive(self) -> Self {
        Routes { exclusive: true, ..self }
    }

    /// Makes every connection use mutual TLS with these certificates. No connection falls back to plaintext.
    ///
    /// Certificates from a directory are read again for each new connection, so a rotation needs no restart.
    #[must_use]
    pub fn with_tls(self, certificates: Certificates) -> Self {
        Routes { tls: Some(certificates), ..self }
    }

    /// Returns the certificates, or `None` if connections use plaintext.
    pub fn tls(&self) -> Option<&Certificates> {
        if let Some(is_used) = &self.reminder.is_used {
            is_used.store(true, Ordering::Relaxed);
        }
        self.tls.as_ref()
    }

    /// Logs an error if these routes and their clones are dropped before anything has asked for their certificates.
    pub(crate) fn expecting_use(mut self) -> Self {
        self.reminder.is_used.get_or_insert_default();
        self
    }

    /// Returns the routing decision for `address`.
    pub fn way(&self, address: &str) -> Way {
        match (self.destinations.get(address), self.exclusive) {
            (Some(destination), _) => Way::Route(*destination),
            (None, true) => Way::Nowhere,
            (None, false) => Way::Direct,
        }
    }

    /// Returns the replica address that is routed to `destination`, for error messages.
    pub(crate) fn address_of(&self, destination: SocketAddr) -> Option<&str> {
        self.destinations.iter().find(|(_, routed)| **routed == destination).map(|(address, _)| address.as_str())
    }
}
