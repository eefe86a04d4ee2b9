//! The voters of every epoch, derived from the genesis and the certificates of the membership changes.

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{BlockHeader, Configuration, DecodeError, Epoch, Genesis, ServiceId};

use crate::{Certificate, Check, Encoding, ProofError, Signed, Statement, Verifier, verify};

/// The header of a block that ends an epoch, and the certificate with which that epoch's voters decided it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct EpochChange {
    /// The header, which contains the change.
    pub header: BlockHeader,
    /// The precommits for it.
    pub certificate: Certificate,
}

impl Signed for EpochChange {
    fn collect_checks(&self, service: ServiceId, checks: &mut Vec<Check>) {
        self.certificate.collect_checks(service, checks);
    }
}

impl Encoding for EpochChange {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        self.certificate.write(out.raw(&self.header.encode()))
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(EpochChange { header: BlockHeader::decode(reader)?, certificate: Certificate::read(reader)? })
    }
}

/// The configurations of a service from its genesis on. Replicas keep the changes for ever, and anyone can fetch them
/// from any replica.
#[derive(Clone, Debug)]
pub struct History {
    /// The configuration of epoch `i + 1` at index `i`.
    configurations: Vec<Configuration>,
    /// The change that ended epoch `i + 1` at index `i`.
    changes: Vec<EpochChange>,
}

impl History {
    /// Returns the history that consists of the first epoch.
    pub fn new(genesis: &Genesis) -> Self {
        History { configurations: vec![genesis.configuration()], changes: Vec::new() }
    }

    /// Returns the newest configuration.
    pub fn newest(&self) -> &Configuration {
        self.configurations.last().expect("a history starts with the genesis")
    }

    /// Returns the configuration of an epoch, if it is known.
    pub fn configuration(&self, epoch: Epoch) -> Option<&Configuration> {
        let index = epoch.get().checked_sub(1)?;
        self.configurations.get(usize::try_from(index).ok()?)
    }

    /// Returns the changes that lead from `epoch` to the newest configuration.
    pub fn changes_from(&self, epoch: Epoch) -> &[EpochChange] {
        let known = usize::try_from(epoch.get().saturating_sub(1)).unwrap_or(usize::MAX);
        self.changes.get(known..).unwrap_or_default()
    }

    /// Adds the change that ends the newest epoch. Returns false for a change of an earlier epoch. The caller must have
    /// [verified](crate::verify) the signatures.
    ///
    /// # Errors
    /// The change belongs to a later epoch, or the voters did not decide it.
    pub fn extend(&mut self, change: &EpochChange) -> Result<bool, ProofError> {
        let current = self.newest();
        if change.header.epoch < current.epoch() {
            return Ok(false);
        }
        change.certificate.check_decides(&change.header, current)?;
        let membership_change = change.header.change.ok_or(ProofError::Change)?;
        let next = current.apply(&membership_change).map_err(|_| ProofError::Change)?;
        self.configurations.push(next);
        self.changes.push(change.clone());
        Ok(true)
    }

    /// Verifies a change from an untrusted source, and adds it if it ends the newest epoch. Returns false if the change
    /// is already known.
    ///
    /// # Errors
    /// [`ProofError::Fork`] if the change is valid and contradicts a known one. Otherwise as for [`Self::extend`].
    pub fn learn(
        &mut self,
        service: ServiceId,
        verifier: &dyn Verifier,
        change: EpochChange,
    ) -> Result<bool, ProofError> {
        let epoch = change.header.epoch;
        let (Some(known), Some(voters)) = (self.end_of(epoch), self.configuration(epoch)) else {
            let verified = verify(service, verifier, change)?;
            return self.extend(&verified);
        };
        // Replicas may hold different certificates for one block.
        if known.header == change.header {
            return Ok(false);
        }

        // Every block of the epoch has a certificate, but only one has a change.
        if change.header.change.is_none() {
            return Err(ProofError::Change);
        }
        change.certificate.check_decides(&change.header, voters)?;
        verify(service, verifier, change)?;
        Err(ProofError::Fork { epoch })
    }

    /// [Learns](Self::learn) consecutive changes, the first of which must end the epoch `from`. Returns the epoch after
    /// them. The keys of earlier epochs therefore cannot even cause a [`ProofError::Fork`].
    ///
    /// # Errors
    /// As for [`Self::learn`]. The changes before the invalid one remain.
    pub fn learn_page(
        &mut self,
        service: ServiceId,
        verifier: &dyn Verifier,
        from: Epoch,
        page: Vec<EpochChange>,
    ) -> Result<Epoch, ProofError> {
        let mut expected = from;
        for change in page {
            let found = change.header.epoch;
            if found != expected {
                return Err(ProofError::Epoch { found, expected });
            }
            self.learn(service, verifier, change)?;
            expected = Epoch::new(found.get() + 1);
        }
        Ok(expected)
    }

    /// Returns the change that ended an epoch, if it is known.
    pub fn end_of(&self, epoch: Epoch) -> Option<&EpochChange> {
        self.changes_from(epoch).first().filter(|change| change.header.epoch == epoch)
    }

    /// Checks that the block of a statement lies within its epoch. Voters can still sign after their epoch has ended.
    ///
    /// # Errors
    /// The known changes contradict the statement.
    pub fn check_within_epoch(&self, statement: &Statement) -> Result<(), ProofError> {
        let Statement { epoch, height, block, .. } = *statement;
        let previous_end = self.end_of(Epoch::new(epoch.get().saturating_sub(1)));
        let is_after_start = previous_end.is_none_or(|end| height > end.header.height);
        // The block with the change is the last one of its own epoch.
        let is_last = |end: &EpochChange| end.header.height == height && end.certificate.ballot.block == Some(block);
        let is_up_to_end = self.end_of(epoch).is_none_or(|end| height < end.header.height || is_last(end));
        if is_after_start && is_up_to_end { Ok(()) } else { Err(ProofError::OutsideEpoch { epoch }) }
    }
}
