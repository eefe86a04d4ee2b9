//! Selects the certificates with which the plugin connects. Those from a Secret are held only in memory.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::Api;
use lockstep_api::resource::{BundleKind, ReplicatedService, TlsLevel, TrustBundle};
use lockstep_client::tls::{CA_FILE, CERTIFICATE_FILE, Certificates, KEY_FILE, Pem};

use super::access::{Access, refused};
use crate::{CliError, ServiceOptions};

/// Returns the certificates in `--tls`, or else the admin's, or `None` if the command uses plaintext.
///
/// While the port accepts plaintext, the plugin also works without the admin's Secret. The API server authenticates
/// and encrypts the port-forward in either case.
///
/// # Errors
/// Fails if `--tls` is unusable, or the service requires TLS and the admin's Secret or the trust bundle is.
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
    let Some(status) = status else { return Ok(None) };
    let Some(name) = status.admin_secret.as_deref() else { return Ok(None) };
    let is_required = status.clients == TlsLevel::Required;
    let cause = match load(access, name, status.trust_bundle.as_ref()).await {
        Ok(certificates) => return Ok(Some(certificates)),
        Err(Failure { is_forbidden: true, .. }) if !is_required => return Ok(None),
        Err(Failure { cause, .. }) => cause,
    };
    if is_required {
        return Err(CliError::failed(format!(
            "the service requires TLS, but {cause}; to connect with your own certificate, pass --tls"
        )));
    }
    eprintln!("kubectl lockstep: warning: connecting without a certificate: {cause}");
    Ok(None)
}

/// The reason why the admin's certificates are not available.
struct Failure {
    cause: String,
    is_forbidden: bool,
}

/// Reads the Secret `name`, and takes the CAs from `bundle` if there is one.
async fn load(access: &Access, name: &str, bundle: Option<&TrustBundle>) -> Result<Certificates, Failure> {
    let namespace = &access.namespace;
    let unusable = |cause: String| Failure { cause, is_forbidden: false };
    let unreadable = |resource: &str, name: &str, error: kube::Error| Failure {
        cause: refused(&format!("get {resource}/{name}"), namespace, &error).to_string(),
        is_forbidden: is_forbidden(&error),
    };
    let secret = secrets(access).get_opt(name).await.map_err(|error| unreadable("secrets", name, error))?;
    let mut secret =
        secret.ok_or_else(|| unusable(format!("Secret {name} in namespace {namespace} does not exist")))?;
    if let Some(bundle) = bundle {
        let authorities = if bundle.kind == BundleKind::Secret {
            let found = secrets(access).get_opt(&bundle.name).await;
            let found = found.map_err(|error| unreadable("secrets", &bundle.name, error))?;
            found.and_then(|bundle_secret| bundle.in_secret(&bundle_secret))
        } else {
            let found = Api::<ConfigMap>::namespaced(access.client.clone(), namespace).get_opt(&bundle.name).await;
            let found = found.map_err(|error| unreadable("configmaps", &bundle.name, error))?;
            found.and_then(|config_map| bundle.in_config_map(&config_map))
        };
        let missing = || unusable(format!("the trust bundle, {bundle} in namespace {namespace}, does not exist"));
        let authorities = authorities.ok_or_else(missing)?;
        secret.data.get_or_insert_default().insert(CA_FILE.to_owned(), ByteString(authorities));
    }

    let certificates = pem(&secret).and_then(|pem| Certificates::from_pem(pem).map_err(|error| error.to_string()));
    certificates.map_err(|cause| {
        let with = bundle.map(|bundle| format!(" with {bundle} as {CA_FILE}")).unwrap_or_default();
        unusable(format!("Secret {name} in namespace {namespace} is not usable{with}: {cause}"))
    })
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
