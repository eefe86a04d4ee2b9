//! Names the algorithms of certificates, for messages about those that ring does not implement.

use rustls::pki_types::alg_id;
use x509_cert::der::oid::ObjectIdentifier;

use crate::fields::elements;

/// The keys that a holder can sign with.
pub(crate) const HOLDER_KEYS: &str = "ECDSA with P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";
/// The signatures that can be verified.
pub(crate) const SIGNATURES: &str =
    "P-256 or P-384 with SHA-256 or SHA-384, Ed25519, or RSA with SHA-256, SHA-384 or SHA-512";

/// Names a key or signature algorithm, given the contents of its identifier.
pub(crate) fn name(identifier: &[u8]) -> String {
    let known = [
        (alg_id::ECDSA_P256, "P-256"),
        (alg_id::ECDSA_P384, "P-384"),
        (alg_id::ECDSA_P521, "P-521"),
        (alg_id::ECDSA_P256K1, "secp256k1"),
        (alg_id::ECDSA_SHA512, "ECDSA with SHA-512"),
        (alg_id::ED25519, "Ed25519"),
        (alg_id::ED448, "Ed448"),
        (alg_id::RSA_ENCRYPTION, "RSA"),
    ];
    if let Some((_, name)) = known.iter().find(|(known, _)| **known == *identifier) {
        return (*name).to_owned();
    }
    let parts = elements(identifier).unwrap_or_default();
    let oid = parts.first().and_then(|oid| oid.decode_as::<ObjectIdentifier>().ok()).map(|oid| oid.to_string());
    match oid.as_deref() {
        Some("1.2.840.113549.1.1.4") => "RSA with MD5".to_owned(),
        Some("1.2.840.113549.1.1.5") => "RSA with SHA-1".to_owned(),
        Some("1.2.840.113549.1.1.10") => "a variant of RSA-PSS".to_owned(),
        Some("1.2.840.10045.4.1") => "ECDSA with SHA-1".to_owned(),
        Some("1.2.840.10045.2.1") => "ECDSA with an uncommon curve".to_owned(),
        Some(oid) => format!("the algorithm {oid}"),
        None => "an unknown algorithm".to_owned(),
    }
}
