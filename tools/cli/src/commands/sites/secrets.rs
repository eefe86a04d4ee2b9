//! The Secrets with the certificates of one site. No operator can issue them, because all sites must trust their CA.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lockstep_api::resource::{DELIVERY_WORKER, ReplicatedService, Site, replica_hosts};
use lockstep_tls::{Authority, CertificateInfo, Grant, Identity, IdentityError, Role, ServiceName, Validity};
use serde_json::{Value, json};

use crate::CliError;
use crate::commands::certificate::DEFAULT_NAMESPACE;
use crate::files::{certificates, input};

const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// A Secret, and the certificate that it should hold.
pub struct Holder {
    secret: String,
    namespace: Option<String>,
    common_name: String,
    identity: Identity,
    hosts: Vec<String>,
}

/// Returns the value of `spec.tls.secrets`. The worker's is there before the first destination is.
pub fn names(service: &ReplicatedService) -> Value {
    let name = |holder: &str| format!("{}.site-{holder}", service.metadata.name.as_deref().unwrap_or_default());
    json!({"replica": name("replica"), "admin": name("admin"), "delivery": name("delivery")})
}

/// Returns the holders of [`names`], and those of `spec.tls.clientCertificates`, for a site in `site_namespace`.
pub fn holders(
    service: &ReplicatedService,
    certificate_name: &str,
    sites: &[Site],
    site_namespace: Option<&str>,
) -> Result<Vec<Holder>, CliError> {
    let invalid = |error: IdentityError| CliError::Usage(error.to_string());
    let (namespace, name) = certificate_name.split_once('/').expect("the manifests are valid");
    let id = ServiceName::new(namespace, name).map_err(invalid)?;
    let secret_namespace = site_namespace.map(str::to_owned);
    let secrets = names(service);
    let tls = service.spec.tls.clone().unwrap_or_default();

    let holder = |secret: &str, common_name: &str, identity| Holder {
        secret: secrets[secret].as_str().expect("one of the names").to_owned(),
        namespace: secret_namespace.clone(),
        common_name: common_name.to_owned(),
        identity,
        hosts: vec![],
    };
    let site_hosts = sites.iter().flat_map(Site::endpoints).map(|(host, _)| host.trim_matches(['[', ']']).to_owned());
    let has_web_port = service.spec.web.is_some();
    // After a move to another namespace, clients may still use the names in the first one.
    let first_hosts = replica_hosts(namespace, name, has_web_port, site_hosts.chain(tls.extra_hosts));
    let local_name = service.metadata.name.as_deref().unwrap_or_default();
    let hosts = replica_hosts(site_namespace.unwrap_or(DEFAULT_NAMESPACE), local_name, has_web_port, first_hosts);
    let mut holders = vec![
        Holder { hosts, ..holder("replica", name, Identity::replica(id.clone())) },
        holder("admin", name, Identity::client(id.clone(), Role::Admin)),
        holder("delivery", DELIVERY_WORKER, Identity::client(id.clone(), Role::Write)),
    ];
    for client in tls.client_certificates {
        let role = client.role.parse::<Role>().map_err(invalid)?;
        let grant = Grant::new(role, client.prefixes).map_err(invalid)?;
        let secret = client.secret_name;
        let identity = Identity::client(id.clone(), grant);
        let namespace = secret_namespace.clone();
        holders.push(Holder { common_name: secret.clone(), secret, namespace, identity, hosts: vec![] });
    }
    Ok(holders)
}

/// Reads the certificates of CAs in the files that `option` names.
pub fn read_certificates(option: &str, files: &[PathBuf]) -> Result<Vec<String>, String> {
    let mut certificates = Vec::new();
    for file in files {
        let unusable = |cause: String| format!("{option} {}: {cause}", file.display());
        let text = input::text(file).map_err(|error| unusable(error.to_string()))?;
        certificates.extend(split_certificates(&text).map_err(unusable)?);
    }
    Ok(certificates)
}

/// Returns each certificate in a PEM text, without the text around it and with Unix line endings.
pub fn split_certificates(text: &str) -> Result<Vec<String>, String> {
    if text.contains("PRIVATE KEY") {
        return Err("it holds a private key; pass only the certificate".to_owned());
    }
    CertificateInfo::from_pem("the file", text.as_bytes()).map_err(|error| error.to_string())?;

    let mut certificates = Vec::new();
    for section in text.split(PEM_BEGIN).skip(1) {
        let body = section.split(PEM_END).next().unwrap_or_default();
        let lines: Vec<&str> = body.split_whitespace().collect();
        let certificate = format!("{PEM_BEGIN}\n{}\n{PEM_END}\n", lines.join("\n"));
        CertificateInfo::from_pem("the file", certificate.as_bytes()).map_err(|error| error.to_string())?;
        certificates.push(certificate);
    }
    Ok(certificates)
}

/// Returns the SHA-256 of a certificate from [`split_certificates`].
pub fn fingerprint(certificate: &str) -> String {
    let mut infos = CertificateInfo::from_pem("the file", certificate.as_bytes()).expect("it was checked");
    infos.swap_remove(0).fingerprint
}

impl Holder {
    /// Returns the Secret, with a new key. It also trusts the CAs in `trusted`.
    pub fn issue(&self, authority: &Authority, trusted: &[String], lifetime: Duration) -> Result<Value, CliError> {
        let validity = Validity::starting(SystemTime::now(), lifetime);
        let issued = authority
            .issue_named(&self.common_name, &self.identity, &self.hosts, validity)
            .map_err(|error| CliError::Usage(error.to_string()))?;
        let mut pem = certificates::files_of(issued, authority);
        // An exported certificate may lack its last line break.
        if !pem.ca.ends_with(b"\n") {
            pem.ca.push(b'\n');
        }
        for certificate in trusted {
            if fingerprint(certificate) != authority.info().fingerprint {
                pem.ca.extend(certificate.bytes());
            }
        }

        let data: Value = pem.files().into_iter().map(|(name, bytes)| (name, STANDARD.encode(bytes))).collect();
        let mut metadata = json!({"name": self.secret});
        if let Some(namespace) = &self.namespace {
            metadata["namespace"] = namespace.as_str().into();
        }
        let type_ = "kubernetes.io/tls";
        Ok(json!({"apiVersion": "v1", "kind": "Secret", "type": type_, "metadata": metadata, "data": data}))
    }
}
