//! The Secret with the credentials of a Byzantine service's worker. It stays when the destinations are removed.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use lockstep_api::reason::Reason;
use lockstep_client::proof::SecretKey;
use lockstep_client::{Credentials, genesis_to_json};

use crate::build;
use crate::cluster::namespace::Cluster;
use crate::model::admin_key::AdminKey;
use crate::model::object::Ownership;
use crate::model::observed::Observed;
use crate::model::problem::Problem;

/// The state of the Secret.
pub struct KeySecret {
    /// The key, if the Secret has one for this service.
    pub key: Option<SecretKey>,
    found: Option<Secret>,
}

impl KeySecret {
    /// Reads the Secret. Fails if it belongs to something else.
    pub async fn read(cluster: &Cluster<'_>) -> Result<Self, Problem> {
        let service = cluster.service;
        let name = service.delivery_key_name();
        let Some(found) = cluster.get::<Secret>(&name).await? else { return Ok(KeySecret { key: None, found: None }) };
        if matches!(Ownership::of(service, &found.metadata), Ownership::Foreign | Ownership::Former) {
            let message =
                format!("Secret {name} exists and does not belong to this resource; delete it if nothing needs it");
            return Err(Problem { reason: Reason::NameTaken, message });
        }
        let entry = |name: &str| found.data.as_ref().and_then(|data| data.get(name)).map_or(&[][..], |bytes| &bytes.0);
        let credentials = Credentials::from_files(entry(Credentials::GENESIS_FILE), entry(Credentials::KEY_FILE)).ok();
        let is_for_this_service = |credentials: &Credentials| Some(credentials.genesis()) == service.recorded.as_ref();
        let key = credentials.filter(is_for_this_service).map(|credentials| credentials.key().clone());
        Ok(KeySecret { key, found: Some(found) })
    }

    /// Makes the Secret hold `key`, the genesis and the membership changes that the admin's Secret has.
    pub async fn store(&self, cluster: &Cluster<'_>, observed: &Observed, key: &SecretKey) -> Result<(), Problem> {
        let service = cluster.service;
        let epochs =
            if let AdminKey::Present(admin) = &observed.admin_key { admin.epochs.stored.clone() } else { None };
        let entries = [
            (Credentials::KEY_FILE, Some(key.to_pem().as_bytes().to_vec())),
            (Credentials::GENESIS_FILE, service.recorded.as_ref().map(|genesis| genesis_to_json(genesis).into())),
            (Credentials::EPOCHS_FILE, epochs),
        ];
        let data = entries.into_iter().filter_map(|(name, bytes)| Some((name.to_owned(), ByteString(bytes?))));
        let metadata = build::meta(service, service.delivery_key_name());
        let wanted = Secret { metadata, data: Some(data.collect()), ..Default::default() };
        let is_current =
            |found: &Secret| found.data == wanted.data && Ownership::of(service, &found.metadata) == Ownership::Ours;
        if !self.found.as_ref().is_some_and(is_current) {
            cluster.apply(&wanted).await?;
        }
        Ok(())
    }
}
