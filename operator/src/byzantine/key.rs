//! The Secret that holds the admin key and the genesis of a Byzantine service.

use k8s_openapi::api::core::v1::Secret;
use lockstep_api::resource::{ADMIN_KEY_ENTRY, GENESIS_ENTRY};
use lockstep_client::proof::{AdminPin, SecretKey, Signer};
use lockstep_client::{Credentials, genesis_from_json};
use lockstep_types::{Genesis, ServiceId};

use crate::validate::Service;

/// The state of the Secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AdminKey {
    /// The Secret does not exist.
    #[default]
    Missing,
    /// The Secret is being deleted, or will be deleted with an earlier resource of the same name.
    Leaving,
    /// The Secret exists but holds no key.
    Malformed,
    /// The Secret holds a key, which may be that of another service.
    Present(Box<KeySecret>),
}

/// The contents of the Secret. The `Debug` output shows only the public key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeySecret {
    /// The key.
    pub key: SecretKey,
    /// The genesis beside it.
    pub genesis: Option<Genesis>,
    /// True if the Secret is deleted with the resource.
    pub is_owned: bool,
    /// The Secret's resource version.
    pub version: Option<String>,
}

impl AdminKey {
    /// Reads the Secret of `service`.
    pub fn read(service: &Service, secret: Option<&Secret>) -> Self {
        let Some(Secret { metadata, data, .. }) = secret else { return AdminKey::Missing };
        let owners = || metadata.owner_references.iter().flatten().filter(|owner| owner.kind == lockstep_api::KIND);
        let is_owned = owners().any(|owner| owner.uid == service.owner.uid);
        if metadata.deletion_timestamp.is_some() || (!is_owned && owners().next().is_some()) {
            return AdminKey::Leaving;
        }
        let entry = |name: &str| Some(data.as_ref()?.get(name)?.0.as_slice());
        let key = entry(ADMIN_KEY_ENTRY).and_then(|pem| SecretKey::from_pem(str::from_utf8(pem).ok()?).ok());
        let Some(key) = key else { return AdminKey::Malformed };
        let genesis = entry(GENESIS_ENTRY).and_then(|json| genesis_from_json(json).ok());
        AdminKey::Present(Box::new(KeySecret { key, genesis, is_owned, version: metadata.resource_version.clone() }))
    }

    /// Returns the genesis of the service `id`, if the Secret holds it together with its admin key.
    pub fn genesis_of(&self, id: ServiceId) -> Option<&Genesis> {
        let AdminKey::Present(secret) = self else { return None };
        secret.genesis.as_ref().filter(|genesis| genesis.service == id && secret.signs_for(genesis))
    }

    /// Returns the admin's credentials, if the Secret holds the admin key of `genesis`.
    pub fn credentials(&self, genesis: &Genesis) -> Option<Credentials> {
        let AdminKey::Present(secret) = self else { return None };
        secret.signs_for(genesis).then(|| Credentials::new(genesis.clone(), secret.key.clone()))
    }
}

impl KeySecret {
    /// Returns true if this is the admin key of `genesis`.
    pub fn signs_for(&self, genesis: &Genesis) -> bool {
        AdminPin::of(genesis).is_some_and(|pin| pin.matches(&self.key.public_key()))
    }

    /// Returns `genesis` with the service id that names this key.
    pub fn seal(&self, genesis: Genesis) -> Genesis {
        AdminPin::seal(genesis, &self.key.public_key())
    }
}
