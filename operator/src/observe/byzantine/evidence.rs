//! Verifies the evidence in the replicas' reports. Evidence proves itself, so one report is enough.

use std::collections::BTreeSet;

use lockstep_client::StatusReport;
use lockstep_client::proof::{Ed25519, Encoding, Evidence, verify};
use lockstep_types::{Configuration, ReplicaId, ServiceId};

/// Returns the members of `configuration` that have signed conflicting votes.
pub fn offenders<'a>(
    service: ServiceId,
    configuration: &Configuration,
    reports: impl Iterator<Item = &'a StatusReport>,
) -> BTreeSet<ReplicaId> {
    let verifier = Ed25519::default();
    let mut offenders = BTreeSet::new();
    // A correct replica has at most one proof for each slot. The limit bounds the work that a faulty one can cause.
    let slots = configuration.next_slot().get() as usize;
    for status in reports.filter_map(|report| report.byzantine.as_ref()) {
        for evidence in status.evidence.iter().take(slots).filter_map(|bytes| Evidence::decode(bytes.clone()).ok()) {
            let offender = evidence.offender();
            let is_new = configuration.slot_of(offender).is_some() && !offenders.contains(&offender);
            if is_new && verify(service, &verifier, evidence).is_ok() {
                offenders.insert(offender);
            }
        }
    }
    offenders
}
