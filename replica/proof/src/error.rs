//! The reasons why signed data proves nothing.

use lockstep_types::{Epoch, ReplicaId};
use thiserror::Error;

/// The reason why a vote, a certificate, a receipt or evidence is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ProofError {
    /// A signature does not match its key and its content.
    #[error("a signature is invalid: the data was altered, or it belongs to another service")]
    Signature,
    /// A signer is not a voter of the epoch.
    #[error("replica {replica} signed, but it is not a voter in epoch {}", epoch.get())]
    NotVoter {
        /// The signer.
        replica: ReplicaId,
        /// The epoch.
        epoch: Epoch,
    },
    /// The signers are not distinct, or not in ascending order.
    #[error("a signer is repeated or out of order")]
    SignerOrder,
    /// There are too few or too many signatures.
    #[error("it has {found} signatures, but it needs exactly {needed}")]
    SignatureCount {
        /// The number of signatures.
        found: usize,
        /// The number required.
        needed: usize,
    },
    /// The data belongs to another epoch than the one against which it was checked.
    #[error("it belongs to epoch {}, not to epoch {}", found.get(), expected.get())]
    Epoch {
        /// The epoch of the data.
        found: Epoch,
        /// The epoch of the verifier.
        expected: Epoch,
    },
    /// A certificate does not decide the block that it accompanies.
    #[error("the certificate does not decide this block")]
    OtherBlock,
    /// A block has no membership change that applies to its epoch.
    #[error("the block has no valid membership change")]
    Change,
    /// The replies of a receipt do not hash to the root that the voters signed.
    #[error("the replies are not those that the voters signed")]
    Replies,
    /// Two ballots do not contradict each other.
    #[error("the two ballots do not conflict")]
    NoConflict,
    /// Two different membership changes of one epoch have valid certificates.
    #[error("two different membership changes end epoch {}, so keys of its voters are compromised", epoch.get())]
    #[non_exhaustive]
    Fork {
        /// The epoch that both changes end.
        epoch: Epoch,
    },
    /// A statement contradicts the blocks that began and ended its epoch.
    #[error("its block does not belong to epoch {}, according to the known membership changes", epoch.get())]
    #[non_exhaustive]
    OutsideEpoch {
        /// The epoch that the statement names.
        epoch: Epoch,
    },
}
