//! `spec.tls` with its defaults filled in, and the certificates that follow from it.

use std::net::IpAddr;
use std::time::Duration;

use jiff::SignedDuration;
use lockstep_api::resource::{self, ClientCertificate, TlsMode, TlsSettings};
use lockstep_tls::{Grant, Identity, IdentityError, Role, ServiceName};

use crate::validate::Service;

/// The validated TLS settings of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// True if the resource has `spec.tls`.
    pub is_explicit: bool,
    /// True if the operator issues the certificates, and false if the user supplies them.
    pub is_issuer: bool,
    /// True if the client port should refuse plaintext.
    pub clients_required: bool,
    /// True if the replicas should refuse plaintext from each other.
    pub peers_required: bool,
    /// The name that the certificates state.
    pub service: ServiceName,
    /// The Secret of the operator's CA.
    pub ca_secret: String,
    /// The Secret that the replicas mount.
    pub replica_secret: String,
    /// The Secret with the admin certificate.
    pub admin_secret: String,
    /// The lifetime of an issued certificate.
    pub lifetime: Duration,
    /// The value of `caGeneration`.
    pub generation: i64,
    /// The minimum time that holders get to load new files during a rotation.
    pub overlap: Duration,
    extra_hosts: Vec<String>,
    clients: Vec<ClientCertificate>,
}

/// A certificate that the operator keeps in a Secret.
#[derive(Clone, Debug)]
pub struct Leaf {
    /// The name of the Secret.
    pub secret: String,
    /// The holder.
    pub identity: Identity,
    /// The DNS names and IP addresses, in order.
    pub hosts: Vec<String>,
}

impl Settings {
    /// Reads the field of a resource that has passed the CRD's rules.
    pub fn read(namespace: &str, name: &str, field: Option<&TlsSettings>) -> Result<Self, String> {
        let spec = field.cloned().unwrap_or_default();
        let duration = |field: &str, text: &str| {
            let parsed = text.parse::<SignedDuration>().and_then(Duration::try_from);
            parsed.map_err(|error| format!("spec.tls.{field}: {error}"))
        };
        let (replica_secret, admin_secret) = match &spec.secrets {
            Some(secrets) => (secrets.replica.clone(), secrets.admin.clone()),
            None => (resource::replica_tls_secret(name), resource::admin_tls_secret(name)),
        };
        Ok(Settings {
            is_explicit: field.is_some(),
            is_issuer: spec.secrets.is_none(),
            clients_required: spec.clients == TlsMode::Required,
            peers_required: spec.peers == TlsMode::Required,
            service: ServiceName::new(namespace, name).map_err(|error| error.to_string())?,
            ca_secret: resource::ca_secret(name),
            replica_secret,
            admin_secret,
            lifetime: duration("certificateLifetime", &spec.certificate_lifetime)?,
            generation: spec.ca_generation,
            overlap: duration("caOverlap", &spec.ca_overlap)?,
            extra_hosts: spec.extra_hosts,
            clients: spec.client_certificates,
        })
    }

    /// Returns the identity of the replicas.
    pub fn replica_identity(&self) -> Identity {
        Identity::replica(self.service.clone())
    }

    /// Returns the identity of the operator, its Jobs and the plugin.
    pub fn admin_identity(&self) -> Identity {
        Identity::client(self.service.clone(), Role::Admin)
    }

    /// Returns the names of the Secrets that hold a certificate of a replica or a client.
    pub fn holder_secrets(&self) -> impl Iterator<Item = &String> {
        let clients = self.clients.iter().map(|client| &client.secret_name);
        [&self.replica_secret, &self.admin_secret].into_iter().chain(clients)
    }
}

/// Returns the certificates to issue, and a message for each entry of `clientCertificates` that is invalid. Such an
/// entry does not make the whole resource invalid, because that would stop all renewals.
pub fn leaves(service: &Service) -> (Vec<Leaf>, Vec<String>) {
    let settings = &service.tls;
    let client = |secret: &String, identity| Leaf { secret: secret.clone(), identity, hosts: vec![] };
    let mut leaves = vec![
        Leaf { secret: settings.replica_secret.clone(), identity: settings.replica_identity(), hosts: hosts(service) },
        client(&settings.admin_secret, settings.admin_identity()),
    ];
    let reserved = [settings.ca_secret.clone(), service.token_name(), service.admin_key_name()];
    let mut invalid = vec![];
    for entry in &settings.clients {
        let name = &entry.secret_name;
        let is_used = reserved.contains(name) || leaves.iter().any(|leaf| leaf.secret == *name);
        match grant(entry) {
            _ if is_used => invalid.push(format!("the service uses the name {name} for another Secret; change it")),
            Ok(grant) => leaves.push(client(name, Identity::client(settings.service.clone(), grant))),
            Err(error) => invalid.push(format!("{name}: {error}")),
        }
    }
    (leaves, invalid.iter().map(|message| format!("spec.tls.clientCertificates: {message}")).collect())
}

fn grant(entry: &ClientCertificate) -> Result<Grant, IdentityError> {
    Grant::new(entry.role.parse()?, entry.prefixes.iter().map(String::as_bytes))
}

/// Returns the names under which clients that check host names may reach a replica.
fn hosts(service: &Service) -> Vec<String> {
    let (namespace, peers) = (&service.namespace, service.peers_name());
    let suffixes = ["".to_owned(), format!(".{namespace}"), format!(".{namespace}.svc")];
    let suffixes = [&suffixes[..], &[format!(".{namespace}.svc.cluster.local")]].concat();
    let mut hosts = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    for name in [service.name.clone(), format!("*.{peers}"), peers] {
        hosts.extend(suffixes.iter().map(|suffix| format!("{name}{suffix}")));
    }
    // A certificate stores an address as bytes, so only the canonical text compares as equal later.
    let canonical = |host: &String| host.parse::<IpAddr>().map_or_else(|_| host.clone(), |ip| ip.to_string());
    hosts.extend(service.tls.extra_hosts.iter().map(canonical));
    hosts.sort();
    hosts.dedup();
    hosts
}
