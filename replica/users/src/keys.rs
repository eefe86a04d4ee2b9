//! Reads the public keys of a JSON Web Key Set (RFC 7517).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey};
use serde_json::Value;

const RSA: [Algorithm; 6] =
    [Algorithm::RS256, Algorithm::RS384, Algorithm::RS512, Algorithm::PS256, Algorithm::PS384, Algorithm::PS512];

/// Whether some kind of key can verify `algorithm`. HMAC is excluded, because a key set is public.
pub(crate) fn is_supported(algorithm: Algorithm) -> bool {
    RSA.contains(&algorithm) || matches!(algorithm, Algorithm::ES256 | Algorithm::ES384 | Algorithm::EdDSA)
}

/// A public key that can verify signatures.
#[derive(Debug)]
pub(crate) struct Key {
    pub id: Option<String>,
    pub algorithms: Vec<Algorithm>,
    pub public: DecodingKey,
}

/// Returns the members of a key set, whether or not they are usable.
pub(crate) fn members(set: &Value) -> &[Value] {
    set["keys"].as_array().map_or(&[], Vec::as_slice)
}

impl Key {
    /// Returns `None` for a key that is malformed, weak, of an unsupported type, or not meant for signatures.
    /// Providers publish such keys beside the usable ones.
    pub fn parse(jwk: &Value) -> Option<Self> {
        let verifies = |operations: &Vec<Value>| operations.iter().any(|operation| operation == "verify");
        if !(jwk["use"].is_null() || jwk["use"] == "sig") || !jwk["key_ops"].as_array().is_none_or(verifies) {
            return None;
        }
        let point = |bytes| Some([vec![4], padded(&jwk["x"], bytes)?, padded(&jwk["y"], bytes)?].concat());
        let (public, mut algorithms) = match (jwk["kty"].as_str()?, jwk["crv"].as_str()) {
            ("RSA", _) => {
                let (n, e) = (integer(&jwk["n"])?, integer(&jwk["e"])?);
                if !(2048 / 8..=8192 / 8).contains(&n.len()) || e.is_empty() {
                    return None;
                }
                (DecodingKey::from_rsa_raw_components(&n, &e), RSA.to_vec())
            }
            ("EC", Some("P-256")) => (DecodingKey::from_ec_der(&point(32)?), vec![Algorithm::ES256]),
            ("EC", Some("P-384")) => (DecodingKey::from_ec_der(&point(48)?), vec![Algorithm::ES384]),
            ("OKP", Some("Ed25519")) => {
                (DecodingKey::from_ed_der(&decode(&jwk["x"]).filter(|x| x.len() == 32)?), vec![Algorithm::EdDSA])
            }
            _ => return None,
        };
        if !jwk["alg"].is_null() {
            let only: Algorithm = jwk["alg"].as_str()?.parse().ok()?;
            algorithms.retain(|algorithm| *algorithm == only);
        }
        (!algorithms.is_empty()).then(|| Self { id: jwk["kid"].as_str().map(str::to_owned), algorithms, public })
    }
}

/// Decodes base64url. Some providers add padding or use the standard alphabet.
fn decode(member: &Value) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(member.as_str()?.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()
}

/// Decodes an unsigned integer without its leading zeros, which some providers add and `ring` refuses.
fn integer(member: &Value) -> Option<Vec<u8>> {
    Some(decode(member)?.into_iter().skip_while(|byte| *byte == 0).collect())
}

/// Decodes a coordinate to its full size. Some providers omit its leading zeros.
fn padded(member: &Value, bytes: usize) -> Option<Vec<u8>> {
    let integer = integer(member)?;
    Some([vec![0; bytes.checked_sub(integer.len())?], integer].concat())
}
