//! The connection pool.
//!
//! The pool resolves the configured endpoints and the voter addresses that replicas report. It keeps a connection open
//! to each, so that a failover never waits for one. Connections are made in the background, so an unreachable address
//! delays no call.
//!
//! A *name* resolves to addresses, and each address has a *peer*, which the session knows by its [`Target`]. A client
//! that was given one name may have this state after a replica has reported a voter:
//!
//! ```text
//! names  kv:7400       configured   10.0.0.1:7400, 10.0.0.2:7400
//!        kv-2.kv:7400  reported     10.0.0.3:7400
//! peers  Target(0)     10.0.0.1:7400   Up
//!        Target(1)     10.0.0.2:7400   Down, until its next attempt
//!        Target(2)     10.0.0.3:7400   Connecting
//! ```

mod signed;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lockstep_session::{AttemptId, Target};
use lockstep_types::ServiceId;
use lockstep_wire::v1;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tracing::debug;

use crate::connection::signed::UNAUTHORIZED;
use crate::connection::{self, Cause, Event, Link, Located};
use crate::rotation::{Replica, Replicas};
use crate::routes::NO_ROUTE;
use crate::{ClientOptions, Routes, Way};

/// The initial reconnect delay. It doubles with each failure.
const RECONNECT_MIN: Duration = Duration::from_millis(100);
/// The maximum reconnect delay for a configured endpoint.
const RECONNECT_MAX: Duration = Duration::from_secs(1);
/// The maximum reconnect delay for a reported address, which may be permanently unreachable from here.
const RECONNECT_REPORTED_MAX: Duration = Duration::from_secs(15);
/// The lookup interval of a name while one of its addresses is not connected, or a configured name does not resolve.
const LOOKUP_MISSING: Duration = Duration::from_secs(2);
/// The lookup interval of a reported name that does not resolve.
const LOOKUP_REPORTED_FAILED: Duration = Duration::from_secs(15);
/// The lookup interval of a name whose addresses are all connected.
const LOOKUP_COMPLETE: Duration = Duration::from_secs(30);

/// The number of consecutive TLS failures after which an address counts as refusing this client. One is not enough,
/// because a load balancer may lead to another replica next time.
const DENIALS_MIN: u32 = 4;

/// The status of a connected peer whose last response, if any, was not a refusal.
const CONNECTED: &str = "connected, no answer yet";

/// One socket address, presumably of a replica.
#[derive(Debug)]
struct Peer {
    address: SocketAddr,
    /// True for a further connection to the address of another peer.
    is_extra: bool,
    state: State,
    /// The number of connections that have failed or ended since one was last established.
    failures: u32,
    /// The number of consecutive TLS failures.
    denials: u32,
    /// The last refusal or error, for error messages.
    last_status: PeerStatus,
}

/// A peer's last refusal or error.
#[derive(Debug)]
enum PeerStatus {
    /// The peer is connected, and its last response, if any, was not a refusal.
    Connected,
    /// The peer has refused the client's key.
    KeyRefused,
    Other(String),
}

impl fmt::Display for PeerStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PeerStatus::Connected => CONNECTED,
            PeerStatus::KeyRefused => UNAUTHORIZED,
            PeerStatus::Other(text) => text,
        })
    }
}

impl Peer {
    fn is_up(&self) -> bool {
        matches!(self.state, State::Up { .. })
    }
}

/// The state of a peer's connection. Requests wait in `queued` until the next [`Pool::flush`].
#[derive(Debug)]
enum State {
    Down { retry_at: Instant },
    Connecting { task: AbortHandle },
    Up { link: Link, task: AbortHandle, queued: Vec<v1::Request> },
}

/// A `host:port` name and the addresses to which it resolves.
#[derive(Debug)]
struct Name {
    /// True if the application configured the name, false if a replica reported it.
    configured: bool,
    /// The peer that reported the name, in the Byzantine model.
    reporter: Option<Target>,
    addresses: Vec<SocketAddr>,
    /// The error of the last lookup. The addresses of an earlier lookup remain.
    error: Option<String>,
    looking_up: bool,
    lookup_at: Instant,
}

/// The known names and peers, and the connections to them.
#[derive(Debug)]
pub(crate) struct Pool {
    names: BTreeMap<String, Name>,
    peers: BTreeMap<Target, Peer>,
    next_target: u32,
    service: Option<ServiceId>,
    /// True if the service has the Byzantine fault model.
    is_signed: bool,
    /// The leader's address, as last reported.
    leader: String,
    routes: Routes,
    /// The number of attempts after which TLS had failed with every replica.
    denied_attempts: u64,
    events: mpsc::UnboundedSender<Event>,
}

impl Pool {
    pub(crate) fn new(
        options: &ClientOptions,
        is_signed: bool,
        events: mpsc::UnboundedSender<Event>,
        now: Instant,
    ) -> Self {
        let mut pool = Pool {
            names: BTreeMap::new(),
            peers: BTreeMap::new(),
            next_target: 0,
            service: options.service_id,
            is_signed,
            leader: String::new(),
            routes: options.routes.clone(),
            denied_attempts: 0,
            events,
        };
        for endpoint in &options.endpoints {
            pool.add_name(endpoint, true, now);
        }
        pool
    }

    /// Returns the identity of the service, once it is known.
    pub(crate) fn service(&self) -> Option<ServiceId> {
        self.service
    }

    /// Sets the identity of the service.
    pub(crate) fn adopt(&mut self, service: ServiceId) {
        self.service = Some(service);
    }

    /// Returns the connected peers.
    pub(crate) fn targets(&self) -> Vec<Target> {
        self.peers.iter().filter(|(_, peer)| peer.is_up()).map(|(target, _)| *target).collect()
    }

    /// Returns the connections, for calls that bypass the session.
    pub(crate) fn replicas(&self) -> Replicas {
        let leader = self.leader();
        let mut peers: Vec<_> = self.peers.iter().collect();
        // The leader comes first, because false sorts before true.
        peers.sort_by_key(|(target, _)| Some(**target) != leader);

        let mut connected = Vec::new();
        for (target, peer) in peers {
            let State::Up { link, .. } = &peer.state else { continue };
            connected.push(Replica {
                name: self.name_of(peer.address),
                address: peer.address,
                channel: link.channel.clone(),
                polls: link.polls.clone(),
                clock: link.clock.clone(),
                service: self.service,
                leader: leader.filter(|leader| leader == target),
            });
        }
        Replicas {
            connected,
            tls: self.routes.tls().cloned(),
            denied_attempts: self.denied_attempts,
            tried: self.tried(),
        }
    }

    /// Returns true if TLS has failed repeatedly at every known address, so that a call need not wait for its deadline.
    pub(crate) fn is_denied(&self) -> bool {
        // A name that has not been looked up yet may lead to a replica that accepts the client.
        let is_looked_up = |name: &Name| !name.addresses.is_empty() || name.error.is_some();
        !self.peers.is_empty()
            && self.peers.values().all(|peer| peer.denials >= DENIALS_MIN)
            && self.names.values().all(is_looked_up)
    }

    /// Returns an address as the application knows it, which is the name of its route if it has one.
    fn name_of(&self, address: SocketAddr) -> String {
        self.routes.address_of(address).map_or_else(|| address.to_string(), str::to_owned)
    }

    /// Returns the leader, if it is known and connected.
    pub(crate) fn leader(&self) -> Option<Target> {
        self.connected_at(&self.leader)
    }

    /// Returns a connected peer to which the name `address` resolves.
    pub(crate) fn connected_at(&self, address: &str) -> Option<Target> {
        let addresses = &self.names.get(address)?.addresses;
        let (target, _) = self.peers.iter().find(|(_, peer)| peer.is_up() && addresses.contains(&peer.address))?;
        Some(*target)
    }

    /// Queues a request until the next [`flush`](Self::flush). Returns false if the peer is not connected.
    pub(crate) fn push(&mut self, target: Target, request: v1::Request) -> bool {
        match self.peers.get_mut(&target).map(|peer| &mut peer.state) {
            Some(State::Up { queued, .. }) => {
                queued.push(request);
                true
            }
            Some(State::Down { .. } | State::Connecting { .. }) | None => false,
        }
    }

    /// Sends the queued requests.
    pub(crate) fn flush(&mut self) {
        for peer in self.peers.values_mut() {
            if let State::Up { link, queued, .. } = &mut peer.state
                && !queued.is_empty()
            {
                link.send(std::mem::take(queued));
            }
        }
    }

    /// Records a new connection. Returns false if it is not used, for example because the peer belongs to another
    /// service.
    pub(crate) fn up(&mut self, target: Target, link: Link, located: &Located, now: Instant) -> bool {
        let Some(peer) = self.peers.get_mut(&target) else { return false };
        let State::Connecting { task } = &peer.state else { return false };
        let task = task.clone();
        if let Some(mismatch) = located.mismatch(self.service) {
            task.abort();
            peer.last_status = PeerStatus::Other(mismatch);
            peer.state = State::Down { retry_at: now + RECONNECT_MAX };
            return false;
        }
        debug!(address = %peer.address, "connected");
        peer.failures = 0;
        peer.denials = 0;
        peer.last_status = PeerStatus::Connected;
        peer.state = State::Up { link, task, queued: Vec::new() };
        true
    }

    /// Records the leader and voters that a replica reported. An untrusted report may be stale, so it adds names but
    /// removes none and does not change the leader.
    pub(crate) fn located(&mut self, located: &Located, trusted: bool, now: Instant) {
        let reported: BTreeSet<&String> =
            located.voters.iter().chain([&located.leader]).filter(|name| !name.is_empty()).collect();
        if trusted && !reported.is_empty() {
            self.names.retain(|name, entry| entry.configured || reported.contains(name));
        }
        for name in reported {
            self.add_name(name, false, now);
        }
        if trusted && !located.leader.is_empty() {
            self.leader.clone_from(&located.leader);
        }
    }

    /// Records a replica's hint at the leader.
    pub(crate) fn hinted(&mut self, address: &str, now: Instant) {
        self.add_name(address, false, now);
        self.leader = address.to_owned();
    }

    /// Records a lost connection and schedules a reconnect. Returns the attempts that were still queued.
    pub(crate) fn down(&mut self, target: Target, Cause { reason, is_denial }: Cause, now: Instant) -> Vec<AttemptId> {
        let Some(peer) = self.peers.get_mut(&target) else { return Vec::new() };
        debug!(address = %peer.address, reason, "disconnected");

        let is_configured = self.names.values().any(|name| name.configured && name.addresses.contains(&peer.address));
        let max_delay = if is_configured { RECONNECT_MAX } else { RECONNECT_REPORTED_MAX };
        let delay = RECONNECT_MIN.saturating_mul(1 << peer.failures.min(16)).min(max_delay);
        peer.failures += 1;
        peer.denials = if is_denial { peer.denials.saturating_add(1) } else { 0 };
        peer.last_status = PeerStatus::Other(reason);
        let old_state = std::mem::replace(&mut peer.state, State::Down { retry_at: now + delay });

        // The replica may come back at another address, so the names are looked up again soon.
        for name in self.names.values_mut().filter(|name| name.error.is_none()) {
            name.lookup_at = name.lookup_at.min(now + LOOKUP_MISSING);
        }
        if self.is_denied() {
            self.denied_attempts += 1;
        }

        match old_state {
            State::Up { queued, .. } => queued.into_iter().map(|request| AttemptId(request.id)).collect(),
            State::Down { .. } | State::Connecting { .. } => Vec::new(),
        }
    }

    /// Records a peer's refusal or error, for error messages.
    pub(crate) fn record_status(&mut self, target: Target, status: &str) {
        let Some(peer) = self.peers.get_mut(&target) else { return };
        match &mut peer.last_status {
            // Reuse the allocation, because an overloaded replica refuses many requests in a row.
            PeerStatus::Other(text) => status.clone_into(text),
            last_status => *last_status = PeerStatus::Other(status.to_owned()),
        }
    }

    /// Records a successful response.
    pub(crate) fn answered(&mut self, target: Target) {
        if let Some(peer) = self.peers.get_mut(&target) {
            peer.last_status = PeerStatus::Connected;
        }
    }

    /// Records the result of a name lookup.
    pub(crate) fn resolved(&mut self, name: &str, addresses: Result<Vec<SocketAddr>, String>, now: Instant) {
        let Some(entry) = self.names.get_mut(name) else { return };
        entry.looking_up = false;
        match addresses {
            Ok(addresses) => {
                entry.error = None;
                entry.addresses = addresses;
                if entry.reporter.is_some() {
                    entry.addresses.truncate(signed::ADDRESSES_PER_NAME_MAX);
                }
            }
            Err(error) => entry.error = Some(error),
        }

        let known: BTreeSet<SocketAddr> = self.peers.values().map(|peer| peer.address).collect();
        let wanted: BTreeSet<SocketAddr> =
            self.names.values().flat_map(|name| name.addresses.iter().copied()).collect();
        for address in wanted.difference(&known) {
            self.add_peer(*address, false, now);
        }
        // An address to which no name resolves any more stays in use until its connection fails.
        self.peers.retain(|_, peer| wanted.contains(&peer.address) || peer.is_up());
        self.plan_lookup(name, now);
    }

    fn add_peer(&mut self, address: SocketAddr, is_extra: bool, now: Instant) {
        let state = State::Down { retry_at: now };
        let last_status = PeerStatus::Other("not tried yet".to_owned());
        let peer = Peer { address, is_extra, state, failures: 0, denials: 0, last_status };
        self.peers.insert(Target(self.next_target), peer);
        self.next_target += 1;
    }

    /// Schedules the next lookup of a name.
    fn plan_lookup(&mut self, name: &str, now: Instant) {
        let Some(entry) = self.names.get(name) else { return };
        let is_connected =
            |address: &SocketAddr| self.peers.values().any(|peer| peer.address == *address && peer.is_up());
        let are_all_connected = entry.addresses.iter().all(is_connected);
        let delay = match (entry.configured, &entry.error) {
            (_, None) if are_all_connected => LOOKUP_COMPLETE,
            (false, Some(_)) => LOOKUP_REPORTED_FAILED,
            (true, Some(_)) | (_, None) => LOOKUP_MISSING,
        };
        if let Some(entry) = self.names.get_mut(name) {
            entry.lookup_at = now + delay;
        }
    }

    fn add_name(&mut self, name: &str, configured: bool, now: Instant) {
        if name.is_empty() || self.names.contains_key(name) {
            return;
        }
        let entry =
            Name { configured, reporter: None, addresses: Vec::new(), error: None, looking_up: false, lookup_at: now };
        self.names.insert(name.to_owned(), entry);
    }

    /// Starts the lookups and connections that are due. Returns the time at which the next one is due.
    pub(crate) fn maintain(&mut self, now: Instant) -> Option<Instant> {
        let mut next: Option<Instant> = None;
        let mut due_at = |at: Instant| next = Some(next.map_or(at, |next| next.min(at)));
        for (name, entry) in self.names.iter_mut().filter(|(_, entry)| !entry.looking_up) {
            if entry.lookup_at <= now {
                entry.looking_up = true;
                look_up(name.clone(), self.routes.way(name), self.events.clone());
            } else {
                due_at(entry.lookup_at);
            }
        }
        for (target, peer) in &mut self.peers {
            let State::Down { retry_at } = peer.state else { continue };
            if retry_at <= now {
                let tls = self.routes.tls().cloned();
                let events = self.events.clone();
                let task = connection::start(*target, peer.address, tls, self.service, self.is_signed, events);
                peer.state = State::Connecting { task };
            } else {
                due_at(retry_at);
            }
        }
        next
    }

    /// Asks a peer for the current leader and voters.
    pub(crate) fn locate(&self, target: Target) {
        if let Some(Peer { state: State::Up { link, .. }, .. }) = self.peers.get(&target) {
            link.locate(self.service, self.events.clone(), move |located| Event::Located { target, located });
        }
    }

    /// Asks a peer who leads, because the leader `silent` does not answer.
    pub(crate) fn ask_leader(&self, target: Target, silent: Target) {
        if let Some(Peer { state: State::Up { link, .. }, .. }) = self.peers.get(&target) {
            link.locate(self.service, self.events.clone(), move |located| Event::Leader {
                address: located.leader,
                silent,
            });
        }
    }

    /// Lists each endpoint with its last response or error.
    pub(crate) fn tried(&self) -> String {
        let mut text = String::new();
        for (name, entry) in self.names.iter().filter(|(_, entry)| entry.configured) {
            if let Some(error) = &entry.error {
                let _ = write!(text, "{}{name} ({error})", separator(&text));
            }
        }
        for peer in self.peers.values().filter(|peer| !peer.is_extra) {
            let separator = separator(&text);
            let _ = match self.routes.address_of(peer.address) {
                Some(address) => write!(text, "{separator}{address} ({})", peer.last_status),
                None => write!(text, "{separator}{} ({})", peer.address, peer.last_status),
            };
        }
        if text.is_empty() {
            let names: Vec<&str> = self.names.keys().map(String::as_str).collect();
            return format!("{} (not resolved yet)", names.join(", "));
        }
        text
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        for peer in self.peers.values() {
            match &peer.state {
                State::Connecting { task } | State::Up { task, .. } => task.abort(),
                State::Down { .. } => {}
            }
        }
    }
}

fn separator(text: &str) -> &'static str {
    if text.is_empty() { "" } else { ", " }
}

/// Starts a lookup, whose result arrives as [`Event::Resolved`]. If the routes decide, it arrives at once.
fn look_up(name: String, way: Way, events: mpsc::UnboundedSender<Event>) {
    let known = match way {
        Way::Route(address) => Some(Ok(vec![address])),
        Way::Nowhere => Some(Err(NO_ROUTE.to_owned())),
        Way::Direct => None,
    };
    if let Some(addresses) = known {
        let _ = events.send(Event::Resolved { name, addresses });
        return;
    }
    tokio::spawn(async move {
        let addresses = match tokio::net::lookup_host(&name).await {
            Ok(addresses) => {
                let addresses: BTreeSet<SocketAddr> = addresses.collect();
                Ok(addresses.into_iter().collect())
            }
            Err(error) => Err(format!("the name does not resolve: {error}")),
        };
        let _ = events.send(Event::Resolved { name, addresses });
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_without_a_route_is_not_looked_up() {
        let (events, mut received) = mpsc::unbounded_channel();
        let routes = Routes::new([("kv-0.invalid:1".to_owned(), SocketAddr::from(([127, 0, 0, 1], 1)))]).exclusive();
        let options = ClientOptions { routes, ..ClientOptions::new(["kv-0.invalid:1", "127.0.0.1:2"]) };
        let now = Instant::now();
        // There is no Tokio runtime here, so a real lookup would panic.
        Pool::new(&options, false, events, now).maintain(now);
        let mut found = BTreeMap::new();
        while let Ok(Event::Resolved { name, addresses }) = received.try_recv() {
            found.insert(name, addresses);
        }
        assert_eq!(found["kv-0.invalid:1"], Ok(vec![SocketAddr::from(([127, 0, 0, 1], 1))]));
        assert_eq!(found["127.0.0.1:2"], Err(NO_ROUTE.to_owned()));
    }
}
