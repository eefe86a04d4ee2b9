//! Turns a bearer token into a user.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Validation};
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::keys::{self, Key};
use crate::{CLAIMS_BYTES_MAX, SUBJECT_BYTES_MAX, Settings, TOKEN_BYTES_MAX, crypto, quoted};

/// How far an issuer's clock may be ahead. There is no leeway for `exp`, so that access ends when the token says.
const NOT_BEFORE_LEEWAY: Duration = Duration::from_secs(60);

/// The most signature checks for one token, which bounds the work that an unauthenticated request can cause.
const ATTEMPTS_MAX: usize = 8;

/// The end of the year 9999, in seconds. Later times become this one, so that arithmetic on them cannot overflow.
const TIME_MAX: f64 = 253_402_300_799.0;

/// The holder of a valid token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The `iss` claim.
    pub issuer: String,
    /// The `sub` claim.
    pub subject: String,
    /// The claims that the settings select and the token has, as a JSON object.
    pub claims: String,
    /// The first moment at which the token is no longer valid.
    pub expires: SystemTime,
}

/// Why a token was refused. The message is printable ASCII, and never contains the token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum TokenError {
    #[error("the token is oversized: it has {0} bytes, and the limit is {TOKEN_BYTES_MAX}")]
    Oversized(usize),
    #[error("the token is not a JWT: {0}")]
    NotJwt(&'static str),
    #[error("the token is unsigned")]
    Unsigned,
    #[error("the token's algorithm {} is not accepted; use RS256, PS256, ES256 or EdDSA", quoted(.0))]
    Algorithm(String),
    #[error("the token has a critical header extension, and none is supported")]
    Critical,
    #[error("the token is from the unknown issuer {}", quoted(.0))]
    UnknownIssuer(String),
    #[error("there are no keys yet for the issuer {}", quoted(.0))]
    NoKeys(String),
    #[error("the token is signed with an unknown key")]
    UnknownKey,
    #[error("the token has a bad signature")]
    BadSignature,
    #[error("the token's claim {0} is missing or invalid")]
    Claim(&'static str),
    #[error("the token has the wrong audience {}", quoted(.0))]
    WrongAudience(String),
    #[error("the token has expired")]
    Expired,
    #[error("the token is not valid yet")]
    NotYetValid,
    #[error("the token's subject must have 1 to {SUBJECT_BYTES_MAX} bytes")]
    Subject,
    #[error("the token's selected claims are too large: they have {0} bytes, and the limit is {CLAIMS_BYTES_MAX}")]
    ClaimsTooLarge(usize),
}

/// Checks tokens against the issuers of one version of the settings.
#[derive(Debug)]
pub struct Verifier {
    issuers: BTreeMap<String, Trusted>,
}

#[derive(Debug)]
struct Trusted {
    audiences: Vec<String>,
    claims: Vec<String>,
    keys: Vec<Key>,
}

impl Verifier {
    /// Prepares the usable keys of each valid issuer.
    pub fn new(settings: &Settings) -> Self {
        crypto::install();
        let mut issuers = BTreeMap::new();
        for issuer in &settings.issuers {
            if issuer.check().is_err() {
                continue;
            }
            let keys = keys::members(&issuer.keys).iter().filter_map(Key::parse).collect();
            let trusted = Trusted { audiences: issuer.audiences.clone(), claims: issuer.claims.clone(), keys };
            issuers.insert(issuer.url.clone(), trusted);
        }
        Self { issuers }
    }

    /// Returns the user whom `token` identifies now.
    pub fn verify(&self, token: &str) -> Result<User, TokenError> {
        self.verify_at(token, SystemTime::now())
    }

    /// Returns the user whom `token` identifies at the time `now`.
    pub fn verify_at(&self, token: &str, now: SystemTime) -> Result<User, TokenError> {
        let parsed = Parsed::new(token)?;
        let claims = &parsed.claims;
        let url = claims["iss"].as_str().ok_or(TokenError::Claim("iss"))?;
        let issuer = self.issuers.get(url).ok_or_else(|| TokenError::UnknownIssuer(url.to_owned()))?;
        if issuer.keys.is_empty() {
            return Err(TokenError::NoKeys(url.to_owned()));
        }
        issuer.check_signature_and_audience(token, &parsed)?;

        // The library rounds times to seconds, and has one leeway for both ends.
        let expires = time(claims, "exp")?;
        if now >= expires {
            return Err(TokenError::Expired);
        }
        if !claims["nbf"].is_null() && time(claims, "nbf")? > now + NOT_BEFORE_LEEWAY {
            return Err(TokenError::NotYetValid);
        }
        let subject = claims["sub"].as_str().ok_or(TokenError::Claim("sub"))?;
        if !(1..=SUBJECT_BYTES_MAX).contains(&subject.len()) {
            return Err(TokenError::Subject);
        }
        let selected = issuer.claims.iter().filter_map(|name| Some((name.clone(), claims.get(name)?.clone())));
        let selected = Value::Object(selected.collect()).to_string();
        if selected.len() > CLAIMS_BYTES_MAX {
            return Err(TokenError::ClaimsTooLarge(selected.len()));
        }
        Ok(User { issuer: url.to_owned(), subject: subject.to_owned(), claims: selected, expires })
    }
}

impl Trusted {
    fn check_signature_and_audience(&self, token: &str, parsed: &Parsed) -> Result<(), TokenError> {
        let mut validation = Validation::new(parsed.algorithm);
        validation.validate_exp = false;
        validation.set_required_spec_claims(&["aud"]);
        validation.set_audience(&self.audiences);
        let mut refusal = TokenError::UnknownKey;
        for key in self.keys.iter().filter(|key| parsed.may_be_signed_with(key)).take(ATTEMPTS_MAX) {
            let Err(error) = jsonwebtoken::decode::<IgnoredAny>(token, &key.public, &validation) else {
                return Ok(());
            };
            refusal = match error.kind() {
                ErrorKind::InvalidSignature | ErrorKind::Base64(_) => TokenError::BadSignature,
                ErrorKind::InvalidAudience => return Err(TokenError::WrongAudience(audiences(&parsed.claims["aud"]))),
                ErrorKind::MissingRequiredClaim(_) | ErrorKind::InvalidClaimFormat(_) => {
                    return Err(TokenError::Claim("aud"));
                }
                _ => return Err(TokenError::NotJwt("a standard member is repeated or has the wrong type")),
            };
        }
        Err(refusal)
    }
}

/// What a token says, before any of it is verified.
struct Parsed {
    algorithm: Algorithm,
    key_id: Option<String>,
    claims: Value,
}

impl Parsed {
    fn new(token: &str) -> Result<Self, TokenError> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(TokenError::Oversized(token.len()));
        }
        let parts: Vec<&str> = token.splitn(6, '.').collect();
        let (header, claims, signature) = match parts[..] {
            [header, claims, signature] => (header, claims, signature),
            [_, _, _, _, _] => return Err(TokenError::NotJwt("it is encrypted")),
            _ => return Err(TokenError::NotJwt("it does not have three parts, so it may be an opaque access token")),
        };
        let header = decode_object(header).ok_or(TokenError::NotJwt("its header is not a JSON object in base64url"))?;
        let claims =
            decode_object(claims).ok_or(TokenError::NotJwt("its payload is not a JSON object in base64url"))?;
        let name = header["alg"].as_str().ok_or(TokenError::NotJwt("its header has no algorithm"))?;
        if name.eq_ignore_ascii_case("none") || signature.is_empty() {
            return Err(TokenError::Unsigned);
        }
        let algorithm = match name.parse() {
            Ok(algorithm) if keys::is_supported(algorithm) => algorithm,
            Ok(_) | Err(_) => return Err(TokenError::Algorithm(name.to_owned())),
        };
        if !header["crit"].is_null() {
            return Err(TokenError::Critical);
        }
        Ok(Self { algorithm, key_id: header["kid"].as_str().map(str::to_owned), claims })
    }

    /// Returns true if the key has the token's algorithm, and their ids do not differ. Either may lack an id.
    fn may_be_signed_with(&self, key: &Key) -> bool {
        if !key.algorithms.contains(&self.algorithm) {
            return false;
        }
        match (&self.key_id, &key.id) {
            (Some(wanted), Some(id)) => wanted == id,
            _ => true,
        }
    }
}

/// Decodes a part of a token, which is a JSON object in base64url.
fn decode_object(part: &str) -> Option<Value> {
    let json = URL_SAFE_NO_PAD.decode(part).ok()?;
    let value: Value = serde_json::from_slice(&json).ok()?;
    if value.is_object() { Some(value) } else { None }
}

fn time(claims: &Value, name: &'static str) -> Result<SystemTime, TokenError> {
    let seconds = claims[name].as_f64().ok_or(TokenError::Claim(name))?;
    Ok(UNIX_EPOCH + Duration::from_secs_f64(seconds.clamp(0.0, TIME_MAX)))
}

fn audiences(claim: &Value) -> String {
    let list = match claim {
        Value::Array(list) => list.as_slice(),
        single => std::slice::from_ref(single),
    };
    list.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(", ")
}
