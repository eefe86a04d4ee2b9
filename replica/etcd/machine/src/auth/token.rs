//! Tokens. The store has only their digests, so neither a volume nor a backup lets anybody log in.
//!
//! A token is replicated, so it is valid on every replica and outlasts a restart. Signed tokens would need no writes,
//! but their key would be in every backup, and they could not last for as long as a client keeps using them.
//!
//! Tokens expire by the timestamps of blocks. They have no timers: each login removes the expired ones among the
//! neighbours of its own digest, which are a random sample.

use bytes::Bytes;
use lockstep_machine::{Context, Transaction};
use lockstep_types::Failure;

use super::{Settings, entry};
use crate::layout::TOKEN;
use crate::limits::{NAME_BYTES_MAX, TOKENS_MAX};
use crate::validate::require;
use crate::{Error, View};

pub(super) const DIGEST_BYTES: usize = 32;
/// The number of tokens that a login examines.
const SAMPLE: usize = 16;

/// The request for a new token, after a replica has checked the password.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Login {
    /// The name of the user.
    #[prost(bytes = "bytes", tag = "1")]
    pub user: Bytes,
    /// The [`since`](super::StoredUser::since) of the password that was checked.
    #[prost(uint64, tag = "2")]
    pub since: u64,
    /// The token and its lifetime.
    #[prost(message, required, tag = "3")]
    pub token: Renewal,
}

/// The request for a token to last for some time from now.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Renewal {
    /// The digest of the token, which has 32 bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub digest: Bytes,
    /// The time in milliseconds.
    #[prost(uint64, tag = "2")]
    pub lifetime_ms: u64,
}

/// A token in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The name of its user.
    pub user: Bytes,
    /// The revision of the users and roles at the login.
    pub issued: u64,
    /// The time at which it expires, in milliseconds since 1970.
    pub expires_ms: u64,
}

impl Token {
    fn store(&self, digest: &[u8], transaction: &mut Transaction) -> Result<(), Failure> {
        let numbers = [self.issued, self.expires_ms].map(u64::to_be_bytes);
        transaction.put(&entry(TOKEN, digest), [numbers.as_flattened(), &self.user].concat())
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (issued, rest) = bytes.split_first_chunk()?;
        let (expires_ms, user) = rest.split_first_chunk()?;
        if user.len() > NAME_BYTES_MAX {
            return None;
        }
        Some(Token {
            user: Bytes::copy_from_slice(user),
            issued: u64::from_be_bytes(*issued),
            expires_ms: u64::from_be_bytes(*expires_ms),
        })
    }
}

impl View<'_> {
    /// Returns the token with a digest. It may have expired, or be older than its user's password.
    pub fn token(self, digest: &[u8]) -> Option<Token> {
        Token::decode(&self.get(&entry(TOKEN, digest))?)
    }
}

/// Stores the token of a login, and removes expired tokens near it.
pub(super) fn add(context: &Context, login: &Login, transaction: &mut Transaction) -> Result<(), Failure> {
    let view = View::Live(transaction.store());
    let now = context.log_time.as_millis();
    let settings = view.auth();
    let digest = &login.token.digest;
    require(settings.enabled, Error::AuthNotEnabled)?;
    // The password may have changed since the replica checked it.
    let has_same_password = view.user(&login.user).is_some_and(|user| user.since == login.since);
    require(has_same_password, Error::AuthFailed)?;
    require(digest.len() == DIGEST_BYTES && view.token(digest).is_none(), Error::InvalidToken)?;

    // Sample the tokens that follow the new one, and wrap around at the end of the table.
    let own = entry(TOKEN, digest);
    let neighbours = view.scan(&own, &[TOKEN + 1]).chain(view.scan(&[TOKEN], &own)).take(SAMPLE);
    let mut sample: Vec<(u64, Vec<u8>)> =
        neighbours.filter_map(|(key, token)| Some((Token::decode(&token)?.expires_ms, key.to_vec()))).collect();
    sample.sort();
    let expired = sample.partition_point(|(expires_ms, _)| *expires_ms <= now);
    // A full table loses the sampled token that expires first, even if that one is still valid.
    let is_full = settings.tokens >= TOKENS_MAX;
    let removed = if is_full { expired.max(1) } else { expired };
    sample.truncate(removed);
    for (_, key) in &sample {
        transaction.delete(key)?;
    }

    let expires_ms = now.saturating_add(login.token.lifetime_ms);
    Token { user: login.user.clone(), issued: settings.revision, expires_ms }.store(digest, transaction)?;
    let tokens = settings.tokens.saturating_add(1).saturating_sub(sample.len() as u64);
    Settings { tokens, ..settings }.store(transaction)
}

/// Returns whether the token is still there. One that has expired is removed, so that it causes no further writes.
pub(super) fn renew(context: &Context, renewal: &Renewal, transaction: &mut Transaction) -> Result<bool, Failure> {
    let view = View::Live(transaction.store());
    let now = context.log_time.as_millis();
    let settings = view.auth();
    let Some(token) = view.token(&renewal.digest) else { return Ok(false) };
    if token.expires_ms <= now {
        transaction.delete(&entry(TOKEN, &renewal.digest))?;
        Settings { tokens: settings.tokens.saturating_sub(1), ..settings }.store(transaction)?;
        return Ok(false);
    }
    let expires_ms = token.expires_ms.max(now.saturating_add(renewal.lifetime_ms));
    Token { expires_ms, ..token }.store(&renewal.digest, transaction)?;
    Ok(true)
}
