//! Verifies that the voters of a Byzantine service decided the blocks in a data directory.

use lockstep_consensus::Chain;
use lockstep_proof::{Ed25519, EpochChange, History, ProofError};
use lockstep_types::{Genesis, Height};
use lockstep_wal::Disk;

use super::SalvageError;
use crate::log::Log;

/// Verifies the membership changes from the genesis on, and then the certificate of the last block. The hashes of the
/// parents extend that certificate to the earlier blocks. Returns the verified history.
pub(super) fn verify<D: Disk>(genesis: &Genesis, log: &mut Log<D>, chain: &Chain) -> Result<History, SalvageError> {
    let (base, head, verifier) = (chain.base().height, chain.head().height, Ed25519::default());
    let mut changes: Vec<EpochChange> = log.take_notes().epoch_changes().cloned().collect();
    let decided = |height: Height| {
        let header = *log.block(height).map_err(SalvageError::of)?.header();
        Ok::<_, SalvageError>(EpochChange { header, certificate: log.certificate(height).map_err(SalvageError::of)? })
    };
    for (height, _) in chain.configurations_above(base).filter(|(height, _)| *height > base) {
        changes.push(decided(height)?);
    }
    changes.sort_by_key(|change| change.header.epoch);

    let mut history = History::new(genesis);
    for change in changes {
        let height = change.header.height;
        let change = lockstep_proof::verify(genesis.service, &verifier, change);
        change.and_then(|change| history.extend(&change)).map_err(|error| invalid(height, &error))?;
    }
    if head > base {
        let EpochChange { header, certificate } = decided(head)?;
        let voters = history.configuration(header.epoch).unwrap_or(history.newest());
        certificate.check_decides(&header, voters).map_err(|error| invalid(head, &error))?;
        lockstep_proof::verify(genesis.service, &verifier, certificate).map_err(|error| invalid(head, &error))?;
    }
    Ok(history)
}

fn invalid(height: Height, error: &ProofError) -> SalvageError {
    SalvageError(format!("the certificate of block {height} is invalid: {error}"))
}
