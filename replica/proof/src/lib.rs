//! The signed data of a Byzantine service, and the rules by which replicas, clients and auditors verify it.
//!
//! Everything is verified from the genesis alone:
//!
//! 1. The genesis names keys by their digests. A replica id is the digest of the replica's public key, and the service
//!    id is the digest of the admin key and the rest of the genesis ([`AdminPin`]). Each [`Signature`] carries its
//!    public key, so nobody needs a directory of keys.
//! 2. A quorum of voters decides a block by signing [`Ballot`]s, which form a [`Certificate`].
//! 3. The certificates of the blocks that change the membership form the [`History`] of the voters.
//! 4. A client signs a [`Frame`] of requests. After executing a block, each voter signs a [`Statement`] about its
//!    replies. A [`Receipt`] proves a reply with the statements of a quorum, or of f+1 voters of the current epoch.
//! 5. Two conflicting ballots of one voter are [`Evidence`] that the voter is faulty.
//! 6. A [council](lockstep_types::council) can replace the admin key. Its members [`approve`] proposals.
//!
//! Verification has two halves. [`verify`] checks that the signatures are valid, which is slow but needs no state. The
//! `check` methods test that the signers are the right ones, which is fast but needs the membership. A replica runs the
//! first half on any thread and the second on its consensus thread. See `docs/internals/protocol-byzantine.md`.

// Programs depend on this crate, so a new public type must be able to grow.
#![warn(clippy::exhaustive_structs, clippy::exhaustive_enums)]

mod approval;
mod ballot;
mod ed25519;
mod endorsement;
mod error;
mod evidence;
mod frame;
mod genesis;
mod history;
mod merkle;
mod receipt;
mod request;
mod signature;

pub use approval::{approve, forged_approval, proposal_digest};
pub use ballot::{Ballot, Certificate, CertifiedBlock, SignedBallot, Step};
pub use ed25519::{Ed25519, KeyError, SecretKey};
pub use endorsement::{endorse, is_endorsed};
pub use error::ProofError;
pub use evidence::Evidence;
pub use frame::{Body, FRAME_BYTES_MAX, FRAME_REQUESTS_MAX, Frame, FrameParts};
pub use genesis::AdminPin;
pub use history::{EpochChange, History};
pub use receipt::{RECEIPT_BYTES_TARGET, Receipt, Replies, Reply, SignedStatement, Statement};
pub use request::{EventPage, Request, decode_client_keys, decode_machine_status, encode_machine_status};
pub use signature::{Check, Encoding, PublicKey, Signature, Signed, Signer, Verified, Verifier, verify, verify_all};
