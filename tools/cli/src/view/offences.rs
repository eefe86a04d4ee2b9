//! Evidence that a replica signed conflicting ballots. It proves itself, so one replica's report of it is enough.

use std::collections::BTreeMap;

use bytes::Bytes;
use lockstep_client::proof::{Ed25519, Encoding, Evidence, verify};
use lockstep_types::{Configuration, ReplicaId, ServiceId, Slot};
use serde_json::{Value, json};

use crate::view::{self, Row};

/// The number of proofs that are taken from one status. A faulty replica could send any number.
const REPORTED_MAX: usize = 256;

/// Verified evidence against a present or former member.
#[derive(Clone, Copy, Debug)]
pub struct Offence {
    pub slot: Slot,
    pub is_removed: bool,
    pub evidence: Evidence,
}

impl Offence {
    /// Returns `None` if the offender is neither a member of `configuration` nor was removed from it.
    pub fn of(evidence: Evidence, configuration: &Configuration) -> Option<Self> {
        let removed = configuration.removed().iter().map(|(slot, replica)| (*slot, *replica));
        let (slot, _) = configuration.members().chain(removed).find(|(_, replica)| *replica == evidence.offender())?;
        Some(Offence { slot, is_removed: configuration.is_removed(slot), evidence })
    }

    /// Describes the offence in one line.
    pub fn text(&self) -> String {
        let removed = if self.is_removed { "; it has been removed" } else { "" };
        format!("{} is faulty: {}{removed}", self.slot, self.evidence)
    }

    /// Returns the structured form.
    pub fn value(&self) -> Value {
        let ballots = self.evidence.ballots().map(|signed| signed.ballot);
        json!({
            "replica": self.evidence.offender().to_string(),
            "slot": self.slot.get(),
            "removed": self.is_removed,
            "height": ballots[0].height.get(),
            "round": ballots[0].round,
            "step": ballots[0].step.to_string(),
            "blocks": ballots.map(|ballot| ballot.block.map(|block| block.to_hex())),
        })
    }
}

/// Returns the evidence in a status whose signatures are valid for `service`.
pub fn verified(service: Option<ServiceId>, reported: &[Bytes]) -> Vec<Evidence> {
    let Some(service) = service else { return Vec::new() };
    let mut valid = Vec::new();
    for bytes in reported.iter().take(REPORTED_MAX) {
        let Ok(evidence) = Evidence::decode(bytes.clone()) else { continue };
        if let Ok(verified) = verify(service, &Ed25519::default(), evidence) {
            valid.push(verified.into_inner());
        }
    }
    valid
}

/// Returns one offence for each member against which any replica holds evidence, ordered by slot.
pub fn offences(rows: &[Row]) -> Vec<Offence> {
    let Some(membership) = view::membership(rows) else { return Vec::new() };
    let reported = rows.iter().flat_map(|row| &row.evidence);
    let found = reported.filter_map(|evidence| Offence::of(*evidence, &membership.configuration));
    let by_slot: BTreeMap<Slot, Offence> = found.map(|offence| (offence.slot, offence)).collect();
    by_slot.into_values().collect()
}

/// Returns the offence of one replica.
pub fn against(rows: &[Row], replica: ReplicaId) -> Option<Offence> {
    offences(rows).into_iter().find(|offence| offence.evidence.offender() == replica)
}
