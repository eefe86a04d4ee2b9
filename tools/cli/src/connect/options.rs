//! The options that locate a service and authenticate its user.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use lockstep_client::outbox::Outbox;
use lockstep_client::state::State;
use lockstep_client::{
    AdminClient, AdminError, Client, ClientError, ClientOptions, Credentials, Epochs, Routes, ServiceAdmin, SignedAdmin,
};
use lockstep_tls::Certificates;
use lockstep_types::{Genesis, ServiceId};

use crate::CliError;
use crate::files::trust::{read, read_epochs};
use crate::values::{duration, host_and_port, service_id};
use crate::view::{self, Row};

/// The address of the first replica of `lockstep dev`.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:7400";

/// Options that locate a service.
#[derive(Clone, Debug, Args)]
pub struct ServiceOptions {
    /// Comma-separated addresses of replicas or of the service, with or without http://. A host name may resolve to
    /// several replicas.
    #[arg(
        long,
        global = true,
        env = "LOCKSTEP_ENDPOINTS",
        value_delimiter = ',',
        default_value = DEFAULT_ENDPOINT,
        value_name = "HOST:PORT"
    )]
    pub endpoints: Vec<String>,

    /// Timeout for an operation, including retries, such as 500ms, 10s or 1m30s.
    #[arg(long, global = true, default_value = "10s", value_parser = duration, value_name = "DURATION")]
    pub timeout: Duration,

    /// Expected service ID, as 32 hexadecimal digits. The default is the service of most endpoints.
    #[arg(long, global = true, value_parser = service_id, value_name = "ID")]
    pub service_id: Option<ServiceId>,

    /// Directory with the genesis.json and key.pem with which to sign requests to a Byzantine service. Defaults to the
    /// admin's, if `lockstep dev` or the operator holds them.
    #[arg(long = "credentials", global = true, env = "LOCKSTEP_CREDENTIALS", value_name = "DIR", value_parser = path)]
    pub credentials_dir: Option<PathBuf>,

    /// The credentials, once they are loaded. The kubectl plugin sets this field; it is not a flag.
    #[arg(skip)]
    pub credentials: Option<Arc<Credentials>>,

    /// Directory with the tls.crt, tls.key and ca.crt with which to connect over TLS. The certificate's role replaces
    /// the admin token. Defaults to the admin's, if `lockstep dev` or the operator holds them.
    #[arg(long = "tls", global = true, env = "LOCKSTEP_TLS", value_name = "DIR", value_parser = path)]
    pub tls_dir: Option<PathBuf>,

    /// Local routes to replicas that are not directly reachable, and the certificates once they are loaded. The kubectl
    /// plugin sets this field; it is not a flag.
    #[arg(skip)]
    pub routes: Routes,
}

impl ServiceOptions {
    /// Returns the endpoints as `host:port`, without empty entries. Falls back to the default if none remains, as when
    /// the environment variable is empty.
    pub fn endpoints(&self) -> Vec<String> {
        let given: Vec<String> = self
            .endpoints
            .iter()
            .map(|endpoint| host_and_port(endpoint).to_owned())
            .filter(|given| !given.is_empty())
            .collect();
        if given.is_empty() { vec![DEFAULT_ENDPOINT.to_owned()] } else { given }
    }

    /// Returns the credentials directory. An empty environment variable counts as unset.
    pub fn credentials_dir(&self) -> Option<&Path> {
        self.credentials_dir.as_deref().filter(|directory| !directory.as_os_str().is_empty())
    }

    /// Returns the certificate directory. An empty environment variable counts as unset.
    pub fn tls_dir(&self) -> Option<&Path> {
        self.tls_dir.as_deref().filter(|directory| !directory.as_os_str().is_empty())
    }

    /// Adds the certificates in the directory, if one is given, to the routes.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid, or the certificate is not valid now.
    pub fn load_tls(&mut self) -> Result<(), CliError> {
        let Some(directory) = self.tls_dir() else { return Ok(()) };
        let certificates = Certificates::from_directory(directory).map_err(|error| {
            let directory = directory.display();
            CliError::Usage(format!("cannot use the certificate in {directory}: {error}; check --tls (LOCKSTEP_TLS)"))
        })?;
        self.routes = self.routes.clone().with_tls(certificates);
        Ok(())
    }

    /// Loads the credentials in the directory, if one is given.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid.
    pub fn load_credentials(&mut self) -> Result<(), CliError> {
        if let Some(directory) = self.credentials_dir() {
            self.credentials = Some(Arc::new(super::credentials::load(directory)?));
        }
        Ok(())
    }

    pub(crate) fn client_options(&self) -> ClientOptions {
        ClientOptions {
            endpoints: self.endpoints(),
            service_id: self.service_id,
            timeout: self.timeout,
            routes: self.routes.clone(),
        }
    }

    /// Creates a client for the service. It signs its requests if there are credentials.
    ///
    /// # Errors
    /// Fails if an endpoint is not `host:port`.
    pub fn client(&self) -> Result<Client, ClientError> {
        let options = self.client_options();
        match &self.credentials {
            Some(credentials) => Client::connect_signed(options, Credentials::clone(credentials)),
            None => Client::connect(options),
        }
    }

    /// Creates a client for the admin requests of a Byzantine service, if there are credentials.
    ///
    /// # Errors
    /// Fails if an endpoint is not `host:port`.
    pub fn signed_admin(&self) -> Result<Option<SignedAdmin>, ClientError> {
        if self.credentials.is_none() {
            return Ok(None);
        }
        Ok(self.client()?.signed_admin())
    }

    /// Creates the client that changes the service.
    ///
    /// It signs its requests if there are credentials. Otherwise it sends the `token` to the replicas that have
    /// responded in `rows`. The leader comes first, because the others would forward a request to it.
    ///
    /// # Errors
    /// Fails if an endpoint is not `host:port`, or the token is needed and missing.
    pub(crate) fn service_admin(
        &self,
        rows: &[Row],
        token: impl FnOnce() -> Result<String, CliError>,
    ) -> Result<ServiceAdmin, CliError> {
        if let Some(credentials) = &self.credentials {
            return Ok(ServiceAdmin::connect_signed(self.client_options(), Credentials::clone(credentials))?);
        }
        let leader = view::leader(rows).map(|(row, _)| &row.address);
        let responding = rows.iter().filter(|row| row.response.is_ok());
        let mut endpoints: Vec<String> = responding.map(|row| row.address.clone()).collect();
        endpoints.sort_by_key(|address| Some(address) != leader);
        let options = ClientOptions { endpoints, ..self.client_options() };
        Ok(ServiceAdmin::connect(options, Some(&token()?))?)
    }

    /// Returns the draft that receives the admin requests, if the command is being proposed to a council.
    pub fn draft(&self) -> Option<&lockstep_client::Draft> {
        self.credentials.as_ref()?.draft()
    }

    /// Creates a client for the outbox. It sends the token unless it has a key or a certificate.
    ///
    /// # Errors
    /// Fails if an endpoint is not `host:port`, or the token is needed and missing.
    pub(crate) fn outbox(&self, token: Option<&TokenOptions>) -> Result<Outbox, CliError> {
        let outbox = self.client()?.machine().outbox();
        let Some(token) = token else { return Ok(outbox) };
        let has_identity = token.is_unused || self.credentials.is_some();
        if has_identity {
            return Ok(outbox);
        }
        Ok(outbox.with_admin_token(&token.token()?))
    }

    /// Creates an admin client for the replica at `address`.
    ///
    /// # Errors
    /// Fails if the address is not `host:port` or the token is not printable ASCII.
    pub fn admin(&self, address: &str, token: Option<&str>) -> Result<AdminClient, AdminError> {
        AdminClient::connect_by(&self.routes, address, token)
    }
}

/// Options that supply the admin token. The replica has options of the same names.
#[derive(Clone, Debug, Args)]
pub struct TokenOptions {
    /// File that holds the service's admin token. Not needed in the directory from which `lockstep dev` runs, which
    /// writes it to .lockstep/NAME/admin-token. The operator stores it in the Secret NAME-admin, under the key token.
    #[arg(long, env = "LOCKSTEP_ADMIN_TOKEN_FILE", value_name = "FILE", value_parser = path)]
    pub admin_token_file: Option<PathBuf>,

    /// The admin token. Prefer the file or the environment variable, because other users can see command lines.
    #[arg(long, env = "LOCKSTEP_ADMIN_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    pub admin_token: Option<String>,

    /// True if the command connects with a certificate, so that it needs no token. It is not a flag.
    #[arg(skip)]
    pub(crate) is_unused: bool,
}

impl TokenOptions {
    /// Returns `true` if neither option has a value. An empty environment variable counts as unset.
    pub(crate) fn is_unset(&self) -> bool {
        self.given_file().is_none() && self.given_value().is_none()
    }

    /// Returns the token's file, unless the option is missing or empty.
    fn given_file(&self) -> Option<&PathBuf> {
        self.admin_token_file.as_ref().filter(|file| !file.as_os_str().is_empty())
    }

    /// Returns the token's value, unless the option is missing or empty.
    fn given_value(&self) -> Option<&String> {
        self.admin_token.as_ref().filter(|token| !token.is_empty())
    }

    /// Returns the admin token. It is empty if the command connects with a certificate.
    ///
    /// # Errors
    /// Fails if no token or two tokens are given, or the file is unreadable or empty.
    pub fn token(&self) -> Result<String, CliError> {
        if self.is_unused {
            return Ok(String::new());
        }
        let file = self.given_file();
        let token = match (file, self.given_value()) {
            (Some(path), Some(_)) => {
                return Err(CliError::Usage(format!(
                    "two admin tokens were given: the file {} (--admin-token-file or LOCKSTEP_ADMIN_TOKEN_FILE) and a \
                     value (--admin-token or LOCKSTEP_ADMIN_TOKEN); remove or unset one of them",
                    path.display()
                )));
            }
            (Some(path), None) => crate::files::input::text(path).map_err(|error| {
                let path = path.display();
                CliError::Usage(format!(
                    "failed to read the admin token from {path}: {error}; check --admin-token-file"
                ))
            })?,
            (None, Some(token)) => token.clone(),
            (None, None) => String::new(),
        };
        match (token.trim(), file) {
            ("", Some(file)) => Err(CliError::Usage(format!(
                "the admin token file {} is empty; point --admin-token-file at the token that `lockstep dev` or the \
                 operator generated",
                file.display()
            ))),
            ("", None) => Err(CliError::Usage(
                "this command needs the service's admin token: pass --admin-token-file or set \
                 LOCKSTEP_ADMIN_TOKEN_FILE; `lockstep dev` stores it in .lockstep/NAME/admin-token, and the operator \
                 in the Secret NAME-admin; an admin certificate in --tls replaces it"
                    .to_owned(),
            )),
            (token, _) => Ok(token.to_owned()),
        }
    }
}

/// The options of a command that needs an admin in all of its subcommands.
#[derive(Clone, Debug, Args)]
#[command(mut_arg("admin_token_file", |arg| arg.global(true)), mut_arg("admin_token", |arg| arg.global(true)))]
pub struct AdminOptions {
    /// The options that locate the service.
    #[command(flatten)]
    pub service: ServiceOptions,
    /// The options that supply the admin token.
    #[command(flatten)]
    pub token: TokenOptions,
}

impl AdminOptions {
    /// Returns the token for control requests. It is empty if a key or a certificate takes its place.
    pub(crate) fn bearer(&self) -> Result<String, CliError> {
        let has_identity = self.service.credentials.is_some() || self.service.routes.tls().is_some();
        if has_identity { Ok(String::new()) } else { self.token.token() }
    }

    /// Creates a client for the keys and timers of a user's machine.
    pub(crate) fn state(&self) -> Result<State, CliError> {
        Ok(self.service.client()?.machine().state().with_admin_token(&self.bearer()?))
    }
}

/// Parses a path. Unlike clap's own parser, it accepts the empty value of an empty environment variable.
fn path(text: &str) -> Result<PathBuf, std::convert::Infallible> {
    Ok(PathBuf::from(text))
}

/// Returns the genesis and the membership changes of the credentials, also for a command that does not need them. Such
/// a command works without them if they are unreadable.
pub fn trusted(service: &ServiceOptions) -> Option<(Genesis, Epochs)> {
    if let Some(credentials) = &service.credentials {
        return Some((credentials.genesis().clone(), credentials.epochs()));
    }
    let directory = service.credentials_dir()?;
    let genesis = read(directory).ok()?;
    let epochs = read_epochs(directory, &genesis).ok()?;
    Some((genesis, epochs))
}

/// Returns the membership changes that the credentials hold for `genesis`.
pub fn known_epochs(service: &ServiceOptions, genesis: &Genesis) -> Epochs {
    match trusted(service) {
        Some((own, epochs)) if own == *genesis => epochs,
        _ => Epochs::new(genesis),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_trimmed_and_defaulted() {
        let of = |endpoints: &[&str]| ServiceOptions {
            endpoints: endpoints.iter().map(|endpoint| (*endpoint).to_owned()).collect(),
            timeout: Duration::ZERO,
            service_id: None,
            credentials_dir: None,
            credentials: None,
            tls_dir: None,
            routes: Routes::default(),
        };
        assert_eq!(of(&["a:1", " b:2 ", ""]).endpoints(), ["a:1", "b:2"]);
        assert_eq!(
            of(&["http://a:1", " HTTP://[::1]:2/", "https://c:3"]).endpoints(),
            ["a:1", "[::1]:2", "https://c:3"]
        );
        assert_eq!(of(&[""]).endpoints(), [DEFAULT_ENDPOINT]);
    }
}
