//! Proposals and votes, and the certificates that a quorum of votes forms.

use std::fmt;

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{Block, BlockHeader, Configuration, DecodeError, Digest, Height, ServiceId, planted};

use crate::signature::signed_digest;
use crate::{Check, Encoding, ProofError, Signature, Signed, Signer};

/// A step of a Tendermint round. A correct voter signs at most one ballot in each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(clippy::exhaustive_enums, reason = "released")]
pub enum Step {
    /// The round's proposer names a block.
    Propose = 1,
    /// A voter accepts the proposal or not.
    Prevote = 2,
    /// A voter has seen a quorum of prevotes for the block or not.
    Precommit = 3,
}

impl Encoding for Step {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.u8(*self as u8)
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u8("step")? {
            1 => Ok(Step::Propose),
            2 => Ok(Step::Prevote),
            3 => Ok(Step::Precommit),
            tag => Err(DecodeError::UnknownTag { what: "step", tag }),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Step::Propose => "proposal",
            Step::Prevote => "prevote",
            Step::Precommit => "precommit",
        })
    }
}

/// The content of a proposal or a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Ballot {
    /// The height that is being decided.
    pub height: Height,
    /// The round within that height, from 0.
    pub round: u32,
    /// The step within that round.
    pub step: Step,
    /// The hash of the block. `None` is a nil vote. A proposal always has a block.
    pub block: Option<Digest>,
    /// Set in a proposal that repeats a block: the earlier round in which a quorum prevoted for it.
    pub valid_round: Option<u32>,
}

impl Ballot {
    /// Returns a prevote or a precommit.
    pub fn vote(height: Height, round: u32, step: Step, block: Option<Digest>) -> Self {
        Ballot { height, round, step, block, valid_round: None }
    }

    /// Returns true if no correct voter signs both ballots.
    pub fn conflicts_with(&self, other: &Ballot) -> bool {
        (self.height, self.round, self.step) == (other.height, other.round, other.step) && self != other
    }

    /// Signs the ballot.
    pub fn sign(self, service: ServiceId, signer: &dyn Signer) -> SignedBallot {
        SignedBallot { ballot: self, signature: signer.sign(&self.digest(service)) }
    }

    fn digest(&self, service: ServiceId) -> Digest {
        signed_digest("lockstep ballot", service, &self.encode())
    }
}

impl Encoding for Ballot {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        self.step.write(out.height(self.height).u32(self.round));
        out.option(self.block, |block, out| out.raw(block.as_bytes()));
        out.option(self.valid_round, |round, out| out.u32(round))
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let height = reader.height("ballot height")?;
        let round = reader.u32("ballot round")?;
        let step = Step::read(reader)?;
        let block = reader.option(|reader| reader.digest("ballot block"))?;
        let valid_round = reader.option(|reader| reader.u32("valid round"))?;
        let is_consistent = match step {
            // A valid round must be an earlier one. `None` compares below every round.
            Step::Propose => block.is_some() && valid_round < Some(round),
            Step::Prevote | Step::Precommit => valid_round.is_none(),
        };
        if !is_consistent {
            return Err(DecodeError::OutOfRange { what: "ballot" });
        }
        Ok(Ballot { height, round, step, block, valid_round })
    }
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} height={} round={} block=", self.step, self.height, self.round)?;
        match self.block {
            Some(block) => block.fmt(f)?,
            None => f.write_str("nil")?,
        }
        if let Some(round) = self.valid_round {
            write!(f, " valid-round={round}")?;
        }
        Ok(())
    }
}

/// A ballot with its voter's signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct SignedBallot {
    /// The ballot.
    pub ballot: Ballot,
    /// The signature.
    pub signature: Signature,
}

impl Signed for SignedBallot {
    fn collect_checks(&self, service: ServiceId, checks: &mut Vec<Check>) {
        if !planted!("ballot-unverified") {
            checks.push(Check { digest: self.ballot.digest(service), signature: self.signature });
        }
    }
}

impl Encoding for SignedBallot {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        self.signature.write(self.ballot.write(out))
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(SignedBallot { ballot: Ballot::read(reader)?, signature: Signature::read(reader)? })
    }
}

/// The votes of a quorum for one block. Precommits decide the block. Prevotes, which Tendermint calls a *polka*, allow
/// it to be proposed again.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Certificate {
    /// The vote that all signers cast.
    pub ballot: Ballot,
    /// The signatures of exactly a quorum, in the order of their keys.
    pub signatures: Vec<Signature>,
}

impl Certificate {
    /// Builds a certificate from the signatures of distinct voters. Returns `None` if they are not a quorum.
    pub fn assemble(ballot: Ballot, mut signatures: Vec<Signature>, configuration: &Configuration) -> Option<Self> {
        signatures.sort_unstable_by_key(|signature| signature.signer);
        signatures.truncate(configuration.quorum());
        (signatures.len() == configuration.quorum()).then_some(Certificate { ballot, signatures })
    }

    /// Iterates over the votes.
    pub fn votes(&self) -> impl Iterator<Item = SignedBallot> {
        self.signatures.iter().map(|signature| SignedBallot { ballot: self.ballot, signature: *signature })
    }

    /// Checks that the signers are exactly a quorum of `configuration`.
    ///
    /// # Errors
    /// They are not.
    pub fn check_signers(&self, configuration: &Configuration) -> Result<(), ProofError> {
        Signature::check_list(&self.signatures, configuration.quorum(), configuration)
    }

    /// Checks that the certificate decides the block with this header. `configuration` is in force at its height.
    ///
    /// # Errors
    /// It does not.
    pub fn check_decides(&self, header: &BlockHeader, configuration: &Configuration) -> Result<(), ProofError> {
        if header.epoch != configuration.epoch() {
            return Err(ProofError::Epoch { found: header.epoch, expected: configuration.epoch() });
        }
        let step = if planted!("prevotes-decide") { self.ballot.step } else { Step::Precommit };
        let hash = Digest::of(&header.encode());
        let expected = Ballot::vote(header.height, self.ballot.round, step, Some(hash));
        if self.ballot != expected && !planted!("certificate-for-other-block") {
            return Err(ProofError::OtherBlock);
        }
        self.check_signers(configuration)
    }
}

impl Signed for Certificate {
    fn collect_checks(&self, service: ServiceId, checks: &mut Vec<Check>) {
        let digest = self.ballot.digest(service);
        checks.extend(self.signatures.iter().map(|signature| Check { digest, signature: *signature }));
    }
}

impl Encoding for Certificate {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        self.ballot.write(out).list(&self.signatures, Signature::write)
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let ballot = Ballot::read(reader)?;
        if ballot.step == Step::Propose || ballot.block.is_none() {
            return Err(DecodeError::OutOfRange { what: "ballot of a certificate" });
        }
        Ok(Certificate { ballot, signatures: Signature::read_list(reader)? })
    }
}

/// A block and the certificate that decided it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct CertifiedBlock {
    /// The block.
    pub block: Block,
    /// The precommits for it.
    pub certificate: Certificate,
}

/// Covers only the certificate. The voters that signed it have checked the frames of the block.
impl Signed for CertifiedBlock {
    fn collect_checks(&self, service: ServiceId, checks: &mut Vec<Check>) {
        self.certificate.collect_checks(service, checks);
    }
}

impl Encoding for CertifiedBlock {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        self.certificate.write(self.block.write(out))
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(CertifiedBlock { block: Block::read(reader)?, certificate: Certificate::read(reader)? })
    }
}
