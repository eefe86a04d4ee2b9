//! Checks which state machine a service runs before a command sends it a request.
//!
//! A request is only bytes to the service, so a user's machine would also execute a key-value request.

use std::collections::BTreeMap;
use std::time::Duration;

use lockstep_client::ClientError;
use lockstep_machine::MachineKind;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::CliError;
use crate::connect::credentials;
use crate::connect::options::ServiceOptions;
use crate::connect::survey;
use crate::view::Row;

/// The delay before the endpoints are queried again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The number of rounds in which TLS must fail at every endpoint before the command gives up. One is not enough,
/// because a load balancer may lead to another replica next time.
const TLS_FAILURES_MIN: u32 = 4;

/// The result of querying each endpoint once.
enum Round {
    /// A replica knows the name of the state machine.
    Named(String),
    TlsFailedEverywhere,
    Unanswered,
}

/// The kind of a command's first request. It selects the error for a service that does not respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The command only reads statuses, so it needs no credentials.
    Status,
    Read,
    Write,
}

/// Checks that the service is a key-value service. `command` names the command for the error.
///
/// # Errors
/// Fails if the service runs a user's code or has etcd's API, or no replica responds.
pub async fn require_key_value(service: &ServiceOptions, command: &str, access: Access) -> Result<(), CliError> {
    let name = name(service, access).await?;
    match name.parse().map_err(CliError::failed)? {
        MachineKind::Wasm => Err(CliError::Usage(format!(
            "`{command}` needs a key-value service, but this service runs a WebAssembly state machine; nothing was \
             sent; use `call` and `query`"
        ))),
        MachineKind::Etcd => Err(use_etcdctl(command, "the built-in machine KeyValue")),
        MachineKind::KeyValue | MachineKind::KeyValueWithFaults => Ok(()),
    }
}

/// Checks that the service runs a user's code. `command` names the command for the error.
///
/// # Errors
/// Fails if the service runs a built-in state machine, or no replica responds.
pub async fn require_wasm(service: &ServiceOptions, command: &str, access: Access) -> Result<(), CliError> {
    let name = name(service, access).await?;
    match name.parse().map_err(CliError::failed)? {
        MachineKind::Wasm => Ok(()),
        MachineKind::Etcd => Err(use_etcdctl(command, "a WebAssembly state machine")),
        other @ (MachineKind::KeyValue | MachineKind::KeyValueWithFaults) => Err(CliError::Usage(format!(
            "`{command}` needs a WebAssembly state machine, but this service runs the built-in machine {other:?}; \
             use `kv`"
        ))),
    }
}

/// Returns the error for a command that needs another machine than Etcd.
pub fn use_etcdctl(command: &str, needs: &str) -> CliError {
    CliError::Usage(format!(
        "`{command}` needs {needs}, but this service has etcd's API; use etcdctl or an etcd client library"
    ))
}

/// Returns the name of the state machine from the credentials, or else from the first replica that knows it.
async fn name(service: &ServiceOptions, access: Access) -> Result<String, CliError> {
    if let Some(credentials) = &service.credentials {
        return Ok(credentials.genesis().machine.clone());
    }
    survey::check_service(service).await?;

    let mut errors = BTreeMap::new();
    // The result is `None` if TLS keeps failing at every endpoint.
    let asked = async {
        let mut tls_failures = 0;
        while tls_failures < TLS_FAILURES_MIN {
            tls_failures = match ask(service, access, &mut errors).await? {
                Round::Named(name) => return Ok(Some(name)),
                Round::TlsFailedEverywhere => tls_failures + 1,
                Round::Unanswered => 0,
            };
            sleep(RETRY_DELAY).await;
        }
        Ok::<_, CliError>(None)
    };
    let has_tls_failed = match timeout(service.timeout, asked).await {
        Ok(Ok(Some(name))) => return Ok(name),
        Ok(Ok(None)) => true,
        Ok(Err(error)) => return Err(error),
        Err(_timed_out) => false,
    };

    let mut endpoints: Vec<String> = errors.iter().map(|(address, error)| format!("{address} ({error})")).collect();
    if endpoints.is_empty() {
        endpoints = service.endpoints();
    }
    let tried = endpoints.join(", ");
    if has_tls_failed {
        return Err(CliError::Failed(format!(
            "cannot connect to {tried}; nothing was sent; check --tls (LOCKSTEP_TLS)"
        )));
    }
    let waited = service.timeout;
    Err(CliError::from(match access {
        Access::Status | Access::Read => ClientError::Unanswered { waited, tried },
        Access::Write => ClientError::NeverSent { waited, tried },
    }))
}

/// Queries each endpoint once, and records in `errors` why it gave no name.
async fn ask(
    service: &ServiceOptions,
    access: Access,
    errors: &mut BTreeMap<String, String>,
) -> Result<Round, CliError> {
    let (addresses, unresolved) = survey::resolve(service).await?;
    for row in unresolved {
        if let Err(error) = row.response {
            errors.insert(row.address, error);
        }
    }

    let mut queries = JoinSet::new();
    let mut has_tls_failed_everywhere = !addresses.is_empty();
    for address in addresses {
        errors.entry(address.clone()).or_insert_with(|| "no answer yet".to_owned());
        queries.spawn(survey::query(service.routes.clone(), address, survey::status_timeout(service)));
    }

    while let Some(queried) = queries.join_next().await {
        let (Row { address, response, byzantine, is_tls_failure, .. }, _) = queried.map_err(CliError::failed)?;
        if !is_tls_failure {
            has_tls_failed_everywhere = false;
        }
        let error = match response {
            Ok(status) => match (status.service, service.service_id) {
                (None, _) => "the replica is not bootstrapped".to_owned(),
                (Some(found), Some(wanted)) if found != wanted => format!("it serves service {found}, not {wanted}"),
                (Some(_), _) if byzantine && access != Access::Status => return Err(credentials::missing()),
                (Some(_), _) => return Ok(Round::Named(status.state_machine)),
            },
            Err(error) => error,
        };
        errors.insert(address, error);
    }
    Ok(if has_tls_failed_everywhere { Round::TlsFailedEverywhere } else { Round::Unanswered })
}
