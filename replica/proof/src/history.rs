//! The voters of every epoch, derived from the genesis and the certificates of the membership changes.

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{BlockHeader, Configuration, DecodeError, Epoch, Genesis, ServiceId};

use crate::{Certificate, Check, Encoding, ProofError, Signed};

/// The header of a block that ends an epoch, and the certificate with which that epoch's voters decided it.
#[derive(Clone, Debug, PartialEq, Eq)]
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
        self.configurations.get(usize::try_from(epoch.get().checked_sub(1)?).ok()?)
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
        let next = change.header.change.and_then(|change| current.apply(&change).ok()).ok_or(ProofError::Change)?;
        self.configurations.push(next);
        self.changes.push(change.clone());
        Ok(true)
    }
}
