//! Ed25519 with the ZIP-215 rules, under which single and batch verification accept the same signatures.

use std::collections::HashSet;
use std::str::FromStr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fmt, mem};

use ed25519_zebra::ed25519::pkcs8::DecodePrivateKey;
use ed25519_zebra::ed25519::pkcs8::spki::der::pem::LineEnding;
use ed25519_zebra::{SigningKey, VerificationKey, batch};
use lockstep_types::Digest;
use thiserror::Error;

use crate::{Check, PublicKey, Signature, Signer, Verifier};

/// The number of valid signatures in one generation of the cache.
const CACHE_GENERATION: usize = 4096;

/// The reason why text is not a key. It never quotes the text, which may be a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The text is not a secret key.
    #[error("expected an unencrypted Ed25519 key in PEM format, which starts with -----BEGIN PRIVATE KEY-----")]
    Secret,
    /// The text is not a public key.
    #[error("expected an Ed25519 public key of 64 hexadecimal digits")]
    Public,
    /// The public key has small order.
    #[error("anyone can sign for this public key; create a new key")]
    Weak,
}

/// An Ed25519 secret key. Its `Debug` output shows only the public key.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey(Box<SigningKey>);

impl SecretKey {
    /// Generates a random key.
    pub fn generate() -> Self {
        SecretKey::from_seed(rand::random())
    }

    /// Returns the key with this seed.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        SecretKey(Box::new(SigningKey::from(seed)))
    }

    /// Returns the seed, which is the secret.
    pub fn seed(&self) -> [u8; 32] {
        self.0.to_bytes()
    }

    /// Parses a PKCS #8 key in PEM format. A byte order mark and white space around the lines are ignored.
    ///
    /// # Errors
    /// The text is not such a key.
    pub fn from_pem(text: &str) -> Result<Self, KeyError> {
        let lines = text.trim_start_matches('\u{feff}').split(['\r', '\n']).map(str::trim);
        let pem = lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
        SigningKey::from_pkcs8_pem(&pem).map(|key| SecretKey(Box::new(key))).map_err(|_| KeyError::Secret)
    }

    /// Returns the key as `openssl genpkey -algorithm ed25519` writes it.
    pub fn to_pem(&self) -> String {
        self.0.to_pkcs8_pem_v1(LineEnding::LF).expect("a key of fixed size can be encoded").to_string()
    }

    /// Returns the key in PKCS #8 DER format, for TLS. A TLS handshake never signs exactly 32 bytes, so its signatures
    /// cannot be mistaken for those of [`Signer::sign`].
    pub fn to_der(&self) -> Vec<u8> {
        self.0.to_pkcs8_der_v1().expect("a key of fixed size can be encoded").as_bytes().to_vec()
    }
}

impl Signer for SecretKey {
    fn public_key(&self) -> PublicKey {
        PublicKey(self.0.verification_key().into())
    }

    fn sign(&self, digest: &Digest) -> Signature {
        Signature { signer: self.public_key(), bytes: self.0.sign(digest.as_bytes()).to_bytes() }
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretKey(public key {})", self.public_key())
    }
}

impl FromStr for PublicKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let mut bytes = [0; 32];
        hex::decode_to_slice(text.trim_start_matches('\u{feff}').trim(), &mut bytes).map_err(|_| KeyError::Public)?;
        let key = VerificationKey::try_from(bytes).map_err(|_| KeyError::Public)?;
        // The identity point with a zero scalar is a valid signature for exactly the keys of small order.
        let mut trivial = [0; 64];
        trivial[0] = 1;
        if key.verify(&trivial.into(), &[]).is_ok() { Err(KeyError::Weak) } else { Ok(PublicKey(bytes)) }
    }
}

/// Verifies Ed25519 signatures, and remembers recent valid ones. A replica sees most signatures more than once: a frame
/// comes from its client and again in a block, and a vote comes alone and again in a certificate.
#[derive(Debug, Default)]
pub struct Ed25519 {
    /// The current and the previous generation of valid checks.
    cache: Mutex<[HashSet<Check>; 2]>,
}

impl Ed25519 {
    fn cache(&self) -> MutexGuard<'_, [HashSet<Check>; 2]> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Verifier for Ed25519 {
    fn are_valid(&self, checks: &[Check]) -> bool {
        let unknown: Vec<&Check> = {
            let cache = self.cache();
            checks.iter().filter(|check| !cache.iter().any(|valid| valid.contains(check))).collect()
        };
        let item = |Check { digest, signature }: &Check| {
            batch::Item::from((signature.signer.0.into(), signature.bytes.into(), digest.as_bytes()))
        };
        let are_valid = match unknown[..] {
            [] => return true,
            [check] => item(check).verify_single().is_ok(),
            _ => {
                let mut batch = batch::Verifier::new();
                for check in &unknown {
                    batch.queue(item(check));
                }
                batch.verify(rand::rng()).is_ok()
            }
        };

        if are_valid {
            let [current, previous] = &mut *self.cache();
            for check in unknown {
                // A full generation replaces the previous one, which bounds the cache.
                if current.len() == CACHE_GENERATION {
                    mem::swap(current, previous);
                    current.clear();
                }
                current.insert(*check);
            }
        }
        are_valid
    }
}
