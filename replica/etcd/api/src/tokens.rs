//! Issues tokens, looks them up, and keeps those alive that are in use.
//!
//! As in etcd, a token expires only when it has been unused for its TTL. The store gives it a fifth more than that. A
//! replica renews it when it is used and has less than the TTL left, so a token causes five writes in each TTL at most.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use lockstep_etcd::auth::{Change, Login, Renewal, StoredUser, Token};
use lockstep_etcd::{Receipt, Request, View};
use lockstep_machine::Executor;
use lockstep_types::Digest;
use tokio::time::Instant;
use tonic::Status;

use super::Call;

/// The start of every token. It distinguishes one from the admin token, and from those of an earlier etcd.
const PREFIX: &str = "lockstep.";
/// The number of tokens at which a replica forgets all that it has looked up.
const CACHED_MAX: usize = 8192;

pub(super) fn is_token(text: &str) -> bool {
    text.starts_with(PREFIX)
}

/// The tokens that were used recently, by their digests.
#[derive(Default)]
pub(super) struct TokenCache(Mutex<HashMap<Digest, Cached>>);

struct Cached {
    token: Token,
    /// The time until which the store keeps the token at least.
    expires: Instant,
    is_renewing: bool,
}

impl TokenCache {
    fn lock(&self) -> MutexGuard<'_, HashMap<Digest, Cached>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn insert(&self, digest: Digest, token: Token, expires: Instant) {
        let mut cache = self.lock();
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        cache.insert(digest, Cached { token, expires, is_renewing: false });
    }
}

impl Call {
    /// Returns a new token for a user whose password has been checked.
    pub(super) async fn issue_token(&self, stored: StoredUser) -> Result<(String, Receipt), Status> {
        let text = format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 24]>()));
        let token = self.renewal(Digest::of(text.as_bytes()));
        let login = Change::Login(Login { user: stored.user.name, since: stored.since, token });
        let body = self.api.own(&Request::Auth(Box::new(login)))?;
        let receipt = self.write(body).await?;
        Ok((text, receipt))
    }

    /// Returns a token that this replica knows and that has not expired.
    pub(super) async fn find_token(&self, text: &str) -> Result<Option<Token>, Status> {
        let digest = Digest::of(text.as_bytes());
        if let Some(token) = self.use_cached(digest) {
            return Ok(Some(token));
        }

        let look_up = move |state: &Executor| (View::Live(state.store()).token(digest.as_bytes()), state.context());
        let (Some(token), context) = self.api.inspect(look_up).await? else { return Ok(None) };

        // An idle service has no recent block.
        let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let now = wall.max(Duration::from_millis(context.log_time.as_millis()));
        let left = Duration::from_millis(token.expires_ms).saturating_sub(now).min(self.token_lifetime());
        if left.is_zero() {
            // The log decides, because this replica's clock may be wrong.
            let is_live = self.renew_token(digest, token.clone()).await?;
            return Ok(is_live.then_some(token));
        }
        self.api.tokens.insert(digest, token.clone(), Instant::now() + left);
        // Using the token through the cache starts its renewal, if that is due.
        Ok(self.use_cached(digest).or(Some(token)))
    }

    /// Returns a token from the cache, and starts its renewal if that is due.
    fn use_cached(&self, digest: Digest) -> Option<Token> {
        let mut cache = self.api.tokens.lock();
        let now = Instant::now();
        let cached = cache.get_mut(&digest).filter(|cached| cached.expires > now)?;
        let is_renewal_due = cached.expires < now + self.api.ingress.settings.etcd.token_ttl;
        if is_renewal_due && !cached.is_renewing {
            cached.is_renewing = true;
            let call = Call::of_replica(&self.api);
            let token = cached.token.clone();
            tokio::spawn(async move {
                let is_renewed = matches!(call.renew_token(digest, token).await, Ok(true));
                if !is_renewed {
                    call.api.tokens.lock().remove(&digest);
                }
            });
        }
        Some(cached.token.clone())
    }

    /// Returns whether the token had not expired.
    async fn renew_token(&self, digest: Digest, token: Token) -> Result<bool, Status> {
        let started = Instant::now();
        let renewal = Request::Auth(Box::new(Change::Renew(self.renewal(digest))));
        let body = self.api.own(&renewal)?;
        let receipt = self.write_once(body, self.timeout).await??;
        let is_live = receipt.results == [1];
        if is_live {
            self.api.tokens.insert(digest, token, started + self.token_lifetime());
        }
        Ok(is_live)
    }

    fn renewal(&self, digest: Digest) -> Renewal {
        let lifetime_ms = u64::try_from(self.token_lifetime().as_millis()).unwrap_or(u64::MAX);
        Renewal { digest: Bytes::copy_from_slice(digest.as_bytes()), lifetime_ms }
    }

    /// Returns the time for which the store keeps a token after a login or a renewal: the TTL and a fifth.
    fn token_lifetime(&self) -> Duration {
        self.api.ingress.settings.etcd.token_ttl / 5 * 6
    }
}
