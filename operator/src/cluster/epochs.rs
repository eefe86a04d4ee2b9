//! Follows the membership of a Byzantine service through the certificates of its changes.
//!
//! A faulty replica can withhold a change but cannot invent one. The operator therefore asks every replica that claims
//! a later epoch, and keeps whatever verifies.
//!
//! The changes are also stored beside the admin key. Other processes, the plugin and the backup Jobs start from there,
//! so the keys of earlier epochs cannot deceive them.

use std::time::Duration;

use lockstep_client::{Epochs as Proven, StatusReport};
use lockstep_types::{Configuration, Epoch, Genesis};

use crate::model::admin_key::AdminKey;
use crate::model::observed::Observed;

/// The timeout for one page of changes. A faulty replica can delay each reconcile by this much.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The history that this process has verified so far.
#[derive(Debug, Default)]
pub struct Epochs(Option<Proven>);

impl Epochs {
    /// Fetches the changes that the replicas in `observed` announce, and adds them to the admin's credentials. Returns
    /// the newest proven configuration.
    pub async fn update(&mut self, genesis: &Genesis, observed: &mut Observed) -> Configuration {
        if self.0.as_ref().is_some_and(|proven| proven.service() != genesis.service) {
            self.0 = None;
        }
        let proven = self.0.get_or_insert_with(|| stored(genesis, &observed.admin_key));

        let mut replicas = Vec::new();
        for (place, report) in observed.details.all_reports() {
            if is_ahead(report, proven.newest())
                && let Some(link) = observed.link(place)
                && let Ok(client) = link.connect()
            {
                replicas.push(client.with_timeout(TIMEOUT));
            }
        }
        if let Err(error) = proven.update(&replicas).await {
            tracing::error!(%error, "the replicas prove conflicting membership changes");
        }

        if let AdminKey::Present(secret) = &mut observed.admin_key {
            secret.epochs.proven = Some(proven.clone());
        }
        proven.history().newest().clone()
    }
}

/// Returns the history in the admin's Secret, or else one that has only the genesis.
fn stored(genesis: &Genesis, key: &AdminKey) -> Proven {
    let AdminKey::Present(secret) = key else { return Proven::new(genesis) };
    let Some(json) = &secret.epochs.stored else { return Proven::new(genesis) };
    match Proven::from_json(genesis, json) {
        Ok(proven) => proven,
        Err(error) => {
            tracing::warn!(%error, "ignoring the stored membership changes");
            Proven::new(genesis)
        }
    }
}

fn is_ahead(report: &StatusReport, known: Epoch) -> bool {
    report.status.membership.as_ref().is_some_and(|membership| membership.configuration.epoch() > known)
}

#[cfg(test)]
mod tests {
    use lockstep_client::proof::{AdminPin, Ballot, Body, Certificate, Encoding, EpochChange, SecretKey, Signer, Step};
    use lockstep_types::{Block, BlockHeader, Change, Digest, Height, LogTime, ReplicaId, ServiceId, Slot, View};

    use super::*;
    use crate::model::admin_key::{KeySecret, SecretEpochs};

    #[tokio::test]
    async fn new_process_starts_from_the_valid_changes_in_the_secret() {
        let mut keys = [1, 2, 3, 4].map(|seed| SecretKey::from_seed([seed; 32]));
        keys.sort_by_key(Signer::public_key);
        let voters = keys.iter().map(|key| key.public_key().replica_id()).collect();
        let genesis =
            AdminPin::seal(Genesis { voters, ..crate::model::validate::tests::genesis(4) }, &keys[0].public_key());
        let (service, other) = (genesis.service, ServiceId::from_bytes([7; 16]));
        let header = BlockHeader {
            service,
            epoch: Epoch::FIRST,
            view: View::new(1, Slot::new(1)),
            height: Height::new(1),
            parent: Digest::ZERO,
            body: Digest::ZERO,
            log_time: LogTime::default(),
            change: Some(Change::AddStandby { replica: ReplicaId::from_bytes([5; 16]) }),
        };
        let block = Block::new(header, Body::default().to_bytes());
        let ballot = Ballot::vote(block.height(), 0, Step::Precommit, Some(block.hash()));
        for (signers, signed_for, standbys) in [(1, service, 0), (3, other, 0), (3, service, 1)] {
            let signatures = keys[..signers].iter().map(|key| ballot.sign(signed_for, key).signature).collect();
            let change = EpochChange { header: *block.header(), certificate: Certificate { ballot, signatures } };
            let digits: String = change.encode().iter().map(|byte| format!("{byte:02x}")).collect();
            let json = Proven::new(&genesis).to_json().replace("[]", &format!("[\n    {digits:?}\n  ]"));
            let epochs = SecretEpochs { stored: Some(json.clone().into()), ..SecretEpochs::default() };
            let secret = KeySecret {
                key: keys[0].clone(),
                is_of_site: false,
                genesis: None,
                epochs,
                is_owned: false,
                version: None,
            };
            let mut observed = Observed { admin_key: AdminKey::Present(Box::new(secret)), ..Observed::default() };
            assert_eq!(Epochs::default().update(&genesis, &mut observed).await.standbys().len(), standbys);
            let credentials = observed.admin_key.credentials(&genesis).expect("the admin key");
            assert_eq!(credentials.epochs().history().newest().standbys().len(), standbys);

            let AdminKey::Present(mut secret) = observed.admin_key else { unreachable!("the key is present") };
            assert_eq!(secret.epochs.unstored().is_some(), standbys == 0, "only an invalid entry is replaced");
            secret.epochs.stored = None;
            assert_eq!(secret.epochs.unstored(), (standbys == 1).then_some(json));
        }
    }
}
