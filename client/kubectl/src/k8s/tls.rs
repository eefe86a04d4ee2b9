//! Selects the certificates with which the plugin connects. Those from a Secret are held only in memory.

use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use lockstep_api::resource::{ReplicatedService, TlsLevel};
use lockstep_cli::{CliError, ServiceOptions};
use lockstep_client::tls::{CA_FILE, CERTIFICATE_FILE, Certificates, KEY_FILE, Pem};

use super::access::{Access, refused};

/// Returns the certificates in `--tls`, or else the admin's, or `None` if the command uses plaintext.
///
/// While the port accepts plaintext, the plugin also works without the admin's Secret. The API server authenticates
/// and encrypts the port-forward in either case.
///
/// # Errors
/// Fails if `--tls` is unusable, or the service requires TLS and the admin's Secret is.
pub async fn certificates(
    access: &Access,
    service: &ReplicatedService,
    options: &mut ServiceOptions,
) -> Result<Option<Certificates>, CliError> {
    if options.tls_dir().is_some() {
        options.load_tls()?;
        return Ok(options.routes.tls().cloned());
    }
    let status = service.status.as_ref().and_then(|status| status.tls.as_ref());
    let Some((status, name)) = status.and_then(|status| Some((status, status.admin_secret.as_deref()?))) else {
        return Ok(None);
    };
    let (namespace, is_required) = (&access.namespace, status.clients == TlsLevel::Required);
    let cause = match secrets(access).get_opt(name).await {
        Ok(Some(secret)) => match pem(&secret).and_then(|pem| Certificates::from_pem(pem).map_err(|it| it.to_string()))
        {
            Ok(certificates) => return Ok(Some(certificates)),
            Err(cause) => format!("Secret {name} in namespace {namespace} is not usable: {cause}"),
        },
        Ok(None) => format!("Secret {name} in namespace {namespace} does not exist"),
        Err(error) if is_forbidden(&error) && !is_required => return Ok(None),
        Err(error) => refused(&format!("get secrets/{name}"), namespace, &error).to_string(),
    };
    if is_required {
        return Err(CliError::failed(format!(
            "the service requires TLS, but {cause}; to connect with your own certificate, pass --tls"
        )));
    }
    eprintln!("kubectl lockstep: warning: connecting without a certificate: {cause}");
    Ok(None)
}

/// Returns the API for the Secrets in the selected namespace.
pub fn secrets(access: &Access) -> Api<Secret> {
    Api::namespaced(access.client.clone(), &access.namespace)
}

/// Returns true if the user lacks the permission for a request.
pub fn is_forbidden(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 403)
}

/// Returns the three entries of a TLS Secret.
///
/// # Errors
/// Fails if one is missing.
pub fn pem(secret: &Secret) -> Result<Pem, String> {
    let entry = |name: &str| {
        let found = secret.data.as_ref().and_then(|data| data.get(name));
        found.map(|bytes| bytes.0.clone()).ok_or_else(|| format!("it has no entry {name}"))
    };
    Ok(Pem { certificate: entry(CERTIFICATE_FILE)?, key: entry(KEY_FILE)?, ca: entry(CA_FILE)? })
}
