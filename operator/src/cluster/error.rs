//! The errors that end a reconcile early.

use lockstep_client::AdminError;
use thiserror::Error;

/// The reason why a reconcile failed.
#[derive(Debug, Error)]
pub enum Error {
    /// A request to the API server failed.
    #[error("{message}: {}", explain(.source))]
    Kube {
        /// A description of the failed operation.
        message: String,
        /// The client's error.
        source: Box<kube::Error>,
    },
    /// A call to a replica failed.
    #[error(transparent)]
    Replica(AdminError),
    /// A signed request to a Byzantine service failed.
    #[error("the signed request failed: {0}")]
    Signed(String),
    /// A control request failed, such as one about the outbox.
    #[error("the request to the service failed: {0}")]
    Control(String),
    /// The operator may not read the Secrets of the service's namespace.
    #[error("reading Secret {0} is forbidden")]
    SecretForbidden(String),
    /// An object changed between the observation and the action.
    #[error("{0}")]
    Changed(String),
}

impl Error {
    /// Returns a function for `map_err` that wraps a client error with `message`.
    pub fn kube(message: &str) -> impl Fn(kube::Error) -> Error + use<> {
        let message = message.to_owned();
        move |source| Error::Kube { message: message.clone(), source: Box::new(source) }
    }

    /// Returns true if the decision was based on outdated state. That calls for a new reconcile, not for a backoff.
    pub fn is_conflict(&self) -> bool {
        match self {
            Error::Kube { source, .. } => matches!(&**source, kube::Error::Api(status) if status.code == 409),
            Error::Replica(_) | Error::Signed(_) | Error::Control(_) | Error::SecretForbidden(_) => false,
            Error::Changed(_) => true,
        }
    }
}

fn explain(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}
