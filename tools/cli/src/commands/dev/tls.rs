//! The certificates of a service whose resource has `spec.tls`.
//!
//! The directory `tls` holds `ca/`, `replica/`, `admin/`, and `clients/SECRET/` for each of `clientCertificates`. The
//! CA is kept between runs, so copies of a certificate stay valid. Every start issues new certificates.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use lockstep_api::resource::{ClientCertificate, ReplicatedService};
use lockstep_tls::{
    Authority, CERTIFICATE_FILE, Certificates, Grant, Identity, IdentityError, Role, ServiceName, Validity,
};

use crate::CliError;
use crate::commands::certificate::DEFAULT_NAMESPACE;
use crate::files::certificates;
use crate::local::directory::{ADMIN, TLS};

const CA: &str = "ca";
const REPLICA: &str = "replica";
const CLIENTS: &str = "clients";
/// The lifetime of a certificate. It is long because nothing renews it while the service runs.
const LIFETIME: Duration = Duration::from_hours(8760);
const CA_LIFETIME: Duration = Duration::from_hours(87_600);
/// The names under which other programs reach the replicas.
const HOSTS: [&str; 2] = ["localhost", "127.0.0.1"];

/// The certificates of one run.
#[derive(Debug)]
pub struct LocalTls {
    /// The admin's certificates.
    pub admin: Certificates,
    /// The directory with the certificate that all replicas use.
    pub replica_directory: PathBuf,
    /// The role and the directory of each client certificate.
    pub clients: Vec<(String, PathBuf)>,
}

/// Issues the certificates that the resource needs, under the service's directory.
///
/// # Errors
/// Fails if a name or a prefix is invalid, the CA is damaged, or the directory is not writable.
pub fn prepare(directory: &Path, resource: &ReplicatedService) -> Result<Option<LocalTls>, CliError> {
    let Some(settings) = &resource.spec.tls else { return Ok(None) };
    let invalid = |error: IdentityError| CliError::Usage(format!("cannot issue the certificates of spec.tls: {error}"));
    let namespace = resource.metadata.namespace.as_deref().filter(|namespace| !namespace.is_empty());
    let name = resource.metadata.name.as_deref().unwrap_or_default();
    let service = ServiceName::new(namespace.unwrap_or(DEFAULT_NAMESPACE), name).map_err(invalid)?;

    let root = directory.join(TLS);
    let now = SystemTime::now();
    let authority = authority(&root.join(CA), now)?;
    let issue = |directory: PathBuf, name: &str, identity: Identity, hosts: &[String]| {
        let issued = authority.issue_named(name, &identity, hosts, Validity::starting(now, LIFETIME));
        let pem = certificates::files_of(issued.map_err(CliError::failed)?, &authority);
        certificates::write_certificate(&directory, &pem).map(|()| directory)
    };

    let hosts = [&HOSTS.map(str::to_owned)[..], &settings.extra_hosts].concat();
    let replica_directory = issue(root.join(REPLICA), name, Identity::replica(service.clone()), &hosts)?;
    let admin = issue(root.join(ADMIN), name, Identity::client(service.clone(), Role::Admin), &[])?;
    let mut clients = Vec::new();
    for entry in &settings.client_certificates {
        let identity = Identity::client(service.clone(), grant(entry).map_err(invalid)?);
        let directory = root.join(CLIENTS).join(&entry.secret_name);
        clients.push((entry.role.clone(), issue(directory, &entry.secret_name, identity, &[])?));
    }
    let admin = Certificates::from_directory(admin).map_err(CliError::failed)?;
    Ok(Some(LocalTls { admin, replica_directory, clients }))
}

/// Returns the CA of an earlier run, or a new one if that would expire before its certificates.
fn authority(directory: &Path, now: SystemTime) -> Result<Authority, CliError> {
    if directory.join(CERTIFICATE_FILE).exists() {
        let damaged = |error| CliError::Failed(format!("{error}; remove that directory to create a new CA"));
        let earlier = certificates::read_authority(directory).map_err(damaged)?;
        let is_valid_at = |time| earlier.info().check_time(time).is_ok();
        if is_valid_at(now) && is_valid_at(now + LIFETIME) {
            return Ok(earlier);
        }
    }
    let authority = Authority::generate(Validity::starting(now, CA_LIFETIME)).map_err(CliError::failed)?;
    certificates::write_authority(directory, &authority)?;
    Ok(authority)
}

fn grant(entry: &ClientCertificate) -> Result<Grant, IdentityError> {
    Grant::new(entry.role.parse()?, entry.prefixes.clone())
}
