//! Verifies that the voters of a Byzantine service decided the blocks in a data directory.

use std::collections::BTreeMap;

use lockstep_consensus::Chain;
use lockstep_proof::{Certificate, Ed25519, EpochChange, History, ProofError};
use lockstep_types::{BlockHeader, Digest, Genesis, Height};
use lockstep_wal::Disk;

use super::SalvageError;
use crate::log::Log;

/// The other directories' certificates for each block that this one has borrowed. The hash of a block does not cover
/// its certificate, so a faulty lender can pair the right block with a false one.
pub(super) type LentCertificates = BTreeMap<Digest, Vec<Certificate>>;

/// Verifies the membership changes from the genesis on, and then the certificate of the last block. The hashes of the
/// parents extend that certificate to the earlier blocks. Returns the verified history.
pub(super) fn verify<D: Disk>(
    genesis: &Genesis,
    log: &mut Log<D>,
    chain: &Chain,
    lent: &LentCertificates,
) -> Result<History, SalvageError> {
    let base = chain.base().height;
    let head = chain.head().height;
    let verifier = Ed25519::default();

    let noted = log.take_notes();
    let mut changes: Vec<Decision> = noted.epoch_changes().map(Decision::of_change).collect();
    // The configuration that is in force at the base has no block in the log.
    for (height, _) in chain.configurations_above(base).filter(|(height, _)| *height > base) {
        changes.push(Decision::read(log, height, lent)?);
    }
    changes.sort_by_key(|change| change.header.epoch);

    let mut history = History::new(genesis);
    for change in changes {
        change.verify_any(|header, certificate| {
            let change = lockstep_proof::verify(genesis.service, &verifier, EpochChange { header, certificate })?;
            history.extend(&change).map(drop)
        })?;
    }
    if head > base {
        Decision::read(log, head, lent)?.verify_any(|header, certificate| {
            let voters = history.configuration(header.epoch).unwrap_or(history.newest());
            certificate.check_decides(&header, voters)?;
            lockstep_proof::verify(genesis.service, &verifier, certificate).map(drop)
        })?;
    }
    Ok(history)
}

/// A block, and the certificates that claim to decide it.
struct Decision {
    header: BlockHeader,
    certificate: Certificate,
    /// Those of all lenders, if the block is borrowed.
    alternatives: Vec<Certificate>,
}

impl Decision {
    fn of_change(change: &EpochChange) -> Self {
        Decision { header: change.header, certificate: change.certificate.clone(), alternatives: Vec::new() }
    }

    fn read<D: Disk>(log: &Log<D>, height: Height, lent: &LentCertificates) -> Result<Self, SalvageError> {
        let block = log.block(height).map_err(SalvageError::of)?;
        let certificate = log.certificate(height).map_err(SalvageError::of)?;
        let alternatives = lent.get(&block.hash()).cloned().unwrap_or_default();
        Ok(Decision { header: *block.header(), certificate, alternatives })
    }

    /// Calls `check` with one certificate after the other, until it accepts one.
    fn verify_any(
        self,
        mut check: impl FnMut(BlockHeader, Certificate) -> Result<(), ProofError>,
    ) -> Result<(), SalvageError> {
        let Err(error) = check(self.header, self.certificate) else { return Ok(()) };
        for certificate in self.alternatives {
            if check(self.header, certificate).is_ok() {
                return Ok(());
            }
        }
        Err(SalvageError(format!("the certificate of block {} is invalid: {error}", self.header.height)))
    }
}
