//! `spec.tls` with its defaults filled in.

use std::time::Duration;

use jiff::SignedDuration;
use lockstep_api::resource::{self, ClientCertificate, TlsMode, TlsSettings, TrustBundle};
use lockstep_tls::{Identity, Role, ServiceName};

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
    /// The Secret with the delivery worker's certificate. `None` without a worker, or if the user has named none.
    pub delivery_secret: Option<String>,
    /// The CAs that all holders trust in place of those in their Secrets.
    pub trust_bundle: Option<TrustBundle>,
    /// The lifetime of an issued certificate.
    pub lifetime: Duration,
    /// The value of `caGeneration`.
    pub generation: i64,
    /// The minimum time that holders get to load new files during a rotation.
    pub overlap: Duration,
    pub extra_hosts: Vec<String>,
    pub clients: Vec<ClientCertificate>,
}

impl Settings {
    /// Reads the field of a resource that has passed the CRD's rules.
    pub fn read(namespace: &str, name: &str, field: Option<&TlsSettings>, has_worker: bool) -> Result<Self, String> {
        let spec = field.cloned().unwrap_or_default();
        let duration = |field: &str, text: &str| {
            let parsed = text.parse::<SignedDuration>().and_then(Duration::try_from);
            parsed.map_err(|error| format!("spec.tls.{field}: {error}"))
        };
        let (replica_secret, admin_secret) = match &spec.secrets {
            Some(secrets) => (secrets.replica.clone(), secrets.admin.clone()),
            None => (resource::replica_tls_secret(name), resource::admin_tls_secret(name)),
        };
        let delivery_secret = match &spec.secrets {
            _ if !has_worker => None,
            Some(secrets) => secrets.delivery.clone(),
            None => Some(format!("{name}.lockstep-delivery")),
        };
        let explicit_name = spec.service_name.as_deref().and_then(|qualified| qualified.split_once('/'));
        let (service_namespace, service_name) = explicit_name.unwrap_or((namespace, name));
        let service = ServiceName::new(service_namespace, service_name).map_err(|error| error.to_string())?;
        Ok(Settings {
            is_explicit: field.is_some(),
            is_issuer: spec.secrets.is_none(),
            clients_required: spec.clients == TlsMode::Required,
            peers_required: spec.peers == TlsMode::Required,
            service,
            ca_secret: resource::ca_secret(name),
            replica_secret,
            admin_secret,
            delivery_secret,
            trust_bundle: spec.trust_bundle,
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

    /// Returns the identity of the delivery worker.
    pub fn delivery_identity(&self) -> Identity {
        Identity::client(self.service.clone(), Role::Write)
    }

    /// Returns the names of the Secrets that hold a certificate of a replica or a client.
    pub fn holder_secrets(&self) -> impl Iterator<Item = &String> {
        let clients = self.clients.iter().map(|client| &client.secret_name);
        [&self.replica_secret, &self.admin_secret].into_iter().chain(&self.delivery_secret).chain(clients)
    }

    /// Returns the advice for a certificate that is due. `lockstep sites` is recognized by its name for the Secret.
    pub fn renewal(&self) -> &'static str {
        if self.replica_secret.ends_with(".site-replica") {
            "renew it with lockstep sites and the same CA, and apply the Secrets at each site; see \
             docs/operations/sites.md#renew-the-certificates"
        } else {
            "renew it"
        }
    }
}
