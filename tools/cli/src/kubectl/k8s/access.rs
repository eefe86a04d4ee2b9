//! Connects to the cluster in the user's kubeconfig and selects a service. Only the user's own permissions are used.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, ResourceExt};
use lockstep_api::resource::{ADMIN_KEY_ENTRY, GENESIS_ENTRY, ReplicatedService, admin_key_secret};
use lockstep_client::{Credentials, Epochs};

use super::kubeconfig::{self, Selected};
use super::oidc::{Oidc, RefreshError};
use super::transport;
use crate::CliError;
use crate::output::tools::Tools;
use crate::values::duration;

/// The default timeout of a request to the API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The key of the token in the Secret `NAME-admin`.
const TOKEN_KEY: &str = "token";

/// Options that select the cluster, the namespace and the service. All but `--service` work as in kubectl.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Cluster")]
pub struct ClusterOptions {
    /// Name of the ReplicatedService. Optional if the namespace has only one.
    #[arg(short, long, global = true, value_name = "NAME")]
    pub service: Option<String>,

    /// Namespace of the service. Defaults to the namespace of the kubeconfig context.
    #[arg(short, long, global = true, value_name = "NAMESPACE")]
    pub namespace: Option<String>,

    /// Kubeconfig context to use. Defaults to the current context.
    #[arg(long, global = true, value_name = "CONTEXT")]
    pub context: Option<String>,

    /// Path of the kubeconfig. Defaults to $KUBECONFIG or ~/.kube/config.
    #[arg(long, global = true, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,

    /// Timeout of each request to the API server, or 0 for none. Defaults to 30s.
    #[arg(long, global = true, value_name = "DURATION", value_parser = request_timeout)]
    pub request_timeout: Option<Duration>,
}

/// Parses a timeout as kubectl does: a bare number counts seconds, and zero means never.
fn request_timeout(text: &str) -> Result<Duration, String> {
    let timeout = match text.parse::<u32>() {
        Ok(seconds) => Duration::from_secs(seconds.into()),
        Err(_) => duration(text)?,
    };
    let never = Duration::from_secs(u32::MAX.into());
    Ok(if timeout.is_zero() { never } else { timeout })
}

impl ClusterOptions {
    /// Creates an API client from the kubeconfig, without sending a request.
    ///
    /// # Errors
    /// Fails if the kubeconfig cannot be read or lacks the context.
    pub async fn access(&self) -> Result<Access, CliError> {
        let selected = kubeconfig::load(self.kubeconfig.as_deref(), self.context.as_deref()).await;
        let Selected { mut config, proxy, user } = selected.map_err(|error| {
            CliError::Usage(format!(
                "failed to load the kubeconfig: {}; check --kubeconfig (KUBECONFIG) and --context, or list the \
                 contexts with `{} config get-contexts`",
                causes(&*error),
                Tools::new(None, self.kubeconfig.as_deref()).kubectl
            ))
        })?;
        let namespace = self.namespace.clone().unwrap_or_else(|| config.default_namespace.clone());
        let timeout = self.request_timeout.unwrap_or(REQUEST_TIMEOUT);

        // The provider is taken out of the configuration first, so that kube does not refresh the tokens itself.
        let oidc = user.and_then(|user| Oidc::take(&mut config, user, timeout));
        let mut client = transport::client(&config, proxy, timeout).map_err(|error| {
            CliError::failed(format!("failed to create a client from the kubeconfig: {}", causes(&error)))
        })?;
        if let Some(oidc) = oidc {
            client = oidc.authenticate(client);
        }
        Ok(Access { client, namespace, tools: self.tools() })
    }

    /// Returns the command prefixes that target this cluster.
    fn tools(&self) -> Tools {
        Tools::new(self.context.as_deref(), self.kubeconfig.as_deref())
    }
}

/// An API client with a selected namespace.
#[derive(Clone)]
pub struct Access {
    /// The API client.
    pub client: Client,
    /// The selected namespace.
    pub namespace: String,
    /// The command prefixes that target this cluster.
    pub tools: Tools,
}

impl Access {
    /// Lists the services in the namespace, or in all namespaces.
    ///
    /// # Errors
    /// Fails if the API server is unreachable or rejects the request.
    pub async fn services(&self, all: bool) -> Result<Vec<ReplicatedService>, CliError> {
        let api: Api<ReplicatedService> =
            if all { Api::all(self.client.clone()) } else { Api::namespaced(self.client.clone(), &self.namespace) };
        let found = api.list(&Default::default()).await;
        Ok(found.map_err(|error| refused("list replicatedservices", &self.namespace, &error))?.items)
    }

    /// Returns the service called `name`, or the only service in the namespace.
    ///
    /// # Errors
    /// Fails if there is no such service, or if there are several and `name` is `None`.
    pub async fn service(&self, name: Option<&str>) -> Result<ReplicatedService, CliError> {
        if let Some(name) = name {
            let api: Api<ReplicatedService> = Api::namespaced(self.client.clone(), &self.namespace);
            let found = api.get_opt(name).await;
            if let Some(found) = found.map_err(|error| refused("get replicatedservices", &self.namespace, &error))? {
                return Ok(found);
            }
        }
        // If the named service does not exist, the list lets the error name those that do.
        choose(self.services(false).await?, name, &self.namespace, &self.tools)
    }

    /// Reads the service's admin token from its Secret.
    ///
    /// # Errors
    /// Fails if the Secret is forbidden, missing or has no token.
    pub async fn token(&self, service: &str) -> Result<String, CliError> {
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &self.namespace);
        let name = format!("{service}-admin");
        let found = api.get_opt(&name).await.map_err(|error| refused("get secrets", &self.namespace, &error))?;
        let bytes = found.and_then(|secret| secret.data?.remove(TOKEN_KEY));
        let token = bytes.and_then(|bytes| String::from_utf8(bytes.0).ok());
        token.filter(|token| !token.trim().is_empty()).ok_or_else(|| {
            CliError::failed(format!(
                "no admin token in Secret {name} in namespace {}; check that the operator, which creates it, is \
                 running",
                self.namespace
            ))
        })
    }

    /// Reads the admin credentials of a Byzantine service from their Secret.
    ///
    /// # Errors
    /// Fails if the Secret is forbidden, missing or invalid.
    pub async fn credentials(&self, service: &str) -> Result<Credentials, CliError> {
        let namespace = &self.namespace;
        let name = admin_key_secret(service);
        let found =
            Api::<Secret>::namespaced(self.client.clone(), namespace).get_opt(&name).await.map_err(|error| {
                let cause = refused("get secrets", namespace, &error);
                CliError::failed(format!("{cause}; to sign with your own key, pass --credentials"))
            })?;
        let data = found.and_then(|secret| secret.data).unwrap_or_default();
        let (Some(genesis), Some(key)) = (data.get(GENESIS_ENTRY), data.get(ADMIN_KEY_ENTRY)) else {
            return Err(CliError::failed(format!(
                "no admin credentials in Secret {name} in namespace {namespace}; the operator writes them when it \
                 bootstraps the service"
            )));
        };

        let invalid = |error| CliError::failed(format!("Secret {name} in namespace {namespace} is invalid: {error}"));
        let credentials = Credentials::from_files(&genesis.0, &key.0).map_err(invalid)?;
        let Some(epochs_json) = data.get(Credentials::EPOCHS_FILE) else { return Ok(credentials) };
        let epochs = Epochs::from_json(credentials.genesis(), &epochs_json.0).map_err(invalid)?;
        Ok(credentials.with_epochs(epochs))
    }
}

/// Selects the service called `name`, or the only one. The error lists the alternatives.
fn choose(
    mut services: Vec<ReplicatedService>,
    name: Option<&str>,
    namespace: &str,
    tools: &Tools,
) -> Result<ReplicatedService, CliError> {
    let program = &tools.lockstep;
    if let Some(index) = services.iter().position(|service| Some(service.name_any().as_str()) == name) {
        return Ok(services.swap_remove(index));
    }
    let names: Vec<String> = services.iter().map(ResourceExt::name_any).collect();
    match (name, services.len()) {
        (None, 1) => Ok(services.swap_remove(0)),
        (None, 0) => Err(CliError::Usage(format!(
            "namespace {namespace} has no ReplicatedService; select another namespace with --namespace, or list all \
             services with `{program} list -A`"
        ))),
        (None, _) => Err(CliError::Usage(format!(
            "namespace {namespace} has several services: {}; select one with --service",
            names.join(", ")
        ))),
        (Some(name), 0) => Err(CliError::Usage(format!(
            "namespace {namespace} has no ReplicatedService {name}, nor any other; select another namespace with \
             --namespace, or list all services with `{program} list -A`"
        ))),
        (Some(name), _) => Err(CliError::Usage(format!(
            "namespace {namespace} has no ReplicatedService {name}; available: {}",
            names.join(", ")
        ))),
    }
}

/// Converts an API error into a message with a remedy. `action` is the attempted action, such as `list pods`.
pub fn refused(action: &str, namespace: &str, error: &kube::Error) -> CliError {
    match error {
        kube::Error::Api(status) if status.code == 403 => CliError::failed(format!(
            "you are not allowed to {action} in namespace {namespace}: {}; docs/reference/cli.md lists the \
             permissions that each command needs",
            status.message
        )),
        kube::Error::Api(status) if status.code == 404 && action.contains("replicatedservices") => CliError::failed(
            "the ReplicatedService CRD is not installed; apply crds/ or install charts/lockstep-crds".to_owned(),
        ),
        kube::Error::Api(status) => {
            CliError::failed(format!("failed to {action} in namespace {namespace}: {}", status.message))
        }
        kube::Error::Service(error) if error.is::<RefreshError>() => CliError::failed(error.to_string()),
        error => CliError::failed(format!(
            "the API server is unreachable: {}; check --context and that the cluster is running",
            causes(error)
        )),
    }
}

/// Formats an error and its sources on one line, without repetitions.
pub fn causes(error: &(dyn std::error::Error + 'static)) -> String {
    // This variant adds only its own name to the message.
    if let Some(kube::Error::Service(inner)) = error.downcast_ref() {
        return causes(&**inner);
    }
    lockstep_types::causes::describe(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn services(names: &[&str]) -> Vec<ReplicatedService> {
        let service = |name: &&str| {
            let yaml = include_str!("../../../../../examples/kv.yaml");
            let mut service: ReplicatedService = serde_saphyr::from_str(yaml).expect("an example");
            service.metadata.name = Some((*name).to_owned());
            service
        };
        names.iter().map(service).collect()
    }

    fn chosen(names: &[&str], name: Option<&str>) -> Result<String, String> {
        let found = choose(services(names), name, "apps", &Tools::new(Some("prod"), None));
        found.map(|service| service.name_any()).map_err(|error| error.to_string())
    }

    #[test]
    fn request_timeout_is_parsed_as_by_kubectl() {
        assert_eq!(["90", "1m30s"].map(request_timeout), [const { Ok(Duration::from_secs(90)) }; 2]);
        assert!(request_timeout("0").is_ok_and(|timeout| timeout > Duration::from_secs(1 << 30)));
        assert!(request_timeout("-1").is_err());
    }

    #[test]
    fn named_or_only_service_is_chosen() {
        assert_eq!(chosen(&["kv"], None).as_deref(), Ok("kv"));
        assert_eq!(chosen(&["kv", "locks"], Some("locks")).as_deref(), Ok("locks"));
    }

    #[test]
    fn missing_or_ambiguous_service_lists_alternatives() {
        for (names, name, message) in [
            (&["kv", "locks"][..], None, "several services: kv, locks; select one with --service"),
            (&["kv", "locks"], Some("vk"), "no ReplicatedService vk; available: kv, locks"),
            (&[], Some("kv"), "no ReplicatedService kv, nor any other; select another namespace with --namespace"),
            (&[], None, "list all services with `kubectl lockstep --context prod list -A`"),
        ] {
            let error = chosen(names, name).expect_err(message);
            assert!(error.contains(message) && error.contains("namespace apps"), "{error}");
        }
    }
}
