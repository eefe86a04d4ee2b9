//! The admin calls that change a service: its members, its quota, its code and its destinations.
//!
//! In the crash model, they go to one replica with the admin certificate or the token. In the Byzantine model, they are
//! signed with the admin key, go to any replica that cooperates, and count only with a receipt.

use std::num::NonZeroU64;
use std::time::Duration;

use lockstep_client::outbox::{Declaration, Outbox, OutboxStatus};
use lockstep_client::proof::PublicKey;
use lockstep_client::{
    Activation, Client, ClientError, ClientOptions, Credentials, MachineError, RetentionPeriods, Routes, ServiceAdmin,
    ServiceAdminError, SignedAdminError,
};
use lockstep_types::{Change, CodeId, CodeLimits, Epoch};

use crate::cluster::error::Error;
use crate::cluster::replicas::Link;
use crate::model::observed::Observed;
use crate::model::site::Place;
use crate::model::validate::Service;

/// The timeout for setting the quota in the crash model. It is short because the call delays the rest of the reconcile.
const QUOTA_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a control request, which is short for the same reason.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(3);

/// The means to change one service.
pub enum Admin {
    /// One replica.
    Direct(Link),
    /// Replicas that all use TLS or all use plaintext, and the admin's credentials.
    Signed(Vec<Link>, Box<Credentials>),
}

impl Admin {
    /// Returns `None` if an address or the credentials are missing. `place` is the pod to call in the crash model.
    pub fn new(service: &Service, observed: &Observed, place: Place) -> Option<Self> {
        if observed.byzantine.is_none() {
            return observed.link(place).map(Admin::Direct);
        }
        let credentials = observed.admin_key.credentials(service.recorded.as_ref()?)?;
        let running = observed.everywhere().filter(|(_, replica)| replica.service.is_some());
        // A client has one transport. While the pods differ, it takes the larger group.
        let links = running.filter_map(|(place, _)| observed.link(place));
        let (tls, plain): (Vec<_>, Vec<_>) = links.partition(|link| link.certificates.is_some());
        let larger_group = if tls.len() >= plain.len() { tls } else { plain };
        Some(Admin::Signed(larger_group, Box::new(credentials)))
    }

    /// Applies `change`, and returns once it has settled. A change that is already in effect succeeds. Otherwise the
    /// service rejects it unless the membership is still at `epoch`.
    pub async fn change_members(&self, change: Change, epoch: Epoch) -> Result<(), Error> {
        self.connect()?.change_members(change, epoch).await.map_err(admin_error)?;
        Ok(())
    }

    /// Sets the quota. `None` selects the automatic one. Idempotent.
    pub async fn set_quota(&self, bytes: Option<NonZeroU64>) -> Result<(), Error> {
        self.connect()?.with_timeout(QUOTA_TIMEOUT).set_quota(bytes).await.map_err(admin_error)
    }

    /// Sets how long keys and events are kept, which raises the feature level. Idempotent.
    pub async fn set_retention(&self, periods: RetentionPeriods) -> Result<(), Error> {
        let state = self.client()?.with_timeout(CONTROL_TIMEOUT).machine().state();
        let state = match self {
            Admin::Direct(Link { token: Some(token), .. }) => state.with_admin_token(token),
            Admin::Direct(_) | Admin::Signed(..) => state,
        };
        state.set_retention(periods).await.map_err(control_error)
    }

    /// Stores code in the service. A Byzantine service does not check it.
    pub async fn upload_code(&self, id: CodeId, packed: Vec<u8>) -> Result<(), Error> {
        self.connect()?.upload_code(id, packed.into()).await.map_err(admin_error)
    }

    /// Activates stored code, and waits for as long as the replicas compile it. The caller must limit that time.
    pub async fn activate_code(&self, id: CodeId, limits: CodeLimits) -> Result<Activation, Error> {
        self.connect()?.activate_code(id, limits, |_explanation| {}).await.map_err(admin_error)
    }

    /// Returns the state of the outbox.
    pub async fn outbox_status(&self) -> Result<OutboxStatus, Error> {
        self.outbox()?.status().await.map_err(control_error)
    }

    /// Replaces the destinations and the workers, which raises the feature level. Idempotent.
    pub async fn declare(&self, declaration: Declaration) -> Result<(), Error> {
        self.outbox()?.declare(declaration).await.map_err(control_error)
    }

    /// Returns the authorized client keys. The crash model has none.
    pub async fn client_keys(&self) -> Result<Vec<PublicKey>, Error> {
        let Some(admin) = self.client()?.with_timeout(CONTROL_TIMEOUT).signed_admin() else { return Ok(vec![]) };
        admin.client_keys().await.map_err(signed_error)
    }

    /// Returns true if a council governs the service. A release without councils fails the inquiry.
    pub async fn has_council(&self) -> Result<bool, Error> {
        let Some(admin) = self.client()?.with_timeout(CONTROL_TIMEOUT).signed_admin() else { return Ok(false) };
        admin.has_council().await.map_err(signed_error)
    }

    /// Authorizes or revokes a client key of a Byzantine service. Idempotent.
    pub async fn set_authorized(&self, key: PublicKey, is_authorized: bool) -> Result<(), Error> {
        let Some(admin) = self.client()?.signed_admin() else { return Ok(()) };
        let result = if is_authorized { admin.add_client_key(key).await } else { admin.revoke_client_key(key).await };
        result.map_err(signed_error)
    }

    /// Creates the client for admin calls. It does not retry, because the next reconcile decides again.
    fn connect(&self) -> Result<ServiceAdmin, Error> {
        let admin = match self {
            Admin::Direct(link) => {
                let options = ClientOptions::new([&link.address]);
                let options = ClientOptions { routes: link.secure(Routes::default()), ..options };
                ServiceAdmin::connect(options, link.token.as_deref()).map_err(|error| control_error(error.into()))?
            }
            Admin::Signed(_, credentials) => {
                let connected = ServiceAdmin::connect_signed(self.options(), Credentials::clone(credentials));
                connected.map_err(|error| signed_error(error.into()))?
            }
        };
        Ok(admin.without_retries())
    }

    /// Creates an ordinary client, through which control requests go.
    fn client(&self) -> Result<Client, Error> {
        match self {
            Admin::Direct(_) => Client::connect(self.options()).map_err(|error| control_error(error.into())),
            Admin::Signed(_, credentials) => Client::connect_signed(self.options(), Credentials::clone(credentials))
                .map_err(|error| signed_error(error.into())),
        }
    }

    /// Returns the options of a client that follows the replicas' hints, but only among the links.
    fn options(&self) -> ClientOptions {
        let links = match self {
            Admin::Direct(link) => std::slice::from_ref(link),
            Admin::Signed(links, _) => links,
        };
        debug_assert!(
            links.windows(2).all(|pair| pair[0].certificates.is_some() == pair[1].certificates.is_some()),
            "the links of a client must all use TLS or all use plaintext"
        );
        let addresses: Vec<_> = links.iter().map(|link| link.address.clone()).collect();
        // The client must not connect to any other address that a replica suggests.
        let routes = addresses.iter().filter_map(|address| Some((address.clone(), address.parse().ok()?)));
        let mut routes = Routes::new(routes).exclusive();
        if let Some(link) = links.first() {
            routes = link.secure(routes);
        }
        ClientOptions { routes, ..ClientOptions::new(&addresses) }
    }

    fn outbox(&self) -> Result<Outbox, Error> {
        let outbox = self.client()?.with_timeout(CONTROL_TIMEOUT).machine().outbox();
        Ok(match self {
            Admin::Direct(Link { token: Some(token), .. }) => outbox.with_admin_token(token),
            Admin::Direct(_) | Admin::Signed(..) => outbox,
        })
    }
}

fn admin_error(error: ServiceAdminError) -> Error {
    match error {
        ServiceAdminError::Replica(error) => Error::Replica(error),
        // The crash model's client has called one replica, once.
        ServiceAdminError::NoReplica { mut errors, .. } if errors.len() == 1 => Error::Replica(errors.remove(0)),
        ServiceAdminError::Signed(error) => signed_error(error),
        other => Error::Control(other.to_string()),
    }
}

/// A timeout quotes the last response of each replica. That text changes, and a faulty replica chooses its own, so it
/// stays out of the status.
fn signed_error(error: SignedAdminError) -> Error {
    match error {
        SignedAdminError::Unconfirmed { .. }
        | SignedAdminError::Client(ClientError::NeverSent { .. } | ClientError::Unanswered { .. }) => {
            tracing::warn!(error = ?error.to_string(), "signed request timed out");
            Error::Signed("no replica confirmed it in time".to_owned())
        }
        other => Error::Signed(other.to_string()),
    }
}

/// Keeps the text of a timeout out of the status, as [`signed_error`] does.
fn control_error(error: MachineError) -> Error {
    match error {
        MachineError::ChangeUnconfirmed { .. }
        | MachineError::Client(ClientError::NeverSent { .. } | ClientError::Unanswered { .. }) => {
            tracing::warn!(error = ?error.to_string(), "control request timed out");
            Error::Control("no replica confirmed it in time".to_owned())
        }
        other => Error::Control(other.to_string()),
    }
}
