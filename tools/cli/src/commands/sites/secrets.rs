//! The Secrets with the certificates of one site. No operator can issue them, because all sites must trust their CA.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lockstep_api::resource::{DELIVERY_WORKER, ReplicatedService, Site, replica_hosts};
use lockstep_tls::{Authority, CertificateInfo, Grant, Identity, IdentityError, Role, ServiceName, Validity};
use serde_json::{Value, json};

use crate::CliError;
use crate::files::{certificates, input};

/// Ten years, as for `certificate create-ca`.
const CA_LIFETIME: Duration = Duration::from_hours(87_600);

/// A Secret, and the certificate that it should hold.
pub struct Holder {
    secret: String,
    common_name: String,
    identity: Identity,
    hosts: Vec<String>,
}

/// Returns the value of `spec.tls.secrets`. The worker's is there before the first destination is.
pub fn names(service: &ReplicatedService) -> Value {
    let name = |holder: &str| format!("{}.site-{holder}", service.metadata.name.as_deref().unwrap_or_default());
    json!({"replica": name("replica"), "admin": name("admin"), "delivery": name("delivery")})
}

/// Returns the holders of [`names`], and those of `spec.tls.clientCertificates`.
pub fn holders(service: &ReplicatedService, certificate_name: &str, sites: &[Site]) -> Result<Vec<Holder>, CliError> {
    let invalid = |error: IdentityError| CliError::Usage(error.to_string());
    let (namespace, name) = certificate_name.split_once('/').expect("NAMESPACE/NAME");
    let id = ServiceName::new(namespace, name).map_err(invalid)?;
    let secrets = names(service);
    let tls = service.spec.tls.clone().unwrap_or_default();

    let holder = |secret: &str, common_name: &str, identity| Holder {
        secret: secrets[secret].as_str().expect("one of the names").to_owned(),
        common_name: common_name.to_owned(),
        identity,
        hosts: vec![],
    };
    let site_hosts = sites.iter().flat_map(Site::endpoints).map(|(host, _)| host.trim_matches(['[', ']']).to_owned());
    let hosts = replica_hosts(namespace, name, service.spec.web.is_some(), site_hosts.chain(tls.extra_hosts));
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
        holders.push(Holder { common_name: secret.clone(), secret, identity, hosts: vec![] });
    }
    Ok(holders)
}

/// Reads the CA, or creates one if its directory does not exist.
pub fn authority(directory: &Path) -> Result<Authority, CliError> {
    if directory.symlink_metadata().is_err() {
        let authority =
            Authority::generate(Validity::starting(SystemTime::now(), CA_LIFETIME)).map_err(CliError::failed)?;
        certificates::write_authority(directory, &authority)?;
        println!("created a CA in {}; keep it secret, and keep it for later runs", directory.display());
    }
    certificates::read_usable_authority(directory)
}

/// Reads the certificates of other CAs.
pub fn trusted(files: &[PathBuf]) -> Result<String, CliError> {
    let read = |file: &PathBuf| {
        let unusable = |cause: String| CliError::Usage(format!("--trust {}: {cause}", file.display()));
        let text = input::text(file).map_err(|error| unusable(error.to_string()))?;
        if text.contains("PRIVATE KEY") {
            return Err(unusable("it holds a private key; pass only the certificate".to_owned()));
        }
        CertificateInfo::from_pem("the file", text.as_bytes()).map_err(|error| unusable(error.to_string()))?;
        Ok(format!("{}\n", text.trim()))
    };
    files.iter().map(read).collect()
}

impl Holder {
    /// Returns the Secret, with a new key. It also trusts the CAs in `trusted`.
    pub fn issue(
        &self,
        service: &ReplicatedService,
        authority: &Authority,
        trusted: &str,
        lifetime: Duration,
    ) -> Result<Value, CliError> {
        let validity = Validity::starting(SystemTime::now(), lifetime);
        let issued = authority
            .issue_named(&self.common_name, &self.identity, &self.hosts, validity)
            .map_err(|error| CliError::Usage(error.to_string()))?;
        let mut pem = certificates::files_of(issued, authority);
        pem.ca.extend(trusted.bytes());

        let data: Value = pem.files().into_iter().map(|(name, bytes)| (name, STANDARD.encode(bytes))).collect();
        let mut metadata = json!({"name": self.secret});
        if let Some(namespace) = &service.metadata.namespace {
            metadata["namespace"] = namespace.as_str().into();
        }
        Ok(
            json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": metadata, "data": data}),
        )
    }
}
