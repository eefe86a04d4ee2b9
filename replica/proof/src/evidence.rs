//! Proof that a voter is faulty.

use std::fmt;

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{DecodeError, ReplicaId, ServiceId};

use crate::{Check, Encoding, ProofError, Signed, SignedBallot};

/// Two ballots that one key signed for the same height, round and step. Once their signatures are verified, they prove
/// that the replica is faulty or that someone else has its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Evidence([SignedBallot; 2]);

impl Evidence {
    /// Combines two ballots.
    ///
    /// # Errors
    /// They have different signers or do not conflict.
    pub fn new(first: SignedBallot, second: SignedBallot) -> Result<Self, ProofError> {
        let conflict = first.signature.signer == second.signature.signer && first.ballot.conflicts_with(&second.ballot);
        if conflict { Ok(Evidence([first, second])) } else { Err(ProofError::NoConflict) }
    }

    /// Returns the two ballots.
    pub fn ballots(&self) -> &[SignedBallot; 2] {
        &self.0
    }

    /// Returns the replica that signed them.
    pub fn offender(&self) -> ReplicaId {
        self.0[0].signature.signer.replica_id()
    }
}

impl Signed for Evidence {
    fn collect_checks(&self, service: ServiceId, checks: &mut Vec<Check>) {
        for ballot in &self.0 {
            ballot.collect_checks(service, checks);
        }
    }
}

impl Encoding for Evidence {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        let [first, second] = &self.0;
        first.write(out);
        second.write(out)
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let first = SignedBallot::read(reader)?;
        let second = SignedBallot::read(reader)?;
        Evidence::new(first, second).map_err(|_| DecodeError::OutOfRange { what: "second ballot of the evidence" })
    }
}

impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let crate::Ballot { height, round, step, .. } = self.0[0].ballot;
        write!(f, "replica {} signed two different {step}s at height {height}, round {round}", self.offender())
    }
}
