//! The steps of OpenID Connect discovery, without the I/O.
//!
//! Fetch [`url`], pass the response to [`keys_url`], fetch that, and pass the response to [`keys`]. Read at most
//! [`DOCUMENT_BYTES_MAX`](crate::DOCUMENT_BYTES_MAX) of each response.

use serde_json::{Map, Value, json};

use crate::keys::{Key, members};
use crate::{parse_json, quoted};

/// The most usable keys in a fetched set.
const KEYS_MAX: usize = 100;

/// The members of a key that verification reads.
const MEMBERS: [&str; 8] = ["alg", "crv", "e", "kid", "kty", "n", "x", "y"];

/// Returns the URL of an issuer's discovery document. The caller decides whether it accepts `http`.
pub fn url(issuer: &str) -> Result<String, String> {
    let rest = issuer.strip_prefix("https://").or_else(|| issuer.strip_prefix("http://"));
    if rest.is_none_or(|rest| rest.is_empty() || rest.starts_with('/') || rest.contains(['?', '#'])) {
        return Err(format!("the issuer {} is not an https URL without a query or fragment", quoted(issuer)));
    }
    Ok(format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/')))
}

/// Returns the issuer that a discovery document names.
pub fn issuer(document: &[u8]) -> Result<String, String> {
    member(document, "issuer")
}

/// Checks that a discovery document belongs to `issuer`, and returns the URL of its key set.
pub fn keys_url(issuer: &str, document: &[u8]) -> Result<String, String> {
    let named = self::issuer(document)?;
    if named != issuer {
        let (named, issuer) = (quoted(&named), quoted(issuer));
        return Err(format!("the provider calls itself {named}, not {issuer}; the two must be exactly equal"));
    }
    let url = member(document, "jwks_uri")?;
    if url.starts_with("https://") || url.starts_with("http://") && issuer.starts_with("http://") {
        Ok(url)
    } else {
        Err(format!("the provider's jwks_uri {} is not an https URL", quoted(&url)))
    }
}

fn member(document: &[u8], name: &str) -> Result<String, String> {
    let document: Value = parse_json(document).map_err(|why| format!("invalid discovery document: {why}"))?;
    document[name].as_str().map(str::to_owned).ok_or_else(|| format!("the discovery document has no {name}"))
}

/// Checks a fetched key set, and returns it for [`Issuer::keys`](crate::Issuer::keys).
///
/// The result has only the usable keys, without certificates or private members. It is sorted, so it changes only when
/// the keys do.
pub fn keys(set: &[u8]) -> Result<Value, String> {
    let set: Value = parse_json(set).map_err(|why| format!("invalid key set: {why}"))?;
    let public = |jwk: &Value| {
        let kept = MEMBERS.iter().filter_map(|name| Some(((*name).to_owned(), jwk[name].as_str()?.into())));
        Value::Object(kept.collect::<Map<_, _>>())
    };
    let mut usable: Vec<Value> = members(&set).iter().filter(|jwk| Key::parse(jwk).is_some()).map(public).collect();
    usable.sort_by_cached_key(Value::to_string);
    usable.dedup();
    match usable.len() {
        0 => Err("the key set has no signing key of type RSA (2048 to 8192 bits), P-256, P-384 or Ed25519".to_owned()),
        1..=KEYS_MAX => Ok(json!({ "keys": usable })),
        count => Err(format!("the key set has {count} keys, and the limit is {KEYS_MAX}")),
    }
}
