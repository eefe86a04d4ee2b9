//! Decides when a leader may raise the service's feature level (`docs/internals/protocol.md#feature-levels`).
//!
//! The leader raises the level only when a command needs it. A service that uses no new feature can therefore still be
//! rolled back to the previous release.

use std::collections::BTreeMap;

use lockstep_types::{FeatureLevel, Slot, planted};

use crate::consensus::ConsensusView;

/// The feature levels that the members support.
#[derive(Debug, Default)]
pub(crate) struct Features {
    /// The level that each peer announced when it last connected.
    peers: BTreeMap<Slot, FeatureLevel>,
}

impl Features {
    pub fn on_peer_connected(&mut self, peer: Slot, supported: FeatureLevel) {
        self.peers.insert(peer, supported);
    }

    /// Returns whether a peer has announced this level or a higher one.
    pub fn supports(&self, peer: Slot, level: FeatureLevel) -> bool {
        self.peers.get(&peer).is_some_and(|supported| *supported >= level)
    }

    /// Returns whether a member has announced a lower level than this one.
    pub fn is_known_to_lack(&self, level: FeatureLevel, consensus: &impl ConsensusView) -> bool {
        self.peers.iter().any(|(peer, supported)| *supported < level && consensus.peers().contains(peer))
    }

    /// Returns whether a service at the `current` level has `level` or may be raised to it.
    pub fn allows(&self, level: FeatureLevel, current: FeatureLevel, consensus: &impl ConsensusView) -> bool {
        level <= current || level <= self.common_level(current, consensus)
    }

    /// Returns the highest level that every member supports, including standbys and members that are being removed.
    pub fn common_level(&self, current: FeatureLevel, consensus: &impl ConsensusView) -> FeatureLevel {
        // A peer that has not connected may run the oldest release that has the service's level. No release has level 2
        // without level 3.
        let oldest = if current == FeatureLevel::MACHINES { FeatureLevel::QUOTAS } else { current };
        let unknown = if planted!("silent-member-ignored") { FeatureLevel::LATEST } else { oldest };
        let supported = |peer: &Slot| self.peers.get(peer).copied().unwrap_or(unknown);
        consensus.peers().iter().map(supported).fold(FeatureLevel::LATEST, FeatureLevel::min)
    }
}
