//! How a genesis names the admin key.

use lockstep_types::codec::Writer;
use lockstep_types::control::{Control, sets_council};
use lockstep_types::council::Council;
use lockstep_types::{Digest, FaultModel, Genesis, ServiceId};

use crate::PublicKey;
use crate::signature::short_digest;

/// The purposes for which a genesis names a council.
const FOUNDING: &[u8] = b"lockstep founding council";
const RESTORING: &[u8] = b"lockstep restoring council";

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
        if genesis.fault_model != FaultModel::Byzantine {
            return None;
        }
        Some(AdminPin { service: genesis.service, settings: settings_digest(genesis) })
    }

    /// Returns `genesis` with the Byzantine fault model, and with the service id that names `admin` as its admin key.
    pub fn seal(genesis: Genesis, admin: &PublicKey) -> Genesis {
        let genesis = Genesis { fault_model: FaultModel::Byzantine, ..genesis };
        Genesis { service: service_id(settings_digest(&genesis), admin), ..genesis }
    }

    /// Like [`Self::seal`], for a service that `council` governs from the start. The digest of the council takes the
    /// place of the admin key, so no party ever holds its secret key.
    pub fn seal_jointly(genesis: Genesis, council: &Council) -> Genesis {
        Self::seal(genesis, &stand_in(FOUNDING, council))
    }

    /// Like [`Self::seal_jointly`], for a service that executes no call until its council has restored a state.
    ///
    /// A service that has executed a call can import nothing. Any member can seat the council and then make one, so
    /// only the genesis is early enough to forbid that.
    pub fn seal_for_restore(genesis: Genesis, council: &Council) -> Genesis {
        Self::seal(genesis, &stand_in(RESTORING, council))
    }

    /// Returns true if the genesis names this council.
    pub fn names(&self, council: &Council) -> bool {
        self.matches(&stand_in(FOUNDING, council)) || self.awaits_restore_by(council)
    }

    /// Returns true if the genesis names this council, and was [sealed for a restore](Self::seal_for_restore).
    pub fn awaits_restore_by(&self, council: &Council) -> bool {
        self.matches(&stand_in(RESTORING, council))
    }

    /// Returns true if a frame only gives the service the council that its genesis names, and a member has signed it.
    pub fn is_seated_by(&self, signer: &PublicKey, requests: &[impl AsRef<[u8]>]) -> bool {
        let [request] = requests else { return false };
        if !sets_council(request.as_ref()) {
            return false;
        }
        let Ok(Control::SetCouncil(council)) = Control::decode(request.as_ref()) else { return false };
        council.member(&signer.0).is_some() && self.names(&council)
    }

    /// Returns true if `key` is the admin key.
    pub fn matches(&self, key: &PublicKey) -> bool {
        service_id(self.settings, key) == self.service
    }
}

/// Returns the digest of a founding council, which takes the place of the admin key.
fn stand_in(purpose: &[u8], council: &Council) -> PublicKey {
    let encoded = Writer::encode(|out| council.write(out));
    let digest = Digest::of_parts(&[purpose, &encoded]);
    PublicKey(*digest.as_bytes())
}

fn settings_digest(genesis: &Genesis) -> Digest {
    let without_id = Genesis { service: ServiceId::from_bytes([0; 16]), ..genesis.clone() };
    Digest::of(&without_id.encode())
}

fn service_id(settings: Digest, admin: &PublicKey) -> ServiceId {
    ServiceId::from_bytes(short_digest(&[b"lockstep service id", settings.as_bytes(), &admin.0]))
}
