//! Authorization on the client port (`docs/reference/roles.md`).
//!
//! | Module | Decides |
//! |---|---|
//! | [`calls`] | Which certificates may make a call |
//! | [`keys`] | Whether a request stays within a certificate's prefixes |
//! | [`etcd`] | The same for etcd's API, and whether it stays within a user's roles |
//! | [`users`] | What the roles of an etcd user add up to |
//! | [`sessions`] | Which sessions a certificate may use |
//! | [`status`] | Which parts of the status a certificate may see |
//!
//! The client port [attaches](Access::attach) the caller's [`Access`] to each request. A caller without a certificate
//! has no role. It may make every call, and the admin token guards the admin calls. The HTTP API replaces the access of
//! a user or a guest with that of a [visitor](Access::visitor), whose calls and queries the executor checks.

mod calls;
mod denial;
mod etcd;
mod keys;
mod sessions;
mod status;
mod users;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use lockstep_machine::operation::Operation;
use lockstep_replica_net::budget::Account;
use lockstep_replica_net::transport::Certified;
use lockstep_tls::{Grant, Principal, Role};
use lockstep_types::outbox::DeliveryKey;
use lockstep_types::source::Source;
use lockstep_types::{Caller, Digest, FeatureLevel};
use tonic::codegen::http::{Extensions, HeaderName, HeaderValue, Request};
use tonic::metadata::MetadataMap;

pub use calls::{is_etcd, needs_root};
pub use denial::{Denial, EXPLANATION};
pub use etcd::{Authorized, Rights};
pub(super) use sessions::{Cancellations, Screen, Verdict};
pub use users::{Permissions, User};

use crate::Ingress;
use calls::Need;

/// The metadata entry that tells the check of the admin token that the caller's certificate has the role admin.
/// [`Access::attach`] removes any that the caller has sent.
static IS_ADMIN: HeaderName = HeaderName::from_static("lockstep-certificate-is-admin");

/// What the caller of a request may do.
#[derive(Clone)]
pub struct Access {
    /// Set for a caller that uses TLS, unless it is a visitor.
    holder: Option<Holder>,
    visitor: Option<Visitor>,
}

/// A user or a guest.
#[derive(Clone)]
struct Visitor {
    caller: Caller,
    /// Tells it from other visitors, even from the guests behind the same proxy.
    number: u32,
}

/// A caller that uses TLS.
#[derive(Clone)]
struct Holder {
    certified: Arc<Certified>,
    ingress: Arc<Ingress>,
}

impl Access {
    /// The access of a caller without a certificate, and of this replica itself.
    pub const UNRESTRICTED: &Access = &Access { holder: None, visitor: None };

    /// Returns the access of a user or a guest, which reaches nothing but the machine's open routes.
    pub fn visitor(caller: Caller, number: u32) -> Self {
        Access { holder: None, visitor: Some(Visitor { caller, number }) }
    }

    /// Records the caller's certificate, or the lack of one, in a request.
    pub fn attach<B>(ingress: &Arc<Ingress>, identity: Option<&Arc<Certified>>, request: &mut Request<B>) {
        request.headers_mut().remove(&IS_ADMIN);
        let Some(identity) = identity else { return };
        let holder = Holder { certified: Arc::clone(identity), ingress: Arc::clone(ingress) };
        if holder.grant().is_some_and(|grant| grant.role() == Role::Admin) {
            request.headers_mut().insert(&IS_ADMIN, HeaderValue::from_static("true"));
        }
        request.extensions_mut().insert(Access { holder: Some(holder), visitor: None });
    }

    /// Returns the access that is attached to a request.
    #[inline]
    pub fn of(extensions: &Extensions) -> &Access {
        extensions.get().unwrap_or(Access::UNRESTRICTED)
    }

    /// Returns whether a call came with an admin certificate.
    pub fn is_admin(metadata: &MetadataMap) -> bool {
        metadata.as_ref().contains_key(&IS_ADMIN)
    }

    /// Checks that the caller may call a gRPC method or an HTTP route, whatever the request's content.
    pub fn admit(&self, ingress: &Ingress, path: &str) -> Result<(), Denial> {
        if self.visitor.is_some() {
            return Err(Denial::Visitor);
        }
        match &self.holder {
            Some(holder) if holder.is_guest() && calls::is_etcd(path) => Ok(()),
            Some(holder) => holder.counted(holder.check(calls::need(path))),
            // Every replica can read the token, so a faulty one could otherwise give a new replica a false genesis.
            None if ingress.settings.is_byzantine() && ingress.settings.has_tls && calls::bootstraps(path) => {
                ingress.count_denial();
                Err(Denial::Bootstrap)
            }
            None => Ok(()),
        }
    }

    /// Checks a request that the machine answers as a query. A query cannot write, whatever its body says.
    #[inline]
    pub(super) fn check_read(&self, body: &[u8]) -> Result<(), Denial> {
        let Some(holder) = &self.holder else { return Ok(()) };
        holder.counted(holder.check_request(Role::Read, body))
    }

    /// Checks a request that goes into the log.
    #[inline]
    pub(super) fn check_write(&self, body: &[u8]) -> Result<(), Denial> {
        let Some(holder) = &self.holder else { return Ok(()) };
        holder.counted(holder.check_request(Role::Write, body))
    }

    /// Checks a stream of events or of signed frames, which can concern any key.
    pub(super) fn check_all_keys(&self, role: Role) -> Result<(), Denial> {
        self.require(Need::AllKeys(role))
    }

    fn require(&self, need: Need) -> Result<(), Denial> {
        if self.visitor.is_some() {
            return Err(Denial::Visitor);
        }
        let Some(holder) = &self.holder else { return Ok(()) };
        holder.counted(holder.check(need))
    }

    /// Returns the holder of the certificate or the visitor, if there is one.
    pub(super) fn caller(&self) -> Option<&Caller> {
        match &self.holder {
            Some(holder) => Some(&holder.certified.caller),
            None => self.visitor.as_ref().map(|visitor| &visitor.caller),
        }
    }

    pub(crate) fn visitor_number(&self) -> Option<u32> {
        self.visitor.as_ref().map(|visitor| visitor.number)
    }

    /// Adds the caller and the source to an operation, as far as the service has a use for them.
    #[inline]
    pub(super) fn attribute(&self, ingress: &Ingress, account: &Account, operation: Operation) -> Operation {
        let needs_source = matches!(&operation, Operation::Command(command) if Source::matters_for(command))
            && ingress.running().is_some_and(|running| running.feature_level() >= FeatureLevel::SHARES);
        match self.with_caller(operation) {
            Operation::Command(command) if needs_source => Operation::Command(self.source(account).wrap(&command)),
            operation => operation,
        }
    }

    /// Identifies the client by its visitor number, else by its certificate, else by its address.
    fn source(&self, account: &Account) -> Source {
        let mut hasher = DefaultHasher::new();
        match (&self.visitor, self.caller()) {
            (Some(visitor), _) => visitor.number.hash(&mut hasher),
            (None, Some(caller)) => caller.hash(&mut hasher),
            (None, None) => account.address().hash(&mut hasher),
        }
        Source { client: hasher.finish() as u32, connection: account.number() }
    }

    /// Only a user's machine has a use for the holder of a certificate.
    #[inline]
    fn with_caller(&self, operation: Operation) -> Operation {
        if let Some(holder) = &self.holder
            && !holder.ingress.running().is_some_and(|running| running.runs_code())
        {
            return operation;
        }
        let Some(caller) = self.caller() else { return operation };
        match operation {
            Operation::Command(command) => Operation::Command(caller.wrap(command)),
            Operation::Read(query) => Operation::ReadAs(Box::new((caller.clone(), query))),
            operation => operation,
        }
    }

    /// Returns the name under which the service remembers the caller's idempotency key.
    ///
    /// Each set of prefixes has names of its own, so a limited client can neither detect nor occupy the keys of others.
    /// These names start with a byte that no caller can send.
    pub(crate) fn idempotency_key(&self, key: Bytes) -> Result<Bytes, Denial> {
        let Some(holder) = &self.holder else { return Ok(key) };
        let Some(grant) = holder.grant().filter(|grant| is_limited(grant)) else { return Ok(key) };
        // Under another name, a message's key would expire like any other, and a late copy would execute again.
        if DeliveryKey::parse(&key).is_some_and(|key| key.lane.is_some()) {
            return Err(holder.count(Denial::Message));
        }
        let name = Digest::of_parts(&[keys::digest(grant).as_bytes(), &key]);
        Ok([&[0][..], name.as_bytes()].concat().into())
    }

    /// Returns the holder of a certificate that does not meet `need`.
    fn lacking(&self, need: Need) -> Option<&Holder> {
        self.holder.as_ref().filter(|holder| holder.check(need).is_err())
    }
}

impl Holder {
    /// Returns whether the caller has no identity. Only etcd's users and roles limit it in etcd's API.
    fn is_guest(&self) -> bool {
        self.certified.identity.is_none()
    }

    fn grant(&self) -> Option<&Grant> {
        match &self.certified.identity.as_ref()?.principal {
            Principal::Client(grant) => Some(grant),
            _ => None,
        }
    }

    fn check(&self, need: Need) -> Result<(), Denial> {
        match need {
            Need::Certificate => Ok(()),
            Need::Role(role) => self.require(role).map(drop),
            Need::AllKeys(role) if is_limited(self.require(role)?) => Err(Denial::Limited),
            Need::AllKeys(_) => Ok(()),
        }
    }

    /// Returns the grant, if it includes this role.
    fn require(&self, needs: Role) -> Result<&Grant, Denial> {
        match self.grant() {
            None if self.is_guest() => Err(Denial::Guest),
            None => Err(Denial::Replica),
            Some(grant) if grant.role() < needs => Err(Denial::Role { has: grant.role(), needs }),
            Some(grant) => Ok(grant),
        }
    }

    /// Returns the grant, if it allows any request with this role to the service's machine.
    fn require_for_machine(&self, role: Role) -> Result<&Grant, Denial> {
        let grant = self.require(role)?;
        if is_limited(grant) && !self.ingress.running().is_some_and(|running| running.machine.is_key_value()) {
            return Err(Denial::NoKeys);
        }
        Ok(grant)
    }

    fn check_request(&self, role: Role, body: &[u8]) -> Result<(), Denial> {
        let grant = self.require_for_machine(role)?;
        if is_limited(grant) { keys::check(grant, body) } else { Ok(()) }
    }

    /// Counts and logs a denial.
    fn count(&self, denial: Denial) -> Denial {
        denial.count(&self.ingress, Some(&self.certified));
        denial
    }

    /// Passes on the result of a check, and counts it if it is a denial.
    fn counted(&self, result: Result<(), Denial>) -> Result<(), Denial> {
        result.map_err(|denial| self.count(denial))
    }
}

/// Returns whether a grant is limited to key prefixes.
fn is_limited(grant: &Grant) -> bool {
    !grant.prefixes().is_empty()
}
