//! Signatures, and their verification in batches.

use std::fmt;
use std::ops::Deref;

use bytes::Bytes;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::limits::BYZANTINE_VOTERS_MAX;
use lockstep_types::{Configuration, DecodeError, Digest, ReplicaId, ServiceId, Slot, planted};

use crate::ProofError;

/// A value with exactly one binary encoding.
pub trait Encoding: Sized {
    /// Appends the encoding.
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer;

    /// Reads the encoding.
    ///
    /// # Errors
    /// The input is malformed or exceeds a limit.
    fn read(reader: &mut Reader) -> Result<Self, DecodeError>;

    /// Returns the encoding.
    fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        self.write(&mut out);
        out.finish().into()
    }

    /// Decodes all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed, exceeds a limit or has trailing bytes.
    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let value = Self::read(&mut reader)?;
        reader.finish("signed data")?;
        Ok(value)
    }
}

/// An Ed25519 public key. It is displayed as 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct PublicKey(pub [u8; 32]);

impl PublicKey {
    /// Returns the id of the replica that has this key.
    pub fn replica_id(&self) -> ReplicaId {
        ReplicaId::from_bytes(short_digest(&[b"lockstep replica id", &self.0]))
    }

    /// Returns the slot of the voter that has this key.
    ///
    /// # Errors
    /// No voter of `configuration` has it.
    pub fn voter_in(&self, configuration: &Configuration) -> Result<Slot, ProofError> {
        let replica = self.replica_id();
        if let Some((slot, _)) = configuration.voters().iter().find(|(_, voter)| **voter == replica) {
            return Ok(*slot);
        }
        if planted!("removed-key-counted")
            && let Some((slot, _)) = configuration.removed().iter().find(|(_, removed)| **removed == replica)
        {
            return Ok(*slot);
        }
        Err(ProofError::NotVoter { replica, epoch: configuration.epoch() })
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&hex::encode(self.0))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Returns the first 128 bits of a digest. Finding a second input for them is as hard as breaking Ed25519.
pub(crate) fn short_digest(parts: &[&[u8]]) -> [u8; 16] {
    *Digest::of_parts(parts).as_bytes().first_chunk().expect("a digest has 32 bytes")
}

/// Returns what a key signs for `content`. The purpose and the service id keep a signature from being used elsewhere.
/// No purpose is a prefix of another.
pub(crate) fn signed_digest(purpose: &str, service: ServiceId, content: &[u8]) -> Digest {
    let service = if planted!("service-unsigned") { &[0; 16] } else { service.as_bytes() };
    Digest::of_parts(&[purpose.as_bytes(), service, content])
}

/// A signature together with the key that made it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Signature {
    /// The public key.
    pub signer: PublicKey,
    /// The Ed25519 signature.
    pub bytes: [u8; 64],
}

impl Signature {
    /// Reads the signatures of a group of voters.
    pub(crate) fn read_list(reader: &mut Reader) -> Result<Vec<Self>, DecodeError> {
        reader.list(BYZANTINE_VOTERS_MAX, "number of signatures", Signature::read)
    }

    /// Checks that exactly `needed` voters signed, in the order of their keys.
    pub(crate) fn check_list(list: &[Self], needed: usize, configuration: &Configuration) -> Result<(), ProofError> {
        if list.len() != needed {
            return Err(ProofError::SignatureCount { found: list.len(), needed });
        }
        let mut slots = Vec::with_capacity(needed);
        for signature in list {
            slots.push(signature.signer.voter_in(configuration)?);
        }
        // A faulty voter could have prepared two keys with the same id, so distinct keys are not enough.
        slots.sort_unstable();
        let is_distinct = slots.is_sorted_by(|a, b| a < b) && list.is_sorted_by(|a, b| a.signer < b.signer);
        if is_distinct || planted!("signer-counted-twice") { Ok(()) } else { Err(ProofError::SignerOrder) }
    }
}

impl Encoding for Signature {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.raw(&self.signer.0).raw(&self.bytes)
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Signature { signer: PublicKey(reader.array("public key")?), bytes: reader.array("signature")? })
    }
}

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Signature({:.8}, {})", self.signer, hex::encode(&self.bytes[..4]))
    }
}

/// A secret key. The simulator substitutes a faster scheme for [`SecretKey`](crate::SecretKey).
pub trait Signer: fmt::Debug + Send + Sync {
    /// Returns the public key.
    fn public_key(&self) -> PublicKey;

    /// Signs a digest.
    fn sign(&self, digest: &Digest) -> Signature;
}

/// A signature and the digest that it claims to sign.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Check {
    /// The digest.
    pub digest: Digest,
    /// The signature.
    pub signature: Signature,
}

/// The counterpart of a [`Signer`].
pub trait Verifier {
    /// Returns true if all signatures are valid. The result for one signature must not depend on the others.
    fn are_valid(&self, checks: &[Check]) -> bool;
}

/// A value that contains signatures.
pub trait Signed {
    /// Appends a check for each signature.
    fn collect_checks(&self, service: ServiceId, checks: &mut Vec<Check>);
}

/// A value whose signatures are valid. This says nothing about who the signers are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified<T>(T);

impl<T> Verified<T> {
    /// Returns the value.
    pub fn into_inner(self) -> T {
        self.0
    }
}

impl<T> Deref for Verified<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// Verifies the signatures of a value.
///
/// # Errors
/// A signature is invalid.
pub fn verify<T: Signed>(service: ServiceId, verifier: &dyn Verifier, value: T) -> Result<Verified<T>, ProofError> {
    let mut checks = Vec::new();
    value.collect_checks(service, &mut checks);
    if verifier.are_valid(&checks) { Ok(Verified(value)) } else { Err(ProofError::Signature) }
}

/// Verifies the signatures of many values in one batch. If the batch fails, it verifies each value alone, so that a bad
/// signature affects only its own value.
pub fn verify_all<T: Signed>(
    service: ServiceId,
    verifier: &dyn Verifier,
    values: Vec<T>,
) -> Vec<Result<Verified<T>, ProofError>> {
    let mut checks = Vec::new();
    for value in &values {
        value.collect_checks(service, &mut checks);
    }
    let all_valid = verifier.are_valid(&checks);
    let decide = |value| if all_valid { Ok(Verified(value)) } else { verify(service, verifier, value) };
    values.into_iter().map(decide).collect()
}
