//! Follows the membership of a Byzantine service through the certificates of its changes.
//!
//! A faulty replica can withhold a change but cannot invent one. The operator therefore asks every replica that claims
//! a later epoch, and keeps whatever verifies.

use std::time::Duration;

use futures::future::join_all;
use lockstep_client::StatusReport;
use lockstep_client::proof::{Ed25519, EpochChange, History, verify};
use lockstep_types::{Configuration, Epoch, Genesis, ServiceId};

use crate::observed::Observed;
use crate::tls::Link;

/// The timeout for one page of changes. A faulty replica can delay each reconcile by this much.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The history that this process has verified so far. A new process starts again from the genesis.
#[derive(Debug, Default)]
pub struct Epochs(Option<(ServiceId, History)>);

impl Epochs {
    /// Fetches the changes that the replicas in `observed` announce, and returns the newest proven configuration.
    pub async fn update(&mut self, genesis: &Genesis, observed: &Observed) -> Configuration {
        self.0.take_if(|(service, _)| *service != genesis.service);
        let (service, history) = self.0.get_or_insert_with(|| (genesis.service, History::new(genesis)));
        loop {
            let known = history.newest().epoch();
            let ahead = observed.details.reports.iter().filter(|(_, report)| is_ahead(report, known));
            let links = ahead.filter_map(|(ordinal, _)| observed.link(*ordinal));
            for page in join_all(links.map(|link| fetch(link, known))).await {
                extend(history, *service, page);
            }
            if history.newest().epoch() == known {
                return history.newest().clone();
            }
        }
    }
}

fn is_ahead(report: &StatusReport, known: Epoch) -> bool {
    report.status.membership.as_ref().is_some_and(|membership| membership.configuration.epoch() > known)
}

async fn fetch(link: Link, known: Epoch) -> Vec<EpochChange> {
    let page = async { link.connect()?.with_timeout(TIMEOUT).epochs(known).await };
    page.await.inspect_err(|error| tracing::debug!(%error, "failed to fetch membership changes")).unwrap_or_default()
}

/// Adds the new changes of a page, up to the first one that is invalid.
fn extend(history: &mut History, service: ServiceId, page: Vec<EpochChange>) {
    let verifier = Ed25519::default();
    for change in page {
        if change.header.epoch < history.newest().epoch() {
            continue;
        }
        if let Err(error) = verify(service, &verifier, change).and_then(|change| history.extend(&change)) {
            return tracing::debug!(%error, "invalid membership change");
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_client::proof::{AdminPin, Ballot, Body, Certificate, SecretKey, Signer, Step};
    use lockstep_types::{Block, BlockHeader, Change, Digest, Height, LogTime, ReplicaId, Slot, View};

    use super::*;

    #[test]
    fn only_a_change_that_a_quorum_signed_for_this_service_counts() {
        let mut keys = [1, 2, 3, 4].map(|seed| SecretKey::from_seed([seed; 32]));
        keys.sort_by_key(Signer::public_key);
        let voters = keys.iter().map(|key| key.public_key().replica_id()).collect();
        let genesis = AdminPin::seal(Genesis { voters, ..crate::validate::tests::genesis(4) }, &keys[0].public_key());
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
        let mut history = History::new(&genesis);
        for (signers, signed_for, standbys) in [(1, service, 0), (3, other, 0), (3, service, 1), (3, service, 1)] {
            let signatures = keys[..signers].iter().map(|key| ballot.sign(signed_for, key).signature).collect();
            let change = EpochChange { header: *block.header(), certificate: Certificate { ballot, signatures } };
            extend(&mut history, service, vec![change]);
            assert_eq!(history.newest().standbys().len(), standbys);
        }
    }
}
