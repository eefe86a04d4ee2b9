//! The admin calls that change a service: its members, its quota and its code.
//!
//! In the crash model, they go to one replica with the admin token. In the Byzantine model, they are signed with the
//! admin key, go to any replica that cooperates, and count only with a receipt.

use std::num::NonZeroU64;
use std::time::Duration;

use lockstep_client::{
    Activation, AdminClient, Client, ClientError, ClientOptions, Credentials, Routes, SignedAdmin, SignedAdminError,
};
use lockstep_types::{Change, CodeId, CodeLimits, Epoch};

use crate::error::Error;
use crate::observed::{Observed, Token};
use crate::validate::Service;

/// The timeout for setting the quota with the token. It is short because the call delays the rest of the reconcile.
const QUOTA_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a signed activation is repeated because the service is busy.
const BUSY_PAUSE: Duration = Duration::from_secs(1);

/// The means to change one service.
pub enum Admin {
    /// The address of a replica, and the admin token.
    Token(String, String),
    /// The addresses of the replicas, and the admin's credentials.
    Signed(Vec<String>, Box<Credentials>),
}

impl Admin {
    /// Returns `None` if an address, the token or the key is missing. `ordinal` is the pod to call in the crash model.
    pub fn new(service: &Service, observed: &Observed, ordinal: usize) -> Option<Self> {
        if observed.byzantine.is_none() {
            let Token::Present(token) = &observed.token else { return None };
            return Some(Admin::Token(observed.addresses.get(&ordinal)?.clone(), token.clone()));
        }
        let credentials = observed.admin_key.credentials(service.recorded.as_ref()?)?;
        let running = observed.replicas().filter(|(_, replica)| replica.service.is_some());
        let addresses = running.filter_map(|(ordinal, _)| observed.addresses.get(&ordinal).cloned()).collect();
        Some(Admin::Signed(addresses, Box::new(credentials)))
    }

    /// Applies `change`, and returns once it has settled. A change that is already in effect succeeds. Otherwise the
    /// service rejects it unless the membership is still at `epoch`.
    pub async fn change_members(&self, change: Change, epoch: Epoch) -> Result<(), Error> {
        match self.connect()? {
            Connection::Token(replica) => replica.change_members(change, epoch).await.map_err(Error::Replica)?,
            Connection::Signed(admin) => admin.change_members(change, epoch).await.map_err(signed_error)?,
        };
        Ok(())
    }

    /// Sets the quota. `None` selects the automatic one. Idempotent.
    pub async fn set_quota(&self, bytes: Option<NonZeroU64>) -> Result<(), Error> {
        match self.connect()? {
            Connection::Token(to) => to.with_timeout(QUOTA_TIMEOUT).set_quota(bytes).await.map_err(Error::Replica),
            Connection::Signed(admin) => admin.set_quota(bytes).await.map_err(signed_error),
        }
    }

    /// Stores code in the service. A Byzantine service does not check it.
    pub async fn upload_code(&self, id: CodeId, packed: Vec<u8>) -> Result<(), Error> {
        match self.connect()? {
            Connection::Token(replica) => replica.upload_code(id, packed.into()).await.map_err(Error::Replica),
            Connection::Signed(admin) => admin.upload_code(id, packed.into()).await.map_err(signed_error),
        }
    }

    /// Activates stored code, and waits for as long as the replicas compile it. The caller must limit that time.
    pub async fn activate_code(&self, id: CodeId, limits: CodeLimits) -> Result<Activation, Error> {
        match self.connect()? {
            Connection::Token(to) => to.activate_code_and_wait(id, limits, || true).await.map_err(Error::Replica),
            Connection::Signed(admin) => loop {
                match admin.activate_code(id, limits).await.map_err(signed_error)? {
                    Activation::Compiling { .. } => tokio::time::sleep(BUSY_PAUSE).await,
                    activation => return Ok(activation),
                }
            },
        }
    }

    fn connect(&self) -> Result<Connection, Error> {
        match self {
            Admin::Token(address, token) => {
                AdminClient::connect(address, Some(token)).map(Connection::Token).map_err(Error::Replica)
            }
            Admin::Signed(addresses, credentials) => {
                // The client gets every pod, and must not connect to any other address that a replica suggests.
                let routes = addresses.iter().filter_map(|address| Some((address.clone(), address.parse().ok()?)));
                let options =
                    ClientOptions { routes: Routes::new(routes).exclusive(), ..ClientOptions::new(addresses) };
                let client = Client::connect_signed(options, Credentials::clone(credentials));
                let admin = client.map_err(|error| signed_error(error.into()))?.signed_admin();
                Ok(Connection::Signed(admin.expect("the client has credentials")))
            }
        }
    }
}

enum Connection {
    Token(AdminClient),
    Signed(SignedAdmin),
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
