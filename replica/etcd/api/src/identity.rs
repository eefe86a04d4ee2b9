//! Finds out who makes a call while authentication is enabled, and applies that user's permissions.
//!
//! A replica checks a call against its own copy of the users and roles, which may lag:
//!
//! - Before it denies a call, it catches up and checks again.
//! - A request to the machine has a [guard](lockstep_etcd::Guard). If that is outdated, the replica checks again.
//! - A read of its own state is checked after that state has been read.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use lockstep_etcd::auth::{Settings, Token};
use lockstep_etcd::{Budget, Error, Guard, Operation, Request, View};
use lockstep_replica_ingress::access::{Authorized, Permissions, Rights, User};
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};
use tonic::{Code, Status};

use super::{Call, EtcdApi, tokens};

/// The metadata entry in which most clients send their token.
static TOKEN: HeaderName = HeaderName::from_static("token");
/// The memory for the permissions of recent callers.
const CACHE_BYTES_MAX: usize = 16 << 20;

/// The token of a call.
pub(super) struct Credential {
    text: HeaderValue,
    /// The token as it was first accepted. A call that waits for a long time, as for a lock, outlasts its expiry.
    accepted: OnceLock<Token>,
}

impl Credential {
    pub fn of(headers: &HeaderMap) -> Option<Arc<Self>> {
        headers.get(&TOKEN).or_else(|| headers.get(AUTHORIZATION)).map(Credential::new)
    }

    pub fn new(text: &HeaderValue) -> Arc<Self> {
        Arc::new(Credential { text: text.clone(), accepted: OnceLock::new() })
    }

    fn text(&self) -> &str {
        let text = self.text.to_str().unwrap_or_default();
        text.strip_prefix("Bearer ").unwrap_or(text)
    }
}

/// The permissions of recent callers. A full cache starts again empty.
#[derive(Default)]
pub(super) struct PermissionCache(Mutex<CachedPermissions>);

#[derive(Default)]
struct CachedPermissions {
    by_user: HashMap<Bytes, Arc<Permissions>>,
    /// The size of all that have been inserted, including those that have been replaced.
    bytes: usize,
}

impl PermissionCache {
    fn get(&self, name: &[u8], revision: u64) -> Option<Arc<Permissions>> {
        let cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        cache.by_user.get(name).filter(|cached| cached.revision >= revision).cloned()
    }

    fn insert(&self, permissions: &Arc<Permissions>, bytes: usize) {
        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if cache.bytes > CACHE_BYTES_MAX {
            *cache = CachedPermissions::default();
        }
        cache.by_user.insert(permissions.name.clone(), Arc::clone(permissions));
        cache.bytes += size_of::<Permissions>() + permissions.name.len() + bytes;
    }
}

impl EtcdApi {
    /// Returns the settings of authentication. They are at least as new as any state that has been inspected.
    pub(super) fn auth(&self) -> Settings {
        self.ingress.running().map(|running| *running.published.etcd_auth.borrow()).unwrap_or_default()
    }

    /// Authorizes a request that this replica makes itself.
    pub(super) fn own(&self, request: &Request) -> Result<Authorized, Status> {
        Rights::of_replica(&self.ingress, self.auth().guard()).authorize(request)
    }
}

impl Call {
    /// Authorizes a range, a put, a delete or a transaction.
    pub(super) async fn authorize_operation(&self, operation: &Operation) -> Result<Authorized, Status> {
        let body = self.permit(|rights| rights.authorize_operation(operation)).await?;
        if body.is_limited {
            Box::pin(self.check_leases_of(operation)).await?;
        }
        Ok(body)
    }

    /// Authorizes any request.
    pub(super) async fn authorize(&self, request: &Request) -> Result<Authorized, Status> {
        if let Request::Operation(operation) = request {
            return self.authorize_operation(operation).await;
        }
        let body = self.permit(|rights| rights.authorize(request)).await?;
        if body.is_limited
            && let Request::Revoke { id } | Request::KeepAlive { id } = request
        {
            Box::pin(self.check_leases(&[*id])).await?;
        }
        Ok(body)
    }

    /// Authorizes a request against the newest users and roles.
    pub(super) async fn authorize_again(&self, body: &Authorized) -> Result<Authorized, Status> {
        self.catch_up().await?;
        let request = body.request().ok_or_else(|| Status::internal("lockstep: malformed request"))?;
        self.authorize(&request).await
    }

    /// Runs a check with the caller's rights. Unless its result is for the machine, call this after reading the state
    /// that it protects.
    pub(super) async fn permit<T>(&self, check: impl Fn(&Rights<'_>) -> Result<T, Status>) -> Result<T, Status> {
        if self.api.auth().enabled {
            return Box::pin(self.permit_user(check)).await;
        }
        check(&self.rights_as(User::Unrestricted, Guard(None)))
    }

    fn rights_as(&self, user: User, guard: Guard) -> Rights<'_> {
        Rights { ingress: &self.api.ingress, access: &self.access, user, guard, is_final: true }
    }

    /// Runs a check while authentication is enabled. After a denial, it catches up and checks once more.
    async fn permit_user<T>(&self, check: impl Fn(&Rights<'_>) -> Result<T, Status>) -> Result<T, Status> {
        let denial = match self.rights().await.and_then(|rights| check(&Rights { is_final: false, ..rights })) {
            Err(status) if is_denial(&status) => status,
            result => return result,
        };
        match self.catch_up().await {
            // A token that this replica cannot look up may be valid, and a client would discard it after a denial.
            Err(error) if denial.code() == Code::Unauthenticated => Err(error),
            _ => check(&self.rights().await?),
        }
    }

    /// Identifies the caller. In order, it tries a login's token, an admin of the service, and the name in the client's
    /// certificate.
    async fn rights(&self) -> Result<Rights<'_>, Status> {
        let settings = self.api.auth();
        let rights = |user, guard| self.rights_as(user, guard);
        if !settings.enabled {
            return Ok(rights(User::Unrestricted, settings.guard()));
        }

        let (name, issued) = match &self.credential {
            Some(credential) if tokens::is_token(credential.text()) => {
                let token = self.accept(credential).await?;
                (&token.user, Some(token.issued))
            }
            _ if self.is_admin().await => return Ok(rights(User::Unrestricted, settings.guard())),
            Some(_) => return Err(Error::InvalidToken.into()),
            None => match self.access.user_name() {
                Some(name) => (name, None),
                None => return Ok(rights(User::Anonymous, settings.guard())),
            },
        };
        let permissions = self.permissions(name, settings.revision).await?;

        // A token ends with its user, and with the password for which it was issued.
        if let Some(issued) = issued
            && permissions.since.is_none_or(|since| issued < since)
        {
            return Err(Error::InvalidToken.into());
        }
        let guard = Guard(Some(permissions.revision));
        Ok(rights(permissions.user(), guard))
    }

    /// Returns whether the caller is an admin of the service, who could also read its backups or replace its state.
    async fn is_admin(&self) -> bool {
        match &self.credential {
            Some(credential) if !self.access.has_identity() => self.api.ingress.is_admin_token(credential.text()).await,
            _ => self.access.has_admin_certificate(),
        }
    }

    /// Returns the token of a credential. Once the call has had it accepted, it may have expired since.
    async fn accept<'a>(&self, credential: &'a Credential) -> Result<&'a Token, Status> {
        if let Some(token) = self.find_token(credential.text()).await? {
            return Ok(credential.accepted.get_or_init(|| token));
        }
        Ok(credential.accepted.get().ok_or(Error::InvalidToken)?)
    }

    /// Returns the permissions of a user at this revision of the users and roles, or at a later one.
    async fn permissions(&self, name: &Bytes, revision: u64) -> Result<Arc<Permissions>, Status> {
        if let Some(cached) = self.api.permissions.get(name, revision) {
            return Ok(cached);
        }
        let name = name.clone();
        let read = move |view: View<'_>, budget: &mut Budget| {
            let free = budget.bytes;
            Permissions::read(view, &name, budget).map(|permissions| (Arc::new(permissions), free - budget.bytes))
        };
        let (permissions, bytes) = self.read_state(read).await??;
        self.api.permissions.insert(&permissions, bytes);
        Ok(permissions)
    }
}

/// Returns whether an error says that the caller lacks a permission or a valid token.
pub(super) fn is_denial(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
        || Error::behind(status) == Some(Error::UserEmpty)
}
