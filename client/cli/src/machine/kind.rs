//! Checks which state machine a service runs before a command sends it a request.
//!
//! A request is only bytes to the service, so a user's machine would also execute a key-value request.

use std::collections::BTreeMap;
use std::time::Duration;

use lockstep_client::ClientError;
use lockstep_types::Genesis;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::options::ServiceOptions;
use crate::survey::{self, Row, STATUS_TIMEOUT};
use crate::{CliError, credentials};

/// The delay before the endpoints are queried again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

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
/// Fails if the service runs a user's code, or no replica responds.
pub async fn require_key_value(service: &ServiceOptions, command: &str, access: Access) -> Result<(), CliError> {
    match name(service, access).await?.as_str() {
        Genesis::WASM => Err(CliError::Usage(format!(
            "`{command}` needs a key-value service, but this service runs a WebAssembly state machine; nothing was \
             sent; use `call` and `query`"
        ))),
        _ => Ok(()),
    }
}

/// Checks that the service runs a user's code. `command` names the command for the error.
///
/// # Errors
/// Fails if the service runs a built-in state machine, or no replica responds.
pub async fn require_wasm(service: &ServiceOptions, command: &str, access: Access) -> Result<(), CliError> {
    match name(service, access).await?.as_str() {
        Genesis::WASM => Ok(()),
        other => Err(CliError::Usage(format!(
            "`{command}` needs a WebAssembly state machine, but this service runs the built-in machine {other}; use \
             `kv`"
        ))),
    }
}

/// Returns the name of the state machine from the credentials, or else from the first replica that knows it.
async fn name(service: &ServiceOptions, access: Access) -> Result<String, CliError> {
    if let Some(credentials) = &service.credentials {
        return Ok(credentials.genesis().machine.clone());
    }
    survey::check_service(service).await?;
    let mut errors = BTreeMap::new();
    let asked = async {
        loop {
            if let Some(name) = ask(service, access, &mut errors).await? {
                return Ok(name);
            }
            sleep(RETRY_DELAY).await;
        }
    };
    if let Ok(name) = timeout(service.timeout, asked).await {
        return name;
    }
    let tried: Vec<String> = errors.iter().map(|(address, error)| format!("{address} ({error})")).collect();
    let (waited, tried) = (service.timeout, if tried.is_empty() { service.endpoints() } else { tried }.join(", "));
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
) -> Result<Option<String>, CliError> {
    let (addresses, unresolved) = survey::resolve(service).await?;
    errors.extend(unresolved.into_iter().filter_map(|row| Some((row.address, row.response.err()?))));
    let mut queries = JoinSet::new();
    for address in addresses {
        errors.entry(address.clone()).or_insert_with(|| "no answer yet".to_owned());
        queries.spawn(survey::query(service.routes.clone(), address, STATUS_TIMEOUT));
    }
    while let Some(queried) = queries.join_next().await {
        let (Row { address, response, byzantine, .. }, _) = queried.map_err(CliError::failed)?;
        let error = match response {
            Ok(status) => match (status.service, service.service_id) {
                (None, _) => "the replica is not bootstrapped".to_owned(),
                (Some(found), Some(wanted)) if found != wanted => format!("it serves service {found}, not {wanted}"),
                (Some(_), _) if byzantine && access != Access::Status => return Err(credentials::missing()),
                (Some(_), _) => return Ok(Some(status.state_machine)),
            },
            Err(error) => error,
        };
        errors.insert(address, error);
    }
    Ok(None)
}
