//! What the HTTP API needs in order to serve visitors, who are users and guests.
//!
//! | Module | Subject |
//! |---|---|
//! | `cors` | The pages that may call the web port |
//! | `file` | The settings, which change without a restart |
//! | `rates` | The rate of each visitor, and its share of the live queries |
//! | `routes` | The routes that a machine opens, and the request of a webhook |
//! | `turns` | The requests of a visitor that execute at a time |

pub(crate) mod cors;
mod file;
mod rates;
pub(crate) mod routes;
mod turns;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use futures::FutureExt;
use futures::future::{BoxFuture, pending};
use lockstep_replica_ingress::access::Access;
use lockstep_replica_ingress::live::{Live, Share};
use lockstep_replica_net::budget::Account;
use lockstep_replica_port::http::ApiError;
use lockstep_types::{Caller, CallerRole, Digest};
use tokio::sync::watch;
use tokio::time::timeout;

use file::Loaded;
use rates::Rates;
use turns::Turn;

/// The size that counts as one more request, so that the rate also bounds what a visitor puts into the log.
const REQUEST_BYTES: usize = 16 << 10;
/// The queries of a new stream that count as one more request. A page opens a stream whenever one of its queries
/// changes, and the visitor's share of the live queries bounds their work.
const QUERIES_PER_REQUEST: usize = 16;

/// The settings for visitors, and what they have used of them. By default, there are no issuers and no origins.
#[derive(Debug, Default)]
pub struct Web {
    current: watch::Sender<Arc<Loaded>>,
    rates: Rates,
}

/// A user or a guest whose request has been let in.
pub(crate) struct Visitor {
    pub access: Access,
    pub role: CallerRole,
    /// Stands for the user, or for the address of the guest.
    id: Digest,
}

impl Web {
    /// Reads the file with the settings, if there is one, and from then on follows its changes.
    ///
    /// # Errors
    /// The file is unreadable or invalid. The message names the cause.
    pub fn load(path: Option<PathBuf>) -> Result<Arc<Self>, String> {
        let web = Arc::new(Web::default());
        if let Some(path) = path {
            file::follow(&web, path)?;
        }
        Ok(web)
    }

    fn settings(&self) -> Arc<Loaded> {
        Arc::clone(&self.current.borrow())
    }

    /// Returns whether a request to the client port is a user's. Without issuers, a token means nothing there.
    pub(crate) fn is_from_user(&self, headers: &HeaderMap) -> bool {
        bearer(headers).is_some() && !self.settings().settings.issuers.is_empty()
    }

    /// Returns the user with the request's token, or a guest if it has none, and counts the request against the rate.
    ///
    /// An invalid token is not counted. Only its address is known, and a limit on that would let one client lock out
    /// all users who share the address.
    pub(crate) fn visitor(&self, headers: &HeaderMap, account: &Account) -> Result<Visitor, ApiError> {
        let Some(token) = bearer(headers) else { return self.guest(headers, account) };
        let user = self.settings().verifier.verify(&token).map_err(ApiError::unauthenticated)?;
        let caller = Caller::user(&user.issuer, &user.subject, &user.claims);
        let caller = caller.ok_or_else(|| ApiError::unauthenticated("the token's name and claims are too large"))?;
        self.admit(caller.digest(), caller)
    }

    /// Like [`Self::visitor`], whatever token the request has.
    ///
    /// A proxy appends its client's address to `X-Forwarded-For`. The id includes the address of the connection too, so a
    /// client that forges the header cannot use up the rate of somebody who connects from elsewhere.
    pub(crate) fn guest(&self, headers: &HeaderMap, account: &Account) -> Result<Visitor, ApiError> {
        let forwarded = headers.get_all("x-forwarded-for").iter().next_back().and_then(|value| value.to_str().ok());
        let last_entry = forwarded.and_then(|list| list.rsplit(',').next());
        let forwarded_network = last_entry.and_then(rates::network);
        let connected_network = account.address().map(rates::network_of);

        let mut hasher = DefaultHasher::new();
        (connected_network, forwarded_network).hash(&mut hasher);
        let id = Digest::of(&hasher.finish().to_le_bytes());
        self.admit(id, Caller::GUEST)
    }

    fn admit(&self, id: Digest, caller: Caller) -> Result<Visitor, ApiError> {
        self.rates.admit(id, self.settings().settings.requests_per_second)?;
        let number = u32::from_le_bytes(*id.as_bytes().first_chunk().expect("a digest has 32 bytes"));
        Ok(Visitor { role: caller.role(), access: Access::visitor(caller, number), id })
    }

    /// Counts the size of a request that has been let in, and its queries, as more requests.
    pub(crate) fn charge(&self, visitor: &Visitor, bytes: usize, queries: usize) {
        let further = bytes / REQUEST_BYTES + queries / QUERIES_PER_REQUEST;
        if further > 0 {
            self.rates.charge(visitor.id, self.settings().settings.requests_per_second, further as u32);
        }
    }

    /// Waits until a request of the visitor may execute.
    pub(crate) async fn turn(&self, visitor: &Visitor) -> Result<Turn, ApiError> {
        Turn::take(self.rates.turns(visitor.id, self.settings().settings.requests_per_second)).await
    }

    /// Returns the visitor's share of the live queries.
    pub(crate) fn share(&self, visitor: &Visitor, live: &Live) -> Arc<Share> {
        self.rates.share(visitor.id, || live.visitor_share())
    }

    /// Returns a future that completes when a request's token stops being valid, for its age or under new settings.
    pub(crate) fn revoked(&self, headers: &HeaderMap) -> BoxFuture<'static, ApiError> {
        let Some(token) = bearer(headers) else { return pending().boxed() };
        let mut current = self.current.subscribe();
        Box::pin(async move {
            loop {
                let loaded = Arc::clone(&current.borrow_and_update());
                let left = match loaded.verifier.verify(&token) {
                    Ok(user) => user.expires.duration_since(SystemTime::now()).unwrap_or_default(),
                    Err(error) => return ApiError::unauthenticated(error),
                };
                // The token is checked again when it expires or the settings change. An error means that `Web` is gone.
                if let Ok(Err(_)) = timeout(left, current.changed()).await {
                    return ApiError::unauthenticated("the server has stopped checking tokens");
                }
            }
        })
    }
}

/// Returns the token of a request. Another scheme, such as the password of a proxy, is none.
fn bearer(headers: &HeaderMap) -> Option<String> {
    for value in headers.get_all(AUTHORIZATION) {
        let value = String::from_utf8_lossy(value.as_bytes());
        let (scheme, token) = value.split_once([' ', '\t']).unwrap_or((&value, ""));
        if scheme.eq_ignore_ascii_case("bearer") {
            return Some(token.trim().to_owned());
        }
    }
    None
}
