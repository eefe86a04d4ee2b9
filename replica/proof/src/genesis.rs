//! How a genesis names the admin key.

use lockstep_types::{Digest, FaultModel, Genesis, ServiceId};

use crate::PublicKey;
use crate::signature::short_digest;

/// Recognizes the admin key of a service.
///
/// The id of a Byzantine service is the digest of its admin key and the rest of its genesis. Every signature covers
/// that id, so it also covers the first voters, the settings and the admin key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdminPin {
    service: ServiceId,
    /// The digest of the genesis without its service id.
    settings: Digest,
}

impl AdminPin {
    /// Returns the pin of a genesis, or `None` in the crash model.
    pub fn of(genesis: &Genesis) -> Option<Self> {
        (genesis.fault_model == FaultModel::Byzantine)
            .then(|| AdminPin { service: genesis.service, settings: settings_digest(genesis) })
    }

    /// Returns `genesis` with the Byzantine fault model, and with the service id that names `admin` as its admin key.
    pub fn seal(genesis: Genesis, admin: &PublicKey) -> Genesis {
        let genesis = Genesis { fault_model: FaultModel::Byzantine, ..genesis };
        Genesis { service: service_id(settings_digest(&genesis), admin), ..genesis }
    }

    /// Returns true if `key` is the admin key.
    pub fn matches(&self, key: &PublicKey) -> bool {
        service_id(self.settings, key) == self.service
    }
}

fn settings_digest(genesis: &Genesis) -> Digest {
    Digest::of(&Genesis { service: ServiceId::from_bytes([0; 16]), ..genesis.clone() }.encode())
}

fn service_id(settings: Digest, admin: &PublicKey) -> ServiceId {
    ServiceId::from_bytes(short_digest(&[b"lockstep service id", settings.as_bytes(), &admin.0]))
}
