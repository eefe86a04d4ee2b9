//! The Secret that holds the admin key, the genesis and the membership changes of a Byzantine service.

use k8s_openapi::api::core::v1::Secret;
use lockstep_api::resource::{ADMIN_KEY_ENTRY, GENESIS_ENTRY};
use lockstep_client::proof::{AdminPin, SecretKey, Signer};
use lockstep_client::{Credentials, Epochs, genesis_from_json};
use lockstep_types::{Epoch, Genesis, ServiceId};

use crate::model::validate::Service;

/// The size above which the membership changes are no longer stored. A Secret holds 1 MiB.
const EPOCHS_BYTES_MAX: usize = 1_000_000;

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
    /// True at a site, where the key may be an ordinary client key.
    pub is_of_site: bool,
    /// The genesis beside it.
    pub genesis: Option<Genesis>,
    /// The membership changes.
    pub epochs: SecretEpochs,
    /// True if the Secret is deleted with the resource.
    pub is_owned: bool,
    /// The Secret's resource version.
    pub version: Option<String>,
}

/// The membership changes that the Secret has, and those that it should have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecretEpochs {
    /// The content of the entry, which is not verified.
    pub stored: Option<Vec<u8>>,
    /// What the operator has verified.
    pub proven: Option<Epochs>,
    /// True if the Secret cannot be changed.
    pub is_immutable: bool,
}

impl SecretEpochs {
    /// Returns the new content of the entry, if it should be written.
    pub fn unstored(&self) -> Option<String> {
        let proven = self.proven.as_ref()?;
        // A service whose membership has never changed needs no entry, but an existing entry is kept correct.
        if proven.newest() <= Epoch::FIRST && self.stored.is_none() {
            return None;
        }
        let json = proven.to_json();
        let is_storable = !self.is_immutable && json.len() <= EPOCHS_BYTES_MAX;
        let is_stored = self.stored.as_deref() == Some(json.as_bytes());
        (is_storable && !is_stored).then_some(json)
    }
}

impl AdminKey {
    /// Reads the Secret of `service`.
    pub fn read(service: &Service, secret: Option<&Secret>) -> Self {
        let Some(Secret { metadata, data, immutable, .. }) = secret else { return AdminKey::Missing };
        let owners = || metadata.owner_references.iter().flatten().filter(|owner| owner.kind == lockstep_api::KIND);
        let is_owned = owners().any(|owner| owner.uid == service.owner.uid);
        let is_owned_by_another = !is_owned && owners().next().is_some();
        if metadata.deletion_timestamp.is_some() || is_owned_by_another {
            return AdminKey::Leaving;
        }

        let entry = |name: &str| Some(data.as_ref()?.get(name)?.0.as_slice());
        let key = entry(ADMIN_KEY_ENTRY).and_then(|pem| SecretKey::from_pem(str::from_utf8(pem).ok()?).ok());
        let Some(key) = key else { return AdminKey::Malformed };
        let genesis = entry(GENESIS_ENTRY).and_then(|json| genesis_from_json(json).ok());
        let stored = entry(Credentials::EPOCHS_FILE).map(<[u8]>::to_vec);
        let epochs = SecretEpochs { stored, proven: None, is_immutable: *immutable == Some(true) };
        AdminKey::Present(Box::new(KeySecret {
            key,
            is_of_site: service.is_byzantine_site(),
            genesis,
            epochs,
            is_owned,
            version: metadata.resource_version.clone(),
        }))
    }

    /// Returns the genesis of the service `id`, if the Secret holds it together with its admin key.
    pub fn genesis_of(&self, id: ServiceId) -> Option<&Genesis> {
        let AdminKey::Present(secret) = self else { return None };
        secret.genesis.as_ref().filter(|genesis| genesis.service == id && secret.signs_for(genesis))
    }

    /// Returns the admin's credentials, if the Secret holds the admin key of `genesis`.
    pub fn credentials(&self, genesis: &Genesis) -> Option<Credentials> {
        let AdminKey::Present(secret) = self else { return None };
        if !secret.signs_for(genesis) {
            return None;
        }
        let epochs = secret.epochs.proven.clone().unwrap_or_else(|| Epochs::new(genesis));
        Some(Credentials::new(genesis.clone(), secret.key.clone()).with_epochs(epochs))
    }
}

impl KeySecret {
    /// Returns true if this is the admin key of `genesis`, or a site's own key.
    pub fn signs_for(&self, genesis: &Genesis) -> bool {
        self.is_of_site || AdminPin::of(genesis).is_some_and(|pin| pin.matches(&self.key.public_key()))
    }

    /// Returns `genesis` with the service id that names this key.
    pub fn seal(&self, genesis: Genesis) -> Genesis {
        AdminPin::seal(genesis, &self.key.public_key())
    }
}
