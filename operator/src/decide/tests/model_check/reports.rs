//! The status reports that the replicas of a Byzantine model would send, and their examination by the operator.

use std::sync::LazyLock;
use std::time::Duration;

use lockstep_client::proof::{AdminPin, SecretKey, Signer};
use lockstep_client::{MemberStatus, Membership, ReplicaStatus, StatusReport};
use lockstep_types::Height;

use super::super::*;
use super::model::Model;
use crate::model::admin_key::{AdminKey, KeySecret};
use crate::observe::byzantine::facts;

/// The height of every replica that has caught up.
const HEAD: Height = Height::new(10_000);

static KEY: LazyLock<SecretKey> = LazyLock::new(|| SecretKey::from_seed([1; 32]));

/// Returns the genesis of a Byzantine service.
pub fn sealed(voters: u8) -> Genesis {
    AdminPin::seal(genesis(voters), &KEY.public_key())
}

/// Returns a Secret with the admin key of [`sealed`].
pub fn secret(genesis: Option<Genesis>) -> AdminKey {
    AdminKey::Present(Box::new(KeySecret {
        key: KEY.clone(),
        is_of_site: false,
        genesis,
        epochs: Default::default(),
        is_owned: false,
        version: None,
    }))
}

impl Model {
    /// Returns the cluster with a true report of every replica that responds. They are not examined yet.
    pub fn reported(&self) -> Cluster {
        let (mut cluster, genesis) = (self.truth(), sealed(self.initial_voters));
        for (ordinal, claim) in &mut cluster.claims {
            (claim.service, claim.replica) = (claim.service.map(|_| genesis.service), Some(self.id(*ordinal)));
        }
        // Until a change has settled, the replicas report the previous configuration.
        let configuration = self.in_force().swap_remove(0);
        let member = |(slot, replica)| {
            let found = cluster.replicas().map(|(_, it)| it).find(|it| it.id == replica && it.service.is_some());
            let acknowledged = if found.is_some_and(|it| it.caught_up) { HEAD } else { Height::ZERO };
            MemberStatus { replica, slot, acknowledged, connected: found.is_some(), votes: true }
        };
        let members: Vec<MemberStatus> = self.configuration().members().map(member).collect();
        let report = |replica: &Replica| {
            let unborn = ReplicaStatus::unborn(replica.id, 1);
            let status = ReplicaStatus {
                service: Some(genesis.service),
                genesis: Some(genesis.clone()),
                leader: self.leader.map(|ordinal| self.id(ordinal)),
                head: HEAD,
                leader_heard: replica.caught_up.then_some(Duration::ZERO),
                not_ready: replica.not_ready.map(|_| "is not ready".to_owned()),
                members: members.clone(),
                membership: Some(Membership { configuration: configuration.clone(), height: HEAD, settled: true }),
                ..unborn.clone()
            };
            StatusReport::new(if replica.service.is_some() { status } else { unborn }, replica.not_ready)
        };
        let reports = cluster.replicas().map(|(ordinal, replica)| (ordinal, report(replica))).collect();
        (cluster.details.reports, cluster.admin_key) = (reports, secret(Some(genesis)));
        cluster
    }

    /// Turns the reports into facts. `aged` applies to all pods.
    pub fn examine(&self, cluster: &mut Cluster, aged: bool) {
        let aged = cluster.pods.keys().copied().filter(|_| aged).collect();
        facts::establish(cluster, Some((&sealed(self.initial_voters), &self.configuration())), aged);
    }
}
