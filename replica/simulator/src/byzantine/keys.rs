//! A signature scheme that is much faster than Ed25519.
//!
//! A signature is a keyed hash of the public key and the digest. Only this module knows the hash's key, so a faulty
//! replica can sign only with the signers that it has been given.

use std::sync::Arc;

use lockstep_proof::{Check, Ed25519, PublicKey, SecretKey, Signature, Signer, Verifier};
use lockstep_types::Digest;

use crate::random::Random;

const HASH_KEY: &[u8; 32] = b"lockstep simulator signature key";

/// The signature scheme of a run.
#[derive(Debug)]
pub(crate) enum Scheme {
    KeyedHash,
    Ed25519(Ed25519),
}

impl Scheme {
    pub fn new_key(&self, random: &mut Random) -> Arc<dyn Signer> {
        let seed = *Digest::of(&random.bytes()).as_bytes();
        match self {
            Scheme::KeyedHash => Arc::new(HashSigner(PublicKey(seed))),
            Scheme::Ed25519(_) => Arc::new(SecretKey::from_seed(seed)),
        }
    }
}

impl Verifier for Scheme {
    fn are_valid(&self, checks: &[Check]) -> bool {
        match self {
            Scheme::KeyedHash => {
                checks.iter().all(|check| HashSigner(check.signature.signer).sign(&check.digest) == check.signature)
            }
            Scheme::Ed25519(verifier) => verifier.are_valid(checks),
        }
    }
}

#[derive(Debug)]
struct HashSigner(PublicKey);

impl Signer for HashSigner {
    fn public_key(&self) -> PublicKey {
        self.0
    }

    fn sign(&self, digest: &Digest) -> Signature {
        let mut bytes = [0; 64];
        let hash = blake3::keyed_hash(HASH_KEY, [self.0.0, *digest.as_bytes()].as_flattened());
        bytes[..32].copy_from_slice(hash.as_bytes());
        Signature { signer: self.0, bytes }
    }
}
