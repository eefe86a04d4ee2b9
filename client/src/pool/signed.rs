//! The pool's part in the Byzantine model, in which the addresses that a replica reports are only suggestions.

use std::collections::BTreeSet;
use std::time::Instant;

use lockstep_session::Target;
use lockstep_session::signed::FrameNumber;
use lockstep_types::Epoch;
use lockstep_types::limits::BYZANTINE_VOTERS_MAX;
use lockstep_wire::v1;

use super::{Name, Peer, PeerStatus, Pool, State};
use crate::connection::{Link, Located};

/// The number of addresses that are used of a reported name: one for each IP version.
pub(super) const ADDRESSES_PER_NAME_MAX: usize = 2;
/// The number of further connections for each voter of a quorum. A balancer that picks at random then rarely misses one.
const FAN_OUT: usize = 4;

impl Name {
    fn is_untried(&self) -> bool {
        self.addresses.is_empty() && self.error.is_none()
    }
}

impl Peer {
    fn is_untried(&self) -> bool {
        self.failures == 0 && !self.is_up()
    }
}

impl Pool {
    /// Records the voters that a replica reported.
    ///
    /// A replica can withdraw only its own suggestions, and only while they are not connected. Only the configured
    /// endpoints may suggest any, because a faulty replica could otherwise multiply its share through its own aliases.
    pub(crate) fn suggested(&mut self, reporter: Target, located: &Located, now: Instant) {
        if !self.is_configured(reporter) {
            return;
        }

        // Drop the names that the reporter no longer lists. It may also drop those of a peer that has left the pool.
        let is_withdrawn = |name: &String, entry: &Name| {
            let Some(owner) = entry.reporter else { return false };
            let may_withdraw = owner == reporter || !self.peers.contains_key(&owner);
            may_withdraw && !located.voters.contains(name) && self.connected_at(name).is_none()
        };
        let withdrawn: Vec<String> =
            self.names.iter().filter(|(name, entry)| is_withdrawn(name, entry)).map(|(name, _)| name.clone()).collect();
        for name in withdrawn {
            self.names.remove(&name);
        }

        // A reporter may hold no more names than a service can have voters.
        let owned = self.names.values().filter(|name| name.reporter == Some(reporter)).count();
        let room = BYZANTINE_VOTERS_MAX.saturating_sub(owned);
        let unknown = located.voters.iter().filter(|name| !self.names.contains_key(*name));
        let accepted: Vec<&String> = unknown.take(room).collect();
        for name in accepted {
            self.add_name(name, false, now);
            if let Some(entry) = self.names.get_mut(name) {
                entry.reporter = Some(reporter);
            }
        }
    }

    /// Opens further connections to the endpoints, unless a `quorum` of addresses is connected. Behind a load balancer,
    /// they lead to further replicas. They may also all lead to one, so they count only as suggestions.
    pub(crate) fn fan_out(&mut self, quorum: usize, now: Instant) {
        let connected = self.targets();
        if connected.len() >= quorum || self.peers.values().any(|peer| peer.is_extra) {
            return;
        }
        let configured = connected.iter().filter(|target| self.is_configured(**target));
        let endpoints = configured.map(|target| self.peers[target].address);
        let extra_addresses: Vec<_> = endpoints.cycle().take(FAN_OUT * quorum).collect();
        for address in extra_addresses {
            self.add_peer(address, true, now);
        }
    }

    /// Returns true if a configured name resolves to the peer. A further connection does not count.
    fn is_configured(&self, target: Target) -> bool {
        let Some(peer) = self.peers.get(&target).filter(|peer| !peer.is_extra) else { return false };
        self.names.values().any(|name| name.configured && name.addresses.contains(&peer.address))
    }

    /// Returns the peers that are not among the configured endpoints.
    pub(crate) fn suggested_targets(&self) -> BTreeSet<Target> {
        self.peers.keys().copied().filter(|target| !self.is_configured(*target)).collect()
    }

    /// Returns true while a name or an address is being tried for the first time.
    pub(crate) fn is_connecting(&self) -> bool {
        self.names.values().any(Name::is_untried) || self.peers.values().any(Peer::is_untried)
    }

    /// Returns the number of configured names and addresses that are being tried for the first time.
    pub(crate) fn untried_endpoints(&self) -> usize {
        let names = self.names.values().filter(|name| name.configured && name.is_untried());
        let peers = self.peers.iter().filter(|(target, peer)| peer.is_untried() && self.is_configured(**target));
        names.count() + peers.count()
    }

    /// Returns whether a peer is being tried for the first time.
    pub(crate) fn is_untried(&self, target: Target) -> bool {
        self.peers.get(&target).is_some_and(Peer::is_untried)
    }

    /// Records a response that is not a refusal. Earlier refusals of the key are then outdated, whoever sent them.
    pub(crate) fn answered_signed(&mut self, target: Target) {
        self.answered(target);
        for peer in self.peers.values_mut() {
            if matches!(peer.last_status, PeerStatus::KeyRefused) {
                peer.last_status = PeerStatus::Connected;
            }
        }
    }

    /// Records that a peer has refused the client's key, for error messages.
    pub(crate) fn record_key_refused(&mut self, target: Target) {
        if let Some(peer) = self.peers.get_mut(&target) {
            peer.last_status = PeerStatus::KeyRefused;
        }
    }

    /// Returns the address of a peer, as the application knows it.
    pub(crate) fn name(&self, target: Target) -> Option<String> {
        self.peers.get(&target).map(|peer| self.name_of(peer.address))
    }

    /// Sends a frame, if the peer is connected.
    pub(crate) fn submit(&self, target: Target, request: v1::SubmitRequest) {
        if let Some(link) = self.link(target) {
            link.submit(request);
        }
    }

    /// Asks a peer for the membership changes from `epoch` on.
    pub(crate) fn fetch_epochs(&self, target: Target, number: FrameNumber, epoch: Epoch) {
        if let Some(link) = self.link(target) {
            link.fetch_epochs(target, number, epoch, self.events.clone());
        }
    }

    fn link(&self, target: Target) -> Option<&Link> {
        match self.peers.get(&target) {
            Some(Peer { state: State::Up { link, .. }, .. }) => Some(link),
            _ => None,
        }
    }
}
